"""Very large transactions give the same result in slices as in one step, and every slice is short."""

from zlib import crc32

import pytest

from tests.tree.kit import decode_events
from trioquorum.limits import SLICE_WRITE_NODES
from trioquorum.tree.apply import LongTxn, apply_txn, is_long
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import parent_of
from trioquorum.wire.long_txn import BYTES_PER_SLICE
from trioquorum.wire.records import OPEN_ACL_LIST, EventType, Op
from trioquorum.wire.txn import (
    CloseSessionTxn,
    CreateSessionTxn,
    CreateTxn,
    DeleteTxn,
    ErrorTxn,
    MultiTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnHeader,
)

SESSION = 7
MANY = 3 * SLICE_WRITE_NODES + 20


class Listener:
    """A watcher that records every change below ``/``."""

    auth = ()

    def __init__(self, tree):
        self.notifications = []
        tree.watches.add_persistent("/", self, recursive=True)

    def notify(self, event_type, path, zxid):
        self.notifications.append((event_type, path, zxid))

    def notify_all(self, frames, count):
        self.notifications += decode_events(frames)


def create(path, data=b"", *, ephemeral=False):
    return Op.CREATE, CreateTxn(path, data, OPEN_ACL_LIST, ephemeral, -1)


def txn(zxid, kind, record):
    return Txn(TxnHeader(SESSION, zxid, zxid, 1000, kind), record)


def grown(ephemerals=MANY):
    """Return a tree and a listener on it; every call builds the same tree."""
    tree = DataTree()
    records = [(Op.CREATE_SESSION, CreateSessionTxn(4000)), create("/locks"), create("/data", b"x"), create("/other")]
    records += [
        create(f"/{'locks' if number % 3 else 'other'}/{number}", ephemeral=True) for number in range(ephemerals)
    ]
    for zxid, record in enumerate(records, 1):
        apply_txn(tree, txn(zxid, *record))
    return tree, Listener(tree)


def multi(*records):
    return Op.MULTI, MultiTxn([SubTxn(kind, record.encode()) for kind, record in records])


MUCH = bytes(range(256)) * (BYTES_PER_SLICE // 100)

LONG = {
    "a session with its ephemerals": lambda tree: (
        Op.CLOSE_SESSION,
        CloseSessionTxn(sorted(tree.ephemerals[SESSION])),
    ),
    "a session whose ephemerals nobody lists": lambda tree: (Op.CLOSE_SESSION, CloseSessionTxn([])),
    "a multi": lambda tree: multi(
        *(create(f"/data/{number}", b"12") for number in range(MANY)),
        (Op.SET_DATA, SetDataTxn("/data", b"new", 5)),
        (Op.DELETE, DeleteTxn("/data/5")),
    ),
}

MUCH_DATA = {
    "a create": lambda tree: create("/much", MUCH),
    "a setData": lambda tree: (Op.SET_DATA, SetDataTxn("/data", MUCH, 1)),
    "a multi": lambda tree: multi(create("/much", MUCH), (Op.SET_DATA, SetDataTxn("/data", b"new", 5))),
}


@pytest.mark.parametrize("make", LONG.values(), ids=LONG)
def test_sliced_apply_matches_unsliced_apply(make):
    one, one_listener = grown()
    other, other_listener = grown()
    zxid = one.last_zxid + 1
    long = txn(zxid, *make(one))
    assert is_long(one, long)
    expected = apply_txn(one, long)
    slices = LongTxn(other, long)
    count = 1
    while not slices.apply_slice():
        count += 1
        assert not other.whole
        assert other.last_zxid == zxid - 1
    assert count > MANY // SLICE_WRITE_NODES
    assert other.whole
    assert slices.applied == expected
    assert (other.digest, other.last_zxid, other.data_bytes) == (one.digest, one.last_zxid, one.data_bytes)
    assert {path: node.stat for path, node in other.nodes.items()} == {p: node.stat for p, node in one.nodes.items()}
    assert (other.ephemerals, other.sessions) == (one.ephemerals, one.sessions)
    assert sorted(other_listener.notifications) == sorted(one_listener.notifications)


@pytest.mark.parametrize("make", LONG.values(), ids=LONG)
def test_slices_are_small_and_declare_touched_paths(make):
    tree, listener = grown()
    long = LongTxn(tree, txn(tree.last_zxid + 1, *make(tree)))
    done = False
    while not done:
        before, known = len(listener.notifications), set(long.touched)
        done = long.apply_slice()
        changed = [
            path for event, path, _ in listener.notifications[before:] if event != EventType.NODE_CHILDREN_CHANGED
        ]
        assert len(changed) <= SLICE_WRITE_NODES
        assert {*changed, *map(parent_of, changed)} <= known


@pytest.mark.parametrize("make", MUCH_DATA.values(), ids=MUCH_DATA)
def test_large_data_is_checksummed_in_slices(make):
    one, _ = grown(9)
    other, _ = grown(9)
    new = txn(one.last_zxid + 1, *make(one))
    assert is_long(one, new)
    expected = apply_txn(one, new)
    long = LongTxn(other, new)
    count = 1
    while not long.apply_slice():
        assert not other.whole
        count += 1
    assert count > len(MUCH) // BYTES_PER_SLICE
    assert long.applied == expected
    assert other.digest == one.digest
    path = "/much" if "/much" in other.nodes else "/data"
    assert other.nodes[path].record.checksum == crc32(path.encode() + MUCH)


def test_metadata_change_reuses_data_checksum():
    tree, _ = grown(0)
    apply_txn(tree, txn(tree.last_zxid + 1, Op.SET_DATA, SetDataTxn("/data", bytes(2000), 1)))
    before = tree.digest
    summed = tree.nodes["/data"].record.checksum
    assert summed == crc32(b"/data" + bytes(2000))
    apply_txn(tree, txn(tree.last_zxid + 1, *create("/data/child")))
    assert tree.nodes["/data"].record.checksum == summed
    assert tree.digest != before


def test_new_quota_is_counted_in_slices():
    tree, _ = grown()
    below = [create("/zookeeper/quota/other"), create("/zookeeper/quota/other/zookeeper_limits", b"count=9,bytes=-1")]
    for record in below:
        apply_txn(tree, txn(tree.last_zxid + 1, *record))
    stats = "/zookeeper/quota/other/zookeeper_stats"
    new = txn(tree.last_zxid + 1, *create(stats, b"count=0,bytes=0"))
    assert is_long(tree, new)
    long = LongTxn(tree, new)
    count = 1
    while not long.apply_slice():
        count += 1
        assert stats not in tree.nodes
    there = 1 + sum(path.startswith("/other/") for path in tree.nodes)
    assert count > there // SLICE_WRITE_NODES > 0
    assert tree.nodes[stats].data == b"count=%d,bytes=0" % there
    apply_txn(tree, txn(tree.last_zxid + 1, *create("/other/more", b"123")))
    assert tree.nodes[stats].data == b"count=%d,bytes=3" % (there + 1)


def test_ordinary_transactions_are_not_sliced():
    tree, _ = grown(ephemerals=SLICE_WRITE_NODES)
    refused = [SubTxn(Op.ERROR, ErrorTxn(0).encode())] * MANY
    for record in (
        create("/new"),
        (Op.CLOSE_SESSION, CloseSessionTxn(sorted(tree.ephemerals[SESSION]))),
        multi(*(create(f"/data/{number}") for number in range(SLICE_WRITE_NODES))),
        (Op.MULTI, MultiTxn(refused)),
    ):
        assert not is_long(tree, txn(tree.last_zxid + 1, *record))
