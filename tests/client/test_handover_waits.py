"""During a handover, a thread's waits for other clients end, and its other calls keep working."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product

import anyio
import pytest

from tests.client.kit import BACKENDS
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.relays import SilenceableRelay
from tests.kit.samples import sample
from trioquorum.client import SessionExpiredError, TimedOut, blocking, connect_tcp, recipes
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime


@contextmanager
def handed_over(server, path, work, *, is_overdue=False):
    """Run ``work(client, handle)`` as a leader, and yield a function that starts the handover."""

    def lead(handle):
        started.set()
        with suppress(SessionExpiredError):
            work(holder, handle)
        wait_until("the handover", lambda: handle.lost)

    started = threading.Event()
    with ThreadPoolExecutor(2) as pool, blocking.Client(server.hosts) as holder:
        election = blocking.Election(holder, f"{path}-leader")
        running = pool.submit(election.run, lead)
        assert started.wait(WITHIN_S), "too slow"
        (hold,) = (lease := holder._client.shared_session.lease).holds
        if is_overdue:
            hold.lost_at = lease.clock() - lease.timeout_s
        yield lambda: pool.submit(election.close)
        assert isinstance(running.exception(WITHIN_S), SessionExpiredError)


def enter(block):
    with block as value:
        return value


def wait_for_change(client, path):
    with blocking.ChildrenCache(client, path) as cache:
        while True:
            cache.changed()


WAITS = {
    "queue": lambda client, path: enter(blocking.Queue(client, f"{path}-queue").taken()),
    "queue with a long timeout": lambda client, path: enter(blocking.Queue(client, f"{path}-queue").taken(timeout=999)),
    "queue worker": lambda client, path: blocking.Queue(client, f"{path}-queue").run(id),
    "barrier": lambda client, path: blocking.Barrier(client, path).wait(),
    "double barrier": lambda client, path: enter(blocking.DoubleBarrier(client, path, 2).together()),
    "partition": lambda client, path: blocking.Partition(client, path, ["item"]).run(id),
    "cache": wait_for_change,
}


@pytest.mark.sampled(7)
@pytest.mark.parametrize("is_lost_first", [False, True])
@pytest.mark.parametrize("wait", WAITS)
def test_a_handover_ends_a_wait_and_progress_can_still_be_saved(wait, is_lost_first, server, client, path):
    def work(holder, handle):
        wait_until("the handover", lambda: handle.lost or not is_lost_first)
        with pytest.raises(SessionExpiredError):
            WAITS[wait](holder, path)
        holder.set(path, b"saved")

    client.ensure(path)
    with handed_over(server, path, work) as close:
        for _ in range(20):  # The wait usually begins within these round trips; either order must work.
            client.sync(path)
        close()
    assert client.get(path)[0] == b"saved"


def test_calls_that_need_not_wait_or_soon_time_out_keep_working(server, client, path):
    def work(holder, handle):
        wait_until("the handover", lambda: handle.lost)
        (queue := blocking.Queue(holder, f"{path}-queue")).put(b"job")
        assert enter(queue.taken()) == b"job"
        with pytest.raises(TimedOut):
            enter(queue.taken(timeout=0.05))
        assert blocking.Barrier(holder, f"{path}-open").wait()
        with blocking.Members(holder, f"{path}-members").joined():
            holder.create(path, b"saved")

    with handed_over(server, path, work) as close:
        close()
    assert client.get(path)[0] == b"saved"


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_overdue", [False, True])
@pytest.mark.parametrize("new_lock", [blocking.Lock, lambda client, path: blocking.Semaphore(client, path, 1)])
def test_a_wait_for_a_lock_continues_for_one_session_timeout(new_lock, is_overdue, server, client, path):
    def work(holder, handle):
        wait_until("the handover", lambda: handle.lost)
        try:
            with new_lock(holder, f"{path}-progress"):
                holder.create(path, b"saved")
        finally:
            finished.set()

    finished = threading.Event()
    with handed_over(server, path, work, is_overdue=is_overdue) as close, new_lock(client, f"{path}-progress"):
        close()
        assert finished.wait(WITHIN_S if is_overdue else 0.3) is is_overdue
    assert (client.exists(path) is None) is is_overdue


@pytest.mark.daily
def test_work_that_does_not_return_after_a_handover_is_reported(path, caplog):
    def work(holder, handle):
        wait_until("the warning", lambda: any(f"{handle.path} has not returned" in each for each in caplog.messages))

    with ZooKeeper(1, {"tick_time_ms": 100}) as server, handed_over(server, path, work) as close:
        close()


@pytest.mark.parametrize(("wait", "backend"), sample(product(WAITS, BACKENDS), long=[("queue", "asyncio")]))
def test_blocking_wait_under_a_lapsed_async_lock_spares_the_async_client(wait, backend, path):
    async def wait_under_lock(holder):
        async with recipes.Lock(holder, "/lock"):
            relay.silence()
            await anyio.to_thread.run_sync(WAITS[wait], client, path)

    async def main():
        async with connect_tcp(relay.hosts, session_timeout_ms=2000) as holder:
            with pytest.raises(SessionExpiredError):
                await wait_under_lock(holder)
            relay.heal()
            async with recipes.Lock(holder, "/lock", timeout=WITHIN_S):
                await holder.set(path, b"works again")

    with (
        ZooKeeper(1, {"tick_time_ms": 500}) as server,
        SilenceableRelay(server.port) as relay,
        blocking.Client(server.hosts) as client,
    ):
        client.ensure(path)
        anyio.run(main, backend=backend)
        assert client.get(path)[0] == b"works again"
