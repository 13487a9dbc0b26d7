from itertools import product

import pytest

from tests.tree.kit import Connection, Server, at, create, get_data, listed, set_data, set_watches, slow
from trioquorum.errors import Code, RequestFailed, RequestTooLong
from trioquorum.tree import reads
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import INLINE_MAX
from trioquorum.tree.reads import multi_read
from trioquorum.wire.client import MULTI_END
from trioquorum.wire.records import (
    CONTAINER_OWNER,
    Acl,
    AclResponse,
    ChildrenResponse,
    IntResponse,
    MultiHeader,
    Op,
    PathWatchRequest,
    SetWatches,
    SetWatches2,
    Stat,
)

BOB = ("digest", "bob:hash")
PRIVATE = [Acl(31, *BOB)]
SHOWN = [Acl(1, "world", "anyone"), Acl(31, *BOB)]


@pytest.fixture
def server() -> Server:
    server = Server()
    client = server.connect(1, auth=[BOB])
    for made in (
        create("/a", b"x"),
        create("/a/b"),
        create("/a/b/c"),
        create("/p", acl=PRIVATE),
        create("/s", acl=SHOWN),
    ):
        server.write(client, Op.CREATE, made)
    return server


def failure(read: object, *args: object) -> Code:
    assert callable(read)
    with pytest.raises(RequestFailed) as failed:
        read(*args)
    return failed.value.code


@pytest.mark.parametrize("read", [get_data, reads.get_children, reads.get_children2])
def test_failed_read_sets_no_watch(server: Server, read: object) -> None:
    ear = Connection(2)
    for path, code in (("/none", Code.NONODE), ("/p", Code.NOAUTH), (None, Code.MARSHALLINGERROR)):
        assert failure(read, server.tree, path, [], ear) is code
    assert not server.tree.watches


def test_exists_sets_watch_on_missing_node(server: Server) -> None:
    ear = Connection(2)
    assert failure(reads.exists, server.tree, "/none", [], ear) is Code.NONODE
    assert failure(reads.exists, server.tree, "/p", [], ear) is Code.NOAUTH
    assert failure(reads.exists, server.tree, "/\0", [], ear) is Code.BADARGUMENTS
    assert failure(reads.exists, server.tree, None, [], ear) is Code.MARSHALLINGERROR
    assert Stat.decode(reads.exists(server.tree, "/p", [BOB], ear)).czxid == 5
    assert listed(server.tree.watches.data) == {ear: ["/none", "/p"]}


def test_get_acl_redacts_digests_without_admin_permission(server: Server) -> None:
    def shown(path: str, auth: list[tuple[str, str]]) -> list[Acl] | None:
        return AclResponse.decode(reads.get_acl(server.tree, path, auth)).acl

    assert shown("/s", []) == [SHOWN[0], Acl(31, "digest", "bob:x")]
    assert shown("/s", [BOB]) == SHOWN
    assert failure(reads.get_acl, server.tree, "/p", []) is Code.NOAUTH
    assert shown("/p", [("super", "")]) == PRIVATE


def test_get_all_children_number(server: Server) -> None:
    def count(path: str) -> int:
        return IntResponse.decode(slow(server.tree, Op.GET_ALL_CHILDREN_NUMBER, path)).value

    assert [count(path) for path in ("/a", "/a/b/c", "/zookeeper")] == [2, 0, 2]
    assert count("/") == len(server.tree.nodes) - 1
    assert count("") == len(server.tree.nodes)  # the root's other name stands outside of it, as in ZooKeeper
    assert failure(slow, server.tree, Op.GET_ALL_CHILDREN_NUMBER, "/p") is Code.NOAUTH


def test_ephemerals_by_prefix(server: Server) -> None:
    client = Connection(1)
    for path in ("/e2", "/a/e1", "/a/b/e0"):
        server.write(client, Op.CREATE, create(path, flags=1))

    def of(session: int, prefix: str | None) -> list[str] | None:
        return ChildrenResponse.decode(slow(server.tree, Op.GET_EPHEMERALS, prefix, (), session)).children

    assert of(1, None) == of(1, "") == of(1, " ") == of(1, "/") == ["/a/b/e0", "/a/e1", "/e2"]
    assert of(1, "\0") == of(1, " /\x1f\0") == of(1, None)
    assert of(1, "\xa0") == of(1, " /a") == []
    assert of(1, "/a") == ["/a/b/e0", "/a/e1"]
    assert of(1, "/a/e") == ["/a/e1"]
    assert of(2, "/") == []


def test_invalid_watch_requests(server: Server) -> None:
    ear = Connection(2)
    tree = server.tree
    assert failure(reads.add_watch, tree, "/a", 2, ear) is Code.MARSHALLINGERROR
    assert failure(reads.add_watch, tree, None, 0, ear) is Code.MARSHALLINGERROR
    for read in (reads.check_watches, reads.remove_watches):
        assert failure(read, tree, "/a", 6, ear) is Code.MARSHALLINGERROR
        assert failure(read, tree, None, 3, ear) is Code.MARSHALLINGERROR
        assert failure(read, tree, "/a", 3, ear) is Code.NOWATCHER
    assert IntResponse.decode(reads.add_watch(tree, "/nowhere", 1, ear)).value == 0
    assert reads.check_watches(tree, "/nowhere", 5, ear) == b""
    assert reads.remove_watches(tree, "/nowhere", 5, ear) == b""


def test_set_watches_fires_missed_events(server: Server) -> None:
    client = Connection(1)
    seen = server.zxid
    server.write(client, Op.SET_DATA, set_data("/a"))
    server.write(client, Op.CREATE, create("/new"))
    server.write(client, Op.DELETE, at("/a/b/c"))
    ear = Connection(2)
    set_watches(server.tree, SetWatches(seen, ["/a", "/a/b", "/gone"], ["/new", "/absent"], ["/", "/a", "/gone"]), ear)
    assert ear.events == [
        (3, "/a", -1),
        (2, "/gone", -1),
        (1, "/new", -1),
        (4, "/", -1),
        (2, "/gone", -1),
    ]
    assert listed(server.tree.watches.data) == {ear: ["/a/b", "/absent"]}
    assert listed(server.tree.watches.child) == {ear: ["/a"]}


@pytest.mark.parametrize(("table", "event"), [("data", 3), ("exist", 1), ("child", 4)])
@pytest.mark.parametrize(("auth", "readable"), [([], ["/s"]), ([BOB], ["/p", "/s"]), ([("super", "")], ["/p", "/s"])])
def test_missed_events_need_read_permission(server, table, event, auth, readable):
    client = Connection(2, auth)
    tables = {"data": [], "exist": [], "child": []} | {table: ["/p", "/s"]}
    set_watches(server.tree, SetWatches(0, **tables), client)
    assert client.events == [(event, path, -1) for path in readable]
    assert not server.tree.watches


def test_set_watches_stops_at_null_list(server: Server) -> None:
    """A list that is null ends the request; those before it count (as in ZooKeeper)."""
    ear = Connection(2)
    asked = SetWatches2(0, None, ["/a"], None, None, None)
    assert failure(set_watches, server.tree, asked, ear) is Code.MARSHALLINGERROR
    assert not server.tree.watches
    asked = SetWatches2(0, [], ["/nowhere"], None, None, None)
    assert failure(set_watches, server.tree, asked, ear) is Code.MARSHALLINGERROR
    assert server.tree.watches


def test_multi_read_response_size_limit(server: Server) -> None:
    part = MultiHeader(Op.GET_DATA, False, -1).encode() + PathWatchRequest("/a", False).encode()
    asked, reply_bytes = 2 * part + MULTI_END, 2 * len(get_data(server.tree, "/a", []))
    assert list(multi_read(server.tree, asked, 0, [], reply_bytes))
    with pytest.raises(RequestTooLong):
        list(multi_read(server.tree, asked, 0, [], reply_bytes - 1))


def test_multi_read_yields_within_long_child_list() -> None:
    tree = DataTree()
    tree.create("/list", b"", None, 0, -1, 1, 1)
    for number in range(10_000):
        tree.create(f"/list/{number}", b"", None, 0, -1, 2 + number, 1)
    body = b"".join(
        MultiHeader(op, False, -1).encode() + PathWatchRequest(path, False).encode()
        for op, path in ((Op.GET_CHILDREN, "/list"), (Op.GET_DATA, "/absent"), (Op.GET_CHILDREN, "/absent"))
    )
    pieces = list(multi_read(tree, body + MULTI_END, 0, [], 1 << 20))
    assert pieces.count(b"") >= 4
    absent = MultiHeader(Op.ERROR, False, Code.NONODE).encode() + IntResponse(Code.NONODE).encode()
    children = MultiHeader(Op.GET_CHILDREN, False, 0).encode() + reads.get_children(tree, "/list", [])
    assert b"".join(pieces) == children + 2 * absent + MULTI_END
    for wrong in (body, body + MultiHeader(Op.EXISTS, False, -1).encode()):
        with pytest.raises(RequestFailed, match="MARSHALLINGERROR"):
            list(multi_read(tree, wrong, 0, [], 1 << 20))
    with pytest.raises(RequestTooLong):
        list(multi_read(tree, body + MULTI_END, 0, [], 50_000))


@pytest.mark.parametrize("state", ["dirty", "packed"])
@pytest.mark.parametrize("auth", [[], [BOB]], ids=["anonymous", "owner"])
def test_multi_read_equals_get_data_for_every_stored_form(state, auth) -> None:
    tree, paths = DataTree(), ["", "/", "/absent", "relative"]
    values, owners = (None, b"", b"x", bytes(INLINE_MAX), bytes(INLINE_MAX + 1)), (0, 7, CONTAINER_OWNER)
    for zxid, (data, owner, acl, changed) in enumerate(product(values, owners, (SHOWN, PRIVATE), (False, True)), 1):
        paths.append(f"/n{zxid}")
        assert tree.create(paths[-1], data, acl, owner, -1, zxid, 1000 + zxid) == 0
        if changed:
            assert tree.set_data(paths[-1], data, 1, 100 + zxid, 2000 + zxid) is not None
    if state == "packed":
        assert tree.digest  # Packs the modified nodes.
    body = b"".join(MultiHeader(Op.GET_DATA, False, -1).encode() + PathWatchRequest(it, False).encode() for it in paths)
    found = b"".join(multi_read(tree, body + MULTI_END, 0, auth, 1 << 20))
    expected = b""
    for path in paths:
        try:
            expected += MultiHeader(Op.GET_DATA, False, 0).encode() + get_data(tree, path, auth)
        except RequestFailed as failure:
            expected += MultiHeader(Op.ERROR, False, failure.code).encode() + IntResponse(failure.code).encode()
    assert found == expected + MULTI_END
