"""A generator of asyncio programs that run under a lock, and their execution in virtual time.

A program is a chain of up to three nested constructs, each beside a sibling task if it can have one. Level 0 is the
body of the block, and the last level is the job. Only a cancellation or the error of the loss ends a program.

One construct can be *large*: a wide batch or a deep chain of tasks. A *bystander* runs a second program beside the
first, outside the lost lock. Task groups and tied timers keep their order of creation, so every run can be repeated.
"""

import asyncio
import itertools
import math
import selectors
import sys
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from random import Random

import anyio

from trioquorum.client.leases.lease import Lease
from trioquorum.client.leases.loss import Hold
from trioquorum.client.recipes import LockHandle
from trioquorum.client.recipes.places import while_held

TIMEOUT_S = 4
STEP_S = 0.25
LOSS_AT_S = 1.5 * STEP_S
END_S = 4 * TIMEOUT_S
BUSY_TURNS_MAX = 40
TURNS_PER_TASK = 8
LONG_S = 100 * TIMEOUT_S
TIME_DIGITS = 6
TIE_S = 1e-14
"""Separates tied timers. It is far below the loop's resolution, so they still fire in one turn."""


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


async def _idle():
    await asyncio.sleep(LOSS_AT_S + STEP_S / 2)


async def wide_gather(size, inner, sibling):
    await asyncio.gather(inner(), sibling(), *(_idle() for _ in range(size)))


async def wide_group(size, inner, sibling):
    async with asyncio.TaskGroup() as tasks:
        for each in (inner, sibling, *[_idle] * size):
            tasks.create_task(each())


async def wide_anyio_group(size, inner, sibling):
    async with anyio.create_task_group() as tasks:
        for each in (inner, sibling, *[_idle] * size):
            tasks.start_soon(each)


async def ordered_commits(size, inner, sibling):
    async def commit(previous):
        await previous

    async with asyncio.TaskGroup() as tasks:
        previous = tasks.create_task(inner())
        for _ in range(size):
            previous = tasks.create_task(commit(previous))
        await sibling()


async def deep_tasks(size, inner, _):
    await task(partial(deep_tasks, size - 1, inner, None) if size else inner, None)


async def deep_gathers(size, inner, sibling):
    future = asyncio.gather(inner(), sibling())
    for _ in range(size):
        future = asyncio.gather(future)
    await future


async def deep_groups(size, inner, sibling):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(deep_groups(size - 1, inner, sibling) if size else group(inner, sibling))


WIDE_CONSTRUCTS = {each.__name__: each for each in (wide_gather, wide_group, wide_anyio_group)}
DEEP_CONSTRUCTS = {each.__name__: each for each in (ordered_commits, deep_tasks, deep_gathers, deep_groups)}
LARGE_CONSTRUCTS = WIDE_CONSTRUCTS | DEEP_CONSTRUCTS
BYSTANDERS = (
    "second holder of the lock",
    "holder of another lock",
    "holder that acquires again",
    "task of a pool",
    "sibling in an asyncio group",
    "sibling in an AnyIO group",
)


@dataclass(frozen=True)
class Program:
    """The description of a program. A role is the level that has it, or None."""

    constructs: tuple
    looper: int = 0
    """Repeats its step forever. The siblings above it do so too, and those below it take three steps."""
    reader: int | None = None
    reads_with: str = "check"
    """``check`` raises the loss, ``lost`` ignores it, and ``return`` leaves the level."""
    computer: int | None = None
    """Blocks the event loop until the lease has lapsed."""
    catcher: int | None = None
    backs_off: bool = False
    """The catcher sleeps inside ``except Exception``, instead of after it."""
    cleaner: int | None = None
    sibling: str = "sleeps"
    timer_turns: int = 1
    """The turns of the event loop from the client's timer to its cancellation."""
    size: int = 0
    """The number of tasks that a large construct adds."""


@dataclass(frozen=True)
class Bystander:
    """Code that repeats ``program`` outside the lost lock, whose handle it may read."""

    kind: str
    program: Program
    is_first: bool = False
    """It starts before the block. Otherwise the block starts it."""
    deadline_s: float | None = None
    """The time at which its own ``asyncio.timeout`` ends its first pass."""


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


def generate_by_the_rules(seed):
    """Generate a program that follows the rules of the manual's page on asyncio."""
    rng, program = Random(f"rules {seed}"), generate(seed)
    constructs = tuple(rng.choices([each.__name__ for each in (plain, timeout, *_GROUPS)], k=len(program.constructs)))
    sibling = rng.choice(("sleeps", "checks"))
    reads_with = rng.choice(("check", "return")) if program.reader == program.looper else "check"
    is_loss_raised = sibling == "checks" or (program.reader is not None and reads_with == "check")
    return replace(
        program,
        constructs=constructs,
        sibling=sibling,
        reads_with=reads_with,
        catcher=None if is_loss_raised else program.catcher,
        cleaner=None if "group_body" in constructs[: program.cleaner] else program.cleaner,
    )


def generate_large(seed, construct, size):
    """Generate a program in which one construct is large."""
    program = generate(seed)
    constructs = list(program.constructs)
    constructs[seed % len(constructs)] = construct
    return replace(program, constructs=tuple(constructs), size=size)


def generate_bystander(seed):
    rng = Random(f"bystander {seed}")
    program = replace(generate(rng.random()), looper=-1)
    deadline_s, kind = rng.choice((None, None, LOSS_AT_S, LOSS_AT_S + STEP_S)), rng.choice(BYSTANDERS)
    if kind == "sibling in an asyncio group":  # The reference counts its failed ``gather`` as work under the lock.
        program = replace(program, reads_with="lost", sibling=program.sibling.replace("checks", "sleeps"))
    return Bystander(kind, program, is_first=rng.choice((False, True)), deadline_s=deadline_s)


_IS_BYSTANDER = ContextVar("is_bystander", default=False)


class OrderedTask(asyncio.Task):
    """A task whose place in a set does not depend on its address."""

    def __init__(self, coroutine, *, loop, **options):
        self._number = next(loop.numbers)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self):
        return self._number


class ObservedTask(OrderedTask):
    """A task that records each cancellation that the client sends to it, directly or through an awaiting task."""

    def __init__(self, coroutine, **options):
        self.is_bystander = _IS_BYSTANDER.get()
        super().__init__(coroutine, **options)

    def cancel(self, msg=None):
        frame, loop = sys._getframe(), self.get_loop()
        while frame is not None and not frame.f_globals["__name__"].startswith("trioquorum.client"):
            frame = frame.f_back
        if frame is not None and not self.done():
            loop.cancellations.append((loop.time(), self, self.is_bystander))
        return super().cancel(msg)


class Loop(asyncio.SelectorEventLoop):
    """An event loop in the virtual time of a ``Clock``."""

    def __init__(self, clock, task_class):
        super().__init__(clock)
        self.clock, self.numbers, self.cancellations, self._timers = clock, itertools.count(), [], {}
        self.set_task_factory(lambda loop, coroutine, **options: task_class(coroutine, loop=loop, **options))

    def time(self):
        return self.clock.now

    def call_at(self, when, callback, *args, context=None):
        self._timers[when] = ties = self._timers.get(when, 0) + 1
        return super().call_at(when + ties * TIE_S, callback, *args, context=context)


class Clock(selectors.SelectSelector):
    """A selector with virtual time. It also advances in a busy loop, as AnyIO spins until a cancelled task ends."""

    now = busy_turns = 0
    busy_turns_max = BUSY_TURNS_MAX

    def select(self, timeout=None):
        self.busy_turns += 1
        if timeout or self.busy_turns > self.busy_turns_max:
            self.now, self.busy_turns = round(self.now + (timeout or STEP_S / 2), TIME_DIGITS), 0
        assert timeout is not None, "deadlock"
        assert self.now < 2 * END_S, "a task has survived the end of the test"
        return []


class Workload:
    """The running code of a program, and its results."""

    def __init__(self, program, handle, clock):
        self.program, self.handle, self.clock = program, handle, clock
        self.overrun_s = 0
        """The time from the loss to the last step of work; infinite if the program never stopped."""
        self.interrupted_cleanups = self.completed_cleanups = 0
        self.survivors = set()
        """The levels whose code or sibling never stopped."""
        self._inputs = []

    def _work(self, level):
        if self.clock.now >= END_S:
            raise asyncio.CancelledError
        self.overrun_s = max(self.overrun_s, self.clock.now - LOSS_AT_S)
        if self.clock.now > END_S - TIMEOUT_S:
            self.overrun_s = math.inf
            self.survivors.add(level)

    async def run_level(self, level):
        try:
            has_left = await self._try_step(level)
            while level == self.program.looper and not has_left:
                has_left = await self._try_step(level)
        finally:
            if level == self.program.cleaner and self.clock.now >= LOSS_AT_S:
                await self._clean_up()  # noqa: ASYNC102

    async def _clean_up(self):
        self.interrupted_cleanups += 1
        await asyncio.sleep(STEP_S)
        self.interrupted_cleanups -= 1
        self.completed_cleanups += 1

    async def _try_step(self, level):
        try:
            return await self._step(level)
        except Exception:
            if level != self.program.catcher:
                raise
            if self.program.backs_off:
                await asyncio.sleep(STEP_S)  # noqa: ASYNC120
                return False
        await asyncio.sleep(STEP_S)
        return False

    async def _step(self, level):
        """Run one step, and return whether the level leaves its loop."""
        program = self.program
        self._work(level)
        is_job = level == len(program.constructs)
        if is_job:
            await asyncio.sleep(STEP_S)
        else:
            name = program.constructs[level]
            construct = CONSTRUCTS.get(name) or partial(LARGE_CONSTRUCTS[name], program.size)
            await construct(partial(self.run_level, level + 1), partial(self._run_sibling, level + 1))
        if level == program.computer:
            self.clock.now = max(self.clock.now, LOSS_AT_S)
        while is_job and self._inputs:
            if not (waiter := self._inputs.pop()).done():
                waiter.set_result(None)
        has_seen_loss = level == program.reader and self.handle.lost
        if has_seen_loss and program.reads_with == "check":
            self.handle.check()
        return has_seen_loss and program.reads_with == "return"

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


def create_handle(name, expires_at):
    handle = LockHandle(f"/lock/{name}", 1)
    handle._hold = Hold(lease := Lease(asyncio.get_running_loop().time))
    lease.timeout_s, lease.expires_at = TIMEOUT_S, expires_at
    return handle


class Execution(Workload):
    """One run of a program under a lock that is lost, optionally beside a bystander."""

    def __init__(self, program, bystander):
        super().__init__(program, None, Clock())
        self.bystander, self.error, self._tasks = bystander, None, []
        self.bystander_passes = 0
        """The passes of its program that the bystander has begun after the backstop's timeout."""

    def _lose_after(self, turns):
        if turns:
            asyncio.get_running_loop().call_soon(self._lose_after, turns - 1)
        else:
            self.handle._hold.lose("lost")

    async def _stand_by(self):
        """Run the bystander, in a task of its own unless it is the holder."""
        kind, program = self.bystander.kind, self.bystander.program
        if kind == "second holder of the lock":
            with suppress(Exception):
                async with while_held(self.handle):
                    await Workload(replace(program, looper=0), self.handle, self.clock).run_level(0)
        asyncio.current_task().is_bystander = True
        _IS_BYSTANDER.set(True)
        async with AsyncExitStack() as stack:
            handle, deadline_s = self.handle, self.bystander.deadline_s
            if "holder" in kind:
                await stack.enter_async_context(while_held(handle := create_handle("other", math.inf)))
            while self.clock.now < LOSS_AT_S + 2 * TIMEOUT_S:
                self.bystander_passes += self.clock.now > LOSS_AT_S + TIMEOUT_S
                with suppress(Exception):
                    async with asyncio.timeout_at(deadline_s):
                        await Workload(program, handle, self.clock).run_level(0)
                deadline_s = None
                await asyncio.sleep(TIMEOUT_S / 4)

    async def _hold(self):
        kind = self.bystander and self.bystander.kind
        if kind == "sibling in an asyncio group":
            async with asyncio.TaskGroup() as tasks:
                await self._hold_beside(lambda: tasks.create_task(self._stand_by()))
        elif kind == "sibling in an AnyIO group":
            async with anyio.create_task_group() as tasks:
                await self._hold_beside(partial(tasks.start_soon, self._stand_by))
        elif kind in (None, "holder that acquires again"):
            await self._hold_beside(None)
            if kind:
                await self._stand_by()
        else:
            await self._hold_beside(lambda: self._tasks.append(asyncio.create_task(self._stand_by())))

    async def _hold_beside(self, start_bystander):
        if start_bystander and self.bystander.is_first:
            start_bystander()
            await asyncio.sleep(0)
        try:
            async with while_held(self.handle):
                if start_bystander and not self.bystander.is_first:
                    start_bystander()
                await self.run_level(0)
        except Exception as error:  # noqa: BLE001 - checked by the test
            await asyncio.sleep(STEP_S)  # noqa: ASYNC120 - no cancellation may be left behind
            self.error = error
        finally:
            self.has_exited = self.clock.now < END_S

    async def main(self):
        loop, self.loop_errors, self.has_exited = asyncio.get_running_loop(), [], False
        loop.set_exception_handler(lambda _, context: "handle" in context and self.loop_errors.append(context))
        self.handle = create_handle("holder", LOSS_AT_S)
        loop.call_at(LOSS_AT_S, self._lose_after, self.program.timer_turns)
        holder = asyncio.create_task(self._hold())
        await asyncio.sleep(END_S + TIMEOUT_S)
        self.cancelled_at = min((at for at, task, _ in loop.cancellations if task is holder), default=math.inf)
        self.cancelled_bystanders = [(at, task) for at, task, is_bystander in loop.cancellations if is_bystander]


def execute(program, bystander=None):
    execution = Execution(program, bystander)
    if DEEP_CONSTRUCTS.keys() & set(program.constructs):  # A chain takes several turns for each of its tasks.
        execution.clock.busy_turns_max += TURNS_PER_TASK * program.size
    task_class = OrderedTask if program.size else ObservedTask  # Python's ``cancel`` would need more of the stack.
    with asyncio.Runner(debug=False, loop_factory=partial(Loop, execution.clock, task_class)) as runner:
        runner.run(execution.main())
    return execution
