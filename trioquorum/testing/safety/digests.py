"""Recomputes a tree's digest from all znodes, as the specification defines it."""

import struct
from typing import Final
from zlib import crc32

from trioquorum.invariants import invariant
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import Node
from trioquorum.wire.records import Stat

_DIGEST_FIELDS: Final = struct.Struct(">5q3iq")
"""The stat fields that the digest covers."""


def check_digest(tree: DataTree) -> None:
    """Check the tree's incrementally maintained digest against a full recomputation (disk-format §7).

    Raises:
        InvariantViolation: the digests differ.
    """
    told, recomputed = tree.digest, sum(_checksum(path, node) for path, node in tree.nodes.items())
    invariant(
        told == recomputed, "a digest matches its recomputation", zxid=tree.last_zxid, told=told, recomputed=recomputed
    )


def _checksum(path: str, node: Node) -> int:
    if path.startswith("/zookeeper/"):
        return 0
    it = Stat.decode(node.stat)
    times = it.czxid, it.mzxid, it.pzxid, it.ctime, it.mtime
    stat = _DIGEST_FIELDS.pack(*times, it.version, node.cversion, it.aversion, node.owner)
    return crc32(b"".join((b"" if path == "/" else path.encode(), node.data or b"", stat)))
