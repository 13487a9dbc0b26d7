"""Chooses the next step of a schedule's leader, from the stored state and the time. Pure; ``schedules.py`` drives it.

Each due time must be started at most ``attempts`` times, in order, and end as completed, failed or skipped. A leader
can die at any point, so it stores an attempt as ``current`` before it starts the job, and the result afterwards. An
attempt that a leader finds without a result was therefore interrupted. Exactly once is impossible, because a leader can
die between the work and its record. The first row that applies decides:

| state                                            | step                                                     |
|--------------------------------------------------|----------------------------------------------------------|
| a clock is over an hour wrong                    | block, because a run far in the future stalls all others |
| no state                                         | save one that begins now                                 |
| ``current`` has no result                        | save it as interrupted                                   |
| ``current`` has failed, without attempts left    | save it as the final result                              |
| ``current`` has failed                           | wait for the end of the pause, and start it again        |
| another timetable, which owes no run             | save this leader's timetable                             |
| ``next_due`` is in the future                    | wait                                                     |
| otherwise                                        | skip to the latest due time unless catching up; start it |

The stored timetable applies until a leader with another one is elected. Its due times up to that election still run,
and the new timetable begins there. Evaluating the new one from ``previous`` would invent due times in the past. The
moment of that election is stored, because a leader resigns after each failure. With a later election each time, a slow
and failing job would always owe another run, and would keep its old timetable.
"""

import datetime as dt
import logging
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from trioquorum.client.recipes.schedule_state import INTERRUPTED, STATE_ZNODE, ScheduledRun, ScheduleStatus
from trioquorum.client.recipes.timetables import SKIPS_MAX, Timetable

FAILURES_MAX: Final = 20
PAUSE_DOUBLINGS_MAX: Final = 6
CLOCK_ERROR_MAX: Final = dt.timedelta(hours=1)
WAIT_S_MAX: Final = 600.0
"""The leader reads the ensemble's time at least this often, which limits the effect of clock drift."""


class Policy(NamedTuple):
    """The arguments of one instance. ``runner`` is its identifier."""

    timetable: Timetable
    attempts: int
    catch_up: bool
    runner: str


class Clocks(NamedTuple):
    """The ensemble's time now and at this leader's election, and the time of the leader's own machine."""

    now: dt.datetime
    elected: dt.datetime
    machine: dt.datetime


class Block(NamedTuple):
    """Resign, and try again later."""

    reason: str


class Wait(NamedTuple):
    """Wait for this long, or until the state changes."""

    seconds: float


class Save(NamedTuple):
    """Store ``status``, and then log ``note`` at this level."""

    status: ScheduleStatus
    level: int
    note: str


class Start(NamedTuple):
    """Store ``status``, log ``note`` as a warning unless it is empty, and then start the job for ``run``."""

    status: ScheduleStatus
    run: ScheduledRun
    note: str


type Step = Block | Wait | Save | Start


def choose_step(status: ScheduleStatus | None, policy: Policy, clocks: Clocks) -> Step:
    """Return the next step of a leader that is not running a job."""
    mine, now = policy.timetable, clocks.now
    if problem := _find_wrong_clock(status, clocks):
        return Block(problem)
    if status is None:
        status = ScheduleStatus(when=mine.when, zone=mine.zone, next_due=mine.after(now), previous=now)
        return Save(status, logging.INFO, f"no state is stored, so the schedule begins at {now}")
    superseded = None if _has_timetable(status, mine) else min(status.superseded or clocks.elected, clocks.elected)
    if status.superseded is not None and superseded is None:  # Otherwise a later change would begin at that moment.
        return Save(replace(status, superseded=None), logging.INFO, "the change of the timetable was rolled back")
    status = replace(status, superseded=superseded)
    if status.current is not None:
        return _resume(status, status.current, policy, clocks)
    if superseded is not None and status.next_due > superseded:
        next_due = mine.after(max(superseded, status.previous))
        change = f"from {describe_timetable(status.when, status.zone)} to {describe_timetable(mine.when, mine.zone)}"
        status = replace(status, when=mine.when, zone=mine.zone, superseded=None, next_due=next_due)
        return Save(status, logging.WARNING, f"the timetable changes {change}; the next run is due at {next_due}")
    if now < status.next_due:
        return _wait_until(status.next_due, now)
    note = ""
    if not policy.catch_up:
        latest, count = _stored_timetable(status, policy).skip(status.next_due, superseded or now)
        if count:
            note = f"skipping {count} of the due times from {status.next_due} on; the next run covers their periods"
        status = replace(status, next_due=latest, skipped=status.skipped + count)
        if count == SKIPS_MAX:
            return Save(status, logging.WARNING, note)
    run = ScheduledRun(due=status.next_due, previous=status.previous, runner=policy.runner, started=now)
    return Start(replace(status, current=run), run, note)


def record_result(status: ScheduleStatus, run: ScheduledRun, policy: Policy) -> ScheduleStatus:
    """Return the state after the attempt ``run``, which has ended."""
    if run.error and run.attempt < policy.attempts:
        return replace(status, current=run)
    if status.next_due <= run.due:  # Otherwise an operator has postponed the next run.
        status = replace(status, next_due=_stored_timetable(status, policy).after(run.due))
    if run.error:
        status = replace(status, failures=[*status.failures, run][-FAILURES_MAX:], failed=status.failed + 1)
    return replace(status, current=None, last=run, previous=run.due)


def pause_after(run: ScheduledRun) -> dt.timedelta:
    """Return the time between the failed attempt ``run`` and the next one."""
    return dt.timedelta(seconds=2 ** min(max(run.attempt - 1, 0), PAUSE_DOUBLINGS_MAX))


def describe_timetable(when: str | float, zone: str | None) -> str:
    """Return a timetable as text, without evaluating it."""
    return f"{when} ({zone})" if isinstance(when, str) else f"every {when:.15g} s"


def _find_wrong_clock(status: ScheduleStatus | None, clocks: Clocks) -> str:
    if clocks.now - clocks.machine > CLOCK_ERROR_MAX:
        return f"the ensemble's time is {clocks.now}, but this machine's is {clocks.machine}; correct the wrong clock"
    if status is not None and status.previous - clocks.now > CLOCK_ERROR_MAX:
        advice = f"correct the servers' clocks, or delete the child znode {STATE_ZNODE!r} to restart the schedule"
        return f"the schedule has reached {status.previous}, but the ensemble's time is {clocks.now}; {advice}"
    return ""


def _resume(status: ScheduleStatus, run: ScheduledRun, policy: Policy, clocks: Clocks) -> Step:
    """Return the next step for a due time that an earlier leadership has started."""
    if run.ended is None:
        status = record_result(status, replace(run, ended=clocks.now, error=INTERRUPTED), policy)
        return Save(status, logging.ERROR, f"attempt {run.attempt} for {run.due} was interrupted on {run.runner}")
    if not run.error or run.attempt >= policy.attempts:  # A deploy has lowered the limit, or an operator has edited it.
        return Save(record_result(status, run, policy), logging.WARNING, f"the run for {run.due} is not retried")
    retry_at = min(run.ended, clocks.elected) + pause_after(run)  # A wrong clock may have stamped ``ended``.
    if clocks.now < retry_at:
        return _wait_until(retry_at, clocks.now)
    run = replace(run, attempt=run.attempt + 1, runner=policy.runner, started=clocks.now, ended=None, error=None)
    return Start(replace(status, current=run), run, "")


def _wait_until(moment: dt.datetime, now: dt.datetime) -> Wait:
    return Wait(min((moment - now).total_seconds(), WAIT_S_MAX))


def _has_timetable(status: ScheduleStatus, timetable: Timetable) -> bool:
    return (status.when, status.zone) == (timetable.when, timetable.zone)


def _stored_timetable(status: ScheduleStatus, policy: Policy) -> Timetable:
    """Return the stored timetable, or else this leader's, which is about to replace it.

    The stored one cannot be evaluated if it has the syntax of a later release, or a zone that this machine lacks.
    """
    if not _has_timetable(status, policy.timetable):
        with suppress(ValueError):
            return Timetable(status.when, status.zone)
    return policy.timetable
