"""The schedules workload: instances of two versions share a schedule, and are stopped, cancelled and cut off.

The jobs report their starts and completions. The check compares those with every committed version of the schedule's
state, and counts the due times between two versions by its own arithmetic.
"""

import datetime as dt
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from typing import ClassVar, Final

import trio

from trioquorum.client import Client
from trioquorum.client.recipes import Schedule, ScheduledRun, ScheduleStatus
from trioquorum.client.recipes.schedule_state import STATE_ZNODE, decode_state
from trioquorum.client.tasks import task_group
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext

SCHEDULE: Final = "/schedules"
STATE: Final = f"{SCHEDULE}/{STATE_ZNODE}"
INTERVALS_S: Final = (1, 1, 1, 2)
TIMEOUT_MS: Final = 4_000
STAY_S_MAX: Final = 8.0
POLL_S: Final = 0.25
SETTLE_TIMEOUT_S: Final = 60.0
CLOCK_STEP_MS_MIN: Final = 1_000

FAILING_SHARE: Final = 0.15
CUT_OFF_SHARE: Final = 0.1
LONG_SHARE: Final = 0.15
"""Fraction of the jobs that can outlast the interval."""

AT_MOST_ATTEMPTS: Final = "each due time is started at most `attempts` times, in order"
ALL_RECORDED: Final = "each due time is recorded as completed, failed or skipped"


class JobFailed(Exception):
    """The failure of a job in this workload."""


class _SilentSchedule(Schedule):
    """A schedule that does not print the planned failures of its job among the simulator's output."""

    def _log(self, level: int, message: str, error: BaseException | None = None) -> None:
        pass


class Schedules(Workload):
    """Checks the promise of ``Schedule``, and that the schedule continues once the faults have ended."""

    name = "schedules"
    paths: ClassVar[tuple[str, ...]] = (SCHEDULE,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._attempts = self.rng.choice((1, 2))
        self._catch_up = self.rng.random() < 0.3
        self._started: list[ScheduledRun] = []
        self._completed: set[tuple[dt.datetime, int]] = set()
        self._running: list[ScheduledRun] = []
        self._overlaps: list[list[ScheduledRun]] = []
        self._has_continued = False
        self._settled = trio.Event()

    @property
    def over(self) -> bool:
        """Whether the instances may leave. They outlast the run, until one more job has completed."""
        return self._settled.is_set()

    async def run(self) -> None:
        """Run the instances, and after the end of the run wait for one more completed job."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            while not self.context.over:  # noqa: ASYNC110 - the context has no event
                await trio.sleep(POLL_S)
            completed = len(self._completed)
            with trio.move_on_after(SETTLE_TIMEOUT_S):
                while len(self._completed) == completed:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
                self._has_continued = True
            self._settled.set()

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._take_part, name), session_timeout_ms=TIMEOUT_MS)

    async def _take_part(self, name: str, client: Client) -> None:
        async def end_later() -> None:
            await trio.sleep(self.rng.uniform(0.0, STAY_S_MAX))
            if self.context.over:
                await self._settled.wait()
            self.rng.choice((schedule.stop, schedule.stop, tasks.cancel_scope.cancel))()

        self.context.history.latest(name).forgets = True  # An instance's watch ends with or without a connection.
        interval_s = self.rng.choice(INTERVALS_S)
        schedule = _SilentSchedule(
            client, SCHEDULE, interval_s, attempts=self._attempts, catch_up=self._catch_up, identifier=name
        )
        async with task_group() as tasks:
            tasks.start_soon(end_later)
            await schedule.run(self._run_job)

    async def _run_job(self, run: ScheduledRun) -> None:
        self._started.append(run)
        self._running.append(run)
        if len(self._running) > 1:
            self._overlaps.append(list(self._running))
        try:
            await trio.sleep(self.rng.uniform(0.0, 3.0 if self.rng.random() < LONG_SHARE else 0.2))
            fate = 1.0 if self.context.over else self.rng.random()
            if fate < CUT_OFF_SHARE:
                await self._lose_leadership(run.runner)
            if fate < CUT_OFF_SHARE + FAILING_SHARE:
                raise JobFailed
            self._completed.add((run.due, run.attempt))
        finally:
            self._running.remove(run)

    async def _lose_leadership(self, name: str) -> None:
        self.context.isolate(name)
        try:
            await trio.sleep(2 * TIMEOUT_MS / 1000)  # The end of the faults can heal the network before the loss.
        finally:
            self.context.rejoin(name)

    def check(self, truth: CommittedHistory) -> None:
        """Check the starts of the jobs, and compare them with the committed states."""
        invariant(not self._overlaps, "the runs of a schedule do not overlap", overlaps=self._overlaps[:3])
        for earlier, later in pairwise(self._started):
            is_in_order = (earlier.due, earlier.attempt) < (later.due, later.attempt)
            invariant(is_in_order and later.attempt <= self._attempts, AT_MOST_ATTEMPTS, earlier=earlier, later=later)
        states = list(_list_states(truth))
        unrecorded = set(self._started) - {state.current for state in states}
        invariant(not unrecorded, "an attempt is stored before it starts", run=min(map(str, unrecorded), default=""))
        for before, after in pairwise(states):
            self._check_transition(before, after)
        times_ms = [txn.header.time_ms for _, txn in truth.txns]
        has_gone_back = any(earlier - later >= CLOCK_STEP_MS_MIN for earlier, later in pairwise(times_ms))
        invariant(self._has_continued or has_gone_back, "a schedule continues once the faults end", state=states[-1:])

    def _check_transition(self, before: ScheduleStatus, after: ScheduleStatus) -> None:
        facts = {"before": before, "after": after}
        ended = None if after.last == before.last else after.last
        skipped = after.skipped - before.skipped
        if after.when == before.when:
            due_times = (after.next_due - before.next_due).total_seconds() / float(before.when)
            invariant(due_times == skipped + (ended is not None), ALL_RECORDED, **facts)
        invariant(not (skipped and self._catch_up), "a schedule that catches up skips nothing", **facts)
        period = (before.previous, before.previous) if ended is None else (ended.previous, ended.due)
        invariant(period == (before.previous, after.previous), "the periods have no gap or overlap", **facts)
        has_failed = ended is not None and ended.error is not None
        invariant(after.failed - before.failed == has_failed, ALL_RECORDED, **facts)
        if ended is not None and has_failed:
            invariant(ended.attempt == self._attempts, "a run fails only in its last attempt", **facts)
        elif ended is not None:
            invariant((ended.due, ended.attempt) in self._completed, ALL_RECORDED, **facts)


def _list_states(truth: CommittedHistory) -> Iterator[ScheduleStatus]:
    for txn, model in truth.replay():
        if any(path == STATE for _, path in model.apply(txn)):
            yield decode_state(STATE, model.nodes[STATE].data).status
