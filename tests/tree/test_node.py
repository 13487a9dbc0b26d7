"""One znode: its children, its data and its stat."""

from collections.abc import Iterator

import pytest
from hypothesis import given, strategies as st

from tests.tree.kit import OPEN, contents, copy_of, get_data, stat_of
from trioquorum.server.storage.snapshot_format import SnapshotParser, body_chunks
from trioquorum.tree import node as module
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest_ahead import predict_digest
from trioquorum.tree.node import (
    INLINE_MAX,
    PARTS,
    UNSHARDED_CHILDREN_MAX,
    DataAndStat,
    ShardedChildren,
    data_length,
    iter_children,
)
from trioquorum.wire.fields import encode_buffer
from trioquorum.wire.jute import Record
from trioquorum.wire.records import Acl, Op
from trioquorum.wire.txn import CreateTxn, DeleteTxn, SetAclTxn, SetDataTxn, Txn, TxnHeader

# ----------------------------------------------------------------------------------------------------------------------
# The children of one node, however many; and walks over them that stay right while they change.

NAMES = st.sampled_from([f"n{number}" for number in range(12)])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), NAMES),
        st.tuples(st.just("replace"), NAMES),
        st.tuples(st.just("remove"), NAMES),
        st.tuples(st.just("walk"), st.just("")),
        st.tuples(st.just("step"), st.integers(0, 3)),
    ),
    max_size=80,
)


class Walk:
    """An iteration in progress, with the names that it has seen, and those that existed at some time and throughout."""

    def __init__(self, children: ShardedChildren[bytes], there: set[str]) -> None:
        self.seen = set(there)
        self.stayed = set(there)
        self.met: list[str] = []
        self.steps: Iterator[str] = iter_children(children)


@pytest.mark.slow
@given(st.lists(NAMES, unique=True, max_size=12), STEPS, st.sampled_from((1, 2, 4)))
def test_iteration_yields_surviving_children_exactly_once(begin: list[str], steps: list, parts: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "PARTS", parts)
        patch.setattr(module, "_DICT_BYTES_OVERHEAD", 0)
        model: dict[str, bytes] = dict.fromkeys(begin, b"first")
        children = ShardedChildren(model)
        walks: list[Walk] = []
        for number, (what, which) in enumerate(steps):
            kept = b"%d" % number
            if what == "add":
                assert children.add(which, kept) is (which not in model)
                model.setdefault(which, kept)
                for walk in walks:
                    walk.seen.add(which)
            elif what == "walk":
                walks.append(Walk(children, set(model)))
            elif what == "step" and which < len(walks):
                walks[which].met.append(next(walks[which].steps, ""))
            elif what == "replace" and which in model:
                children.replace(which, kept)
                model[which] = kept
            elif what == "remove" and which in model:
                children.remove(which)
                del model[which]
                for walk in walks:
                    walk.stayed.discard(which)
            assert {path: children.get(path) for path in children} == model
            assert len(children) == len(model)
        for walk in walks:
            met = [name for name in (*walk.met, *walk.steps) if name]
            assert len(met) == len(set(met))
            assert walk.stayed <= set(met) <= walk.seen


def test_iteration_copies_one_shard_at_a_time() -> None:
    """A child that is deleted while an earlier shard is iterated is not returned."""
    names = [f"n{number}" for number in range(10 * UNSHARDED_CHILDREN_MAX)]
    children = ShardedChildren(dict.fromkeys(names, b""))
    walk = iter_children(children)
    first = next(walk)
    for name in names:
        children.remove(name)
    assert len([first, *walk]) < 4 * len(names) / PARTS


def test_removed_children_release_memory() -> None:
    children = ShardedChildren[bytes]({})
    for number in range(100_000):
        children.add(f"n{number}", b"")
    for number in range(99_000):
        children.remove(f"n{number}")
    assert len(children) == 1000
    assert sum(part.__sizeof__() for part in children._shards) < 1_000_000


def test_sharded_parent_supports_create_and_delete() -> None:
    tree = DataTree()
    paths = [f"/n{number}" for number in range(UNSHARDED_CHILDREN_MAX + 5)]
    for zxid, path in enumerate(paths, 1):
        assert tree.create(path, b"", None, 0, -1, zxid, 0) == 0
    root = tree.nodes["/"]
    assert isinstance(root.children, ShardedChildren)
    assert set(root.children) == {"/zookeeper", *paths}
    for path in paths:
        assert tree.delete(path, tree.last_zxid) == 0
    assert list(root.children) == ["/zookeeper"]


# ----------------------------------------------------------------------------------------------------------------------
# A znode's data and stat: one object as a getData reply carries them, or apart where there is much data.

DATA = [None, b"", b"\xff\xff\xff\xff", b"\xff" * INLINE_MAX, b"x" * (INLINE_MAX + 1), bytes(5000)]


@pytest.mark.parametrize("after", DATA)
@pytest.mark.parametrize("before", DATA)
def test_data_of_any_length_survives_node_changes(before: bytes | None, after: bytes | None) -> None:
    tree = DataTree()

    def check(data: bytes | None) -> None:
        node = tree.nodes["/a"]
        assert (node.data, data_length(node)) == (data, len(data or b""))
        assert isinstance(node.record, DataAndStat) == (len(data or b"") > INLINE_MAX)
        assert stat_of(tree, "/a").data_length == len(data or b"")
        assert get_data(tree, "/a", ()) == encode_buffer(data) + node.stat
        assert tree.data_bytes == sum(len(path) + len(it.data or b"") for path, it in tree.nodes.items())
        # Computed from nothing, from a snapshot, and before it was applied.
        again = copy_of(tree)
        assert contents(again) == contents(tree)
        taken = DataTree()
        parser = SnapshotParser(taken, body=True)
        for chunk in body_chunks(tree, 1 << 20):
            parser.feed(chunk)
        parser.finish()
        assert contents(taken) == contents(tree)
        assert taken.digest == again.digest == tree.digest

    changes: list[tuple[int, Record, bytes | None]] = [
        (Op.CREATE, CreateTxn("/a", before, OPEN, False, 1), before),
        (Op.CREATE, CreateTxn("/a/b", after, OPEN, False, 1), before),
        (Op.SET_ACL, SetAclTxn("/a", [Acl(31, "ip", "127.0.0.1"), *OPEN], 1), before),
        (Op.SET_DATA, SetDataTxn("/a", after, 1), after),
        (Op.CREATE, CreateTxn("/a/c", before, OPEN, False, 2), after),
        (Op.DELETE, DeleteTxn("/a/b"), after),
        (Op.SET_DATA, SetDataTxn("/a", before, 2), before),
    ]
    for zxid, (kind, record, data) in enumerate(changes, 1):
        txn = Txn(TxnHeader(7, zxid, zxid, 1_700_000_000_000 + zxid, kind), record)
        ahead = predict_digest(tree, [txn])
        apply_txn(tree, txn)
        assert ahead == tree.digest
        check(data)
    assert stat_of(tree, "/a").aversion == 1
