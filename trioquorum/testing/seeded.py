"""Trio runs that a seed repeats: virtual time, a schedule drawn from the seed, and nodes that can be frozen.

The only module that touches Trio's private scheduler; ``tests/simulator/test_seeded.py`` guards that. The trick
of Hypothesis' integration is used: Trio sorts each batch of ready tasks and lets its private ``Random`` shuffle it.
Ours is seeded, and leaves the tasks of frozen nodes out, which is what SIGSTOP does to a process: its timers go on
and its input gathers, but it takes no step.
"""

import math
import random
from collections import UserDict
from collections.abc import Awaitable, Callable, Iterator, MutableSequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast

import trio
import trio._core._run as scheduler
import trio._timeouts as timeouts
from trio.testing import MockClock

T = TypeVar("T")

NODE: Final[ContextVar[str]] = ContextVar("NODE", default="")
"""The node of this task; tasks inherit it from the task that starts them."""

STEPS_PER_INSTANT_MAX: Final = 200_000
"""Task steps without virtual time going on: more is a loop that never waits."""


class Stuck(Exception):
    """The run does not end, with or without time passing: a bug in what runs, or in the simulation."""


def _clock(own: "Schedule") -> MockClock:
    """Jumps to the next deadline when nothing can step. It looks at no other clock: every step asks it for the time."""
    clock = MockClock(autojump_threshold=0)

    def autojump() -> None:
        deadlines = scheduler.GLOBAL_RUN_CONTEXT.runner.deadlines
        jump = deadlines.next_deadline() - clock._virtual_base
        if clock._virtual_base + jump > own.until_s:
            own.time_is_up()
        elif 0 < jump < math.inf:
            clock._virtual_base += jump
            deadlines.expire(clock._virtual_base)  # Trio would take one more turn of its loop for this.

    # No class can inherit from Trio's.
    vars(clock).update(current_time=lambda: clock._virtual_base, _autojump=autojump)
    return clock


def _speed_up_instruments() -> None:
    """Trio asks a ``UserDict`` for hooks five times a step. Let the ``dict`` inside answer."""
    hooks = scheduler.GLOBAL_RUN_CONTEXT.runner.instruments
    if isinstance(hooks, UserDict):
        hooks.__class__ = type(
            "Instruments", (type(hooks),), {"__slots__": (), "__contains__": hooks.data.__contains__}
        )


class Sleeper:
    """A ``network.Sleeper`` that is its own entry among Trio's deadlines.

    Nearly every frame and every timer of a run ends such a wait. With a cancel scope for each, and the exception that
    leaves it, they would be the largest cost of the run.
    """

    def __init__(self) -> None:
        self.waiting = False
        self._runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        self._task: trio.lowlevel.Task
        self._registered_deadline = math.inf  # Trio reads this, and calls ``_cancel`` when it has come.
        self._timed_out = False

    async def wait(self, deadline: float) -> None:
        """Until ``wake`` is called, or until ``deadline``."""
        task = self._task = scheduler.GLOBAL_RUN_CONTEXT.task
        self.waiting, self._timed_out = True, False
        self.wake_at(deadline)
        await trio.lowlevel.wait_task_rescheduled(self._abort)
        if self._timed_out and task._cancel_status.effectively_cancelled:
            raise trio.Cancelled._create(source="deadline")  # As it would pass through a scope whose time is over.

    def wake_at(self, deadline: float) -> None:
        """Give the task that waits another deadline."""
        if self._registered_deadline != math.inf:
            self._runner.deadlines.remove(self._registered_deadline, cast("trio.CancelScope", self))
        self._registered_deadline = deadline
        if deadline != math.inf:
            self._runner.deadlines.add(deadline, cast("trio.CancelScope", self))

    def wake(self) -> None:
        """End the wait, if there is one."""
        if self.waiting:
            self.waiting = False
            self.wake_at(math.inf)
            self._runner.reschedule(self._task)

    def _cancel(self, _: object) -> None:
        self._timed_out = True
        self.wake()

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self.waiting = False
        self.wake_at(math.inf)
        return trio.lowlevel.Abort.SUCCEEDED


@contextmanager
def _cheap_sleeps() -> Iterator[None]:
    """In this block ``trio.sleep`` waits with a ``Sleeper``. Tasks take the same steps as with Trio's own."""
    own = timeouts.sleep_until

    def sleep_until(deadline: float) -> Awaitable[None]:
        return Sleeper().wait(deadline) if deadline > trio.current_time() else own(deadline)

    vars(timeouts).update(sleep_until=sleep_until)
    try:
        yield
    finally:
        timeouts.sleep_until = own


class Schedule(random.Random):
    """Decides which ready task steps next; counts the ``steps`` of the whole run."""

    def __init__(self, seed: int) -> None:
        super().__init__(f"schedule/{seed}")
        self.steps = 0
        self.stuck = ""
        self.until_s = math.inf
        self.now: Callable[[], float] = trio.current_time
        self.everything = trio.CancelScope()
        self._frozen: set[str] = set()
        self._held: list[trio.lowlevel.Task] = []
        self._instant = -1.0
        self._steps_at_instant = 0

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Order a batch of ready tasks, in place; called by Trio."""
        size = len(x)
        self.steps += size
        while size > 1:  # The draws of ``Random.shuffle``, without its two calls for each.
            other = self.getrandbits(size.bit_length())
            if other < size:
                size -= 1
                x[size], x[other] = x[other], x[size]
        now = self.now()
        if now > self._instant:
            self._instant, self._steps_at_instant = now, self.steps
        elif self.steps - self._steps_at_instant > STEPS_PER_INSTANT_MAX:
            self._stuck(f"{STEPS_PER_INSTANT_MAX} steps at {now:.3f} s; ready are {sorted({t.name for t in x})}")
        if self._frozen:
            runs: list[trio.lowlevel.Task] = []
            for task in x:
                (self._held if task.context.get(NODE) in self._frozen else runs).append(task)
            x[:] = runs

    def time_is_up(self) -> None:
        """Cancel everything, and give that as much time again.

        Raises:
            Stuck: that has not ended the run either.
        """
        if self.stuck:
            raise Stuck(self.stuck)
        frozen = f"; frozen are {sorted(self._frozen)}" if self._frozen else ""
        self._stuck(f"not over after {self.until_s:g} s{frozen}")
        self.until_s *= 2

    def _stuck(self, why: str) -> None:
        self.stuck = self.stuck or why
        self._steps_at_instant = self.steps
        for node in sorted(self._frozen):
            self.thaw(node)
        self.everything.cancel(reason=why)

    def freeze(self, node: str) -> None:
        """Let no task of ``node`` step until ``thaw``."""
        self._frozen.add(node)

    def thaw(self, node: str) -> None:
        """Let the tasks of ``node`` go on; all of its timers that ran out meanwhile fire now."""
        self._frozen.discard(node)
        for task in self._held:
            if task.context.get(NODE) == node:
                scheduler.GLOBAL_RUN_CONTEXT.runner.runq.append(task)
        self._held = [task for task in self._held if task.context.get(NODE) != node]


def run(seed: int, main: Callable[..., Awaitable[T]], *args: object, until_s: float = math.inf) -> T:
    """``trio.run`` on a mock clock that jumps over every wait; equal seeds give equal runs, step by step.

    Raises:
        Stuck: time stood still, or virtual time would pass ``until_s``; whatever ran was cancelled.
    """

    async def unless_stuck(own: Schedule) -> list[T]:
        result: list[T] = []
        _speed_up_instruments()
        with own.everything:
            result.append(await main(*args))
        return result

    with _seeded(seed) as own, _cheap_sleeps():
        clock = _clock(own)
        own.now, own.until_s = clock.current_time, until_s
        try:
            result = trio.run(unless_stuck, own, clock=clock)
        except Exception as error:
            if own.stuck:  # Whatever else went wrong then came of the cancellation.
                raise Stuck(own.stuck) from error
            raise
    if own.stuck:
        raise Stuck(own.stuck)
    return result[0]


def schedule() -> Schedule:
    """That of the present run.

    Raises:
        RuntimeError: it is not one of ``run``.
    """
    found = scheduler._r
    if not isinstance(found, Schedule):
        raise RuntimeError("only a run of trioquorum.testing.seeded has a schedule of its own")
    return found


def run_in_real_time(main: Callable[..., Awaitable[T]], *args: object) -> T:
    """``trio.run``, but nodes can be frozen: for a run that is watched. No seed repeats what the world outside does."""
    with _seeded(0):
        return trio.run(main, *args)


@contextmanager
def _seeded(seed: int) -> Iterator[Schedule]:
    own = Schedule(seed)
    flags = scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r
    scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r = True, own  # type: ignore[misc]
    try:
        yield own
    finally:
        scheduler._ALLOW_DETERMINISTIC_SCHEDULING, scheduler._r = flags  # type: ignore[misc]
