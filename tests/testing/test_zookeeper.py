"""The in-process ZooKeeper server for tests: what clients see, fault injection, and cleanup."""

import asyncio
import gc
import socket
import subprocess
import sys
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss
from kazoo.protocol.states import KazooState
from trio.testing import MockClock

from tests.kit.frame_client import Raw, session
from tests.kit.launcher import WITHIN_S
from tests.kit.raw_clients import PING
from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.client import State, WatchEvent, blocking, connect_tcp
from trioquorum.errors import Code, ConfigError, RequestFailed
from trioquorum.events import Established, SessionClosed, SessionExpired
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.system.trio_thread import ThreadEnded
from trioquorum.testing import MemoryEnsemble, ServerFailed, ZooKeeper, dial_over, open_ensemble
from trioquorum.transport import Address
from trioquorum.wire.client import frame
from trioquorum.wire.records import ConnectRequest, ConnectResponse, EventType
from trioquorum_transports.memory import MemoryNetwork


@pytest.fixture
def connect() -> Iterator[Callable[..., KazooClient]]:
    """Yield a function that returns started kazoo clients, which are closed at teardown."""
    clients = []

    def connected(zookeeper: ZooKeeper, **options: object) -> KazooClient:
        client = KazooClient(zookeeper.hosts, **options)
        clients.append(client)
        client.start()
        return client

    yield connected
    for client in clients:
        client.stop()
        client.close()


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


@pytest.mark.realtime
def test_tree_reflects_client_writes(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper() as zookeeper:
        client = connect(zookeeper)
        client.create("/app/leader", b"me", makepath=True)
        assert zookeeper.tree() == {"/app": b"", "/app/leader": b"me"}
        assert zookeeper.tree("/app") == {"/app/leader": b"me"}
        assert zookeeper.url == f"zookeeper://127.0.0.1:{zookeeper.port}"


@pytest.mark.realtime
def test_load_prepopulates_tree(connect: Callable[..., KazooClient]) -> None:
    tree: dict[str, bytes | str] = {"/config/a": "1", "/config/a/b": b"2", "/config-old": b""}
    with ZooKeeper() as zookeeper:
        zookeeper.load(tree)
        zookeeper.load({"/config/a": "3", "/config/large": bytes(900_000)})
        client = connect(zookeeper)
        assert client.get("/config/a")[0] == b"3"
        assert list(zookeeper.tree()) == ["/config", "/config-old", "/config/a", "/config/a/b", "/config/large"]
        with pytest.raises(RequestFailed, match="BADARGUMENTS"):
            zookeeper.load({"no path": b""})


@pytest.mark.slow
@pytest.mark.realtime
def test_load_handles_many_nodes() -> None:
    tree = {f"/app/{number}": bytes(100) for number in range(10_000)}
    with ZooKeeper() as zookeeper:
        zookeeper.load(tree)
        assert zookeeper.tree("/app") == tree


@pytest.mark.realtime
def test_restart_keeps_port_data_and_sessions(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper() as zookeeper:
        client = connect(zookeeper)
        client.create("/a", b"1", ephemeral=True)
        hosts, session = zookeeper.hosts, client.client_id
        zookeeper.stop()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", zookeeper.port))
        zookeeper.start()
        assert zookeeper.hosts == hosts
        assert client.retry(client.get, "/a")[0] == b"1"
        assert client.client_id == session


@pytest.mark.realtime
def test_acknowledged_writes_survive_crash(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper() as zookeeper:
        client = connect(zookeeper)
        for number in range(20):
            client.create(f"/{number}")
        zookeeper.crash()
        assert zookeeper.running == ()
        zookeeper.start()
        assert len(zookeeper.tree()) == 20


@pytest.mark.realtime
def test_paused_server_replies_after_resume(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper() as zookeeper:
        client = connect(zookeeper)
        zookeeper.pause()
        asked = client.create_async("/a")
        assert not asked.wait(0.1)
        zookeeper.resume()
        assert asked.get(timeout=WITHIN_S) == "/a"
        zookeeper.pause()  # The end of the block must not wait for it.


@pytest.mark.realtime
def test_expire_ends_session(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper() as zookeeper:
        client, other = connect(zookeeper), connect(zookeeper)
        lost = threading.Event()

        def listen(state: str) -> None:
            if state == KazooState.LOST:
                lost.set()

        client.add_listener(listen)
        client.create("/mine", ephemeral=True)
        zookeeper.expire(client)
        assert other.exists("/mine") is None
        assert lost.wait(WITHIN_S), "too slow"
        with pytest.raises(ValueError, match="unknown session 0x5"):
            zookeeper.expire(5)


@pytest.mark.realtime
def test_settings_are_applied(connect: Callable[..., KazooClient]) -> None:
    with ZooKeeper(settings={"tick_time_ms": 50, "limits": {"client_frame_bytes_max": 2000}}) as zookeeper:
        client = connect(zookeeper)
        assert "tickTime=50" in client.command(b"conf")
        with pytest.raises(ConnectionLoss):
            client.create("/a", bytes(3000))


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"tick_tim_ms": 5}, "unknown setting 'tick_tim_ms'; did you mean tick_time_ms"),
        ({"snap_count": 5}, "unknown setting 'snap_count'; it belongs in limits, as in limits={'snap_count': ...}"),
        ({"tick_time_ms": "fast"}, "tick_time_ms must be a whole number"),
        ({"tick_time_ms": 0}, "tick_time_ms is 0; it must be at least 1"),
        ({"limits": {"snap_cont": 5}}, "snap_cont"),
    ],
)
def test_invalid_setting_is_reported(settings: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ZooKeeper(settings=settings)


@pytest.mark.realtime
def test_port_in_use_is_reported() -> None:
    with ZooKeeper() as zookeeper, pytest.raises(OSError, match=str(zookeeper.port)):
        ZooKeeper(port=zookeeper.port)


def break_disk(zookeeper: ZooKeeper) -> None:
    """Make the next write fail, so that the server stops itself."""
    zookeeper._servers[1].disk.crashed = True
    with pytest.raises(ThreadEnded):
        zookeeper.load({"/a": b"1"})


@pytest.mark.slow
@pytest.mark.realtime
def test_server_failure_raises_server_failed() -> None:
    with (
        pytest.raises(ServerFailed, match=r"peer1 of the test's ZooKeeper: .*cannot be written"),
        ZooKeeper() as started,
    ):
        break_disk(started)


@pytest.mark.slow
@pytest.mark.realtime
def test_server_failure_is_attached_to_test_exception() -> None:
    with pytest.raises(KeyError) as caught, ZooKeeper() as zookeeper:  # noqa: PT012
        break_disk(zookeeper)
        raise KeyError
    assert "cannot be written" in caught.value.__notes__[0]


@pytest.mark.realtime
@pytest.mark.slow
def test_no_thread_or_descriptor_leak() -> None:
    with ZooKeeper():
        pass
    gc.collect()
    threads, files = threading.active_count(), descriptors()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for _ in range(50):
            with pytest.raises(KeyError), ZooKeeper():
                raise KeyError
        zookeeper = ZooKeeper(3).start()
        zookeeper.stop()
        del zookeeper
        gc.collect()
    # Idle threads of earlier tests may have ended meanwhile.
    assert threading.active_count() <= threads
    assert descriptors() <= files


@pytest.mark.realtime
def test_server_logs_are_captured(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "trioquorum"), ZooKeeper():
        pass
    assert any("established" in record.getMessage() for record in caplog.records)


@pytest.mark.realtime
async def test_usable_from_trio() -> None:
    with ZooKeeper() as zookeeper:
        async with connect_tcp(zookeeper.hosts) as client:
            await client.create("/a", b"1")
            assert zookeeper.tree() == {"/a": b"1"}
            zookeeper.stop()
            zookeeper.start()
            # The client could not see the restart while its loop was blocked, so it sends this call twice.
            assert (await client.get("/a"))[0] == b"1"


@pytest.mark.realtime
def test_usable_from_asyncio() -> None:
    async def main() -> None:
        with ZooKeeper() as zookeeper:
            async with connect_tcp(zookeeper.hosts) as client:
                await client.create("/a", b"1")
                assert zookeeper.tree() == {"/a": b"1"}

    asyncio.run(main())


@pytest.mark.realtime
def test_no_files_are_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with ZooKeeper() as zookeeper:
        zookeeper.load({"/a": b"1"})
    assert list(tmp_path.iterdir()) == []


FORKED = """
import os, signal, socket, sys, time
from trioquorum.client import blocking
from trioquorum.testing import ZooKeeper

zookeeper = ZooKeeper().start()
link = socket.create_connection((zookeeper.host, zookeeper.port))
link.sendall(b"\\0")  # so it is accepted before the fork
zookeeper.tree()
leaves, stays = os.fork(), None
if not leaves:
    sys.exit()
assert os.waitpid(leaves, 0)[1] == 0
stays = os.fork()
if not stays:
    link.close()
    signal.pause()
zookeeper.stop()
link.settimeout(10)
assert link.recv(1) == b""
zookeeper.start()
zookeeper.close()
os.kill(stays, signal.SIGKILL)
os.waitpid(stays, 0)
"""


@pytest.mark.slow
@pytest.mark.realtime
def test_forked_child_does_not_affect_server() -> None:
    """A child that exits leaves the server running; one that stays holds neither its port nor its connections."""
    # Since 3.12, Python itself warns of every fork in a process with threads.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", FORKED]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


@pytest.mark.realtime
def test_gevent_monkey_patching_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def replaced(*_: object) -> None:
        """Stand in for a function that gevent's ``monkey.patch_all`` has replaced."""

    monkeypatch.setattr("select.select", replaced)
    with pytest.raises(ServerFailed, match="trioquorum run -- pytest"):
        ZooKeeper().start()


# Sessions in virtual time: when exactly they expire, and what keeps them alive.


TICK_MS = 2000
PING_MS = TICK_MS // 2
TIMEOUT_MS = 10_000


@asynccontextmanager
async def silent_session(ensemble: MemoryEnsemble, peer: int) -> AsyncIterator[int]:
    """Open a session whose client stays connected but sends nothing, and yield its id."""
    address = Address("memory", f"peer{peer}", 2181)
    stream = await dial_over(ensemble.network.transport("client"), address)()
    await stream.send(frame(ConnectRequest(0, 0, TIMEOUT_MS, 0, bytes(16)).encode()))
    frames: list[bytes] = []
    splitter = FrameSplitter(1 << 20)
    while not frames:
        frames = splitter.feed(await stream.receive())
    response, _ = ConnectResponse.decode_from(frames[0], 0)
    assert response.timeout_ms == TIMEOUT_MS
    yield response.session
    with pytest.raises(anyio.EndOfStream):
        await stream.receive()  # The server closes with the session.
    await stream.aclose()


@pytest.mark.parametrize("timeout_ms", [4000, 10_000])
async def test_idle_connection_of_moved_session_is_closed(timeout_ms: int, autojump_clock: MockClock) -> None:
    """It is closed at the end of the ten-second interval in which it timed out; active and new connections
    stay open.
    """
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        left = await Raw.dial(ensemble, 1)
        await left.ask_session(timeout_ms=timeout_ms)
        await left.session_granted()
        heard_s = trio.current_time()
        async with session(ensemble, 2, again=left, timeout_ms=timeout_ms) as taking:
            assert taking.session == left.session
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ping, taking)
                left.PATIENCE_S = 40.0
                assert await left.receive() is None
                closed_s = trio.current_time()
                await trio.sleep(30)
                nursery.cancel_scope.cancel()
        assert closed_s == pytest.approx(((heard_s + timeout_ms / 1000) // 10 + 1) * 10)
        assert events_of(ensemble, SessionExpired) == []


async def ping(client: Raw) -> None:
    while True:
        await client.send(PING)
        assert (await client.reply()).err == 0
        await trio.sleep(1)


def in_ms(time_s: float) -> int:
    return round(time_s * 1000)


@pytest.mark.parametrize("after_s", [0.0, 0.3, 0.95, 1.2, 1.95])
async def test_idle_session_expires_on_tick_boundary(after_s: float, autojump_clock: MockClock) -> None:
    """The deadline is the timeout rounded up to a tick; the leader checks every tick from the start of its term.

    The session's last activity is the ping reply after its creation, because learners report a new session once.
    """
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        await trio.sleep(after_s)
        heard_ms = in_ms(trio.current_time())
        led_since_ms = in_ms(events_of(ensemble, Established, leader)[-1].time_s)
        async with silent_session(ensemble, leader) as session:
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
        pinged_ms = led_since_ms + ((heard_ms - led_since_ms) // PING_MS + 1) * PING_MS
        deadline_ms = ((pinged_ms + TIMEOUT_MS) // TICK_MS + 1) * TICK_MS
        ticks = -(-(deadline_ms - led_since_ms) // TICK_MS)
        (expired,) = events_of(ensemble, SessionExpired)
        assert expired.event.session == session
        assert in_ms(expired.time_s) == led_since_ms + ticks * TICK_MS
        assert 0 < in_ms(expired.time_s) - heard_ms - TIMEOUT_MS <= PING_MS + 2 * TICK_MS
        await trio.sleep(1)
        assert {it.peer for it in events_of(ensemble, SessionClosed)} == {1, 2, 3}


async def test_idle_follower_session_expires_at_most_half_a_tick_later(autojump_clock: MockClock) -> None:
    """The leader learns of session activity from the reply to its next ping, which it sends every half tick."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        await trio.sleep(0.4)
        heard_ms = in_ms(trio.current_time())
        async with silent_session(ensemble, leader % 3 + 1):
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
        expired_ms = in_ms(events_of(ensemble, SessionExpired)[0].time_s)
        assert heard_ms + TIMEOUT_MS < expired_ms <= heard_ms + TIMEOUT_MS + PING_MS + 2 * TICK_MS


@pytest.mark.daily
async def test_pings_keep_sessions_alive_on_every_peer(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), observers=1) as ensemble:
        await ensemble.wait_serving()
        async with (
            ensemble.client(1, session_timeout_ms=4000) as first,
            ensemble.client(2, session_timeout_ms=4000) as second,
            ensemble.client(3, session_timeout_ms=4000) as third,
            ensemble.client(4, session_timeout_ms=4000) as fourth,
        ):
            await trio.sleep(300)
            for client in (first, second, third, fourth):
                await client.create(f"/{client.session}", ephemeral=True)
            assert events_of(ensemble, SessionExpired) == []


async def test_partitioned_client_loses_session_and_ephemerals(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble:
        await ensemble.wait_serving()
        states: list[State] = []
        notifications: list[Any] = []

        def tell(event: WatchEvent) -> None:
            notifications.append((event.type, event.path, trio.current_time()))

        async with (
            ensemble.client(node="here", on_state=states.append) as lost,
            ensemble.client(node="there") as other,
        ):
            await lost.create("/lock", ephemeral=True)
            await other.exists("/lock", watch=tell)
            cut_at = trio.current_time()
            for peer in ensemble.peers:
                network.cut("here", f"peer{peer}")
            await trio.sleep(20)
            ((kind, path, at),) = notifications
            assert (kind, path) == (EventType.NODE_DELETED, "/lock")
            # Last heard of by a ping a third of the timeout before the cut at the latest.
            assert TIMEOUT_MS * 2 / 3 / 1000 < at - cut_at < (TIMEOUT_MS + PING_MS + 2 * TICK_MS) / 1000
            ensemble.heal()
            with pytest.raises(RequestFailed) as refused:
                await lost.exists("/lock")
            assert refused.value.code == Code.SESSIONEXPIRED
            assert states[-1] is State.EXPIRED
        await assert_all_equal(ensemble)


async def test_new_leader_restarts_session_timeouts(autojump_clock: MockClock) -> None:
    """The new leader has received no heartbeats yet; a session whose client is gone still expires eventually."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        other = leader % 3 + 1
        async with ensemble.client(other, node="gone") as client:
            await client.create("/mine", ephemeral=True)
            await trio.sleep(60)
            ensemble.network.node_down("gone")
            for peer in ensemble.peers:
                ensemble.network.cut("gone", f"peer{peer}")
            await trio.sleep(5)
            await ensemble.crash(leader)
            await ensemble.wait_serving()
            led_since = events_of(ensemble, Established)[-1].time_s
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
            expired = events_of(ensemble, SessionExpired)[0]
            assert expired.event.session == client.session
            assert TIMEOUT_MS < in_ms(expired.time_s) - in_ms(led_since) <= TIMEOUT_MS + 2 * TICK_MS
            await trio.sleep(1)
            assert all("/mine" not in ensemble.peers[peer].database.tree.nodes for peer in ensemble.running())


async def test_session_timeout_is_clamped_to_2_to_20_ticks(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(session_timeout_ms=1) as hasty, ensemble.client(session_timeout_ms=10**6) as lazy:
            assert (hasty.session_timeout_ms, lazy.session_timeout_ms) == (2 * TICK_MS, 20 * TICK_MS)


@pytest.mark.slow
async def test_session_ids_are_unique_across_restarts(autojump_clock: MockClock) -> None:
    """This includes peers that crash and restart within the same instant."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        sessions: list[int] = []
        for _ in range(4):
            await ensemble.wait_serving()
            for peer in ensemble.peers:
                async with ensemble.client(peer) as first, ensemble.client(peer) as second:
                    sessions += [first.session, second.session]
            await ensemble.crash()
            await ensemble.start()
        assert len(set(sessions)) == 24


@pytest.mark.slow
def test_expire_returns_after_every_peer_has_deleted_the_ephemerals():
    with ZooKeeper(3) as zookeeper:
        servers = zookeeper._servers.values()
        for _ in range(20):
            with blocking.Client(zookeeper.hosts) as client:
                client.create("/mine", ephemeral=True)
                zookeeper.expire(client)
                assert not any("/mine" in server.database.tree.nodes for server in servers)


def test_kazoo_harness_has_kazoos_name_for_the_shared_cluster():
    from trioquorum.testing.kazoo import get_cluster, get_global_cluster

    assert get_global_cluster is get_cluster
