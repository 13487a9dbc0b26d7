"""The client repeats a cancellation that Python 3.11's ``wait_for`` has dropped, but not inside cleanup."""

import asyncio
import math
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from tests.client.programs import STEP_S, TIMEOUT_S, Clock, Loop, OrderedTask, create_handle
from trioquorum.client import SessionExpiredError
from trioquorum.client.asyncio_support.scopes import OneShotScope
from trioquorum.client.recipes.places import while_held
from trioquorum.system.introspection import wait_for

pytestmark = [
    pytest.mark.skipif(sys.version_info >= (3, 12), reason="not applicable: only Python 3.11 drops the cancellation"),
    pytest.mark.parametrize("is_child", [False, True]),
]


class Job:
    """Code under a lock that is lost or handed over just as a ``wait_for`` completes."""

    def __init__(self, *, is_handover):
        self.is_handover, self.events, self.scope = is_handover, [], OneShotScope()

    async def call(self):
        async def send():
            if self.is_handover:
                self.scope.cancel()
            else:
                self.handle._hold.lose("lost")

        await asyncio.wait_for(send(), TIMEOUT_S)

    async def work(self):
        await asyncio.sleep(STEP_S)
        self.events.append("worked")

    async def clean_up(self):
        await asyncio.sleep(STEP_S)
        self.events.append("cleaned")

    async def main(self, idiom, is_child):
        self.handle = create_handle("holder", math.inf)
        with suppress(SessionExpiredError), self.scope:
            async with while_held(self.handle), asyncio.TaskGroup() as tasks:
                if is_child:
                    tasks.create_task(idiom(self))
                else:
                    await idiom(self)
        assert not asyncio.current_task().cancelling()
        return self.events


def run(idiom, is_child, *, is_handover=False, loop_factory=None):
    with asyncio.Runner(loop_factory=loop_factory or partial(Loop, Clock(), OrderedTask)) as runner:
        return runner.run(Job(is_handover=is_handover).main(idiom, is_child))


async def finally_after_the_work(job):
    try:
        await job.call()
        await job.work()
    finally:
        await job.clean_up()  # noqa: ASYNC102


async def finally_after_the_call(job):
    try:
        await job.call()
    finally:
        await job.clean_up()  # noqa: ASYNC102
    await job.work()


async def exception_handler(job):
    try:
        await job.call()
        raise OSError
    except OSError:
        await job.clean_up()
    await job.work()


async def context_manager(job):
    async with AsyncExitStack() as stack:
        stack.push_async_callback(job.clean_up)
        await job.call()
    await job.work()


async def generator_context_manager(job):
    @asynccontextmanager
    async def connect():
        yield
        await job.clean_up()

    async with connect():
        await job.call()
    await job.work()


async def async_generator(job):
    async def list_rows():  # noqa: ASYNC900
        try:
            yield await job.call()
        finally:
            await job.clean_up()  # noqa: ASYNC102

    async for _ in list_rows():
        pass
    await job.work()


async def shield(job):
    await job.call()
    with anyio.CancelScope(shield=True):
        await job.clean_up()
    await job.work()


async def seen_loss(job):
    while not job.handle.lost:
        await job.call()
    await job.clean_up()


async def awaited_task(job):
    task = asyncio.create_task(job.clean_up())
    await job.call()
    await task
    await job.work()


async def next_job(job):
    await job.call()
    await asyncio.wait_for(finally_after_the_work(job), TIMEOUT_S)


async def dropped_repetitions(job):
    for _ in range(3):
        await job.call()
    await finally_after_the_work(job)


async def timeout(job):
    async with asyncio.timeout(TIMEOUT_S):
        await finally_after_the_work(job)


IDIOMS = (
    finally_after_the_work,
    finally_after_the_call,
    exception_handler,
    context_manager,
    generator_context_manager,
    async_generator,
    shield,
    seen_loss,
    awaited_task,
    next_job,
    dropped_repetitions,
    timeout,
)


@pytest.mark.parametrize("idiom", IDIOMS)
def test_the_work_stops_and_the_cleanup_completes(idiom, is_child, failed_probes):
    assert run(idiom, is_child) == ["cleaned"]
    assert failed_probes() == []


def test_the_cancellation_of_a_handover_is_not_repeated(is_child):
    assert run(finally_after_the_work, is_child, is_handover=True) == ["worked", "cleaned"]


def test_a_loss_during_a_handover_repeats_the_cancellation(is_child):
    async def lose_later(job):
        await job.call()
        await job.work()
        job.handle._hold.lose("lost")
        await job.work()

    assert run(lose_later, is_child, is_handover=True) == ["worked"]


@pytest.mark.parametrize("name", ["find_call", "has_dropped_cancellation", "may_be_cleaning_up"])
def test_a_failing_probe_repeats_nothing_and_the_backstop_still_fires(name, is_child, monkeypatch, failed_probes):
    def fail(*_):
        raise ZeroDivisionError

    async def outlast_the_timeout(job):
        await finally_after_the_call(job)
        await asyncio.sleep(TIMEOUT_S)
        job.events.append("survived")

    monkeypatch.setattr(wait_for, name, fail)
    assert run(outlast_the_timeout, is_child) == ["cleaned", "worked"]
    assert [type(each) for each in failed_probes()] == [ZeroDivisionError]


@pytest.mark.long
@pytest.mark.realtime
def test_the_cancellation_is_repeated_inside_a_cython_coroutine(is_child, failed_probes):
    async def receive(job):
        loop, (reader, writer) = asyncio.get_running_loop(), socket.socketpair()
        with reader, writer:
            reader.setblocking(False)
            writer.send(b"x")
            await job.call()
            job.events.append(await loop.sock_recv(reader, 1))

    assert run(receive, is_child, loop_factory=pytest.importorskip("uvloop").new_event_loop) == []
    assert failed_probes() == []


def test_the_bytecode_is_searched_once_for_a_whole_batch(is_child):
    async def work_in_batch(size, job):
        async with asyncio.TaskGroup() as tasks:
            for _ in range(size):
                tasks.create_task(finally_after_the_work(job))

    def count_searches(size):
        wait_for._is_compiled_twice.cache_clear()
        assert run(partial(work_in_batch, size), is_child) == ["cleaned"] * size
        return wait_for._is_compiled_twice.cache_info().misses

    assert count_searches(50) == count_searches(1) > 0
