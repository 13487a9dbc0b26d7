"""The digest that a leader predicts for a transaction equals the tree's digest after it is applied."""

from random import Random

import pytest
from hypothesis import given, settings, strategies as st

from tests.tree.kit import TIME_MS, Connection, Server, at, create, create_ttl, multi, set_acl, set_data
from tests.tree.steps import Clients, Step, acls, closes, nodes
from trioquorum.tree.apply import Applied
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import node_digest
from trioquorum.tree.digest_ahead import is_cheap_to_predict, predict_digest
from trioquorum.tree.paths import CONFIG
from trioquorum.wire.jute import Record
from trioquorum.wire.long_txn import BYTES_PER_SLICE, PARTS_PER_SLICE
from trioquorum.wire.records import Acl, CreateFlag, Op
from trioquorum.wire.txn import CloseSessionTxn, SetDataTxn, Txn, TxnHeader


class Telling(Server):
    """A server that predicts the digest of each prepared transaction, and verifies it when that is applied."""

    def __init__(self) -> None:
        super().__init__()
        self.proposed: list[Txn] = []
        self.digests: list[int] = []
        self.compared = 0

    def prepare(self, client: Connection, op: int, body: Record | bytes = b"", cxid: int = 1, owner: object = 1) -> Txn:
        # Times differ from each other, as the digest covers them.
        self.now_ms += 1
        txn = super().prepare(client, op, body, cxid, owner)
        self.propose(txn)
        return txn

    def propose(self, txn: Txn) -> None:
        self.proposed.append(txn)
        self.digests.append(predict_digest(self.tree, self.proposed))

    def commit(self, txn: Txn) -> Applied:
        assert txn is self.proposed.pop(0)
        applied = super().commit(txn)
        assert self.digests.pop(0) == self.tree.digest
        assert self.tree.digest == sum(node_digest(path, node) for path, node in self.tree.nodes.items())
        self.compared += 1
        return applied


@pytest.mark.slow
@given(
    st.lists(st.one_of(nodes, nodes, acls, closes, st.lists(nodes, max_size=4)), max_size=50),
    st.floats(0, 1),
    st.randoms(),
)
@settings(max_examples=200, deadline=None)
def test_predicted_digests_match_for_any_history(history: list[Step | list[Step]], often: float, rng: Random) -> None:
    """Transactions are applied singly or in batches, so a proposal may or may not build on pending ones."""
    server = Telling()
    clients = Clients(server)
    for step in history:
        clients.prepare(step)
        if rng.random() < often:
            clients.commit()
    clients.commit()
    assert server.compared > 0


def test_predicted_digests_match_for_all_node_and_write_types() -> None:
    server = Telling()
    client = server.connect(7)
    for number in range(3):  # Each is applied at once at first, then all that follow wait for each other.
        waiting = [
            server.prepare(client, op, body)
            for op, body in (
                (Op.CREATE, create("/a", b"x")),
                (Op.CREATE2, create("/a/mine", None, flags=CreateFlag.EPHEMERAL)),
                (Op.CREATE, create("/a/n-", b"", flags=CreateFlag.PERSISTENT_SEQUENTIAL)),
                (Op.CREATE_CONTAINER, create("/c", b"", flags=CreateFlag.CONTAINER)),
                (Op.CREATE_TTL, create_ttl("/t", CreateFlag.PERSISTENT_WITH_TTL, 1000)),
                (Op.CREATE, create("/zookeeper/quota/a")),
                (Op.SET_DATA, set_data("/zookeeper/quota/a", b"count=1")),
                (Op.CREATE, create("/zookeeper/more")),
                (Op.DELETE, at("/zookeeper/more")),
                (Op.SET_DATA, set_data("/", b"root")),
                (Op.SET_ACL, set_acl("/a", [Acl(31, "ip", "127.0.0.1")])),
                (Op.SET_ACL, set_acl("/zookeeper/quota", [Acl(31, "ip", "127.0.0.1")])),
                (Op.SET_DATA, set_data("/missing", b"x")),
                (Op.MULTI, multi((Op.CREATE, create("/m")), (Op.SET_DATA, set_data("/m", b"1")), (Op.CHECK, at("/m")))),
                (Op.MULTI, multi((Op.CREATE, create("/no")), (Op.CHECK, at("/nothing")))),
                (Op.MULTI, multi((Op.DELETE, at("/m")), (Op.CREATE, create("/m", b"anew")))),
                (Op.CLOSE_SESSION, b""),
            )
        ]
        for txn in waiting:
            server.commit(txn)
        client = server.connect(8 + number)


def test_reconfig_does_not_change_digest() -> None:
    """Each peer changes the znodes below /zookeeper on its own."""
    server = Telling()
    client = server.connect(7)
    server.write(client, Op.CREATE, create("/a"))
    before = server.tree.digest
    txn = Txn(TxnHeader(7, 1, 100, TIME_MS, Op.RECONFIG), SetDataTxn(CONFIG, b"server.1=h:1:2\nversion=64", -1))
    server.propose(txn)
    server.tree.set_config(b"written aside", 5, 6)
    server.commit(txn)
    assert server.tree.digest == before


def test_predicted_digest_covers_unlisted_ephemerals() -> None:
    """Listing them would make the transaction too large, so they are looked up when it is applied."""
    server = Telling()
    server.prep.checks.options = type(server.prep.checks.options)(txn_bytes_max=10)
    client, other = server.connect(7), server.connect(8)
    for number in range(5):
        server.write(client, Op.CREATE, create(f"/ephemeral{number}", flags=CreateFlag.EPHEMERAL))
    closing = server.prepare(client, Op.CLOSE_SESSION)
    assert isinstance(closing.record, CloseSessionTxn)
    assert closing.record.paths == []
    behind = server.prepare(other, Op.CREATE, create("/behind"))
    server.commit(closing)
    server.commit(behind)
    # Closing another session later has nothing to do with it.
    server.write(other, Op.CLOSE_SESSION)


def set_data_txn(size: int) -> Txn:
    return Txn(TxnHeader(1, 0, 1, TIME_MS, Op.SET_DATA), SetDataTxn("/a", bytes(size), 1))


def close_session_txn(listed: int) -> Txn:
    return Txn(TxnHeader(1, 0, 1, TIME_MS, Op.CLOSE_SESSION), CloseSessionTxn([f"/{n}" for n in range(listed)]))


@pytest.mark.parametrize("excess", [0, 1])
def test_prediction_is_cheap_up_to_one_slice_of_work(excess: int) -> None:
    tree, cheap = DataTree(), not excess
    assert is_cheap_to_predict(tree, [set_data_txn(BYTES_PER_SLICE + excess)]) == cheap
    assert is_cheap_to_predict(tree, [set_data_txn(BYTES_PER_SLICE - 1), set_data_txn(1 + excess)]) == cheap
    assert is_cheap_to_predict(tree, [close_session_txn(PARTS_PER_SLICE + excess)]) == cheap
    for number in range(PARTS_PER_SLICE + excess):
        tree.create(f"/{number}", b"", None, 1, -1, 1, TIME_MS)
    assert is_cheap_to_predict(tree, [close_session_txn(0)]) == cheap
