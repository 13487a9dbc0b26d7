"""Finds the schedules in a subtree by their state znodes, and judges whether each is healthy. It only reads."""

import datetime as dt
import shlex
from collections.abc import Iterator
from functools import lru_cache, partial
from typing import Final, Literal

import msgspec

from trioquorum.client import Client
from trioquorum.client.recipes.schedule_state import (
    INTERRUPTED,
    STATE_ZNODE,
    ScheduleStatus,
    UnreadableState,
    decode_state,
)
from trioquorum.client.recipes.schedule_steps import CLOCK_ERROR_MAX, pause_after
from trioquorum.client.recipes.schedules import read_status
from trioquorum.client.recipes.timetables import Timetable
from trioquorum.client.recipes.waiters import KNOWN_NAME, WaitQueue
from trioquorum.client.walk import join
from trioquorum.tools.monitor.batched_reads import BatchedReader
from trioquorum.tools.monitor.locks import QUEUE_JOB
from trioquorum.tree.paths import SYSTEM

Problem = Literal["failed", "overdue", "ahead", "unreadable"]

LATENESS_MAX: Final = dt.timedelta(seconds=60)
TIMETABLES_CACHED_MAX: Final = 1024


class ScheduleReport(msgspec.Struct):
    """One schedule. ``status`` is None if its state is unreadable, and ``problems`` has a sentence for each problem."""

    path: str
    candidates: int
    leader: str | None = None
    status: ScheduleStatus | None = None
    problems: dict[Problem, str] = {}


async def find_schedules(client: Client, top: str, now: dt.datetime) -> tuple[list[ScheduleReport], list[str]]:
    """Return the schedules at and below ``top`` as they are at ``now``, and the paths that could not be read.

    Raises:
        RequestFailed: NONODE or NOAUTH: ``top`` is missing or unreadable.
    """
    await client.sync()
    await client.get_children(top)
    reader = BatchedReader(client)
    candidates = await _list_candidates(reader, top)
    reports = await _read_reports(reader, candidates)
    leaders = {path: join(path, names[0]) for path, names in candidates.items() if names}
    identifiers = await reader.get(list(leaders.values()))
    for report in reports:
        if (leader := identifiers.get(leaders.get(report.path, ""))) is not None:
            report.leader = (leader[0] or b"").decode(errors="backslashreplace")
        if report.status is not None:
            report.problems = dict(judge(report.status, now))
        if "overdue" in report.problems and not report.candidates:
            cause = "no instance is a candidate, so all are down or blocked; read their logs"
            removal = f"If the job no longer exists, run `trioquorum delete -r {shlex.quote(report.path)}`"
            report.problems["overdue"] += f"; {cause}. {removal}"
    return sorted(reports, key=lambda each: each.path.split("/")), sorted(reader.unreadable)


async def _list_candidates(reader: BatchedReader, top: str) -> dict[str, list[str]]:
    """Return the election znodes, in order, of each znode that has a child with the name of a state znode."""
    client, level, candidates = reader.client, [top], {}
    system = None if client.chroot else SYSTEM
    while level:
        listed, level = await reader.get_children(level), []
        for folder, names in listed.items():
            contenders = set(filter(KNOWN_NAME.search, names))
            if STATE_ZNODE in names:
                candidates[folder] = await WaitQueue(client, folder.rstrip("/")).in_order(client, list(contenders))
            paths = (join(folder, name) for name in names if name not in contenders)
            level += [path for path in paths if path != system and not QUEUE_JOB.search(path)]
    return candidates


async def _read_reports(reader: BatchedReader, candidates: dict[str, list[str]]) -> list[ScheduleReport]:
    """Return a report with the state of each schedule, but without its leader and its health."""
    znodes = await reader.get([join(path, STATE_ZNODE) for path in candidates])
    reports: dict[str, ScheduleReport] = {}
    leaderless = []
    for path, names in candidates.items():
        znode, report = join(path, STATE_ZNODE), ScheduleReport(path, len(names))
        if znode in reader.unreadable:
            report.problems["unreadable"] = f"not allowed to read {znode}"
        elif znode not in znodes or (not znodes[znode][0] and znodes[znode][1].num_children):
            continue  # It was just deleted, or it is a directory with that name.
        else:
            try:
                state = decode_state(znode, znodes[znode][0])
            except UnreadableState as error:
                report.problems["unreadable"] = str(error)
            else:
                report.status = state.status
                if state.is_running and state.leader_znode not in names:
                    leaderless.append(path)
        reports[path] = report
    await reader.read_singly(leaderless, partial(_read_again, reader.client, reports))
    return list(reports.values())


async def _read_again(client: Client, reports: dict[str, ScheduleReport], path: str) -> bool:
    """Update the report of a run whose leader was not listed. That leader may have come after the listing."""
    try:
        if (status := await read_status(client, path)) is None:
            del reports[path]
        else:
            reports[path].status = status
    except UnreadableState as error:
        reports[path].status, reports[path].problems = None, {"unreadable": str(error)}
    return True


def judge(status: ScheduleStatus, now: dt.datetime) -> Iterator[tuple[Problem, str]]:
    """Yield each problem of a schedule at ``now``, with a sentence that describes it. Pure."""
    current, last = status.current, status.last
    if current is not None and current.error == INTERRUPTED:
        yield "failed", f"the run for {format_moment(current.due)} was interrupted on {current.runner}"
    elif last is not None and last.error:
        yield "failed", f"the run for {format_moment(last.due)} has failed on {last.runner}: {last.error}"
    if current is not None and current.ended is None and current.error is None:
        try:
            following = _load_timetable(status.when, status.zone).after(current.due)
        except ValueError as error:
            yield "unreadable", f"cannot tell whether the current run is late: {error}"
        else:
            if now - following > LATENESS_MAX:
                late = f"although the next one was due at {format_moment(following)}"
                yield "overdue", f"the run for {format_moment(current.due)} is still running, {late}"
    else:
        start = status.next_due if current is None or current.ended is None else current.ended + pause_after(current)
        if now - start > LATENESS_MAX:
            yield "overdue", f"nothing is running, although a run was due at {format_moment(status.next_due)}"
    if status.previous - now > CLOCK_ERROR_MAX:
        yield "ahead", f"the schedule has reached {format_moment(status.previous)}, which is in the future"


_load_timetable: Final = lru_cache(TIMETABLES_CACHED_MAX)(Timetable)


def format_moment(moment: dt.datetime) -> str:
    """Format a time of a schedule to the second, with its own offset."""
    return moment.isoformat(" ", "seconds")
