"""Tells a digest mismatch from a difference in charsets (disk-format §7).

ZooKeeper hashes a path in its JVM's default charset (ZOOKEEPER-3915), and trioquorum in UTF-8. So the two may compute
different digests for the same tree if it has a non-ASCII path. No file records the charset.
"""

from typing import Final
from zlib import crc32

from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import EXCLUDED_PREFIX

JVM_CHARSETS: Final = (
    "ascii",
    *(f"cp{number}" for number in (*range(1250, 1259), 874, 932, 949, 950)),
    *(f"iso8859-{number}" for number in range(1, 17) if number != 12),
    *(
        "gbk",
        "gb2312",
        "gb18030",
        "big5",
        "big5hkscs",
        "euc-jp",
        "shift-jis",
        "euc-kr",
        "koi8-r",
        "koi8-u",
        "mac-roman",
    ),
)
"""The charsets of Unix locales and Windows code pages, other than UTF-8."""

_HASHED_STAT_BYTES: Final = 60


def has_portable_digest(tree: DataTree) -> bool:
    """Return True if every server computes the same digest for ``tree``, so that any mismatch shows a difference."""
    return all(map(str.isascii, tree.nodes))


def matches_in_any_charset(tree: DataTree, digest: int) -> bool:
    """Return True if some server computes ``digest`` for ``tree``. After a mismatch this is too slow for a request."""
    if tree.digest == digest:
        return True
    paths = [path for path in tree.nodes if not path.isascii() and not path.startswith(EXCLUDED_PREFIX)]
    return any(tree.digest + sum(_change(tree, path, charset) for path in paths) == digest for charset in JVM_CHARSETS)


def _change(tree: DataTree, path: str, charset: str) -> int:
    """Return by how much the checksum of a node changes if its path is hashed in ``charset``.

    A CRC is linear, so the bits that another prefix flips depend only on the length of what follows it.
    """
    node = tree.nodes[path]
    rest = bytes(len(node.data or b"") + _HASHED_STAT_BYTES)
    flipped = crc32(path.encode() + rest) ^ crc32(path.encode(charset, "replace") + rest)
    return (node.digest ^ flipped) - node.digest
