"""A client can be opened and closed in any context, connects to the right servers, and reports clear errors."""

import asyncio
import io
import logging
import pickle
import unittest
from types import SimpleNamespace

import anyio
import pytest

from tests.client.kit import BACKENDS
from tests.kit.launcher import WITHIN_S
from trioquorum.client import (
    Client,
    ConfigError,
    ConnectFailed,
    ConnectionLoss,
    NodeExistsError,
    NoNodeError,
    RequestFailed,
    State,
    WatchEvent,
    connect_tcp,
)
from trioquorum.client.connecting.servers import Server, listed, split_hosts
from trioquorum.client.connector import use_members
from trioquorum.client.core import Core
from trioquorum.testing import ZooKeeper


@pytest.fixture(params=BACKENDS)
def run(request):
    def run(main) -> None:
        async def bounded() -> None:
            with anyio.fail_after(WITHIN_S):
                await main()

        anyio.run(bounded, backend=request.param)

    return run


def sessions(zookeeper: ZooKeeper) -> int:
    leader = zookeeper._servers[zookeeper.leader]
    return leader.call(lambda: len(leader.database.tree.sessions))


# Where it begins and ends


@pytest.mark.realtime
def test_start_and_close_without_context_manager(run, zookeeper):
    async def main() -> None:
        client = await connect_tcp(zookeeper.hosts).start()
        await client.create("/a")
        await client.close()
        await client.close()
        assert not await anyio.to_thread.run_sync(sessions, zookeeper)

    run(main)


@pytest.mark.realtime
def test_client_works_in_unittest_async_fixtures(zookeeper):
    """unittest runs set-up, test and clean-up in separate tasks."""

    class Case(unittest.IsolatedAsyncioTestCase):
        async def asyncSetUp(self):
            self.started = await connect_tcp(zookeeper.hosts).start()
            self.addAsyncCleanup(self.started.close)
            self.entered = await self.enterAsyncContext(connect_tcp(zookeeper.hosts))

        async def test_writes(self):
            await self.started.create("/a")
            await self.entered.create("/b")

    result = unittest.TextTestRunner(io.StringIO()).run(unittest.defaultTestLoader.loadTestsFromTestCase(Case))
    assert result.wasSuccessful(), result.errors
    assert sorted(zookeeper.tree()) == ["/a", "/b"]
    assert not sessions(zookeeper)


@pytest.mark.slow
@pytest.mark.realtime
def test_unclosed_client_is_closed_at_loop_exit(zookeeper):
    async def main() -> None:
        client = await connect_tcp(zookeeper.hosts).start()
        await client.create("/mine", ephemeral=True)

    asyncio.run(main())
    assert not sessions(zookeeper)


@pytest.mark.realtime
def test_watcher_exception_is_logged(zookeeper, caplog):
    def fail(event: WatchEvent) -> None:
        raise ZeroDivisionError(event.path)

    async def main() -> None:
        client = await connect_tcp(zookeeper.hosts).start()
        await client.exists("/a", fail)
        await client.create("/a")
        assert await client.exists("/a") is not None
        await client.close()

    asyncio.run(main())
    assert "ZeroDivisionError: /a" in caplog.text


# Whom it asks


def test_server_order_is_shuffled():
    hosts = "a:1,b:2,c:3"
    assert len({connect_tcp(hosts)._session.args[0][0] for _ in range(50)}) == 3


@pytest.mark.parametrize("hosts", ["a:1,b/app", "a:1/app,b/app", "a:1/app/,b:2181/app"])
def test_chroot_may_be_repeated_per_server(hosts):
    servers, chroot = split_hosts(hosts)
    assert (servers, chroot.path) == ([("a", 1), ("b", 2181)], "/app")


@pytest.mark.parametrize("hosts", ["a:1,b,", "a:1, b, ", "a:1,b,/app", "a:1,b/app,", "a:1/app,b/app,"])
def test_trailing_comma_is_accepted(hosts):
    servers, chroot = split_hosts(hosts)
    assert (servers, chroot.path) == ([("a", 1), ("b", 2181)], "/app" if "/" in hosts else "")


@pytest.mark.parametrize("hosts", ["a b", "a:1 b:2", "a b:2/app", "a\tb,", "[::1]:1 [::1]:2"])
def test_space_between_servers_is_named_as_the_cause(hosts):
    with pytest.raises(ConfigError, match="with commas, not spaces"):
        split_hosts(hosts)


@pytest.mark.parametrize("hosts", ["a/app,b", "a/app,b/other", "a/x,y"])
def test_conflicting_chroots_are_rejected(hosts):
    with pytest.raises(ConfigError, match="several chroots"):
        connect_tcp(hosts)


def test_client_addresses_are_parsed_from_config():
    lines = [
        "server.1=10.0.0.1:2888:3888:participant;0.0.0.0:2181",
        "server.2=zk2:2888:3888;2182",
        "server.3=[::1]:2888:3888:observer;[::2]:2183;0.0.0.0:2281",
        "server.4=10.0.0.4:2888:3888|10.0.1.4:2888:3888:participant;10.0.0.5:2184",
        "server.5=tcp://10.0.0.6:2888|tcp://10.0.0.6:3888:participant;tcp://10.0.0.7:2185",
        "server.6=10.0.0.8:2888:3888:participant",
        "version=100000000",
    ]
    found = [("10.0.0.1", 2181), ("zk2", 2182), ("::2", 2183), ("10.0.0.5", 2184), ("10.0.0.7", 2185)]
    assert listed("\n".join(lines)) == found


class Known:
    """The parts of a dialer that ``use_members`` reads."""

    def __init__(self, given, server, remote=None):
        self.given = self.dials = given
        self.server = server
        self.remote = remote

    def set_dials(self, dials):
        self.dials = dials


def test_discovered_members_are_used_only_if_addresses_match():
    given = (Server("a", 1), Server("b", 1))
    members = [("b", 1), ("c", 1)]
    known = Known(given, Server("b", 1))
    use_members(SimpleNamespace(dialer=known, core=Core(1000)), members)
    assert set(known.dials[:2]) == {Server("b", 1), Server("c", 1)}
    assert known.dials[2:] == [Server("a", 1)]
    elsewhere = Known(given, Server("a", 1), ("10.0.0.1", 1))
    use_members(SimpleNamespace(dialer=elsewhere, core=Core(1000)), members)
    assert elsewhere.dials == given
    by_address = Known(given, Server("a", 1), ("c", 1))
    use_members(SimpleNamespace(dialer=by_address, core=Core(1000)), members)
    assert len(by_address.dials) == 3


@pytest.mark.realtime
def test_client_fails_over_to_discovered_server(run, zookeeper_ensemble, monkeypatch):
    monkeypatch.setattr("trioquorum.client.connector.FIRST_CHECK_S", 0)

    async def main() -> None:
        async with connect_tcp(zookeeper_ensemble.address(1)) as client:
            while len(client._session.dialer.dials) < 3:
                await anyio.sleep(0.01)
            await anyio.to_thread.run_sync(zookeeper_ensemble.crash, 1)
            await client.retry(client.create, "/a")

    run(main)


@pytest.mark.realtime
def test_set_hosts_keeps_session(run, zookeeper_ensemble):
    async def main() -> None:
        first, *others = zookeeper_ensemble.hosts.split(",")
        async with connect_tcp(first) as client:
            session = client.session
            client.set_hosts(",".join(others))
            await client.retry(client.create, "/a")
            assert (client.session, str(client._session.dialer.server) in others) == (session, True)
            with pytest.raises(ConfigError, match="different chroot"):
                client.set_hosts("a/app")

    run(main)


# What it says


@pytest.mark.sampled(1)
@pytest.mark.realtime
def test_errors_include_path_and_reason(run, zookeeper):
    async def main() -> None:
        async with connect_tcp(f"{zookeeper.hosts}/app", request_timeout_ms=300) as client:
            with pytest.raises(NoNodeError, match="NONODE: /app/a") as failed:
                await client.get("/a")
            copy = pickle.loads(pickle.dumps(failed.value))
            assert (type(copy), copy.code, copy.path) == (NoNodeError, failed.value.code, "/app/a")
            await client.ensure("/")
            with pytest.raises(NodeExistsError):
                await client.create("/")
            await anyio.to_thread.run_sync(zookeeper.stop)
            while client.state is State.CONNECTED:
                await anyio.sleep(0.01)
            with pytest.raises(ConnectionLoss, match=f"CONNECTIONLOSS: /app/a: .*{zookeeper.hosts}"):
                await client.exists("/a")
            while "ConnectionRefusedError" not in client.failure:  # The next dial may not have happened yet.
                await anyio.sleep(0.01)

    run(main)


@pytest.mark.realtime
def test_invalid_path_and_watch_are_rejected_locally(run, zookeeper):
    async def main() -> None:
        async with connect_tcp(zookeeper.hosts) as client:
            with pytest.raises(RequestFailed, match="BADARGUMENTS: app: a path must begin with /"):
                await client.exists("app")
            with pytest.raises(TypeError, match="not True"):
                await client.get("/", watch=True)
            with pytest.raises(TypeError, match="not True"):
                await client.add_watch("/", True)

    run(main)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.realtime
def test_connect_failure_names_server(run, zookeeper):
    zookeeper.stop()

    async def main() -> None:
        with pytest.raises(ConnectFailed, match=zookeeper.hosts):
            async with connect_tcp(zookeeper.hosts, connect_timeout_ms=100):
                pytest.fail("there is no session")

    run(main)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.realtime
def test_connection_failures_are_logged(run, zookeeper, caplog):
    caplog.set_level(logging.DEBUG, "trioquorum.client")

    async def main() -> None:
        async with connect_tcp(zookeeper.hosts) as client:
            await anyio.to_thread.run_sync(zookeeper.stop)
            while "ConnectionRefusedError" not in client.failure:
                await anyio.sleep(0.01)
            await anyio.sleep(0.2)
            await anyio.to_thread.run_sync(zookeeper.start)
            await client.sync()
            await anyio.to_thread.run_sync(zookeeper.expire, client)
            await client.retry(client.sync)

    run(main)
    logged = [(each.levelname, each.getMessage()) for each in caplog.records if each.name == "trioquorum.client"]
    warned = [message for level, message in logged if level == "WARNING"]
    assert warned[0].startswith("lost the connection to 127.0.0.1")
    assert len([message for message in warned if "ConnectionRefusedError" in message]) == 1
    assert any("has expired: another one begins" in message for message in warned)
    assert len([message for level, message in logged if level == "INFO" and message.startswith("connected to")]) == 3


@pytest.mark.realtime
def test_close_inside_context_manager_is_safe(run, zookeeper):
    async def main() -> None:
        async with connect_tcp(zookeeper.hosts) as client:
            await client.close()
            assert isinstance(client, Client)
            with pytest.raises(RequestFailed):
                await client.get("/")

    run(main)
