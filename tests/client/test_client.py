"""Every call of the client, on both backends: one server, three whose leader has just died, and Apache ZooKeeper."""

from contextlib import suppress

import anyio
import pytest

from tests.client.servers import backend, place, use
from trioquorum.client import OPEN_ACL, Client, State, WatchEvent, connect_tcp
from trioquorum.client.connector import parse_hosts
from trioquorum.errors import Code, ConfigError, RequestFailed, TransactionFailed
from trioquorum.wire.records import Acl, ClientInfo, EventType, Perm

pytestmark = pytest.mark.realtime

__all__ = ["backend", "place"]


async def code_of(call):
    with pytest.raises(RequestFailed) as failed:
        await call
    return failed.value.code


def test_create_all_node_types(backend, place):
    async def scene(client: Client) -> None:
        assert await client.create("/plain", b"1") == "/plain"
        assert (await client.create("/n-", sequence=True)).startswith("/n-00000")
        path, stat = await client.create2("/mine", ephemeral=True)
        assert (path, stat.ephemeral_owner) == ("/mine", client.session)
        assert await client.create("/box", container=True) == "/box"
        assert (await client.create2("/box2", container=True))[0] == "/box2"
        assert await client.create("/brief", ttl_ms=60_000) == "/brief"
        assert (await client.create2("/brief-", ttl_ms=60_000, sequence=True))[0].startswith("/brief-0")
        assert await code_of(client.create("/both", ephemeral=True, ttl_ms=5)) is Code.BADARGUMENTS
        assert await client.get_ephemerals() == ["/mine"]
        assert await client.get_ephemerals("/other") == []
        assert await client.get_all_children_number("/") == 7

    use(backend, place, scene)


@pytest.mark.slow
def test_set_checks_version_and_get_children_lists_names(backend, place):
    async def scene(client: Client) -> None:
        await client.ensure("/a/b/c")
        await client.ensure("/a/b/c")
        assert (await client.set("/a", b"2", version=0)).version == 1
        assert await code_of(client.set("/a", b"3", version=0)) is Code.BADVERSION
        assert (await client.get("/a"))[0] == b"2"
        assert await client.get_children("/a") == ["b"]
        assert (await client.get_children2("/"))[1].num_children == 1
        assert await code_of(client.delete("/a")) is Code.NOTEMPTY
        await client.delete("/a/b/c")
        assert await client.exists("/a/b/c") is None
        await client.set("/a", None)
        assert (await client.get("/a"))[0] in (None, b"")

    use(backend, place, scene)


@pytest.mark.slow
def test_create_with_parents_and_recursive_delete(backend, place):

    async def scene(client: Client) -> None:
        assert await code_of(client.create("/a/b/c")) is Code.NONODE
        assert await client.create("/a/b/c", b"1", parents=True) == "/a/b/c"
        assert await code_of(client.create("/a/b/c", parents=True)) is Code.NODEEXISTS
        assert (await client.create2("/a/d/n-", parents=True, sequence=True))[0] == "/a/d/n-0000000000"
        assert await code_of(client.delete("/a", 0, recursive=True)) is Code.BADARGUMENTS
        assert await client.get_all_children_number("/a") == 4
        await client.delete("/a", recursive=True)
        assert await client.exists("/a") is None
        await client.delete("/a", recursive=True)
        assert await client.below("/not/there").create("/a", parents=True) == "/a"
        assert await client.exists("/not/there/a") is not None

    use(backend, place, scene)


@pytest.mark.sampled(3)
def test_multi_and_multi_read(backend, place):
    async def scene(client: Client) -> None:
        made = await client.transaction().create("/a", b"1").create("/a/b-", sequence=True).check("/a", 0).commit()
        assert made == ["/a", "/a/b-0000000000", None]
        with pytest.raises(TransactionFailed) as failed:
            await client.transaction().set("/a", b"2").delete("/none").commit()
        assert (failed.value.at, failed.value.code) == (1, Code.NONODE)
        assert failed.value.path.endswith("/none")
        async with client.transaction() as both:
            both.set("/a", b"1").create("/block")
        with suppress(ValueError):
            async with client.transaction() as neither:
                neither.delete("/block")
                raise ValueError
        assert await client.exists("/block") is not None
        await client.transaction().create("/c", container=True).create("/t", ttl_ms=9).commit()
        found = await client.reads().get("/a").get_children("/a").get("/none").fetch()
        assert found[0][0] == b"1"
        assert found[1:] == [["b-0000000000"], Code.NONODE]
        assert await client.reads().fetch() == []

    use(backend, place, scene)


@pytest.mark.slow
def test_acls_and_authentication(backend, place):
    async def scene(client: Client) -> None:
        await client.create("/a")
        assert (await client.get_acl("/a"))[0] == list(OPEN_ACL)
        assert (await client.set_acl("/a", [Acl(Perm.READ, "world", "anyone")], version=0)).aversion == 1
        assert [acl.perms for acl in (await client.get_acl("/a"))[0]] == [Perm.READ]
        await client.add_auth("digest", b"ann:secret")
        assert ClientInfo("digest", "ann") in await client.who_am_i()

    use(backend, place, scene)


@pytest.mark.sampled(3)
def test_watch_event_paths_are_relative_to_chroot(backend, place):
    async def scene(client: Client) -> None:
        once, always, below, others = [], [], [], []
        await client.exists("/a", once.append)
        await client.add_watch("/a", always.append)
        await client.add_watch("/", below.append, recursive=True)
        await client.add_watch("/", others.append, recursive=True)
        await client.create("/a")
        await client.create("/a/b")
        await client.set("/a", b"")
        await client.remove_watch("/", recursive=True, watcher=others.append)
        await client.remove_watch("/a")
        assert await code_of(client.remove_watch("/a")) is Code.NOWATCHER
        await client.set("/a", b"")
        await client.get("/a")
        assert once == [WatchEvent(EventType.NODE_CREATED, "/a")]
        assert [event.type for event in always] == [1, 4, 3]
        assert [(event.type, event.path) for event in below] == [(1, "/a"), (1, "/a/b"), (3, "/a"), (3, "/a")]
        assert len(others) == 3
        await client.remove_watch("/", recursive=True, watcher=below.append)
        assert await code_of(client.remove_watch("/", recursive=True)) is Code.NOWATCHER

    use(backend, place, scene)


@pytest.mark.sampled(3)
def test_remove_data_and_child_watches(backend, place):
    async def scene(client: Client) -> None:
        notifications = []
        await client.create("/a")
        await client.get("/a", notifications.append)
        await client.get_children("/a", notifications.append)
        await client.remove_watches("/a")
        await client.remove_watches("/a", children=True)
        await client.set("/a", b"")
        await client.create("/a/b")
        await client.get("/a")
        assert notifications == []

    use(backend, place, scene)


def test_paths_cannot_escape_chroot(backend, place):
    async def scene(client: Client) -> None:
        assert await client.create("/", sequence=True) == "/0000000000"
        for path in ("", "a", "../a"):
            assert await code_of(client.create(path)) is Code.BADARGUMENTS
        deeper = client.below("/x/y")
        await deeper.ensure("/z")
        assert await client.get_children("/x/y") == ["z"]
        whole = client.below("/")
        assert whole.chroot == ""
        assert client.chroot[1:] in await whole.get_children("/")
        assert "version=" in (await client.get_config())[0] or place.hosts.count(",") == 0
        await client.sync("/x")

    use(backend, place, scene)


@pytest.mark.sampled(3)
def test_listener_receives_state_changes(backend, place):
    heard = []

    async def main() -> None:
        async with connect_tcp(place.hosts) as client:
            with client.listen(heard.append):
                await client.close()
                await anyio.sleep(0.1)

    anyio.run(main, backend=backend)
    assert heard == [State.CLOSED]


@pytest.mark.parametrize("hosts", ["a:1//b", "a:1/b//c", "/b", "a,,b/c"])
def test_connect_string_allows_only_trailing_chroot(hosts):
    with pytest.raises(ConfigError):
        connect_tcp(hosts)
    assert parse_hosts("a:1,b") == [("a", 1), ("b", 2181)]
