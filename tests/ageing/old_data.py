"""A snapshot in which sequence numbers and versions are just below their limits, as after years of use."""

from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.acl import OPEN_ACL_ID
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import PERSISTED

INT_MAX = 2**31 - 1
SNAPSHOT_NAME = "snapshot.1"

OLD_PATHS = {
    name: f"/old/{name}"
    for name in ("Lock", "ReadWriteLock", "Election", "Semaphore", "Queue", "Counter", "TimedLease", "Members")
}
_PATHS = (
    *("/data", "/orders", "/old"),
    *OLD_PATHS.values(),
    *("/old/Queue/entries", "/old/Queue/taken", "/old/Semaphore-__lock__"),
)


def make_snapshot():
    tree = DataTree()
    for path in _PATHS:
        version, sequence_number = INT_MAX - 1, INT_MAX - 2
        tree.restore_node(path, b"", OPEN_ACL_ID, PERSISTED.pack(1, 1, 1, 1, version, sequence_number, version, 0, 1))
    tree.finish_restore()
    tree.last_zxid = 1
    return b"".join(snapshot_chunks(tree, 1, 1 << 20))


def advance_xid(client):
    """Make the client's xid overflow during its next requests."""
    client.shared_session.core._xid = INT_MAX - 5
