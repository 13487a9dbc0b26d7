"""A generator of asyncio programs that run under a lock, and their execution in virtual time.

A program is a chain of up to three nested constructs, each beside a sibling task if it can have one. Level 0 is the
body of the block, and the last level is the job. Only a cancellation or the error of the loss ends a program.
"""

import asyncio
import math
import selectors
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random

import anyio

from trioquorum.client.lease import Lease
from trioquorum.client.loss import Hold
from trioquorum.client.recipes import LockHandle
from trioquorum.client.recipes.places import while_held

TIMEOUT_S = 4
STEP_S = 0.25
LOSS_AT_S = 1.5 * STEP_S
END_S = 4 * TIMEOUT_S
BUSY_TURNS_MAX = 40
LONG_S = 100 * TIMEOUT_S


async def plain(inner, _):
    await inner()


async def task(inner, _):
    child = asyncio.create_task(inner())
    await child


async def gather(inner, sibling):
    await asyncio.gather(inner(), sibling())


async def bare_gather_in_wait_for(inner, sibling):
    await asyncio.wait_for(asyncio.gather(inner(), sibling()), LONG_S)


async def group(inner, sibling):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(inner())
        tasks.create_task(sibling())


async def group_body(inner, sibling):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(sibling())
        await inner()


async def group_child(inner, sibling):
    await group_body(sibling, inner)


async def anyio_group(inner, sibling):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(inner)
        tasks.start_soon(sibling)


async def anyio_child(inner, sibling):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(inner)
        await sibling()


async def wait_for(inner, _):
    await asyncio.wait_for(inner(), LONG_S)


async def timeout(inner, _):
    async with asyncio.timeout(LONG_S):
        await inner()


_GROUPS = (group, group_body, group_child, anyio_group, anyio_child)
CONSTRUCTS = {
    each.__name__: each for each in (plain, task, gather, *_GROUPS, wait_for, bare_gather_in_wait_for, timeout)
}


@dataclass(frozen=True)
class Program:
    """The description of a program. A role is the level that has it, or None."""

    constructs: tuple
    looper: int = 0
    """Repeats its step forever. The siblings above it do so too, and those below it take three steps."""
    reader: int | None = None
    reads_with: str = "check"
    computer: int | None = None
    """Blocks the event loop until the lease has lapsed."""
    catcher: int | None = None
    backs_off: bool = False
    """The catcher sleeps inside ``except Exception``, instead of after it."""
    cleaner: int | None = None
    sibling: str = "sleeps"
    timer_turns: int = 1
    """The turns of the event loop from the client's timer to its cancellation."""


def generate(seed):
    rng = Random(seed)
    depth = rng.choice((1, 2, 2, 3, 3, 3))
    levels = range(depth + 1)
    looper, reader = rng.choice(levels), rng.choice((None, depth, depth, depth, *levels))
    return Program(
        constructs=tuple(rng.choices((*CONSTRUCTS, "gather", "gather"), k=depth)),
        looper=looper,
        reader=reader,
        reads_with=rng.choice(("check", "check", "lost")),
        computer=rng.choice((None, reader, reader, reader, rng.choice(levels))),
        catcher=rng.choice((None, looper, rng.choice(levels))),
        backs_off=rng.choice((False, True)),
        cleaner=rng.choice((None, *levels)),
        sibling=rng.choice(("sleeps", "sleeps", "checks", "consumes", "swallows")),
        timer_turns=rng.choice((0, 1, 1, 2, 8)),
    )


class Clock(selectors.SelectSelector):
    """A selector with virtual time. It also advances in a busy loop, as AnyIO spins until a cancelled task ends."""

    now = busy_turns = 0

    def select(self, timeout=None):
        self.busy_turns += 1
        if timeout or self.busy_turns > BUSY_TURNS_MAX:
            self.now, self.busy_turns = self.now + (timeout or STEP_S / 2), 0
        assert timeout is not None, "deadlock"
        assert self.now < 2 * END_S, "a task has survived the end of the test"
        return []

    def create_loop(self):
        loop = asyncio.SelectorEventLoop(self)
        loop.time = lambda: self.now
        return loop


class Execution:
    """One run of a program, and its results."""

    def __init__(self, program):
        self.program, self.handle = program, LockHandle("/lock/holder", 1)
        self.overrun_s = 0
        """The time from the loss to the last step of work; infinite if the program never stopped."""
        self.interrupted_cleanups = self.completed_cleanups = 0
        self.survivors = set()
        """The levels whose code or sibling never stopped."""
        self.error = None
        self._is_over, self._inputs, self.clock = False, [], Clock()

    def _work(self, level):
        if self._is_over:
            raise asyncio.CancelledError
        self.overrun_s = max(self.overrun_s, anyio.current_time() - LOSS_AT_S)
        if anyio.current_time() > END_S - TIMEOUT_S:
            self.overrun_s = math.inf
            self.survivors.add(level)

    async def _run_level(self, level):
        try:
            await self._try_step(level)
            while level == self.program.looper:
                await self._try_step(level)
        finally:
            if level == self.program.cleaner and anyio.current_time() >= LOSS_AT_S:
                await self._clean_up()  # noqa: ASYNC102

    async def _clean_up(self):
        self.interrupted_cleanups += 1
        await asyncio.sleep(STEP_S)
        self.interrupted_cleanups -= 1
        self.completed_cleanups += 1

    async def _try_step(self, level):
        try:
            await self._step(level)
        except Exception:
            if level != self.program.catcher:
                raise
            if self.program.backs_off:
                await asyncio.sleep(STEP_S)  # noqa: ASYNC120
                return
        else:
            return
        await asyncio.sleep(STEP_S)

    async def _step(self, level):
        program = self.program
        self._work(level)
        is_job = level == len(program.constructs)
        if is_job:
            await asyncio.sleep(STEP_S)
        else:
            inner, sibling = partial(self._run_level, level + 1), partial(self._run_sibling, level + 1)
            await CONSTRUCTS[program.constructs[level]](inner, sibling)
        if level == program.computer:
            self.clock.now = max(self.clock.now, LOSS_AT_S)
        while is_job and self._inputs:
            if not (waiter := self._inputs.pop()).done():
                waiter.set_result(None)
        if level == program.reader and self.handle.lost and program.reads_with == "check":
            self.handle.check()

    async def _run_sibling(self, level):
        style, steps = self.program.sibling, 0
        while steps < 3 or level <= self.program.looper:
            steps += 1
            self._work(level)
            if style == "consumes":
                self._inputs.append(asyncio.get_running_loop().create_future())
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._inputs[-1], 2 * STEP_S)
                continue
            try:
                await asyncio.sleep(STEP_S)
            except asyncio.CancelledError:  # noqa: ASYNC103
                if style != "swallows":
                    raise
                style = "sleeps"
            if style == "checks":
                self.handle.check()

    def _lose_after(self, turns):
        if turns:
            asyncio.get_running_loop().call_soon(self._lose_after, turns - 1)
        else:
            self.handle._hold.lose("lost")

    async def _hold(self):
        try:
            async with while_held(self.handle):
                await self._run_level(0)
        except Exception as error:  # noqa: BLE001 - checked by the test
            await asyncio.sleep(STEP_S)  # noqa: ASYNC120 - no cancellation may be left behind
            self.error = error

    async def main(self):
        loop, self.loop_errors = asyncio.get_running_loop(), []
        loop.set_exception_handler(lambda _, context: "handle" in context and self.loop_errors.append(context))
        self.handle._hold = Hold(lease := Lease(loop.time))
        lease.timeout_s, lease.expires_at = TIMEOUT_S, LOSS_AT_S
        loop.call_at(LOSS_AT_S, self._lose_after, self.program.timer_turns)
        self._holder = asyncio.create_task(self._hold())
        await asyncio.sleep(END_S)
        self._is_over, self.has_exited = True, self._holder.done()
        await asyncio.sleep(TIMEOUT_S)


def execute(program):
    execution = Execution(program)
    with asyncio.Runner(debug=False, loop_factory=execution.clock.create_loop) as runner:
        runner.run(execution.main())
    return execution
