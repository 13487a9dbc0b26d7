"""Random histories, compared with a simple model and replayed over fuzzy snapshots."""

from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given, settings, strategies as st

from tests.tree.kit import Server, code_of, contents, persisted_stat, stat_of
from tests.tree.steps import Clients, Step, acls, closes, nodes
from trioquorum.errors import Code
from trioquorum.server.pipeline.service import reply_body
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Op
from trioquorum.wire.txn import ErrorTxn, MultiTxn, Txn

open_nodes = nodes.map(lambda step: (*step[:4], 0) if step[0] == "create" else step)
"""Steps that create znodes only with the open ACL, because the model has no permissions."""


class Model:
    """A naive implementation of the specification: path → [data, version, creates, deletes, owner]."""

    def __init__(self) -> None:
        self.nodes: dict[str, list[int]] = {"/": [0, 0, 0, 0, 0]}

    def children(self, path: str) -> set[str]:
        head = "/" if path == "/" else path + "/"
        return {p for p in self.nodes if p.startswith(head) and p != path and "/" not in p[len(head) :]}

    def step(self, step: Step, session: int) -> int:
        do, _, path, number, more = step
        parent = path[: path.rfind("/")] or "/"
        if parent not in self.nodes:
            return Code.NONODE
        if do == "create":
            if number == 2:
                path += f"{self.nodes[parent][2]:010d}"
            if path in self.nodes:
                return Code.NODEEXISTS
            if self.nodes[parent][4]:
                return Code.NOCHILDRENFOREPHEMERALS
            self.nodes[parent][2] += 1
            self.nodes[path] = [more, 0, 0, 0, session if number == 1 else 0]
            return 0
        if path not in self.nodes:
            return Code.NONODE
        node = self.nodes[path]
        if number not in (-1, node[1]):
            return Code.BADVERSION
        if do == "set":
            node[0], node[1] = more, node[1] + 1
            return 0
        if self.children(path):
            return Code.NOTEMPTY
        self.delete(path)
        return 0

    def delete(self, path: str) -> None:
        del self.nodes[path]
        self.nodes[path[: path.rfind("/")] or "/"][3] += 1

    def multi(self, steps: list[Step], session: int) -> list[int]:
        before = {path: list(node) for path, node in self.nodes.items()}
        for number, step in enumerate(steps):
            code = self.step(step, session)
            if code:
                self.nodes = before
                return [0] * number + [code] + [Code.RUNTIMEINCONSISTENCY] * (len(steps) - number - 1)
        return [0] * len(steps)

    def close(self, session: int) -> None:
        for path in [p for p, node in self.nodes.items() if node[4] == session]:
            self.delete(path)


def multi_codes(txn: Txn) -> list[int]:
    assert isinstance(txn.record, MultiTxn)
    return [ErrorTxn.decode(part.data or b"").err if part.type == Op.ERROR else 0 for part in txn.record.txns or []]


@pytest.mark.slow
@given(st.lists(st.one_of(open_nodes, open_nodes, closes, st.lists(open_nodes, max_size=4)), max_size=30), st.randoms())
@settings(max_examples=100, deadline=None)
def test_random_history_matches_model(history: list[Step | list[Step]], rng: Random) -> None:
    """Result codes are decided while earlier requests are pending; the trees are compared once all are applied."""
    server = Server()
    clients, model = Clients(server), Model()
    for step in history:
        if isinstance(step, list):
            codes = model.multi(step, clients.open[0].session)
            assert multi_codes(clients.prepare(step)) == codes
        elif step[0] == "close":
            model.close(clients.open[step[1]].session)
            assert code_of(clients.prepare(step)) == 0
        else:
            code = model.step(step, clients.open[step[1]].session)
            assert code_of(clients.prepare(step)) == code
        if rng.random() < 0.4:
            clients.commit()
    clients.commit()
    tree = server.tree
    assert {path for path in tree.nodes if not path.startswith("/zookeeper")} == set(model.nodes)
    for path, (data, version, made, deleted, owner) in model.nodes.items():
        node, shown = tree.nodes[path], stat_of(tree, path)
        assert (node.data, shown.version, shown.ephemeral_owner) == (bytes(data), version, owner)
        if path != "/":
            assert (shown.cversion, shown.num_children) == (made + deleted, len(model.children(path)))
            assert shown.num_children == len(node.children or ())
    ephemerals = {path for paths in tree.ephemerals.values() for path in paths}
    assert ephemerals == {path for path, node in model.nodes.items() if node[4]}
    assert not server.prep.checks.pending._changes
    assert not server.prep.checks.pending._ephemerals
    assert tree.digest == sum(node.digest for node in tree.nodes.values()) % 2**64


@pytest.mark.slow
@given(st.lists(st.one_of(nodes, closes, st.lists(nodes, max_size=4), st.lists(nodes, max_size=2)), max_size=30))
@settings(max_examples=100, deadline=None)
def test_leader_applies_what_followers_decode(history: list[Step | list[Step]]) -> None:
    """The leader applies the operations of a multi as it has prepared them, without decoding the transaction."""
    server, leader = Server(), DataTree()
    clients = Clients(server)
    for step in [[("create", 0, "/b", 0, 1)], *history]:
        clients.prepare(step)
    assert clients.waiting[2].operations is not None
    for txn in clients.waiting:
        assert reply_body(txn.header.type, apply_txn(leader, txn)) == reply_body(txn.header.type, server.commit(txn))
    assert (contents(leader), leader.digest) == (contents(server.tree), server.tree.digest)


def walk(tree: DataTree) -> Iterator[tuple[str, bytes | None, int, bytes]]:
    """Yield a snapshot's znodes, parents first, one at a time from a tree that keeps changing."""
    below = ["/"]
    while below:
        path = below.pop()
        node = tree.nodes.get(path)
        if node is not None:
            below += node.children or ()
            yield path, node.data, node.acl, persisted_stat(node)


@pytest.mark.slow
@given(
    st.lists(st.one_of(nodes, nodes, acls, closes, st.lists(nodes, max_size=4)), max_size=40),
    st.integers(0, 60),
    st.lists(st.integers(0, 5), min_size=1, max_size=12),
)
@settings(max_examples=100, deadline=None)
def test_replay_over_fuzzy_snapshot_yields_same_tree(
    history: list[Step | list[Step]], start: int, pauses: list[int]
) -> None:
    server = Server()
    clients = Clients(server)
    for step in history:
        clients.prepare(step)
        clients.commit()
    txns = clients.txns
    start = min(start, len(txns))

    live = DataTree()
    for txn in txns[:start]:
        apply_txn(live, txn)
    copy = DataTree()
    copy.clear()
    last_zxid = live.last_zxid
    copy.sessions = dict(live.sessions)
    for acl_id, acl in live.acls.by_id.items():
        copy.acls.restore(acl_id, acl)
    rest = iter(txns[start:])
    for number, (path, data, acl_id, stat) in enumerate(walk(live)):
        copy.restore_node("" if path == "/" else path, data, acl_id, stat)
        for _, txn in zip(range(pauses[number % len(pauses)]), rest, strict=False):
            apply_txn(live, txn)
    for txn in rest:
        apply_txn(live, txn)
    copy.finish_restore()
    copy.last_zxid = last_zxid

    for _ in range(2):
        for txn in txns[start:]:
            apply_txn(copy, txn)
        assert contents(copy) == contents(live) == contents(server.tree)
        for name in ("sessions", "ephemerals", "containers", "ttls", "digest"):
            assert getattr(copy, name) == getattr(live, name), name
        used = {node.acl for node in copy.nodes.values()}
        assert used - {-1} == set(copy.acls.by_id)
    assert copy.last_zxid == max(last_zxid, live.last_zxid)
