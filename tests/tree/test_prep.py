"""The leader's request preparation: checks, pending changes, multi, large requests, and limits on the result."""

import itertools
from collections.abc import Iterator

import pytest

from tests.tree.kit import (
    OK,
    OPEN,
    Connection,
    Server,
    at,
    code_of,
    codes,
    contents,
    create,
    create_ttl,
    multi,
    set_acl,
    set_data,
    stat_of,
)
from trioquorum.errors import Code, RequestFailed
from trioquorum.limits import SLICE_WRITE_NODES
from trioquorum.server.pipeline.service import reply_body
from trioquorum.tree.acl import Identity, allowed, fixup_acl
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.prep import LOCAL_OWNER, Prep, PrepOptions, WriteRequest
from trioquorum.tree.sessions import SessionTracker
from trioquorum.wire.fields import encode_text
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    CONTAINER_OWNER,
    Acl,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    IntResponse,
    MultiHeader,
    Op,
    PathRequest,
    Perm,
    ReconfigRequest,
)
from trioquorum.wire.txn import (
    CheckVersionTxn,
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
    decode_record,
    decode_txn,
)

# ----------------------------------------------------------------------------------------------------------------------
# Order of checks (client-protocol §8.2), pending changes, multi, sessions: what the leader makes of a request.

SESSION = 0x0100_0000_0000_0001
READ_ONLY = [Acl(1, "world", "anyone")]
NO_ACL: list[Acl] = []
EPHEMERAL, SEQUENTIAL, EPHEMERAL_SEQUENTIAL, CONTAINER, TTL = 1, 2, 3, 4, 5


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def client(server: Server) -> Connection:
    return server.connect(SESSION)


# Every row is wrong in two places: the one that is checked first decides.

LIVE, CLOSING = False, True
CREATE_ROWS: list[tuple[int, Record, bool, Code]] = [
    (Op.CREATE, create("bad", flags=7), LIVE, Code.BADARGUMENTS),
    (Op.CREATE, create("/a", flags=-1), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE_TTL, create_ttl("/a", 5, 0), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE_TTL, create_ttl("/a", 6, 2**40), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE_TTL, create_ttl("/a", 0, -1), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE_TTL, create_ttl("/a", 4, -1), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE, create("/a", flags=5), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE_CONTAINER, create("/a", flags=0), CLOSING, Code.BADARGUMENTS),
    (Op.CREATE, create("bad", flags=0), CLOSING, Code.SESSIONEXPIRED),
    (Op.CREATE, create("bad", acl=NO_ACL), LIVE, Code.BADARGUMENTS),
    (Op.CREATE, create("/a\0", acl=NO_ACL), LIVE, Code.BADARGUMENTS),
    (Op.CREATE, CreateRequest(None, b"", NO_ACL, 0), LIVE, Code.MARSHALLINGERROR),
    (Op.CREATE, create("/no/child", acl=NO_ACL), LIVE, Code.INVALIDACL),
    (Op.CREATE, create("/no//child"), LIVE, Code.NONODE),
    (Op.CREATE, create("/locked/"), LIVE, Code.NOAUTH),
    (Op.CREATE, create("/open/"), LIVE, Code.BADARGUMENTS),
    (Op.CREATE, create("/eph/a\x01"), LIVE, Code.BADARGUMENTS),
    (Op.CREATE, create("/open"), LIVE, Code.NODEEXISTS),
    (Op.CREATE, create("/eph/child"), LIVE, Code.NOCHILDRENFOREPHEMERALS),
]
OTHER_ROWS: list[tuple[int, Record, bool, Code]] = [
    (Op.DELETE, at("/"), CLOSING, Code.SESSIONEXPIRED),
    (Op.DELETE, at("/"), LIVE, Code.BADARGUMENTS),
    (Op.DELETE, at("/zookeeper"), LIVE, Code.BADARGUMENTS),
    (Op.DELETE, at("/zookeeper/quota"), LIVE, Code.BADARGUMENTS),
    (Op.DELETE, at("/zookeeper/config"), LIVE, Code.BADARGUMENTS),
    (Op.DELETE, at("relative"), LIVE, Code.BADARGUMENTS),
    (Op.DELETE, at("/no/child"), LIVE, Code.NONODE),
    (Op.DELETE, at("/locked/none"), LIVE, Code.NOAUTH),
    (Op.DELETE, at("/none", 5), LIVE, Code.NONODE),
    (Op.DELETE, at("/locked", 5), LIVE, Code.BADVERSION),
    (Op.DELETE, at("/locked"), LIVE, Code.NOTEMPTY),
    (Op.SET_DATA, set_data("bad"), CLOSING, Code.SESSIONEXPIRED),
    (Op.SET_DATA, set_data("bad"), LIVE, Code.BADARGUMENTS),
    (Op.SET_DATA, set_data("/none/"), LIVE, Code.BADARGUMENTS),
    (Op.SET_DATA, set_data("/none", version=5), LIVE, Code.NONODE),
    (Op.SET_DATA, set_data("/locked", version=5), LIVE, Code.NOAUTH),
    (Op.SET_DATA, set_data("/open", version=5), LIVE, Code.BADVERSION),
    (Op.SET_ACL, set_acl("bad", NO_ACL), LIVE, Code.BADARGUMENTS),
    (Op.SET_ACL, set_acl("/none", NO_ACL), LIVE, Code.INVALIDACL),
    (Op.SET_ACL, set_acl("/none", OPEN, 5), LIVE, Code.NONODE),
    (Op.SET_ACL, set_acl("/locked", OPEN, 5), LIVE, Code.NOAUTH),
    (Op.SET_ACL, set_acl("/open", OPEN, 5), LIVE, Code.BADVERSION),
    (Op.DELETE_CONTAINER, PathRequest("/open"), LIVE, Code.UNIMPLEMENTED),
    (Op.RECONFIG, ReconfigRequest(None, None, None, -1), LIVE, Code.RECONFIGDISABLED),
    (Op.CHECK, at("/open"), LIVE, Code.UNIMPLEMENTED),
]


@pytest.mark.parametrize(("op", "body", "is_closing", "code"), CREATE_ROWS + OTHER_ROWS)
def test_first_failing_check_determines_error(
    server: Server, client: Connection, op: int, body: Record, is_closing: bool, code: Code
) -> None:
    for made in (create("/open"), create("/locked", acl=OPEN), create("/locked/child"), create("/eph", flags=1)):
        assert server.write(client, Op.CREATE, made).err == 0
    server.write(client, Op.SET_ACL, set_acl("/locked", READ_ONLY))
    if is_closing:
        server.prep.checks.sessions.set_closing(SESSION)
    txn = server.prepare(client, op, body)
    assert Code(code_of(txn)) is code
    assert (txn.header.type, txn.header.zxid, txn.header.cxid) == (Op.ERROR, server.zxid, 1)
    assert txn.header.session == SESSION


@pytest.mark.parametrize(
    ("op", "body", "perm"),
    [
        (Op.CREATE, create("/p/new"), Perm.CREATE),
        (Op.DELETE, at("/p/child"), Perm.DELETE),
        (Op.SET_DATA, set_data("/p"), Perm.WRITE),
        (Op.SET_ACL, set_acl("/p", OPEN), Perm.ADMIN),
        (Op.MULTI, multi((Op.CHECK, at("/p"))), Perm.READ),
    ],
)
@pytest.mark.parametrize("given", list(Perm))
def test_each_operation_requires_its_permission(
    server: Server, client: Connection, op: int, body: Record | bytes, perm: Perm, given: Perm
) -> None:
    server.write(client, Op.CREATE, create("/p"))
    server.write(client, Op.CREATE, create("/p/child", acl=[Acl(0, "world", "anyone")]))
    server.write(client, Op.SET_ACL, set_acl("/p", [Acl(given, "world", "anyone")]))
    txn = server.prepare(client, op, body)
    failed = codes(txn.record)[0] if op == Op.MULTI else code_of(txn) or OK
    assert failed == (OK if given is perm else Code.NOAUTH)


def test_ttl_requires_extended_types() -> None:
    server = Server(extended_types=False)
    client = server.connect(SESSION)
    assert code_of(server.prepare(client, Op.CREATE_TTL, create_ttl("/a", TTL, 0))) == Code.UNIMPLEMENTED
    assert code_of(server.prepare(client, Op.CREATE, create("/a", flags=TTL))) == Code.UNIMPLEMENTED
    assert code_of(server.prepare(client, Op.CREATE_TTL, create_ttl("/a", 0, 1))) == Code.BADARGUMENTS


@pytest.mark.parametrize("op", [Op.CREATE, Op.CREATE2, Op.CREATE_TTL, Op.DELETE, Op.SET_DATA, Op.SET_ACL, Op.MULTI])
@pytest.mark.parametrize("body", [b"", b"\0\0\0\x05/a", b"\xff\xff\xff\xf0", b"\0\0\0\x01"])
def test_undecodable_body_is_marshalling_error(server: Server, client: Connection, op: int, body: bytes) -> None:
    txn = server.prepare(client, op, body)
    assert code_of(txn) == Code.MARSHALLINGERROR
    assert txn.header.zxid == server.zxid


def test_truncated_create_session_is_marshalling_error(server: Server) -> None:
    assert code_of(server.prepare(Connection(9), Op.CREATE_SESSION, b"\0\0\1")) == Code.MARSHALLINGERROR


def test_each_operation_produces_expected_transaction(server: Server, client: Connection) -> None:
    def of(op: int, body: Record | bytes) -> tuple[int, Record]:
        txn = server.prepare(client, op, body)
        server.commit(txn)
        return txn.header.type, txn.record

    assert of(Op.CREATE, create("/a", b"x")) == (Op.CREATE, CreateTxn("/a", b"x", OPEN, False, 1))
    assert of(Op.CREATE2, create("/a/e", None, flags=1)) == (Op.CREATE2, CreateTxn("/a/e", None, OPEN, True, 1))
    assert of(Op.CREATE_CONTAINER, create("/c", flags=4)) == (
        Op.CREATE_CONTAINER,
        CreateContainerTxn("/c", b"", OPEN, 2),
    )
    assert of(Op.CREATE_TTL, create_ttl("/t", 6, 9)) == (
        Op.CREATE_TTL,
        CreateTtlTxn("/t0000000002", b"", OPEN, 3, 9),
    )
    assert of(Op.SET_DATA, set_data("/a", b"y")) == (Op.SET_DATA, SetDataTxn("/a", b"y", 1))
    assert of(Op.SET_ACL, set_acl("/a", READ_ONLY)) == (Op.SET_ACL, SetAclTxn("/a", READ_ONLY, 1))
    assert of(Op.DELETE, at("/c", 0)) == (Op.DELETE, DeleteTxn("/c"))
    assert of(Op.CREATE_SESSION, IntResponse(4000)) == (Op.CREATE_SESSION, CreateSessionTxn(4000))
    assert of(Op.CLOSE_SESSION, b"") == (Op.CLOSE_SESSION, CloseSessionTxn(["/a/e"]))


@pytest.mark.parametrize("op", [Op.CREATE, Op.CREATE2])
def test_container_flag_without_opcode_creates_plain_node(server: Server, client: Connection, op: int) -> None:
    txn = server.prepare(client, op, create("/a", flags=4))
    assert (txn.header.type, txn.record) == (op, CreateTxn("/a", b"", OPEN, False, 1))
    server.commit(txn)
    assert server.write(client, Op.CREATE, create("/a/e", flags=1)).err == 0


# Pending changes


def test_later_requests_see_pending_changes(server: Server, client: Connection) -> None:
    txns = [
        server.prepare(client, Op.CREATE, create("/a")),
        server.prepare(client, Op.CREATE, create("/a/s-", flags=2)),
        server.prepare(client, Op.CREATE, create("/a/s-", flags=2)),
        server.prepare(client, Op.SET_DATA, set_data("/a", version=0)),
        server.prepare(client, Op.SET_DATA, set_data("/a", version=1)),
        server.prepare(client, Op.DELETE, at("/a/s-0000000000")),
        server.prepare(client, Op.CREATE, create("/a/s-", flags=2)),
    ]
    assert [code_of(txn) for txn in txns] == [0] * 7
    assert "/a" not in server.tree.nodes
    failing = [
        (server.prepare(client, Op.CREATE, create("/a")), Code.NODEEXISTS),
        (server.prepare(client, Op.SET_DATA, set_data("/a", version=0)), Code.BADVERSION),
        (server.prepare(client, Op.DELETE, at("/a")), Code.NOTEMPTY),
        (server.prepare(client, Op.SET_DATA, set_data("/a/s-0000000000")), Code.NONODE),
    ]
    assert [code_of(txn) for txn, _ in failing] == [code for _, code in failing]
    for txn in [*txns, *[txn for txn, _ in failing]]:
        server.commit(txn)
    assert sorted(server.tree.nodes["/a"].children or ()) == ["/a/s-0000000001", "/a/s-0000000002"]
    assert stat_of(server.tree, "/a").version == 2


def test_pending_change_is_dropped_after_last_apply(server: Server, client: Connection) -> None:
    first = server.prepare(client, Op.CREATE, create("/a"))
    second = server.prepare(client, Op.SET_DATA, set_data("/a"))
    assert server.prep.checks.pending.proposed("/a")
    server.commit(first)
    assert server.prep.checks.pending.proposed("/a")
    assert not server.prep.checks.pending.proposed("/")
    server.commit(second)
    assert not server.prep.checks.pending.proposed("/a")
    assert code_of(server.prepare(client, Op.SET_DATA, set_data("/a", version=1))) == 0


def test_clear_drops_pending_changes(server: Server, client: Connection) -> None:
    server.prepare(client, Op.CREATE, create("/e", flags=1))
    server.prep.clear()
    assert code_of(server.prepare(client, Op.CREATE, create("/e"))) == 0
    assert list(server.prep.checks.pending.ephemerals_of(SESSION)) == []


@pytest.mark.parametrize(("current", "following"), [(-3, -2), (-2, 0), (-1, 0), (2**31 - 1, -(2**31)), (5, 6)])
def test_versions_wrap_and_skip_minus_one(server: Server, client: Connection, current: int, following: int) -> None:
    server.write(client, Op.CREATE, create("/a"))
    server.tree.set_data("/a", b"", current, 99, 0)
    assert server.prepare(client, Op.SET_DATA, set_data("/a")).record == SetDataTxn("/a", b"", following)


def test_sequence_number_stops_at_int_max(server: Server, client: Connection) -> None:
    server.write(client, Op.CREATE, create("/q"))
    node = server.tree.nodes["/q"]
    node.cversion = 2**31 - 1
    server.tree.nodes.changed("/q", node)
    txn = server.prepare(client, Op.CREATE, create("/q/", flags=2))
    assert txn.record == CreateTxn("/q/2147483647", b"", OPEN, False, -(2**31))
    server.commit(txn)
    assert code_of(server.prepare(client, Op.CREATE, create("/q/", flags=2))) == Code.NODEEXISTS


# Sessions


def test_close_session_includes_pending_ephemerals(server: Server, client: Connection) -> None:
    server.write(client, Op.CREATE, create("/d"))
    for path in ("/kept", "/gone", "/d/deep"):
        server.write(client, Op.CREATE, create(path, flags=1))
    other = server.connect(SESSION + 1)
    server.write(other, Op.CREATE, create("/others", flags=1))
    pending = [
        server.prepare(client, Op.DELETE, at("/gone")),
        server.prepare(client, Op.CREATE, create("/new", flags=1)),
        server.prepare(client, Op.CREATE, create("/short", flags=1)),
        server.prepare(client, Op.DELETE, at("/short")),
        server.prepare(other, Op.CREATE, create("/gone", flags=1)),
    ]
    close = server.prepare(client, Op.CLOSE_SESSION)
    assert close.record == CloseSessionTxn(["/d/deep", "/kept", "/new"])
    # Trap 13: nothing of this session may follow; others already see the ephemerals gone.
    late = server.prepare(client, Op.CREATE, create("/late", flags=1))
    assert code_of(late) == Code.SESSIONEXPIRED
    assert code_of(server.prepare(other, Op.DELETE, at("/d"))) == 0
    assert code_of(server.prepare(client, Op.CLOSE_SESSION)) == 0
    for txn in [*pending, close, late]:
        server.commit(txn)
    assert set(server.tree.nodes) == {
        "/", "/zookeeper", "/zookeeper/quota", "/zookeeper/config", "/d", "/gone", "/others",
    }  # fmt: skip
    assert server.tree.ephemerals == {SESSION + 1: {"/gone", "/others"}}


def test_close_session_skips_owner_and_liveness_checks(server: Server, client: Connection) -> None:
    server.tracker.expired(10**9)
    assert code_of(server.prepare(client, Op.CLOSE_SESSION, owner=LOCAL_OWNER)) == 0
    assert code_of(server.prepare(Connection(77), Op.CLOSE_SESSION, owner=2)) == 0


def test_write_from_unknown_session_is_rejected(server: Server) -> None:
    assert code_of(server.prepare(Connection(5), Op.CREATE, create("/a"))) == Code.SESSIONEXPIRED


def test_pending_ephemerals_are_dropped_after_apply(server: Server, client: Connection) -> None:
    for _ in range(3):
        made = server.prepare(client, Op.CREATE, create("/e", flags=1))
        gone = server.prepare(client, Op.DELETE, at("/e"))
        server.commit(made)
        server.commit(gone)
    assert not server.prep.checks.pending._ephemerals
    assert not server.prep.checks.pending._changes


@pytest.mark.parametrize("flags", [0, 1])
def test_pending_ephemeral_is_dropped_when_path_changes_owner(server: Server, client: Connection, flags: int) -> None:
    other = server.connect(SESSION + 1)
    txns = [
        server.prepare(client, Op.CREATE, create("/e", flags=1)),
        server.prepare(client, Op.DELETE, at("/e")),
        server.prepare(other, Op.CREATE, create("/e", flags=flags)),
    ]
    for txn in txns:
        server.commit(txn)
    assert not server.prep.checks.pending._ephemerals


# Clean-up of containers and TTL nodes


def test_delete_container_requires_idle_container_or_ttl_node(server: Server, client: Connection) -> None:
    for op, body in (
        (Op.CREATE_CONTAINER, create("/c", flags=4)),
        (Op.CREATE_TTL, create_ttl("/t", 5, 1)),
        (Op.CREATE_CONTAINER, create("/full", flags=4)),
        (Op.CREATE, create("/full/child")),
        (Op.CREATE, create("/plain")),
        (Op.CREATE, create("/eph", flags=1)),
    ):
        assert server.write(client, op, body).err == 0

    def sweep(path: str | None) -> int:
        return code_of(server.prepare(Connection(0), Op.DELETE_CONTAINER, PathRequest(path), owner=LOCAL_OWNER))

    busy = server.prepare(client, Op.SET_DATA, set_data("/t"))
    assert {path: sweep(path) for path in ("/full", "/plain", "/eph", "/none", "/", "/t", None)} == {
        "/full": Code.NOTEMPTY,
        "/plain": Code.BADVERSION,
        "/eph": Code.BADVERSION,
        "/none": Code.NONODE,
        "/": Code.BADARGUMENTS,
        "/t": Code.BADVERSION,
        None: Code.MARSHALLINGERROR,
    }
    server.commit(busy)
    assert (sweep("/c"), sweep("/t")) == (0, 0)
    assert sweep("/c") == Code.NONODE
    assert code_of(server.prepare(client, Op.CREATE, create("/c/late"))) == Code.NONODE


# ----------------------------------------------------------------------------------------------------------------------
# multi on the leader and when applied: all or nothing (client-protocol §7).


@pytest.fixture
def author(server: Server) -> Connection:
    return server.connect(1)


@pytest.mark.parametrize(
    ("op", "body"),
    [
        (Op.CREATE2, CreateRequest("/a", None, OPEN, CreateFlag.EPHEMERAL)),
        (Op.CREATE2, CreateRequest("/a", bytes(5000), OPEN, CreateFlag.PERSISTENT)),
        (Op.CREATE2, CreateRequest("/zookeeper/quota/q/zookeeper_stats", b"", OPEN, CreateFlag.PERSISTENT)),
        (Op.CREATE_CONTAINER, CreateRequest("/a", b"x", OPEN, CreateFlag.CONTAINER)),
        (Op.CREATE_TTL, CreateTtlRequest("/a", b"x", OPEN, CreateFlag.PERSISTENT_WITH_TTL, 1000)),
    ],
)
def test_reply_to_create_has_the_stat_of_the_new_node(op, body, server: Server, author: Connection) -> None:
    for parent in ("/q", "/zookeeper/quota/q"):
        server.write(author, Op.CREATE, create(parent))
    answer = reply_body(op, server.write(author, op, body))
    assert answer == (0, encode_text(body.path) + server.tree.nodes[body.path].stat)


def test_multi_fails_if_its_session_expires_between_slices(server: Server, author: Connection) -> None:
    body = multi(*((Op.CREATE, create(f"/n{n}")) for n in range(SLICE_WRITE_NODES + 1)))
    request = WriteRequest(author.session, 1, Op.MULTI, body, author.auth, 1)
    for txn in server.prep.prepare_in_slices(request, server.zxid + 1, 0):
        if txn is None and server.prep.checks.pending.proposed("/n0"):
            server.tracker.set_closing(author.session)
    assert [part.err for part in server.commit(txn).parts] == [0] * SLICE_WRITE_NODES + [Code.SESSIONEXPIRED]


@pytest.mark.parametrize("ops", list(itertools.product((Op.CREATE, Op.CREATE2), repeat=2)))
def test_multi_answers_each_create_with_the_opcode_of_its_request(ops, server: Server, author: Connection) -> None:
    header_as_data = MultiHeader(Op.CREATE2, False, -1).encode()
    body = multi((ops[0], create("/a", header_as_data)), (Op.CHECK, at("/a", 0)), (ops[1], create("/b")))
    txn = server.prepare(author, Op.MULTI, body)
    assert [part.type for part in txn.record.txns] == [Op.CREATE, Op.CHECK, Op.CREATE]
    _, answer = reply_body(Op.MULTI, server.commit(txn), bytes(8) + body)
    first, second = (
        MultiHeader(op, False, 0).encode()
        + encode_text(path)
        + (server.tree.nodes[path].stat if op == Op.CREATE2 else b"")
        for op, path in zip(ops, ("/a", "/b"), strict=True)
    )
    assert answer == first + MultiHeader(Op.CHECK, False, 0).encode() + second + MultiHeader(-1, True, -1).encode()


def test_multi_sees_its_earlier_operations(server: Server, author: Connection) -> None:
    applied = server.write(
        author,
        Op.MULTI,
        multi(
            (Op.CREATE, create("/a")),
            (Op.CREATE2, create("/a/b", b"x")),
            (Op.CREATE_CONTAINER, create("/a/c", flags=4)),
            (Op.CREATE_TTL, create_ttl("/a/t", 5, 7)),
            (Op.SET_DATA, set_data("/a/b", b"y", 0)),
            (Op.CHECK, at("/a/b", 1)),
            (Op.DELETE, at("/a/b", 1)),
        ),
    )
    assert [(part.err, part.type) for part in applied.parts or []] == [
        (0, Op.CREATE),
        (0, Op.CREATE),
        (0, Op.CREATE_CONTAINER),
        (0, Op.CREATE_TTL),
        (0, Op.SET_DATA),
        (0, Op.CHECK),
        (0, Op.DELETE),
    ]
    assert sorted(server.tree.nodes["/a"].children or ()) == ["/a/c", "/a/t"]
    assert server.tree.nodes["/a/c"].owner == CONTAINER_OWNER


def test_failed_multi_reports_each_operation_and_rolls_back(server: Server, author: Connection) -> None:
    server.write(author, Op.CREATE, create("/m"))
    before = server.prep.checks.pending.get("/m")
    failed = server.prepare(
        author,
        Op.MULTI,
        multi(
            (Op.CREATE, create("/m/s-", flags=2)),
            (Op.SET_DATA, set_data("/m", b"x")),
            (Op.CHECK, at("/none")),
            (Op.DELETE, at("/m")),
        ),
    )
    assert failed.header.type == Op.MULTI
    assert codes(failed.record) == [OK, OK, Code.NONODE, Code.RUNTIMEINCONSISTENCY]
    assert server.prep.checks.pending.get("/m") == before
    # ZOOKEEPER-1624: the parent's counter is rolled back too.
    assert server.prepare(author, Op.CREATE, create("/m/s-", flags=2)).record == CreateTxn(
        "/m/s-0000000000", b"", OPEN, False, 1
    )
    applied = server.commit(failed)
    assert applied.err == 0
    assert [(part.type, part.err) for part in applied.parts or []] == [
        (Op.ERROR, 0),
        (Op.ERROR, 0),
        (Op.ERROR, Code.NONODE),
        (Op.ERROR, Code.RUNTIMEINCONSISTENCY),
    ]
    assert server.tree.nodes["/m"].data == b""


def test_failed_multi_keeps_earlier_pending_changes(server: Server, author: Connection) -> None:
    server.prepare(author, Op.CREATE, create("/a"))
    server.prepare(author, Op.MULTI, multi((Op.DELETE, at("/a")), (Op.CHECK, at("/a"))))
    assert code_of(server.prepare(author, Op.SET_DATA, set_data("/a"))) == 0


def test_check_operations_in_multi(server: Server, author: Connection) -> None:
    server.write(author, Op.CREATE, create("/a"))
    server.write(author, Op.CREATE, create("/secret", acl=[Acl(31, "digest", "a:b")]))
    for body, code in (
        (at("/a", 3), Code.BADVERSION),
        (at("/secret", 3), Code.NOAUTH),
        (at("/none/", 3), Code.BADARGUMENTS),
    ):
        assert codes(server.prepare(author, Op.MULTI, multi((Op.CHECK, body))).record) == [code]
    good = server.prepare(author, Op.MULTI, multi((Op.CHECK, at("/a", 0))))
    assert isinstance(good.record, MultiTxn)
    part = (good.record.txns or [])[0]
    assert decode_record(part.type, part.data or b"")[0] == CheckVersionTxn("/a", 1)


def test_request_level_errors_fail_whole_multi(server: Server, author: Connection) -> None:
    bad_flags = server.prepare(author, Op.MULTI, multi((Op.CREATE, create("/a")), (Op.CREATE, create("/b", flags=9))))
    assert code_of(bad_flags) == Code.MARSHALLINGERROR
    assert code_of(server.prepare(author, Op.MULTI, multi((Op.GET_DATA, at("/a"))))) == Code.MARSHALLINGERROR
    assert code_of(server.prepare(author, Op.CREATE, create("/a"))) == 0


def test_empty_multi_succeeds(server: Server, author: Connection) -> None:
    applied = server.write(author, Op.MULTI, multi())
    assert (applied.err, applied.parts) == (0, [])


# ----------------------------------------------------------------------------------------------------------------------
# Requests with very many parts become the same transaction bit by bit as in one go, whatever is applied meanwhile.

MANY = 3 * SLICE_WRITE_NODES + 20
SENDER, OTHER = 1, 2


def multi_of(*parts):
    heads = [MultiHeader(op, False, -1).encode() + body.encode() for op, body in parts]
    return b"".join(heads) + MultiHeader(-1, True, -1).encode()


def grown(ephemerals=MANY):
    server = Server()
    owner, other = server.connect(SENDER), server.connect(OTHER)
    for path in ("/locks", "/data"):
        server.write(owner, Op.CREATE, create(path))
    for first in range(0, ephemerals, SLICE_WRITE_NODES):
        numbers = range(first, min(first + SLICE_WRITE_NODES, ephemerals))
        parts = [(Op.CREATE, create(f"/locks/{number:05}", flags=CreateFlag.EPHEMERAL)) for number in numbers]
        server.write(owner, Op.MULTI, multi_of(*parts))
    return server, owner, other


CREATES = [(Op.CREATE, create(f"/data/{number}")) for number in range(MANY)]
LONG = {
    "closeSession": (Op.CLOSE_SESSION, b""),
    "multi": (Op.MULTI, multi_of(*CREATES, (Op.DELETE, at("/data/3")))),
    "a multi whose last part fails": (Op.MULTI, multi_of(*CREATES, (Op.SET_DATA, set_data("/data", b"", 17)))),
}


@pytest.mark.parametrize(("op", "body"), LONG.values(), ids=LONG)
def test_sliced_prepare_is_unaffected_by_concurrent_applies(op: int, body: bytes) -> None:
    made = []
    for slowly in (False, True):
        server, owner, other = grown()
        before = [
            server.prepare(other, Op.DELETE, at("/locks/00001")),
            server.prepare(owner, Op.CREATE, create("/locks/new", flags=CreateFlag.EPHEMERAL)),
            server.prepare(other, Op.SET_DATA, set_data("/data", b"1")),
            server.prepare(other, Op.CREATE, create("/data/of-other")),
        ]
        if not slowly:
            long = server.prepare(owner, op, body)
            for txn in before:
                server.commit(txn)
        else:
            server.zxid += 1
            request = WriteRequest(owner.session, 1, op, body, owner.auth, 1)
            turns = 0
            for txn_or_none in server.prep.prepare_in_slices(request, server.zxid, server.now_ms):
                long = txn_or_none
                turns += 1
                if before:
                    server.commit(before.pop(0))
            assert turns > MANY // SLICE_WRITE_NODES
            assert not before
            assert not server.prep.checks.pending.proposed("/data/of-other")  # However many such requests follow.
        assert long is not None
        behind = server.prepare(other, Op.CREATE, create("/locks/00002"))
        server.commit(long)
        server.commit(behind)
        server.write(other, Op.SET_DATA, set_data("/data", b"2"))
        made.append((long, code_of(behind), server.tree.digest, contents(server.tree)))
        assert not server.prep.checks.pending.proposed("/data")
    assert made[0] == made[1]
    assert made[0][1] == (Code.OK if op == Op.CLOSE_SESSION else Code.NODEEXISTS)


def test_lazily_dropped_pending_changes_match_tree() -> None:
    server, owner, other = grown(ephemerals=6000)
    server.write(owner, Op.CLOSE_SESSION)
    pending = server.prep.checks.pending
    assert pending.proposed("/locks")
    assert pending.get("/locks").children == 0
    assert code_of(server.prepare(Connection(OTHER, other.auth), Op.DELETE, at("/locks"))) == Code.OK


@pytest.mark.parametrize(
    ("parents", "turns"), [(1, MANY // SLICE_WRITE_NODES), (MANY, 2 * (MANY // SLICE_WRITE_NODES))]
)
def test_changes_applied_during_close_session_are_dropped_immediately(parents: int, turns: int) -> None:
    """closeSession cannot fail, so no changes are kept for a rollback and then cleaned up in one long step."""
    server, owner, other = grown(ephemerals=0)
    for number in range(MANY):
        if number < parents:
            server.write(other, Op.CREATE, create(f"/data/{number}"))
        path = f"/data/{number % parents}/{number}"
        server.write(owner, Op.CREATE, create(path, flags=CreateFlag.EPHEMERAL))
    before = [server.prepare(other, Op.CREATE, create(f"/locks/{number}")) for number in range(turns)]
    server.zxid += 1
    request = WriteRequest(owner.session, 1, Op.CLOSE_SESSION, b"", owner.auth, 1)
    slices = server.prep.prepare_in_slices(request, server.zxid, server.now_ms)
    while next(slices) is None:
        if before:
            txn = before.pop(0)
            server.commit(txn)
            assert not server.prep.checks.pending.proposed(txn.record.path)
    assert not before


# ----------------------------------------------------------------------------------------------------------------------
# No request becomes a transaction that no log and no link would take.

BOUNDED_SESSION = 7
WORLD = [Acl(31, "world", "anyone")]


class Counted(list[Identity]):
    """A sequence of identities that counts how often it is iterated."""

    walks = 0

    def __iter__(self) -> Iterator[Identity]:
        self.walks += 1
        return super().__iter__()


class CountedAcl(tuple[Acl, ...]):  # noqa: SLOT001  # It has a counter.
    """An ACL that counts how often it is iterated."""

    walks = 0

    def __iter__(self) -> Iterator[Acl]:
        self.walks += 1
        return super().__iter__()


def prepared(txn_bytes_max: int) -> tuple[Prep, DataTree]:
    tree = DataTree()
    tracker = SessionTracker(1000)
    tracker.add(BOUNDED_SESSION, 4000, 0)
    return Prep(tree, tracker, PrepOptions(txn_bytes_max=txn_bytes_max)), tree


def multi_of_creates(count: int, acl: list[Acl], size: int = 0) -> bytes:
    header = MultiHeader(Op.CREATE, False, -1).encode()
    parts = [header + CreateRequest(f"/n{i}", bytes(size), acl, 0).encode() for i in range(count)]
    return b"".join(parts) + MultiHeader(-1, True, -1).encode()


def test_multi_expanding_beyond_txn_limit_is_rejected() -> None:
    prep, tree = prepared(100_000)
    identities = [("digest", f"user{i}:hash") for i in range(99)]
    body = multi_of_creates(500, [Acl(31, "auth", "")])
    assert len(body) < 50_000
    txn = prep.prepare(WriteRequest(BOUNDED_SESSION, 1, Op.MULTI, body, identities, 0), 1, 0)
    assert txn.record == ErrorTxn(Code.BADARGUMENTS)
    assert len(txn.encode()) < 100
    apply_txn(tree, decode_txn(txn.encode()))
    prep.applied(1)
    one = prep.prepare(
        WriteRequest(BOUNDED_SESSION, 2, Op.CREATE, CreateRequest("/n0", b"", WORLD, 0).encode(), [], 0), 2, 0
    )
    assert one.header.type == Op.CREATE


def test_multi_within_txn_limit_is_accepted() -> None:
    prep, _ = prepared(100_000)
    txn = prep.prepare(WriteRequest(BOUNDED_SESSION, 1, Op.MULTI, multi_of_creates(50, WORLD, 1000), [], 0), 1, 0)
    assert txn.header.type == Op.MULTI


def test_auth_acl_expansion_is_bounded() -> None:
    prep, _ = prepared(1 << 20)
    identities = [("digest", f"user{i}:hash") for i in range(99)]
    acl = [Acl(perms, "auth", "") for perms in range(1, 1000)]
    body = CreateRequest("/n", b"", acl, 0).encode()
    txn = prep.prepare(WriteRequest(BOUNDED_SESSION, 1, Op.CREATE, body, identities, 0), 1, 0)
    assert txn.record == ErrorTxn(Code.INVALIDACL)


@pytest.mark.parametrize(
    ("acl", "identities"),
    [
        ([Acl(31, "digest", f"{i}:") for i in range(5001)], []),
        ([Acl(perms, "auth", "") for perms in range(1, 1000)], [("digest", f"{'x' * 4000}:hash")]),
    ],
)
def test_acl_size_is_bounded(acl: list[Acl], identities: list[Identity]) -> None:
    with pytest.raises(RequestFailed, match="INVALIDACL"):
        fixup_acl(acl, identities)
    assert len(fixup_acl(acl[:200], identities)) == 200


def test_repeated_auth_entries_are_expanded_once() -> None:
    identities = Counted([("digest", f"user{i}:hash") for i in range(99)])
    assert len(fixup_acl([Acl(31, "auth", "")] * 1000, identities)) == 99
    assert identities.walks < 5


def test_acl_check_does_not_rescan_per_identity() -> None:
    entries = [Acl(1, "digest", f"other{i}:hash") for i in range(1000)]
    identities = [("digest", f"user{i}:hash") for i in range(99)]
    acl = CountedAcl(entries)
    assert not allowed(acl, 1, identities)
    assert acl.walks < 5
    assert allowed((*entries, Acl(1, *identities[7])), 1, identities)


def test_close_session_deletes_ephemerals_beyond_txn_limit() -> None:
    prep, tree = prepared(1000)
    for i in range(200):
        body = CreateRequest(f"/ephemeral{i}", b"", WORLD, 1).encode()
        apply_txn(tree, prep.prepare(WriteRequest(BOUNDED_SESSION, i + 1, Op.CREATE, body, [], 0), i + 1, 0))
        prep.applied(i + 1)
    assert len(tree.ephemerals[BOUNDED_SESSION]) == 200
    txn = prep.prepare(WriteRequest(BOUNDED_SESSION, 0, Op.CLOSE_SESSION, b"", [], LOCAL_OWNER), 201, 0)
    assert txn.record == CloseSessionTxn([])
    apply_txn(tree, decode_txn(txn.encode()))
    assert BOUNDED_SESSION not in tree.ephemerals
    assert not [path for path in tree.nodes if path.startswith("/ephemeral")]
