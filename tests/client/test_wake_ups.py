"""Concurrent threads share one wake-up of the client's event loop, and none of their calls is lost."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from tests.kit.launcher import WITHIN_S
from trioquorum.system.trio_thread import ThreadEnded, TrioThread

pytestmark = pytest.mark.realtime


async def idle(*, task_status):
    task_status.started()
    await trio.sleep_forever()


@pytest.fixture
def loop():
    (thread := TrioThread("test loop")).start(idle)
    yield thread
    thread.stop()


def test_calls_that_wait_for_a_busy_loop_share_one_wake_up(loop, monkeypatch):
    def block():
        is_blocked.set()
        may_continue.wait(WITHIN_S)

    def count_wake_up(token, function):
        wake_ups.append(function)
        run_sync_soon(token, function)

    is_blocked, may_continue, wake_ups, done = threading.Event(), threading.Event(), [], []
    run_sync_soon = trio.lowlevel.TrioToken.run_sync_soon
    loop.call_soon(block)
    assert is_blocked.wait(WITHIN_S)
    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        patch.setattr(trio.lowlevel.TrioToken, "run_sync_soon", count_wake_up)
        calls = [lambda number=number: done.append(number) for number in range(50)]
        first.submit(loop.call_soon, calls[0]).result()
        list(second.map(loop.call_soon, calls[1:]))
    may_continue.set()
    assert (loop.call(done.copy), len(wake_ups)) == (list(range(50)), 1)


def test_finalizer_does_not_rely_on_the_wake_up_that_it_has_interrupted(loop):
    def interrupt_wake_up(token, function):
        patch.undo()
        loop.call_soon(has_run.set)
        assert has_run.wait(WITHIN_S)
        token.run_sync_soon(function)

    has_run = threading.Event()
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(trio.lowlevel.TrioToken, "run_sync_soon", interrupt_wake_up)
        pool.submit(loop.call_soon, lambda: None).result()
    assert has_run.is_set()


def test_every_accepted_call_runs_although_the_loop_stops(loop):
    def call_until_stopped():
        accepted = []
        try:
            while True:
                loop.call_soon((has_run := threading.Event()).set)
                accepted.append(has_run)
                assert has_run.wait(WITHIN_S)
                if len(accepted) == 50:
                    is_busy.set()
        except ThreadEnded:
            return accepted

    is_busy = threading.Event()
    with ThreadPoolExecutor(8) as pool:
        callers = [pool.submit(call_until_stopped) for _ in range(8)]
        assert is_busy.wait(WITHIN_S)
        loop.stop()
    assert all(each.is_set() for caller in callers for each in caller.result())
