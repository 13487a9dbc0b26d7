"""Reference trees for checking backups, built by replaying the transaction logs."""

from collections.abc import Mapping
from typing import Any

from tests.server.storage.kit import content
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.txn import decode_txn


async def replayed(files: Mapping[str, bytes | bytearray], zxid: int) -> DataTree:
    """Return the tree after ``zxid``, replayed from the logs in ``files``, which must start at the first
    transaction.
    """
    disk = MemoryDisk({name: bytes(data) for name, data in files.items()})
    tree = DataTree()
    for _, name in sorted_by_zxid(files, LOG):
        reader = FileReader(disk, name)
        while batch := await reader.next_batch():
            for found, payload in batch:
                if found <= zxid:
                    apply_txn(tree, decode_txn(payload))
    return tree


def tree_state(tree: DataTree) -> dict[str, Any]:
    """Return the tree's content without the config znode, which is only in the log after a reconfiguration."""
    found = content(tree)
    for nodes in (found["nodes"], found["stored"]):
        nodes.pop(CONFIG, None)
    return found
