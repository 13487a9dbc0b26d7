"""The ways in which a schedule's job can end on asyncio and in a thread, against a real server."""

import asyncio
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.kit.launcher import WITHIN_S
from trioquorum.client import RequestFailed, blocking, connect_tcp, recipes

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

OVERDUE = b'{"format": 1, "when": 1, "previous": "2020-01-01T00:00:00Z", "next_due": "2020-01-01T00:00:01Z"}'


@pytest.fixture
def path(path, client):
    """The path of a schedule that is far behind, so that ``catch_up`` starts its runs without a wait."""
    client.create(f"{path}/schedule", OVERDUE, parents=True)
    return path


def summarize(client, path):
    status = blocking.Schedule(client, path, 1).status()
    return [run.error for run in status.failures], status.current and status.current.error, status.previous.second


def test_thread_continues_after_an_error_and_stops_from_its_job(client, path):
    def work(run):
        runs.append(run)
        assert blocking.current_lock().path.startswith(path)
        if len(runs) == 1:
            raise KeyError
        schedule.stop()

    schedule, runs = blocking.Schedule(client, path, 1, catch_up=True), []
    schedule.run(work)
    assert summarize(client, path) == (["KeyError"], None, 2)
    assert runs[0].runner.endswith(f" pid {os.getpid()}")


def test_exit_in_a_thread_ends_run(client, path):
    with pytest.raises(SystemExit):
        blocking.Schedule(client, path, 1, catch_up=True).run(lambda _: sys.exit(3))
    assert summarize(client, path) == ([], "interrupted", 0)


def test_async_job_is_refused_for_threads(client, path):
    with pytest.raises(TypeError, match="async function"):
        blocking.Schedule(client, path, 1).run(asyncio.sleep)


def test_close_lets_a_thread_finish_and_records_it(server, client, path):
    def work(_):
        has_started.set()
        assert is_closing.wait(WITHIN_S)

    has_started, is_closing = threading.Event(), threading.Event()
    with ThreadPoolExecutor() as pool, blocking.Client(server.hosts) as own:
        running = pool.submit(blocking.Schedule(own, path, 1, catch_up=True).run, work)
        assert has_started.wait(WITHIN_S)
        threading.Timer(0.2, is_closing.set).start()
    assert isinstance(running.exception(), RequestFailed)
    assert summarize(client, path) == ([], None, 1)


async def leak_cancellation():
    (other := asyncio.create_task(asyncio.sleep(WITHIN_S))).cancel()
    await other


async def raise_in_cleanup():
    try:
        await asyncio.sleep(WITHIN_S)
    finally:
        raise KeyError


async def swallow_cancellation():
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(WITHIN_S)


@pytest.mark.parametrize(
    ("job", "fault", "raised", "expected"),
    [
        (leak_cancellation, None, None, (["CancelledError"], None, 2)),
        (raise_in_cleanup, "loss", None, (["interrupted"], None, 2)),
        (swallow_cancellation, "loss", None, (["interrupted"], None, 2)),
        (raise_in_cleanup, "cancel", KeyError, ([], "interrupted", 0)),
        (asyncio.Event().wait, "cancel", asyncio.CancelledError, ([], "interrupted", 0)),
    ],
)
def test_first_job_ends_badly_on_asyncio(server, client, path, job, fault, raised, expected):
    async def main():
        async def work(run):
            if run.due.second > 1:
                schedule.stop()
            else:
                started.set_result(recipes.current_lock().path)
                await job()

        async with connect_tcp(server.hosts) as own:
            schedule, started = recipes.Schedule(own, path, 1, catch_up=True), asyncio.Future()
            running = asyncio.create_task(schedule.run(work))
            leader_znode = await started
            if fault == "loss":
                await own.delete(leader_znode)
            elif fault == "cancel":
                running.cancel()
            (result,) = await asyncio.gather(running, return_exceptions=True)
            assert result is None if raised is None else isinstance(result, raised)

    asyncio.run(main())
    assert summarize(client, path) == expected
