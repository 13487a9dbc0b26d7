import gc
from pathlib import Path

import pytest

from tests.tree.kit import OPEN, Connection, Server, contents, copy_of, create, persisted_stat, set_data, stat_of
from trioquorum.errors import Code, CorruptSnapshot, PeerProtocolError
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import node_digest
from trioquorum.tree.node import Owners, client_cversion, decode_ttl_ms, is_ttl, ttl_owner
from trioquorum.wire.jute import Int, Long, Record
from trioquorum.wire.records import CONTAINER_OWNER, Acl, Op
from trioquorum.wire.txn import (
    CloseSessionTxn,
    CreateContainerTxn,
    CreateSessionTxn,
    CreateTtlTxn,
    CreateTxn,
    DeleteTxn,
    ErrorTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnHeader,
    decode_txn,
)

TIME = 1_700_000_000_000
READ = [Acl(1, "world", "anyone")]


def txn(zxid: int, kind: int, record: Record, session: int = 7, time_ms: int = TIME) -> Txn:
    return Txn(TxnHeader(session, 1, zxid, time_ms, kind), record)


def made(path: str, parent_cversion: int = -1, ephemeral: bool = False) -> CreateTxn:
    return CreateTxn(path, b"", OPEN, ephemeral, parent_cversion)


# Digests


def test_empty_tree_digest_matches_java() -> None:
    tree = DataTree()
    assert tree.digest == 1371985504
    assert (tree.nodes["/"].digest, tree.nodes["/zookeeper"].digest) == (68323592, 1303661912)


def test_node_digest_matches_java() -> None:
    tree = DataTree()
    apply_txn(tree, txn(0x100000002, Op.CREATE, CreateTxn("/a", b"x", OPEN, False, 1)))
    assert node_digest("/a", tree.nodes["/a"]) == 613545643


def test_digests_match_recorded_zookeeper_log() -> None:
    log = (Path(__file__).parent / "recorded_log.txt").read_text().split()
    tree = DataTree()
    compared = 0
    for line in log:
        one = decode_txn(bytes.fromhex(line))
        apply_txn(tree, one)
        if one.digest is not None:
            assert tree.digest == one.digest.tree_digest % 2**64, hex(one.header.zxid)
            compared += 1
    assert compared > 35
    assert tree.last_zxid == one.header.zxid


def test_digests_can_be_disabled() -> None:
    tree = DataTree(keeps_digest=False)
    apply_txn(tree, txn(1, Op.CREATE, made("/a")))
    apply_txn(tree, txn(2, Op.DELETE, DeleteTxn("/a")))
    assert tree.digest == 0


# Owners and stats


def test_ephemeral_owner_encoding() -> None:
    assert ttl_owner(600) == -(2**56) + 600
    assert is_ttl(ttl_owner(1))
    assert is_ttl(ttl_owner(2**40 - 1))
    assert decode_ttl_ms(ttl_owner(2**40 - 1)) == 2**40 - 1
    for owner in (0, CONTAINER_OWNER, 5, -5, 0xFE << 56, -(2**56) + 2**40):
        assert not is_ttl(owner)
    assert [Owners().owner_session(o) for o in (0, CONTAINER_OWNER, ttl_owner(9), 5, -5)] == [0, 0, 0, 5, -5]


@pytest.mark.parametrize(
    ("stored", "children", "shown"), [(0, 0, 0), (0, 1, -1), (5, 2, 8), (2**31 - 1, 0, -2), (2**30, 1, 2**31 - 1)]
)
def test_client_cversion_wraps_like_java_int(stored: int, children: int, shown: int) -> None:
    assert client_cversion(stored, children) == shown


class StatPersisted(Record):
    """A znode's stat as stored in snapshots: 60 bytes; ``cversion`` counts creates only."""

    czxid: Long
    mzxid: Long
    ctime: Long
    mtime: Long
    version: Int
    cversion: Int
    aversion: Int
    ephemeral_owner: Long
    pzxid: Long


def test_transactions_update_stats() -> None:
    tree = DataTree()
    apply_txn(tree, txn(1, Op.CREATE, made("/a", 1)))
    apply_txn(tree, txn(2, Op.CREATE, made("/a/b", 1, ephemeral=True)))
    apply_txn(tree, txn(3, Op.CREATE, made("/a/c", 2)))
    apply_txn(tree, txn(4, Op.DELETE, DeleteTxn("/a/c")))
    apply_txn(tree, txn(5, Op.SET_DATA, SetDataTxn("/a", b"xyz", 1), time_ms=TIME + 9))
    apply_txn(tree, txn(6, Op.SET_ACL, SetAclTxn("/a", READ, 1)))
    shown = stat_of(tree, "/a")
    assert (shown.czxid, shown.mzxid, shown.pzxid) == (1, 5, 4)
    assert (shown.ctime, shown.mtime) == (TIME, TIME + 9)
    assert (shown.version, shown.cversion, shown.aversion) == (1, 3, 1)
    assert (shown.data_length, shown.num_children, shown.ephemeral_owner) == (3, 1, 0)
    assert stat_of(tree, "/a/b").ephemeral_owner == 7
    kept = StatPersisted.decode(persisted_stat(tree.nodes["/a"]))
    assert kept == StatPersisted(1, 5, TIME, TIME + 9, 1, 2, 1, 0, 4)
    assert StatPersisted.decode(persisted_stat(tree.nodes["/a/b"])).ephemeral_owner == 7


def test_containers_and_ttl_nodes_report_no_owner() -> None:
    tree = DataTree()
    apply_txn(tree, txn(1, Op.CREATE_CONTAINER, CreateContainerTxn("/c", b"", OPEN, 1)))
    apply_txn(tree, txn(2, Op.CREATE_TTL, CreateTtlTxn("/t", b"", OPEN, 2, 600)))
    assert (tree.containers, tree.ttls, tree.ephemerals) == ({"/c"}, {"/t"}, {})
    assert [stat_of(tree, path).ephemeral_owner for path in ("/c", "/t")] == [0, 0]
    apply_txn(tree, txn(3, Op.DELETE_CONTAINER, DeleteTxn("/c")))
    apply_txn(tree, txn(4, Op.DELETE_CONTAINER, DeleteTxn("/t")))
    assert (tree.containers, tree.ttls) == (set(), set())


def test_config_is_written_outside_transactions() -> None:
    tree = DataTree()
    tree.set_config(b"version=5", 5, TIME)
    shown = stat_of(tree, "/zookeeper/config")
    assert (shown.mzxid, shown.version, shown.aversion, shown.data_length) == (5, -1, -1, 9)
    assert (tree.digest, tree.last_zxid) == (1371985504, 0)


# Transactions


def test_apply_result_per_transaction_type() -> None:
    tree = DataTree()
    for number, (kind, record, err) in enumerate(
        [
            (Op.CREATE_SESSION, CreateSessionTxn(4000), 0),
            (Op.CREATE, made("/a"), 0),
            (Op.CREATE, made("/a"), Code.NODEEXISTS),
            (Op.CREATE, made("/no/child"), Code.NONODE),
            (Op.SET_DATA, SetDataTxn("/a", None, 1), 0),
            (Op.SET_DATA, SetDataTxn("/no", None, 1), Code.NONODE),
            (Op.SET_ACL, SetAclTxn("/no", OPEN, 1), Code.NONODE),
            (Op.DELETE, DeleteTxn("/no"), Code.NONODE),
            (Op.DELETE, DeleteTxn("/"), Code.NONODE),
            (Op.DELETE, DeleteTxn("/no/child"), Code.NONODE),
            (Op.ERROR, ErrorTxn(Code.NOAUTH), Code.NOAUTH),
            (Op.CLOSE_SESSION, CloseSessionTxn(None), 0),
        ],
        1,
    ):
        applied = apply_txn(tree, txn(number, kind, record))
        assert (applied.err, applied.type) == (err, kind)
        assert tree.last_zxid == number
    assert tree.sessions == {}


def test_non_transaction_record_is_rejected() -> None:
    with pytest.raises(PeerProtocolError):
        apply_txn(DataTree(), txn(1, Op.CREATE, Acl(1, "a", "b")))


def test_close_session_deletes_listed_then_remaining_ephemerals() -> None:
    tree = DataTree()
    apply_txn(tree, txn(1, Op.CREATE_SESSION, CreateSessionTxn(4000)))
    for zxid, path in enumerate(["/listed", "/left", "/also-left"], 2):
        apply_txn(tree, txn(zxid, Op.CREATE, made(path, ephemeral=True)))
    ear = Connection()
    for path in ("/listed", "/left", "/also-left"):
        tree.watches.add_data(path, ear)
    apply_txn(tree, txn(9, Op.CLOSE_SESSION, CloseSessionTxn(["/listed", "/gone-before"])))
    assert [path for _, path, _ in ear.events] == ["/listed", "/also-left", "/left"]
    assert (tree.sessions, tree.ephemerals) == ({}, {})
    assert "/left" not in (tree.nodes["/"].children or ())


def test_last_zxid_advances_after_whole_transaction() -> None:
    tree = DataTree()
    seen: list[int] = []

    class Ear(Connection):
        def notify(self, event_type: int, path: str, zxid: int) -> None:
            seen.append(tree.last_zxid)

    tree.watches.add_data("/a", Ear())
    parts = [SubTxn(Op.CREATE, made("/a").encode()), SubTxn(Op.CREATE, made("/b").encode())]
    apply_txn(tree, txn(3, Op.MULTI, MultiTxn(parts)))
    assert seen == [0]
    assert tree.last_zxid == 3


def test_closing_unknown_session_succeeds() -> None:
    tree = DataTree()
    assert apply_txn(tree, txn(1, Op.CLOSE_SESSION, CloseSessionTxn([]), session=99)).err == 0


# Snapshots


def test_snapshot_round_trip_restores_all_state() -> None:
    server = Server()
    client = server.connect(5)
    server.write(client, Op.CREATE, create("/a", b"x", READ))
    server.write(client, Op.CREATE, create("/a2", None, [Acl(31, "world", "anyone"), Acl(1, "ip", "1.2.3.4")]))
    server.write(client, Op.CREATE, create("/a2/e", flags=1))
    server.write(client, Op.CREATE_CONTAINER, create("/c", flags=4))
    server.write(client, Op.SET_DATA, set_data("/a2", b"y"))
    copy = copy_of(server.tree)
    assert contents(copy) == contents(server.tree)
    assert copy.acls.by_id == server.tree.acls.by_id
    for name in ("digest", "ephemerals", "containers", "ttls", "sessions", "last_zxid"):
        assert getattr(copy, name) == getattr(server.tree, name)


def test_restoring_drops_unused_acls_and_adds_missing_system_nodes() -> None:
    tree = DataTree()
    tree.clear()
    tree.acls.restore(1, READ)
    tree.acls.restore(2, [Acl(2, "world", "anyone")])
    tree.acls.restore(3, [Acl(4, "world", "anyone")])
    tree.restore_node("", b"", -1, bytes(60))
    tree.restore_node("/a", b"", 2, bytes(60))
    tree.finish_restore()
    assert list(tree.nodes) == ["/", "/a", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"]
    assert tree.acls.get(tree.nodes["/zookeeper/config"].acl) == tuple(READ)
    assert set(tree.acls.by_id) == {2, tree.nodes["/zookeeper/config"].acl}


def test_inconsistent_snapshots_are_rejected() -> None:
    tree = DataTree()
    tree.clear()
    with pytest.raises(CorruptSnapshot):
        tree.restore_node("/a", b"", -1, bytes(60))
    with pytest.raises(CorruptSnapshot):
        tree.finish_restore()


def test_delete_removes_children_left_by_fuzzy_snapshot() -> None:
    tree = DataTree()
    apply_txn(tree, txn(1, Op.CREATE, made("/a")))
    apply_txn(tree, txn(2, Op.CREATE, made("/a/b")))
    apply_txn(tree, txn(3, Op.CREATE, made("/a/b/e", ephemeral=True)))
    before = tree.digest
    apply_txn(tree, txn(4, Op.DELETE, DeleteTxn("/a")))
    assert list(tree.nodes) == list(DataTree().nodes)
    assert tree.ephemerals == {}
    assert before != tree.digest == sum(node.digest for node in tree.nodes.values())


def test_replay_never_decreases_parent_counters() -> None:
    tree = DataTree()
    for number in (
        txn(1, Op.CREATE, made("/a", 1)),
        txn(2, Op.CREATE, made("/a/x", 1)),
        txn(3, Op.DELETE, DeleteTxn("/a/x")),
        txn(4, Op.CREATE, made("/a/y", 2)),
    ):
        apply_txn(tree, number)
    for again in (txn(2, Op.CREATE, made("/a/x", 1)), txn(3, Op.DELETE, DeleteTxn("/a/x"))):
        assert apply_txn(tree, again).err == 0
    assert apply_txn(tree, txn(3, Op.DELETE, DeleteTxn("/a/x"))).err == Code.NONODE
    assert apply_txn(tree, txn(4, Op.CREATE, made("/a/y", 2))).err == Code.NODEEXISTS
    assert (tree.nodes["/a"].cversion, stat_of(tree, "/a").pzxid) == (2, 4)
    assert apply_txn(tree, txn(9, Op.CREATE, made("/a/y", 5))).err == Code.NODEEXISTS
    assert (tree.nodes["/a"].cversion, stat_of(tree, "/a").pzxid) == (5, 9)
    # The node may be gone while its parent was written before: the parent still learns of the delete.
    assert apply_txn(tree, txn(12, Op.DELETE, DeleteTxn("/a/x"))).err == Code.NONODE
    assert stat_of(tree, "/a").pzxid == 12


def test_replay_restores_acl_missing_from_snapshot() -> None:
    tree = DataTree()
    tree.clear()
    tree.restore_node("", b"", -1, bytes(60))
    tree.restore_node("/a", b"", 5, bytes(60))
    tree.finish_restore()
    with pytest.raises(CorruptSnapshot):
        tree.acls.get(tree.nodes["/a"].acl)
    apply_txn(tree, txn(1, Op.CREATE, CreateTxn("/a", b"", READ, False, 1)))
    assert tree.acls.get(tree.nodes["/a"].acl) == tuple(READ)
    apply_txn(tree, txn(2, Op.DELETE, DeleteTxn("/a")))
    assert len(tree.acls.by_id) == 1


def test_acl_is_dropped_when_its_last_node_is_deleted() -> None:
    tree, acl = DataTree(), [Acl(1, "ip", "10.0.0.1")]
    known, size_bytes = dict(tree.acls.by_id), tree.acls.size_bytes
    apply_txn(tree, txn(1, Op.CREATE, CreateTxn("/a", b"", acl, False, 1)))
    apply_txn(tree, txn(2, Op.CREATE, CreateTxn("/b", b"", acl, False, 2)))
    apply_txn(tree, txn(3, Op.DELETE, DeleteTxn("/a")))
    assert tree.acls.get(tree.nodes["/b"].acl) == tuple(acl)
    apply_txn(tree, txn(4, Op.DELETE, DeleteTxn("/b")))
    assert (tree.acls.by_id, tree.acls.size_bytes) == (known, size_bytes)


def test_nodes_are_not_gc_tracked() -> None:
    tree = DataTree()
    assert tree.nodes["/"].children
    assert not gc.is_tracked(tree.nodes["/"])
