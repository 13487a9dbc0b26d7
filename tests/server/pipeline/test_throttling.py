"""Backpressure: why reading from a client pauses, when it resumes, and the limit on requests in flight."""

import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.kit.frame_client import Raw, session, slow_disks
from tests.kit.raw_clients import (
    PING,
    AsyncRaw,
    Server,
    buffer,
    create,
    exists,
    request,
    running_as,
    set_data,
    standalone,
    text,
)
from tests.server.pipeline.kit import GatedDisk
from trioquorum.events import ClientsRefused, Events
from trioquorum.limits import Limits, Throttles
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.pipeline.throttling import (
    COUNTED_BYTES_MIN,
    UNCOUNTED_REQUESTS_MAX,
    HeldClients,
    InFlight,
    RequestThrottle,
)
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# Clients that are not read from: why each is, and when it is read on.


class Load:
    """A fake for the capacity of the log and of the requests in flight."""

    full = False
    half_free = True
    has_capacity = True


class Room:
    """A service's paused clients, and the load that decides when they resume."""

    def __init__(self) -> None:
        self.load = Load()
        self.held = HeldClients(self.load, self.load, owed_bytes_max=100)  # type: ignore[arg-type]
        self.read_on: list[str] = []
        self.then: Callable[[ClientState], None] = lambda client: None

    def client(self, name: str) -> ClientState:
        return ClientState(self, name, [], 0.0)

    def output_ready(self, client: ClientState) -> None:
        """Implement ``Driver.output_ready`` as a no-op."""

    def resume(self, client: ClientState) -> None:
        """Record the resumption, and process the client's next buffered request."""
        self.read_on.append(client.address)
        self.then(client)


def test_throttled_client_resumes_at_half_capacity() -> None:
    room = Room()
    one, two = room.client("one"), room.client("two")
    room.held.hold_if_full(one)
    assert not one.held
    room.load.full, room.load.half_free = True, False
    for client in (one, two):
        room.held.hold_if_full(client)
    room.load.full = False
    room.held.release()
    assert (one.held, two.held) == (True, True)
    room.load.half_free = True
    # The first one's next request is one too many again.
    room.then = lambda client: setattr(room.load, "full", True)
    room.held.release()
    assert (room.read_on, two.held) == (["one"], True)


def test_idle_client_resumes_when_log_has_capacity() -> None:
    room = Room()
    client = room.client("idle")
    room.load.full, room.load.half_free = True, False
    room.held.hold_if_full(client)
    room.held.idle(client)
    room.load.has_capacity = False
    room.held.release()
    assert client.held
    room.load.has_capacity = True
    room.held.release()
    assert room.read_on == ["idle"]
    room.load.full, room.load.half_free = False, True
    room.held.release()
    assert room.read_on == ["idle"]


def test_client_can_be_paused_again_during_resume() -> None:
    """The request that is read after the first reply may pause the client again."""
    room = Room()
    client = room.client("slow")
    room.held.pause_reading(client)
    room.held.idle(client)
    room.held.release()
    assert client.held
    room.then = room.held.pause_reading
    room.held.resume_reading(client)
    assert (room.read_on, client.held) == (["slow"], True)
    room.then = lambda client: None
    room.held.resume_reading(client)
    room.held.resume_reading(client)
    assert (room.read_on, client.held) == (["slow", "slow"], False)


def test_disconnected_client_is_removed_from_all_wait_lists() -> None:
    room = Room()
    full, idle, slow = (room.client(name) for name in ("full", "idle", "slow"))
    room.load.full = True
    room.held.hold_if_full(full)
    idle.hold()
    room.held.idle(idle)
    room.held.pause_reading(slow)
    for client in (full, idle, slow):
        room.held.forget(client)
    room.load.full = False
    room.held.release()
    room.held.resume_reading(slow)
    assert room.read_on == []


def test_few_pending_reads_are_exempt_from_reply_size_limit() -> None:
    room = Room()
    client = room.client("curious")
    for waiting in range(1, UNCOUNTED_REQUESTS_MAX + 3):
        client.waiting = client.waiting.__class__([(0, 0, b"", 0.0)] * waiting)
        if waiting > UNCOUNTED_REQUESTS_MAX:
            room.held.hold_if_replies_large(client, 60)
        assert client.held == (waiting == UNCOUNTED_REQUESTS_MAX + 2)


def test_paused_clients_are_listed_as_unread_sessions() -> None:
    room = Room()
    clients = [room.client(name) for name in ("slow", "read again", "closed", "gone")]
    for number, client in enumerate(clients, 1):
        client.session, client.timeout_ms = number, 1000 * number
        room.held.hold(client)
    slow, read_again, closed, gone = clients
    assert room.held.unread_sessions() == {1: 1000, 2: 2000, 3: 3000, 4: 4000}
    read_again.release()
    closed.close()
    room.held.forget(gone)
    assert room.held.unread_sessions() == {1: 1000}
    slow.release()
    assert room.held.unread_sessions() == {}


# The queue in front of the pipeline (request_throttle_…), who waits too long in it, and large requests.


@asynccontextmanager
async def throttled(**rules: Any) -> AsyncIterator[tuple[Server, GatedDisk]]:
    """Run a server with a znode ``/n``, one flush per write, and at most twenty waiting requests."""
    disk = GatedDisk()
    limits = Limits(client_requests_inflight_max=20, log_batch_bytes_max=1)
    async with running_as(standalone(limits=limits, throttles=Throttles(**rules)), disk=disk) as server:
        client = await server.client()
        await client.send(create(1, "/n"))
        assert await client.reply() == (1, 0)
        try:
            yield server, disk
        finally:
            disk.open()


def write(xid: int, size: int = 0) -> bytes:
    return set_data(xid, "/n", bytes(size))


async def sent(client: AsyncRaw, *frames: bytes) -> None:
    """Send the frames, and wait until the server has stopped reading."""
    await client.send(b"".join(frames))
    await trio.testing.wait_all_tasks_blocked(0.02)


async def reset(client: AsyncRaw) -> None:
    client.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    await client.stream.aclose()
    await trio.testing.wait_all_tasks_blocked(0.02)


@pytest.mark.realtime
async def test_throttled_requests_keep_arrival_order() -> None:
    async with throttled(request_max=2) as (server, disk):
        first, second = await server.client(), await server.client()
        disk.close()
        await sent(first, write(1), write(2), write(3), exists(4), PING, write(5))
        await sent(second, exists(1), write(2))
        assert await server.figure("outstanding_requests") == 2
        # Even who has nothing under way waits behind those in front.
        await disk.let_pass(1)
        assert await first.reply() == (1, 0)
        assert await server.figure("outstanding_requests") == 2
        assert await server.figure("request_throttle_wait_count") == 6
        disk.open()
        assert [await first.reply() for _ in range(5)] == [(2, 0), (3, 0), (4, 0), (-2, 0), (5, 0)]
        assert [await second.reply() for _ in range(2)] == [(1, 0), (2, 0)]
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
async def test_throttle_queue_is_bounded_by_backpressure() -> None:
    async with throttled(request_max=1) as (server, disk):
        client = await server.client()
        disk.close()
        await sent(client, *(write(xid) for xid in range(1, 101)))
        assert await server.figure("packets_received") < 40
        disk.open()
        assert [await client.reply() for _ in range(100)] == [(xid, 0) for xid in range(1, 101)]


async def version(client: AsyncRaw) -> int:
    """Return the data version of ``/n``."""
    await client.send(exists(99, "/n"))
    payload = await client.frame()
    assert payload is not None
    found: int = struct.unpack_from(">i", payload, 16 + 32)[0]
    return found


@pytest.mark.realtime
@pytest.mark.parametrize("check", [True, False])
async def test_stale_requests_of_closed_connection_are_dropped(check: bool) -> None:
    """closeSession is the exception and still ends the session. With the check disabled, the requests are executed."""
    async with throttled(request_max=1, request_stale_connection_check=check) as (server, disk):
        busy, gone, parting = [await server.client() for _ in range(3)]
        disk.close()
        await sent(busy, write(1))
        await sent(gone, write(1), write(2))
        await sent(parting, write(1), request(2, -11))
        await reset(gone)
        await reset(parting)
        disk.open()
        assert await busy.reply() == (1, 0)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert await version(busy) == (1 if check else 4)
        assert await server.figure("stale_requests_dropped") == (4 if check else 0)
        assert await server.figure("global_sessions") == (4 if check else 3)
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
async def test_queued_close_session_runs_after_disconnect() -> None:
    async with throttled(request_max=1) as (server, disk):
        busy, parting = await server.client(), await server.client()
        disk.close()
        await sent(busy, write(1))
        await sent(parting, request(2, -11))
        await reset(parting)
        disk.open()
        assert await busy.reply() == (1, 0)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert await server.figure("global_sessions") == 2


async def test_stale_latency_check_disconnects_client(mock_clock: MockClock) -> None:
    """This happens even on an idle server, and no request after the dropped one is executed."""
    rules = {"request_stale_latency_check": True, "request_stall_time_ms": 100}
    async with throttled(request_max=1, **rules) as (server, disk):
        busy, late, client = [await server.client() for _ in range(3)]
        disk.close()
        await sent(busy, write(1))
        await sent(late, write(1), write(2))
        mock_clock.jump(4.9)
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert await server.figure("stale_requests_dropped") == 0
        mock_clock.jump(0.2)
        assert await late.rest() == b""
        assert server.reasons() == ["its requests waited too long"]
        assert [event.reason for event in server.seen if isinstance(event, ClientsRefused)] == server.reasons()
        assert await server.figure("stale_requests_dropped") == 2
        disk.open()
        assert await busy.reply() == (1, 0)
        assert await version(client) == 1


async def test_request_waiting_too_long_gets_throttled_op(mock_clock: MockClock) -> None:
    """The error is sent in order and the request has no effect. Pings, closeSession and setWatches are exempt."""
    watches = request(-8, 105, bytes(8 + 5 * 4))
    async with throttled(request_max=1, throttled_op_wait_time_ms=500) as (server, disk):
        busy, late = await server.client(), await server.client()
        disk.close()
        await sent(busy, write(1))
        await sent(late, write(1), exists(2), PING, watches)
        mock_clock.jump(0.6)
        await sent(late, write(3))
        await sent(late, request(4, -11))
        disk.open()
        assert await busy.reply() == (1, 0)
        assert [await late.reply() for _ in range(6)] == [(1, -127), (2, -127), (-2, 0), (-8, 0), (3, 0), (4, 0)]
        assert await server.figure("throttled_ops") == 2
        assert await version(busy) == 2


LOGIN = request(-4, 100, bytes(4) + text("digest") + buffer(b"me:secret"))


async def test_auth_request_is_never_throttled(mock_clock):
    """Clients would end their session as for wrong credentials, and later writes would lack the identity."""
    async with throttled(request_max=1, throttled_op_wait_time_ms=500) as (server, disk):
        busy, late = await server.client(), await server.client()
        disk.close()
        await sent(busy, write(1))
        await sent(late, LOGIN)
        mock_clock.jump(0.6)
        disk.open()
        assert await late.reply() == (-4, 0)


@pytest.mark.realtime
async def test_write_after_dropped_auth_is_not_executed():
    async with throttled(request_max=1, request_drop_stale=False) as (server, disk):
        busy, gone = await server.client(), await server.client()
        disk.close()
        await sent(busy, write(1))
        await sent(gone, write(1), LOGIN, write(2))
        await gone.stream.aclose()
        await trio.testing.wait_all_tasks_blocked(0.05)
        disk.open()
        assert await busy.reply() == (1, 0)
        assert await version(busy) == 2


async def test_throttled_op_reply_waits_for_earlier_write(mock_clock: MockClock) -> None:
    async with throttled(request_max=2, throttled_op_wait_time_ms=500) as (server, disk):
        busy, client = await server.client(), await server.client()
        disk.close()
        await sent(busy, write(1))
        await sent(client, write(1))
        await sent(client, write(2))
        mock_clock.jump(0.6)
        await disk.let_pass(1)
        assert await busy.reply() == (1, 0)
        assert await server.figure("throttled_ops") == 1
        assert await server.figure("outstanding_requests") == 2
        disk.open()
        assert [await client.reply(), await client.reply()] == [(1, 0), (2, -127)]


@pytest.mark.realtime
async def test_large_requests_in_flight_are_bounded() -> None:
    async with throttled(large_request_bytes_min=1000, large_requests_bytes_max=5000) as (server, disk):
        first, second, small = [await server.client() for _ in range(3)]
        disk.close()
        await sent(first, write(1, 2000), write(2, 2000))
        await sent(small, *(write(xid, 900) for xid in range(1, 6)))
        await sent(second, write(1, 2000))
        assert await second.rest() == b""
        (reason,) = server.reasons()
        assert reason == "too many large requests in flight: large_requests_bytes_max (largeRequestMaxBytes) is 5000"
        assert [event.reason for event in server.seen if isinstance(event, ClientsRefused)] == [reason]
        assert await server.figure("large_requests_rejected") == 1
        disk.open()
        assert [await first.reply(), await first.reply()] == [(1, 0), (2, 0)]
        assert [await small.reply() for _ in range(5)] == [(xid, 0) for xid in range(1, 6)]
        # Their place is free again, also for one after the other.
        await first.send(write(3, 4000))
        assert await first.reply() == (3, 0)
        await first.send(write(4, 4000))
        assert await first.reply() == (4, 0)


@pytest.mark.parametrize(("excess", "is_counted"), [(-1, False), (0, False), (1, True)])
def test_only_requests_above_the_threshold_count_towards_the_size_limit(excess: int, is_counted: bool) -> None:
    """The service skips the call when a smaller request enters, so counting it as it leaves would corrupt the total."""
    in_flight = InFlight(LogQueue(0, Limits(), Events(), 0, float, list, list), limit=10, bytes_max=1)
    payload = bytes(COUNTED_BYTES_MIN + excess)
    in_flight.count_bytes(payload, 1)
    assert (in_flight.size_bytes, in_flight.full) == (len(payload) if is_counted else 0, is_counted)
    in_flight.count_bytes(payload, -1)
    assert (in_flight.size_bytes, in_flight.full) == (0, False)


def test_stale_requests_are_dropped_in_one_pass() -> None:
    looks: list[None] = []

    def clock() -> float:
        looks.append(None)
        return 0.0

    log = LogQueue(0, Limits(), Events(), 0, clock, list, list)
    in_flight = InFlight(log, 10_000)
    in_flight.requests = 1
    service: Any = SimpleNamespace(
        now=0.0,
        options=SimpleNamespace(clock=clock),
        stats=ServerStats(),
        held=HeldClients(in_flight, log, 0),
        in_flight=in_flight,
    )
    throttle = RequestThrottle(Throttles(request_max=1), service, lambda client, payload: None)
    driver: Any = SimpleNamespace(output_ready=lambda client: None)
    clients = [ClientState(driver, "", [], 0.0) for _ in range(1000)]
    for client in clients:
        throttle.submit_request(client, write(1)[4:])
        client.closing = True
    throttle.deliver_waiting()
    assert (service.stats.stale_requests_dropped, in_flight.queued) == (1000, 0)
    assert len(looks) < 10


# ----------------------------------------------------------------------------------------------------------------------
# How many requests may be under way (globalOutstandingLimit): who has any is not read on; nothing is dropped.


@asynccontextmanager
async def one_flush_a_write(limit: int) -> AsyncIterator[tuple[Server, GatedDisk]]:
    """Run a server with a znode ``/n`` and one flush per write."""
    disk = GatedDisk()
    limits = Limits(client_requests_inflight_max=limit, log_batch_bytes_max=1)
    async with running_as(standalone(limits=limits), disk=disk) as server:
        client = await server.client()
        await client.send(create(1, "/n"))
        assert await client.reply() == (1, 0)
        try:
            yield server, disk
        finally:
            disk.open()


def writes(*xids: int) -> bytes:
    return b"".join(set_data(xid, "/n", b"") for xid in xids)


async def having_sent(client: AsyncRaw, data: bytes) -> AsyncRaw:
    """Send ``data``, wait until the server has stopped reading, and return ``client``."""
    await client.send(data)
    await trio.testing.wait_all_tasks_blocked(0.02)
    return client


@pytest.mark.realtime
async def test_reading_pauses_above_in_flight_limit() -> None:
    async with one_flush_a_write(limit=5) as (server, disk):
        eager, second = await server.client(), await server.client()
        disk.close()
        await having_sent(eager, writes(*range(1, 11)))
        assert await server.figure("outstanding_requests") == 6
        # Each connection may have one; reads that wait for nothing are no burden.
        await having_sent(second, exists(1) + writes(2, 3, 4))
        assert await second.reply() == (1, 0)
        assert await server.figure("outstanding_requests") == 7
        await disk.let_pass(4)
        assert [await eager.reply() for _ in range(4)] == [(xid, 0) for xid in range(1, 5)]
        disk.open()
        assert [await eager.reply() for _ in range(6)] == [(xid, 0) for xid in range(5, 11)]
        assert [await second.reply() for _ in range(3)] == [(xid, 0) for xid in (2, 3, 4)]
        assert await server.figure("outstanding_requests") == 0


@pytest.mark.realtime
async def test_reading_resumes_at_half_of_limit() -> None:
    """The server then reads up to the limit; admitting one request per completed one would keep every batch small."""
    async with one_flush_a_write(limit=4) as (server, disk):
        eager = await server.client()
        disk.close()
        await having_sent(eager, writes(*range(1, 11)))
        in_flight = [await server.figure("outstanding_requests")]
        for _ in range(4):
            await disk.let_pass(1)
            await eager.reply()
            in_flight.append(await server.figure("outstanding_requests"))
        assert in_flight == [5, 4, 3, 5, 4]


@pytest.mark.realtime
async def test_queued_reads_count_toward_limit_but_special_xids_do_not() -> None:
    async with one_flush_a_write(limit=5) as (server, disk):
        client = await server.client()
        disk.close()
        await having_sent(client, writes(1) + PING * 3 + exists(2) + exists(3))
        assert await server.figure("outstanding_requests") == 3
        await having_sent(client, PING * 20)
        assert await server.figure("outstanding_requests") == 3
        disk.open()
        replies = [await client.reply() for _ in range(26)]
        assert replies == [(1, 0)] + [(-2, 0)] * 3 + [(2, 0), (3, 0)] + [(-2, 0)] * 20


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("log_has_room", [True, False])
async def test_queued_special_xids_are_bounded_per_connection(
    log_has_room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection that sends too many is paused until they are answered and the server has capacity."""
    async with one_flush_a_write(limit=5) as (server, disk):
        client, other = await server.client(), await server.client()
        disk.close()
        await having_sent(client, writes(1) + PING * 5000)
        assert await server.figure("packets_received") < 500
        with monkeypatch.context() as patch:
            if not log_has_room:
                (connection, *_) = await server.connections()
                assert connection._service is not None
                patch.setattr(connection._service.db.log, "_bytes_max", -1)
            await disk.let_pass(1)
            assert await client.reply() == (1, 0)
        await other.assert_alive()
        assert [await client.reply() for _ in range(5000)] == [(-2, 0)] * 5000


@pytest.mark.realtime
async def test_idle_client_is_read_above_in_flight_limit() -> None:
    async with one_flush_a_write(limit=2) as (server, disk):
        eager, modest = await server.client(), await server.client()
        crowd = [await server.client() for _ in range(5)]
        disk.close()
        await having_sent(eager, writes(1, 2, 3, 4))
        await having_sent(modest, writes(1, 2))
        for client in crowd:
            await having_sent(client, writes(1))
        assert await server.figure("outstanding_requests") == 3 + 1 + 5
        await disk.let_pass(4)
        assert [await eager.reply() for _ in range(3)] == [(1, 0), (2, 0), (3, 0)]
        assert await modest.reply() == (1, 0)
        # Still five of others, which is too many; both may send one more.
        assert await server.figure("outstanding_requests") == 5 + 1 + 1
        disk.open()
        assert await eager.reply() == (4, 0)
        assert await modest.reply() == (2, 0)
        for client in crowd:
            assert await client.reply() == (1, 0)


@pytest.mark.realtime
async def test_lost_connection_releases_in_flight_slots() -> None:
    async with one_flush_a_write(limit=3) as (server, disk):
        eager, second = await server.client(), await server.client()
        disk.close()
        await having_sent(eager, writes(*range(1, 9)))
        await having_sent(second, writes(1, 2))
        assert await server.figure("outstanding_requests") == 5
        eager.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # RST
        await eager.stream.aclose()
        await trio.testing.wait_all_tasks_blocked(0.02)
        assert await server.figure("outstanding_requests") == 2
        disk.open()
        assert [await second.reply(), await second.reply()] == [(1, 0), (2, 0)]


@pytest.mark.parametrize(("peer", "taken"), [("leader", 3), ("follower", 3), ("observer", 5)])
async def test_in_flight_limit_is_divided_among_voters(peer: str, taken: int, autojump_clock: MockClock) -> None:
    """With a limit of four, each of three voters admits two requests; one more is read before reading stops."""
    limits = Limits(client_requests_inflight_max=4)
    async with open_ensemble(MemoryNetwork(), observers=1, limits=limits) as ensemble:
        leader = await ensemble.wait_serving()
        sid = {"leader": leader, "follower": leader % 3 + 1, "observer": 4}[peer]
        async with session(ensemble, sid) as client:
            await client.send(create(1, "/n"))
            assert (await client.reply()).err == 0
            slow_disks(ensemble, 5.0)
            await client.send(writes(*range(2, 12)))
            await trio.sleep(0.5)
            asks = await Raw.dial(ensemble, sid)
            await asks.send(b"mntr")
            assert f"zk_outstanding_requests\t{taken}\n" in (await asks.receive() or b"").decode()
            await asks.aclose()
            slow_disks(ensemble, 0.0)
            assert [(await client.reply()).err for _ in range(10)] == [0] * 10
