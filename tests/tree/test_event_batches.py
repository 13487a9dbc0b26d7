"""A transaction with many watchers is applied in slices, and each watcher gets the events of an unsliced one."""

import pytest
from hypothesis import given, strategies as st

from tests.tree.kit import Connection
from trioquorum.limits import Limits
from trioquorum.tree.apply import LongTxn, apply_txn, is_long
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import parent_of
from trioquorum.wire.records import OPEN_ACL_LIST, Acl, Op
from trioquorum.wire.txn import CloseSessionTxn, CreateTxn, DeleteTxn, MultiTxn, SetDataTxn, SubTxn, Txn, TxnHeader

SESSION, ZXID = 7, 9
BOB = ("digest", "bob:x")
PRIVATE = [Acl(31, *BOB)]
PARENTS = ["/a", "/a/b", "/c"]
LEAVES = [f"{parent}/{name}" for parent in PARENTS for name in "xyz"]


def build_tree(leaves, private=(), slice_write_nodes=500):
    tree = DataTree(limits=Limits(slice_write_nodes=slice_write_nodes))
    tree.sessions[SESSION] = 4000
    for path in (*PARENTS, *leaves):
        tree.create(path, b"", PRIVATE if path in private else OPEN_ACL_LIST, SESSION * (path in leaves), -1, 1, 0)
    return tree


def multi(records):
    kinds = {CreateTxn: Op.CREATE, DeleteTxn: Op.DELETE, SetDataTxn: Op.SET_DATA}
    parts = [SubTxn(kinds[type(record)], record.encode()) for record in records]
    return Txn(TxnHeader(SESSION, 1, ZXID, 0, Op.MULTI), MultiTxn(parts))


def delete_by_multi(paths):
    return multi(map(DeleteTxn, paths))


def close_session(paths):
    return Txn(TxnHeader(SESSION, 1, ZXID, 0, Op.CLOSE_SESSION), CloseSessionTxn(list(paths)))


def add_watches(tree, watches):
    watchers = [Connection(auth=[BOB] if number % 2 else []) for number in range(4)]
    for number, kind, path in watches:
        if kind in ("data", "child"):
            getattr(tree.watches, kind).add(path, watchers[number])
        else:
            tree.watches.add_persistent(path, watchers[number], recursive=kind == "recursive")
    return watchers


@pytest.mark.slow
@given(
    watches=st.lists(
        st.tuples(
            st.integers(0, 3),
            st.sampled_from(["data", "child", "persistent", "recursive"]),
            st.sampled_from(["/", *PARENTS] * 3 + LEAVES),
        ),
        min_size=2,
        max_size=12,
    ),
    private=st.sets(st.sampled_from(PARENTS + LEAVES), max_size=4),
    changes=st.lists(st.tuples(st.sampled_from(LEAVES), st.booleans()), min_size=1, max_size=12),
    closes=st.booleans(),
    slice_events=st.sampled_from([1, 5, 1000]),
    slice_write_nodes=st.sampled_from([2, 500]),
)
def test_batched_events_match_unsliced_ones(watches, private, changes, closes, slice_events, slice_write_nodes):
    existing, records = set(LEAVES), []
    for path, deletes in changes:
        if path not in existing:
            records.append(CreateTxn(path, b"", OPEN_ACL_LIST, False, -1))
            existing.add(path)
        elif deletes:
            records.append(DeleteTxn(path))
            existing.remove(path)
        else:
            records.append(SetDataTxn(path, b"new", 1))
    txn = close_session(sorted(LEAVES)) if closes else multi(records)
    whole, sliced = (build_tree(LEAVES, private, slice_write_nodes) for _ in range(2))
    sliced.slice_events = slice_events
    expected, watchers = add_watches(whole, watches), add_watches(sliced, watches)
    before = {path: node.stat for path, node in sliced.nodes.items()}
    applied, long = apply_txn(whole, txn), LongTxn(sliced, txn)
    while not long.apply_slice():
        after = {path: node.stat for path, node in sliced.nodes.items()}
        assert {path for path, _ in before.items() ^ after.items()} <= long.touched
        assert (sliced.last_zxid, sliced.watches.batches) == (0, None)
    assert [it.events for it in watchers] == [it.events for it in expected]
    assert (long.applied, sliced.digest, sliced.watches.count) == (applied, whole.digest, whole.watches.count)


class CountingWatcher:
    """Counts the events that it gets, and appends to ``calls`` whenever it is called."""

    auth = ()

    def __init__(self, calls):
        self.calls, self.events = calls, 0

    def notify(self, event_type, path, zxid):
        self.notify_all(b"", 1)

    def notify_all(self, frames, count):
        self.calls.append(len(frames))
        self.events += count


def delete_under_watchers(delete, znodes, watchers, *, lists_parent):
    """Return, for each slice of the deletion, the size of each piece that was sent to a watcher."""
    paths, calls = [f"/a/b/{number:04}" for number in range(znodes)], []
    tree = build_tree(paths, slice_write_nodes=100)
    crowd = [CountingWatcher(calls) for _ in range(watchers)]
    for watcher in crowd:
        tree.watches.add_persistent("/a", watcher, recursive=True)
        if lists_parent:
            tree.watches.add_persistent(parent_of(paths[0]), watcher, recursive=False)
    assert is_long(tree, delete(paths))
    long, slices = LongTxn(tree, delete(paths)), []
    while not tree.last_zxid:
        long.apply_slice()
        slices.append(calls[:])
        calls.clear()
    assert {watcher.events for watcher in crowd} == {znodes * (1 + lists_parent)}
    return slices


@pytest.mark.parametrize("delete", [delete_by_multi, close_session])
@pytest.mark.parametrize("znodes", [50, 101], ids=["short", "long"])
@pytest.mark.parametrize("watchers", [250, 1000])
def test_slice_has_a_bounded_number_of_events(delete, znodes, watchers):
    """The events of the znodes and of their parent alternate, so no two are sent together."""
    slices = delete_under_watchers(delete, znodes, watchers, lists_parent=True)
    assert max(map(len, slices)) <= 10_000


@pytest.mark.parametrize("delete", [delete_by_multi, close_session])
@pytest.mark.parametrize("znodes", [10, 100])
def test_recursive_watcher_gets_a_deleted_subtree_in_one_piece(delete, znodes):
    slices = delete_under_watchers(delete, znodes, 2000, lists_parent=False)
    assert sum(map(len, slices)) == 2000
    assert max(map(sum, slices)) < 5 << 20


@pytest.mark.parametrize("delete", [delete_by_multi, close_session])
def test_watchers_of_other_znodes_cause_no_pause(delete):
    tree = build_tree(LEAVES, slice_write_nodes=len(LEAVES))
    for _ in range(1000):
        tree.watches.add_persistent("/other", Connection(), recursive=True)
    txn = delete(LEAVES)
    assert not is_long(tree, txn) or LongTxn(tree, txn).apply_slice()
