"""A program always learns the state of its session, and can use the client from the first CONNECTED."""

import queue
import threading
import time
from contextlib import ExitStack

import anyio
import pytest

from tests.client.kit import BACKENDS, play
from tests.kit.launcher import WITHIN_S, free_ports
from trioquorum.client import ConnectFailed, State, blocking, connect
from trioquorum.system.trio_thread import TrioThread


def watch_once(client, path, callback):
    client.exists(path, watch=callback)


def watch_persistently(client, path, callback):
    client.add_watch(path, callback)


def watch_with_cache(client, path, callback):
    blocking.NodeCache(client, path, on_change=callback).start()


@pytest.mark.realtime
@pytest.mark.parametrize("watch", [watch_once, watch_persistently, watch_with_cache])
def test_busy_watcher_does_not_delay_listeners(server, path, watch):
    from_on_state, from_listen = queue.SimpleQueue(), queue.SimpleQueue()
    busy, finished = threading.Event(), threading.Event()

    def work(*_):
        busy.set()
        finished.wait()

    with blocking.Client(server.hosts, on_state=from_on_state.put) as client, ExitStack() as stack:
        stack.callback(finished.set)
        stack.enter_context(client.listen(from_listen.put))
        assert from_on_state.get(timeout=WITHIN_S) is State.CONNECTED
        watch(client, path, work)
        client.create(path)
        assert busy.wait(WITHIN_S), "too slow"
        server.expire(client.session)
        for states in (from_on_state, from_listen):
            while states.get(timeout=WITHIN_S) is not State.EXPIRED:
                pass


@pytest.mark.realtime
@pytest.mark.parametrize("wait", [True, False])
def test_first_connected_can_call_the_blocking_client(server, path, monkeypatch, wait):
    start, created = TrioThread.start, queue.SimpleQueue()

    def start_slowly(thread, main):
        started = start(thread, main)
        time.sleep(0.2)
        return started

    def register(state):
        if state is State.CONNECTED:
            created.put(client.create(path, ephemeral=True))

    monkeypatch.setattr(TrioThread, "start", start_slowly)
    client = blocking.Client(server.hosts, on_state=register, renew=True, wait=wait)
    with client:
        assert created.get(timeout=WITHIN_S) == path


@pytest.mark.sampled(2)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("wait", [True, False])
def test_task_started_by_first_connected_finds_the_async_client(backend, wait):
    async def serve(server):
        conversation = await server.accept()
        await conversation.welcome()
        await conversation.close_session()

    async def use(server):
        found = anyio.Event()

        async def register():
            assert client.state is State.CONNECTED
            found.set()

        async with anyio.create_task_group() as tasks:
            on_state = lambda state: state.connected and tasks.start_soon(register)  # noqa: E731
            async with connect(server.dial, on_state=on_state, wait=wait) as client:
                await found.wait()

    for _ in range(10):  # Trio runs the tasks that are ready in random order.
        play(backend, serve, use)


@pytest.mark.realtime
def test_state_is_closed_while_the_client_is_not_open(server):
    client = blocking.Client(server.hosts)
    assert (client.state, client.below("/a").state) == (State.CLOSED, State.CLOSED)
    assert "not started" in client.failure
    with client:
        bound = client.this_session()
        assert (client.state, client.failure) == (State.CONNECTED, "")
    assert (client.state, bound.state) == (State.CLOSED, State.CLOSED)
    with client:
        assert (client.state, bound.state) == (State.CONNECTED, State.CLOSED)


@pytest.mark.slow
@pytest.mark.realtime
def test_failed_start_reports_closed():
    states = queue.SimpleQueue()
    client = blocking.Client(f"127.0.0.1:{free_ports(1)[0]}", on_state=states.put, connect_timeout_ms=100)
    with pytest.raises(ConnectFailed):
        client.start()
    assert states.get(timeout=WITHIN_S) is client.state is State.CLOSED


@pytest.mark.realtime
def test_close_waits_for_the_listener_to_receive_closed(server):
    """Otherwise a program that exits after ``close`` would end the listener's daemon thread first."""
    states = []

    def on_state(state):
        time.sleep(0.05)
        states.append(state)

    with blocking.Client(server.hosts, on_state=on_state):
        pass
    assert states == [State.CONNECTED, State.CLOSED]


@pytest.mark.slow
@pytest.mark.realtime
def test_close_returns_although_a_listener_is_blocked(server):
    closed, outcomes = threading.Event(), queue.SimpleQueue()
    with blocking.Client(server.hosts, on_state=lambda state: outcomes.put(closed.wait(WITHIN_S))):
        pass
    closed.set()
    assert outcomes.get(timeout=WITHIN_S)
