"""How soon loops around a library's ``wait_for`` stop, in whichever turn of the event loop the lock is lost."""

import asyncio
import math
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from tests.client import programs
from tests.client.programs import LONG_S, STEP_S, Clock, Loop, OrderedTask, create_handle
from trioquorum.client import SessionExpiredError
from trioquorum.client.recipes.places import while_held

pytestmark = pytest.mark.slow

TURNS = range(10)
"""The turns of the event loop from the start of the block to the loss. They span a whole call of the library."""
TIMEOUT_S = 2 * STEP_S
"""The session timeout is short, because virtual time passes slowly in a busy loop."""
END_S = 3 * TIMEOUT_S
AT_ONCE, WITHIN_A_TIMEOUT, NOT_STOPPED = "stopped at once", "stopped within a session timeout", "not stopped"


class Worker:
    """The calls of a library that sends each command through ``wait_for``, under a lock that is then lost."""

    def __init__(self):
        self.last_sent_at = 0

    async def send(self, error=None):
        async def write():
            if error is not None:
                raise error

        self.last_sent_at = anyio.current_time()
        if self.last_sent_at >= END_S:
            raise asyncio.CancelledError
        await asyncio.wait_for(write(), LONG_S)

    async def call(self):
        await self.send()
        await asyncio.sleep(STEP_S)
        return True

    async def main(self, body, turns):
        async def hold():
            with pytest.raises(SessionExpiredError):
                async with while_held(self.handle):
                    await body(self)

        self.handle = create_handle("holder", math.inf)
        self.handle._hold.lease.timeout_s = TIMEOUT_S
        holder = asyncio.create_task(hold())
        for _ in range(1 + turns):
            await asyncio.sleep(0)
        self.handle._hold.lease.expires_at = 0  # The handle shows the loss before the client's timer reports it.
        await asyncio.sleep(0)
        self.handle._hold.lose("lost")
        await asyncio.sleep(END_S + TIMEOUT_S)
        holder.result()
        return self.last_sent_at


def find_worst_outcome(body):
    """Lose the lock in each of ``TURNS``, and describe the longest overrun in the words of the reference."""
    overrun_s = 0
    for turns in TURNS:
        with asyncio.Runner(debug=False, loop_factory=partial(Loop, Clock(), OrderedTask)) as runner:
            overrun_s = max(overrun_s, runner.run(Worker().main(body, turns)))
    if overrun_s == 0:
        return AT_ONCE
    return WITHIN_A_TIMEOUT if overrun_s <= TIMEOUT_S else NOT_STOPPED


async def plain_loop(worker):
    while True:
        await worker.call()


async def awaits_children(construct, worker):
    pause = partial(asyncio.sleep, STEP_S)
    while True:
        await worker.send()
        await construct(pause, pause)


async def while_condition(worker):
    while await worker.call():
        pass


async def async_with_line(worker):
    @asynccontextmanager
    async def request():
        yield await worker.call()

    while True:
        async with request():
            pass


async def catches_errors(worker):
    while True:
        with suppress(OSError):
            await worker.send(OSError())
        await asyncio.sleep(STEP_S)


async def body_sees_the_loss(worker):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(plain_loop(worker))
        while True:
            worker.handle.check()
            await asyncio.sleep(0)


async def bare_task(join, worker):
    task = asyncio.create_task(plain_loop(worker))
    try:
        await anyio.sleep_forever()
    finally:
        task.cancel()
        await join(task)  # noqa: ASYNC102


def nest(construct, body=plain_loop):
    return lambda worker: construct(partial(body, worker), anyio.sleep_forever)


LOOPS = {
    "awaits only a task": partial(awaits_children, programs.task),
    "awaits only gather": partial(awaits_children, programs.gather),
    "awaits only the end of a group": partial(awaits_children, programs.group),
    "awaits only in a while condition": while_condition,
    "awaits only in an async with line": async_with_line,
    "catches the error that replaces the cancellation": catches_errors,
    "is in a group whose body sees the loss first": body_sees_the_loss,
    "runs inside another wait_for": nest(programs.wait_for),
    "is a bare task that is cancelled": partial(bare_task, lambda task: asyncio.wait([task])),
}
CONSTRUCTS = [name for name in programs.CONSTRUCTS if "wait_for" not in name]


@pytest.mark.sampled(9)
@pytest.mark.parametrize("inner", CONSTRUCTS)
@pytest.mark.parametrize("outer", CONSTRUCTS)
def test_an_ordinary_loop_stops_at_once(outer, inner, failed_probes):
    assert find_worst_outcome(nest(programs.CONSTRUCTS[outer], nest(programs.CONSTRUCTS[inner]))) == AT_ONCE
    assert failed_probes() == []


@pytest.mark.parametrize("loop", LOOPS)
def test_an_unusual_loop_stops_at_once(loop):
    assert find_worst_outcome(LOOPS[loop]) == AT_ONCE


@pytest.mark.parametrize("join", [lambda task: task, asyncio.gather])
def test_a_bare_task_stops_if_it_is_awaited_directly_or_through_gather(join):
    assert find_worst_outcome(partial(bare_task, join)) == AT_ONCE
