"""Calls are sent once each, in the order in which they were made, even if they wait for a connection or a slot."""

import gc
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, nullcontext, suppress

import anyio
import pytest
import trio

from tests.client.kit import BACKENDS, SESSION, play, reply_frame, stat
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample
from trioquorum.client import ConnectionLoss, SessionExpiredError, State, blocking, connect, connect_tcp, session
from trioquorum.client.core import request_path
from trioquorum.client.leases.lease import LEASE_SHARE, RENEWAL_FRACTION
from trioquorum.client.recipes import DoubleBarrier, Lock, Semaphore
from trioquorum.config import Settings
from trioquorum.errors import LocalProtocolError
from trioquorum.testing import open_ensemble
from trioquorum.wire.client import event_frame
from trioquorum.wire.records import DataResponse, EventType, Op
from trioquorum_transports.memory import MemoryNetwork

on_both_backends = pytest.mark.parametrize("backend", BACKENDS)

PATHS = [f"/{number}" for number in range(60)]


async def interrupt(server, outage_s=1):
    """Grant a session, drop its connection, and return the next connection, resumed after ``outage_s``."""
    first = await server.accept()
    await first.welcome()
    await anyio.sleep(0.1)
    await first.drop()
    second = await server.accept()
    await anyio.sleep(outage_s)
    await second.welcome()
    return second


async def answer_deletes(conversation, paths):
    for path in paths:
        xid, body = await conversation.expect(Op.DELETE)
        assert request_path(Op.DELETE, body) == path
        await conversation.reply(xid)
    await conversation.close_session()


async def wait_disconnected(client):
    while client.state is State.CONNECTED:
        await anyio.sleep(0.01)


@pytest.mark.sampled(3)
@on_both_backends
@pytest.mark.parametrize("slots", [1, 7, 1000])
@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize("waiting", [1, 30, len(PATHS)])
def test_calls_follow_the_credentials_in_order(backend, monkeypatch, slots, expires, waiting):
    """The session resumes when ``waiting`` calls have been made, and each later loop turn makes another call."""
    monkeypatch.setattr(session, "REQUESTS_INFLIGHT_MAX", slots)
    unused = PATHS[::-1]

    async def serve(server):
        conversation = await server.accept()
        await conversation.welcome()
        await conversation.reply((await conversation.expect(Op.AUTH))[0])
        await conversation.drop()
        conversation = await server.accept()
        await anyio.sleep(1)
        if expires:
            await conversation.welcome(timeout_ms=0)
            conversation = await server.accept()
        server.resuming.set()
        await conversation.welcome(session=SESSION + expires)
        await conversation.reply((await conversation.expect(Op.AUTH))[0])
        await answer_deletes(conversation, PATHS)

    async def use(server):
        async def delete_next():
            await client.delete(unused.pop())

        server.resuming = anyio.Event()
        async with connect(server.dial, renew=True) as client, anyio.create_task_group() as tasks:
            await client.add_auth("digest", b"user:password")
            await wait_disconnected(client)
            for number in range(len(PATHS)):
                await (server.resuming.wait() if number >= waiting else anyio.lowlevel.checkpoint())
                tasks.start_soon(delete_next)

    play(backend, serve, use)


@on_both_backends
def test_failed_calls_are_not_sent_and_do_not_block_the_queue(backend):
    async def serve(server):
        await answer_deletes(await interrupt(server, 3), ["/kept"])

    async def use(server):
        async def write_too_much():
            with pytest.raises(LocalProtocolError):
                await client.set("/large", bytes(1 << 20))

        async with connect(server.dial, request_timeout_ms=2000) as client, anyio.create_task_group() as tasks:
            await wait_disconnected(client)
            with pytest.raises(ConnectionLoss, match="no connection within 2 s"):
                await client.delete("/timed-out")
            tasks.start_soon(write_too_much)
            with anyio.move_on_after(0.1):
                await client.delete("/cancelled")
            await client.delete("/kept")

    play(backend, serve, use)


@on_both_backends
def test_waiting_call_gets_a_full_timeout_for_its_reply_and_is_never_sent_again(backend):
    async def serve(server):
        second = await interrupt(server)
        xid, _ = await second.expect(Op.DELETE)
        await second.expect(Op.DELETE)
        await anyio.sleep(1.9)
        await second.reply(xid)
        await second.drop()
        third = await server.accept()
        await third.welcome()
        await answer_deletes(third, ["/next"])

    async def use(server):
        async with connect(server.dial, request_timeout_ms=2000) as client, anyio.create_task_group() as tasks:
            await wait_disconnected(client)
            tasks.start_soon(client.delete, "/slow")
            await anyio.sleep(0.01)
            with pytest.raises(ConnectionLoss):
                await client.delete("/lost")
            await client.delete("/next")

    play(backend, serve, use)


@on_both_backends
@pytest.mark.parametrize("slots", [7, 1000])
def test_waiting_read_returns_before_its_watcher_is_called(backend, monkeypatch, slots):
    monkeypatch.setattr(session, "REQUESTS_INFLIGHT_MAX", slots)
    seen = {path: [] for path in PATHS}

    async def serve(server):
        conversation = await interrupt(server)
        for _ in PATHS:
            xid, body = await conversation.expect(Op.GET_DATA)
            event = event_frame(EventType.NODE_DELETED, request_path(Op.GET_DATA, body), -1)
            await conversation.send(reply_frame(xid, DataResponse(b"", stat())) + event)
        await conversation.close_session()

    async def use(server):
        async def read(path):
            await client.get(path, lambda _: seen[path].append("event"))
            seen[path].append("reply")

        async with connect(server.dial) as client, anyio.create_task_group() as tasks:
            await wait_disconnected(client)
            for path in PATHS:
                tasks.start_soon(read, path)

    play(backend, serve, use)
    assert seen == {path: ["reply", "event"] for path in PATHS}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("through", ["holder", "other"])
@pytest.mark.parametrize("is_shielded", [False, True])
async def test_waiting_call_is_not_sent_under_a_lost_lock(autojump_clock, through, is_shielded):
    async def heal_after_expiry():
        await trio.sleep(30)
        network.heal_all()

    async with open_ensemble(network := MemoryNetwork()) as ensemble, trio.open_nursery() as nursery:
        await ensemble.wait_serving()
        options = {"request_timeout_ms": 100_000, "renew": True}
        async with ensemble.client(1, **options) as holder, ensemble.client(1, **options) as other:
            writer = holder if through == "holder" else other
            with suppress(SessionExpiredError):
                async with Lock(holder, "/lock"):
                    network.break_links("client", "peer1")
                    network.cut("client", "peer1")
                    await wait_disconnected(writer)
                    nursery.start_soon(heal_after_expiry)
                    with trio.CancelScope(shield=is_shielded):
                        await writer.create("/stale")
            assert await writer.exists("/stale") is None


@pytest.mark.realtime
def test_calls_of_threads_keep_their_order_across_a_reconnect(zookeeper, monkeypatch):
    """The client's event loop is busy while the threads make their calls, so it finds all of them at once."""
    with blocking.Client(zookeeper.hosts, request_timeout_ms=60_000) as client, ThreadPoolExecutor(20) as pool:
        zookeeper.stop()
        wait_until("the client is disconnected", lambda: client.state is State.CONNECTING)
        thread, resume, scheduled = client._shared.running(), threading.Event(), threading.Semaphore(0)
        call_soon, writes = thread.call_soon, []
        call_soon(lambda: resume.wait(WITHIN_S))
        monkeypatch.setattr(thread, "call_soon", lambda function: (call_soon(function), scheduled.release())[0])
        for _ in range(20):
            writes.append(pool.submit(client.set, "/", b""))
            assert scheduled.acquire(timeout=WITHIN_S), "too slow"
        resume.set()
        zookeeper.start()
        assert [each.result().version for each in writes] == list(range(1, 21))


@pytest.mark.slow
@pytest.mark.parametrize("is_bare", [False, True], ids=["block", "acquire and release"])
@pytest.mark.parametrize("waits_for", ["slot", "connection"])
async def test_calls_that_wait_under_a_lock_precede_its_release(waits_for, is_bare, autojump_clock, monkeypatch):
    monkeypatch.setattr(session, "REQUESTS_INFLIGHT_MAX", 4)
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble, ensemble.client(1, node="holder") as client:
        await client.create("/value")
        await client.create("/lock")
        network.delay("holder", "peer1", 0.01)
        lock = Lock(client, "/lock")
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            if is_bare:
                await lock.acquire()
                stack.push_async_callback(lock.release)
            else:
                await stack.enter_async_context(lock)
            if waits_for == "connection":
                network.break_links("holder", "peer1")
                await wait_disconnected(client)
            for _ in range(20):
                nursery.start_soon(client.set, "/value", b"")
            await trio.sleep(0.001)
        value, parent = await client.exists("/value"), await client.exists("/lock")
        assert (value.version, value.mzxid < parent.pzxid) == (20, True)


@pytest.mark.daily
@pytest.mark.parametrize(
    ("calls", "slots"), sample([(500, 10), (50_000, session.REQUESTS_INFLIGHT_MAX)], quick=[(500, 10)])
)
async def test_backlog_delays_no_heartbeat(calls, slots, autojump_clock, monkeypatch):
    """The backlog takes 50 round trips, which is two session timeouts. A heartbeat waits only for one free slot."""
    monkeypatch.setattr(session, "REQUESTS_INFLIGHT_MAX", slots)
    network, round_trip_s, lease_left_s = MemoryNetwork(), 0.4, []

    async def read():
        await client.exists("/")
        lease_left_s.append(lease.expires_at - lease.clock())

    async with open_ensemble(network) as ensemble, ensemble.client(1, request_timeout_ms=60_000) as client:
        lease = client.shared_session.lease
        async with Lock(client, "/lock"), trio.open_nursery() as nursery:
            network.delay("client", "peer1", round_trip_s / 2)
            for _ in range(calls):
                nursery.start_soon(read)
    assert len(lease_left_s) == calls
    assert min(lease_left_s) >= (LEASE_SHARE - RENEWAL_FRACTION) * lease.timeout_s - 2 * round_trip_s


VALUE_BYTES = 500_000
FAILED_CALLS = 20


@contextmanager
def assert_values_are_freed():
    """Check that the block's values are freed without a garbage collection. The last call's may still be referenced."""
    gc.disable()
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[0] < FAILED_CALLS * VALUE_BYTES
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.realtime
@on_both_backends
def test_call_on_an_ended_session_frees_its_data(backend, server):
    async def main():
        async with connect_tcp(server.hosts) as client:
            pass
        with assert_values_are_freed():
            for _ in range(FAILED_CALLS):
                with pytest.raises(SessionExpiredError):
                    await client.set("/", bytes(VALUE_BYTES))

    anyio.run(main, backend=backend)


@pytest.mark.realtime
@pytest.mark.parametrize("failure", ["ended session", "too large", "too large under a lock"])
def test_failed_blocking_call_frees_its_data(failure, server, path):
    with blocking.Client(server.hosts, renew=False, request_bytes_max=VALUE_BYTES) as client:
        if is_ended := failure == "ended session":
            server.expire(client)
            wait_until("the session has ended", lambda: client.state.ended)
        with blocking.Lock(client, path) if "lock" in failure else nullcontext(), assert_values_are_freed():
            for _ in range(FAILED_CALLS):
                with pytest.raises(SessionExpiredError if is_ended else LocalProtocolError):
                    client.set("/", bytes(VALUE_BYTES))


HOLDERS = {
    "lock": lambda client: Lock(client, "/held"),
    "semaphore": lambda client: Semaphore(client, "/held", 2),
    "barrier": lambda client: DoubleBarrier(client, "/held", 1).together(),
}


@pytest.mark.slow
@pytest.mark.parametrize("situation", ["healthy", "local sessions", "lost renewal"])
@pytest.mark.parametrize("holder", HOLDERS)
async def test_first_create2_of_a_holder_is_checked_and_not_overtaken(autojump_clock, holder, situation):
    class Observer:
        def sent(self, _core, request):
            ops.append(request.op)
            if situation == "lost renewal" and request.op == Op.SYNC and ops.count(Op.SYNC) == 1:
                network.break_links("client", "peer1")

        def saw(self, _core, _effect):
            pass

    ops, network, settings = (
        [],
        MemoryNetwork(),
        Settings(local_sessions=situation == "local sessions", local_sessions_upgrading=True),
    )
    async with open_ensemble(network, settings=settings) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(1, observer=Observer()) as client, HOLDERS[holder](client):
            before = len(ops)
            await client.map(lambda call, path: call(path), [client.create2, client.create], ["/a", "/a/b"])
            assert ops[before:] == [Op.MULTI, Op.MULTI]
