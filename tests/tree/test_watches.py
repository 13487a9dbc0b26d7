"""Watches: their table, the requests that register them, and the changes that fire them."""

from collections.abc import Sequence

import pytest
from hypothesis import given, strategies as st

from tests.tree.kit import Connection, Server, at, create, get_data, listed, multi, set_acl, set_data, set_watches
from trioquorum.errors import RequestFailed
from trioquorum.tree import reads
from trioquorum.tree.acl import OPEN_ACL, AclList, Identity
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.watches import KINDS, WATCHES_PER_SLICE, Mode, WatchTable, WatchTables
from trioquorum.wire.jute import Record
from trioquorum.wire.records import Acl, Op, PathRequest, SetWatches2
from trioquorum.wire.txn import SetDataTxn, Txn, TxnHeader

# ----------------------------------------------------------------------------------------------------------------------
# The table of watches.

CREATED, DELETED, CHANGED, CHILDREN = 1, 2, 3, 4
SECRET: AclList = (Acl(31, "digest", "bob:x"),)


class Ear:
    def __init__(self, auth: Sequence[Identity] = ()) -> None:
        self.auth = auth
        self.heard: list[tuple[int, str, int]] = []

    def notify(self, event_type: int, path: str, zxid: int) -> None:
        self.heard.append((event_type, path, zxid))


def created(tables: WatchTables, path: str, zxid: int = 1) -> None:
    tables.created(path, path[: path.rfind("/")] or "/", zxid, OPEN_ACL, OPEN_ACL)


def deleted(tables: WatchTables, path: str, zxid: int = 1) -> None:
    tables.deleted(path, path[: path.rfind("/")] or "/", zxid, OPEN_ACL, OPEN_ACL)


def test_standard_watch_fires_once() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_data("/a", ear)
    tables.changed("/a", 7, OPEN_ACL)
    tables.changed("/a", 8, OPEN_ACL)
    assert ear.heard == [(CHANGED, "/a", 7)]
    assert not tables


def test_create_notifies_data_watchers_then_parent_child_watchers() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_child("/", ear)
    tables.add_data("/a", ear)
    created(tables, "/a")
    assert ear.heard == [(CREATED, "/a", 1), (CHILDREN, "/", 1)]


def test_delete_notifies_data_and_child_watcher_once() -> None:
    tables, both, child = WatchTables(), Ear(), Ear()
    tables.add_data("/a/b", both)
    tables.add_child("/a/b", both)
    tables.add_child("/a/b", child)
    tables.add_child("/a", child)
    deleted(tables, "/a/b")
    assert both.heard == [(DELETED, "/a/b", 1)]
    assert child.heard == [(DELETED, "/a/b", 1), (CHILDREN, "/a", 1)]
    assert not tables


def test_modes_coexist() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_data("/a", ear)
    tables.add_persistent("/a", ear, recursive=False)
    tables.add_persistent("/a", ear, recursive=True)
    tables.changed("/a", 1, OPEN_ACL)
    tables.changed("/a", 2, OPEN_ACL)
    assert ear.heard == [(CHANGED, "/a", 1), (CHANGED, "/a", 2)]
    assert tables.data.modes("/a", ear) == Mode.PERSISTENT | Mode.RECURSIVE


def test_recursive_watch_fires_for_descendants_without_children_events() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_persistent("/a", ear, recursive=True)
    created(tables, "/a/b/c")
    tables.changed("/a/b", 2, OPEN_ACL)
    tables.changed("/ab", 2, OPEN_ACL)
    deleted(tables, "/a", 3)
    assert ear.heard == [(CREATED, "/a/b/c", 1), (CHANGED, "/a/b", 2), (DELETED, "/a", 3)]


def test_recursive_watch_on_root() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_persistent("/", ear, recursive=True)
    created(tables, "/a")
    tables.changed("/", 2, OPEN_ACL)
    assert ear.heard == [(CREATED, "/a", 1), (CHANGED, "/", 2)]


def test_at_most_one_event_per_change_and_watcher() -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_data("/a/b", ear)
    tables.add_persistent("/a", ear, recursive=True)
    tables.add_persistent("/", ear, recursive=True)
    tables.changed("/a/b", 1, OPEN_ACL)
    assert ear.heard == [(CHANGED, "/a/b", 1)]


def test_watch_without_read_permission_is_consumed_silently() -> None:
    tables, stranger, bob = WatchTables(), Ear(), Ear([("digest", "bob:x")])
    for ear in (stranger, bob):
        tables.add_data("/a", ear)
        tables.add_child("/", ear)
    tables.created("/a", "/", 5, SECRET, OPEN_ACL)
    assert stranger.heard == [(CHILDREN, "/", 5)]
    assert bob.heard == [(CREATED, "/a", 5), (CHILDREN, "/", 5)]
    assert not tables


def test_watchers_are_notified_in_registration_order() -> None:
    tables = WatchTables()
    order: list[int] = []

    class Numbered(Ear):
        def __init__(self, number: int) -> None:
            super().__init__()
            self.number = number

        def notify(self, event_type: int, path: str, zxid: int) -> None:
            order.append(self.number)

    for number in range(20):
        tables.add_data("/a", Numbered(number))
    tables.changed("/a", 1, OPEN_ACL)
    assert order == list(range(20))


@pytest.mark.parametrize(
    ("kind", "left"),
    [
        (1, {"data": Mode.ANY, "child": Mode.PERSISTENT}),
        (2, {"data": Mode.PERSISTENT | Mode.RECURSIVE, "child": Mode.STANDARD | Mode.PERSISTENT}),
        (3, {"data": 0, "child": 0}),
        (4, {"data": Mode.STANDARD | Mode.RECURSIVE, "child": Mode.STANDARD}),
        (5, {"data": Mode.STANDARD | Mode.PERSISTENT, "child": Mode.STANDARD | Mode.PERSISTENT}),
    ],
)
def test_removal_by_kind(kind: int, left: dict[str, int]) -> None:
    tables, ear = WatchTables(), Ear()
    tables.add_data("/a", ear)
    tables.add_child("/a", ear)
    tables.add_persistent("/a", ear, recursive=False)
    tables.add_persistent("/a", ear, recursive=True)
    assert tables.holds("/a", ear, kind)
    assert tables.remove("/a", ear, kind)
    assert {"data": tables.data.modes("/a", ear), "child": tables.child.modes("/a", ear)} == left
    assert not tables.remove("/a", ear, kind)
    assert not ear.heard


def test_counts_and_listings() -> None:
    table, one, two = WatchTable(), Ear(), Ear()
    table.add("/b", one)
    table.add("/a", one, Mode.PERSISTENT)
    table.add("/a", two)
    assert (table.count, table.watchers(), len(table.by_path)) == (3, 2, 2)
    assert (table.all_watchers("/b"), table.all_watchers("/a"), table.first_watcher("/a")) == ([one], [one, two], one)
    assert listed(table) == {one: ["/a", "/b"], two: ["/a"]}


PATHS = ["/", "/a", "/a/b", "/a/b/c", "/x"]


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["add", "remove", "gone", "fire"]),
            st.sampled_from(PATHS),
            st.integers(0, 2),
            st.sampled_from([1, 2, 4, 3, 7]),
        ),
        max_size=40,
    )
)
def test_watch_table_matches_model(steps: list[tuple[str, str, int, int]]) -> None:
    table = WatchTable()
    ears = [Ear() for _ in range(3)]
    plain: dict[tuple[str, int], int] = {}
    for do, path, who, modes in steps:
        if do == "add":
            for mode in (1, 2, 4):
                if modes & mode:
                    table.add(path, ears[who], mode)
            plain[path, who] = plain.get((path, who), 0) | modes
        elif do == "remove":
            assert table.remove(path, ears[who], modes) == bool(plain.get((path, who), 0) & modes)
            plain[path, who] = plain.get((path, who), 0) & ~modes
        elif do == "gone":
            table.remove_watcher(ears[who])
            plain = {key: held for key, held in plain.items() if key[1] != who}
        else:
            above = [p for p in PATHS if p != path and (p == "/" or path.startswith(p + "/"))]
            expected = {
                w for w in range(3)
                if plain.get((path, w), 0) or any(plain.get((p, w), 0) & Mode.RECURSIVE for p in above)
            }  # fmt: skip
            assert table.is_watched(path) == bool(expected)
            notified = table.triggered(path)
            assert len(notified) == len(set(notified))
            assert {ears.index(ear) for ear in notified if isinstance(ear, Ear)} == expected
            for w in range(3):
                plain[path, w] = plain.get((path, w), 0) & ~Mode.STANDARD
        plain = {key: held for key, held in plain.items() if held}
        assert table.count == len(plain)
        assert bool(table.by_path) == bool(plain)
        recursive = {(watched, ears.index(ear)) for watched, held in table._recursive.items() for ear in held}
        assert recursive == {key for key, held in plain.items() if held & Mode.RECURSIVE}
        assert all(table._recursive.values())
        for (watched, w), held in plain.items():
            assert table.modes(watched, ears[w]) == held


def test_watcher_types_match_zookeeper() -> None:
    assert sorted(KINDS) == [1, 2, 3, 4, 5]


def test_watchers_of_same_path_share_string() -> None:
    """Each request brings its own string; a million watches must not keep a million copies."""
    table = WatchTable()
    ears = [Ear() for _ in range(20)]
    for ear in ears:
        table.add(b"/some/path".decode(), ear)
    assert len({id(path) for paths in listed(table).values() for path in paths}) <= 2


def test_trigger_consumes_only_one_shot_watches() -> None:
    """A path has many watchers with every mix of modes, which are notified in registration order."""
    table = WatchTable()
    ears = [Ear() for _ in range(8)]
    for modes, ear in enumerate(ears):
        for mode in (1, 2, 4):
            if modes & mode:
                table.add("/a", ear, mode)
    assert list(table.triggered("/a")) == ears[1:]
    assert [table.modes("/a", ear) for ear in ears] == [0, 0, 2, 2, 4, 4, 6, 6]
    assert set(listed(table)) == set(ears[2:])
    assert list(table.triggered("/a")) == ears[2:]


def test_large_watch_sets_are_removed_in_slices() -> None:
    """The watcher disappears from counts and lists at once; its remaining entries block no one and get no events."""
    table, gone, stays = WatchTable(), Ear(), Ear()
    paths = [f"/n{number}" for number in range(20 * WATCHES_PER_SLICE)]
    for path in paths:
        table.add(path, gone)
    table.add("/n7", stays)
    table.add("/n8", gone, Mode.RECURSIVE)
    table.triggered(paths[-1])
    table.remove_watcher(gone)
    assert (table.count, table.watchers(), listed(table)) == (1, 1, {stays: ["/n7"]})
    steps = 0
    while table.leaving:
        before = len(table.by_path)
        table.triggered(f"/n{steps}")
        table.remove_stale_slice()
        assert before - len(table.by_path) <= WATCHES_PER_SLICE + 1
        steps += 1
    assert steps >= 20
    assert (len(table.by_path), table._recursive, table.count) == (0, {}, 0)


# ----------------------------------------------------------------------------------------------------------------------
# Each row of the tables of client-protocol §11: what registers which watch, and which operation fires it, in order.

PRIVATE = [Acl(31, "digest", "bob:x")]


@pytest.fixture
def server() -> Server:
    server = Server()
    client = server.connect(1)
    for path in ("/p", "/p/n"):
        server.write(client, Op.CREATE, create(path))
    return server


# Registered


@pytest.mark.parametrize(
    ("how", "data", "child"),
    [
        (lambda tree, ear: reads.exists(tree, "/p", [], ear), Mode.STANDARD, 0),
        (lambda tree, ear: get_data(tree, "/p", [], ear), Mode.STANDARD, 0),
        (lambda tree, ear: reads.get_children(tree, "/p", [], ear), 0, Mode.STANDARD),
        (lambda tree, ear: reads.get_children2(tree, "/p", [], ear), 0, Mode.STANDARD),
        (lambda tree, ear: reads.add_watch(tree, "/p", 0, ear), Mode.PERSISTENT, Mode.PERSISTENT),
        (lambda tree, ear: reads.add_watch(tree, "/p", 1, ear), Mode.RECURSIVE, 0),
        (lambda tree, ear: reads.get_acl(tree, "/p", []), 0, 0),
        (lambda tree, ear: set_watches(tree, SetWatches2(99, ["/p"], [], [], [], []), ear), Mode.STANDARD, 0),
        (lambda tree, ear: set_watches(tree, SetWatches2(99, [], [], ["/p"], [], []), ear), 0, Mode.STANDARD),
        (
            lambda tree, ear: set_watches(tree, SetWatches2(0, [], [], [], ["/p"], []), ear),
            Mode.PERSISTENT,
            Mode.PERSISTENT,
        ),
        (lambda tree, ear: set_watches(tree, SetWatches2(0, [], [], [], [], ["/p"]), ear), Mode.RECURSIVE, 0),
    ],
)
def test_each_read_registers_expected_watch(server: Server, how: object, data: int, child: int) -> None:
    ear = Connection(2)
    assert callable(how)
    how(server.tree, ear)
    assert server.tree.watches.data.modes("/p", ear) == data
    assert server.tree.watches.child.modes("/p", ear) == child
    assert ear.events == []


def test_exists_on_missing_node_registers_data_watch(server: Server) -> None:
    ear = Connection(2)
    with pytest.raises(RequestFailed):
        reads.exists(server.tree, "/none", [], ear)
    assert server.tree.watches.data.modes("/none", ear) == Mode.STANDARD


# Fired


WRITES: list[tuple[int, Record | bytes, list[tuple[int, str]]]] = [
    (Op.CREATE, create("/p/new"), [(CREATED, "/p/new"), (CHILDREN, "/p")]),
    (Op.CREATE2, create("/p/new"), [(CREATED, "/p/new"), (CHILDREN, "/p")]),
    (Op.CREATE_CONTAINER, create("/new", flags=4), [(CREATED, "/new"), (CHILDREN, "/")]),
    (Op.DELETE, at("/p/n"), [(DELETED, "/p/n"), (CHILDREN, "/p")]),
    (Op.SET_DATA, set_data("/p/n"), [(CHANGED, "/p/n")]),
    (Op.SET_ACL, set_acl("/p/n", PRIVATE), []),
    (Op.MULTI, multi((Op.CHECK, at("/p/n"))), []),
    (
        Op.MULTI,
        multi((Op.SET_DATA, set_data("/p")), (Op.DELETE, at("/p/n"))),
        [(CHANGED, "/p"), (DELETED, "/p/n"), (CHILDREN, "/p")],
    ),
    (Op.MULTI, multi((Op.SET_DATA, set_data("/p")), (Op.DELETE, at("/none"))), []),
    (Op.DELETE, at("/p"), []),
]


@pytest.mark.parametrize(("op", "body", "events"), WRITES)
@pytest.mark.parametrize("mode", ["standard", "persistent"])
def test_each_write_fires_expected_events(
    server: Server, mode: str, op: int, body: Record | bytes, events: list[tuple[int, str]]
) -> None:
    """One watcher watches everything, and each event carries the zxid of its transaction."""
    ear = Connection(2)
    for path in ("/", "/p", "/p/n", "/p/new", "/new"):
        if mode == "persistent":
            server.tree.watches.add_persistent(path, ear, recursive=False)
        else:
            server.tree.watches.add_data(path, ear)
            server.tree.watches.add_child(path, ear)
    server.write(server.connect(3), op, body)
    assert ear.events == [(kind, path, server.zxid) for kind, path in events]


def test_session_transactions_fire_only_ephemeral_deletions(server: Server) -> None:
    ear = Connection(2)
    client = server.connect(4)
    server.write(client, Op.CREATE, create("/p/e", flags=1))
    for path in ("/", "/p", "/p/e"):
        server.tree.watches.add_persistent(path, ear, recursive=False)
    server.connect(5)
    assert ear.events == []
    server.write(client, Op.CLOSE_SESSION)
    assert ear.events == [(DELETED, "/p/e", server.zxid), (CHILDREN, "/p", server.zxid)]


def test_reconfig_fires_config_node_watch(server: Server) -> None:
    ear = Connection(2)
    server.tree.watches.add_data("/zookeeper/config", ear)
    header = TxnHeader(1, 1, 50, 1, Op.RECONFIG)
    apply_txn(server.tree, Txn(header, SetDataTxn("/zookeeper/config", b"text", -1)))
    assert ear.events == [(CHANGED, "/zookeeper/config", 50)]


def test_container_deletion_fires_delete_events(server: Server) -> None:
    ear = Connection(2)
    server.write(server.connect(3), Op.CREATE_CONTAINER, create("/p/c", flags=4))
    server.tree.watches.add_data("/p/c", ear)
    server.tree.watches.add_child("/p", ear)
    server.write(Connection(0), Op.DELETE_CONTAINER, PathRequest("/p/c"), owner="this peer")
    assert ear.events == [(DELETED, "/p/c", server.zxid), (CHILDREN, "/p", server.zxid)]


# Delivered


@pytest.mark.parametrize("shut", ["/p/n", "/p"])
def test_each_event_requires_read_permission_on_its_node(server: Server, shut: str) -> None:
    """A deletion event needs read permission on the deleted znode, and a child event on its parent. The watches are
    consumed either way (CVE-2024-23944).
    """
    client = server.connect(3, auth=[("digest", "bob:x"), ("super", "")])
    server.write(client, Op.SET_ACL, set_acl(shut, PRIVATE))
    stranger, bob = Connection(5), Connection(6, auth=[("digest", "bob:x")])
    for ear in (stranger, bob):
        server.tree.watches.add_data("/p/n", ear)
        server.tree.watches.add_child("/p", ear)
    server.write(client, Op.DELETE, at("/p/n"))
    both = [(DELETED, "/p/n", server.zxid), (CHILDREN, "/p", server.zxid)]
    assert bob.events == both
    assert stranger.events == (both[1:] if shut == "/p/n" else both[:1])
    assert not server.tree.watches
