"""How soon loops around a library's ``wait_for`` stop, in whichever turn of the event loop the lock is lost."""

import asyncio
import math
import sys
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

    def __init__(self, *, checks_handle):
        self.checks_handle, self.last_sent_at = checks_handle, 0

    async def send(self, error=None):
        async def write():
            if error is not None:
                raise error

        if self.checks_handle:
            self.handle.check()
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


def find_worst_outcome(body, *, checks_handle=False):
    """Lose the lock in each of ``TURNS``, and describe the longest overrun in the words of the reference."""
    overrun_s = 0
    for turns in TURNS:
        with asyncio.Runner(debug=False, loop_factory=partial(Loop, Clock(), OrderedTask)) as runner:
            overrun_s = max(overrun_s, runner.run(Worker(checks_handle=checks_handle).main(body, turns)))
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


async def immediate_calls(worker):
    while True:
        await worker.send()


async def bare_task(join, worker):
    task = asyncio.create_task(plain_loop(worker))
    try:
        await anyio.sleep_forever()
    finally:
        task.cancel()
        await join(task)  # noqa: ASYNC102


def nest(construct, body=plain_loop):
    return lambda worker: construct(partial(body, worker), anyio.sleep_forever)


# The outcome of each loop on Python 3.11, and whether it stops at once as the child of an AnyIO task group.
LOOPS = {
    "awaits only a task": (partial(awaits_children, programs.task), WITHIN_A_TIMEOUT, True),
    "awaits only gather": (partial(awaits_children, programs.gather), WITHIN_A_TIMEOUT, True),
    "awaits only the end of a group": (partial(awaits_children, programs.group), WITHIN_A_TIMEOUT, True),
    "awaits only in a while condition": (while_condition, WITHIN_A_TIMEOUT, True),
    "awaits only in an async with line": (async_with_line, WITHIN_A_TIMEOUT, True),
    "catches the error that replaces the cancellation": (catches_errors, WITHIN_A_TIMEOUT, True),
    "is in a group whose body sees the loss first": (body_sees_the_loss, WITHIN_A_TIMEOUT, False),
    "awaits only calls that complete immediately": (immediate_calls, NOT_STOPPED, False),
    "runs inside another wait_for": (nest(programs.wait_for), NOT_STOPPED, False),
    "is a bare task that is cancelled": (
        partial(bare_task, lambda task: asyncio.wait([task])),
        NOT_STOPPED,
        False,
    ),
}
CONSTRUCTS = [name for name in programs.CONSTRUCTS if "wait_for" not in name]


@pytest.mark.parametrize("inner", CONSTRUCTS)
@pytest.mark.parametrize("outer", CONSTRUCTS)
def test_an_ordinary_loop_stops_at_once(outer, inner, failed_probes):
    assert find_worst_outcome(nest(programs.CONSTRUCTS[outer], nest(programs.CONSTRUCTS[inner]))) == AT_ONCE
    assert failed_probes() == []


@pytest.mark.parametrize("loop", LOOPS)
def test_a_listed_loop_overruns_only_on_python_3_11(loop):
    body, outcome, _ = LOOPS[loop]
    if body is immediate_calls and sys.version_info >= (3, 12):
        pytest.skip("not applicable: from Python 3.12, this loop never yields to the event loop")
    assert find_worst_outcome(body) == (outcome if sys.version_info < (3, 12) else AT_ONCE)


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="not applicable: only Python 3.11 needs a remedy")
@pytest.mark.parametrize("loop", LOOPS)
def test_the_remedies_stop_a_listed_loop(loop):
    body, _, stops_in_anyio_group = LOOPS[loop]
    assert find_worst_outcome(body, checks_handle=True) == AT_ONCE
    if stops_in_anyio_group:
        assert find_worst_outcome(nest(programs.anyio_group, body)) == AT_ONCE


@pytest.mark.parametrize("join", [lambda task: task, asyncio.gather])
def test_a_bare_task_stops_if_it_is_awaited_directly_or_through_gather(join):
    assert find_worst_outcome(partial(bare_task, join)) == AT_ONCE
