"""Measures ``Schedule`` and ``trioquorum schedules``, at the usual size and at ten times that size.

::

    python -m bench schedules                # all figures; prints a table
    python -m bench schedules --only start   # one kind

The writes are counted in virtual time. All other figures use the blocking client, and three servers with default
settings in their own processes. Servers and clients share one clock, so a job can measure its own delay. All schedules
of one measurement have the same due times, which is the worst case.
"""

import argparse
import datetime as dt
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import batched
from pathlib import Path
from typing import Final
from uuid import uuid4

import trio

from bench.harness.report import number, table
from bench.servers.base import HOST, Trioquorum
from tests.kit.launcher import MODULE, wait_until
from trioquorum.client import recipes
from trioquorum.client.blocking import Client, Election, Schedule, ScheduledRun, ScheduleStatus
from trioquorum.client.recipes.schedule_state import STATE_ZNODE, StoredState, encode_state
from trioquorum.testing import open_ensemble, seeded
from trioquorum_transports.memory import MemoryNetwork

Figure = tuple[str, float]

KINDS: Final = ("writes", "start", "handover", "idle", "list")
SCHEDULES_PER_DIRECTORY: Final = 10_000
SCHEDULES_PER_TRANSACTION: Final = 250
DAY: Final = dt.timedelta(days=1)


async def _count_writes(interval_s: int, seconds: int) -> int:
    async def work(_: ScheduledRun) -> None:
        pass

    async with (
        open_ensemble(MemoryNetwork(), peers=1, alone=True) as ensemble,
        ensemble.client(session_timeout_ms=40_000) as client,
        trio.open_nursery() as nursery,
    ):
        schedule = recipes.Schedule(client, "/job", interval_s)
        nursery.start_soon(schedule.run, work)
        await trio.sleep(5)
        before = len(ensemble.safety.history)
        await trio.sleep(seconds)
        writes = len(ensemble.safety.history) - before
        schedule.stop()
    return writes


def measure_writes() -> Iterator[Figure]:
    yield "writes per completed run", seeded.run(0, _count_writes, 10, 200) / 20
    yield "writes of an idle schedule in ten minutes", seeded.run(0, _count_writes, 86_400, 1800) / 3


@contextmanager
def _running(schedules: Sequence[Schedule], work: Callable[[ScheduledRun], object]) -> Iterator[None]:
    """Run each schedule in its own thread during the block, which begins once all have a state."""
    with ThreadPoolExecutor(len(schedules)) as pool, ExitStack() as stack:
        for schedule in schedules:
            stack.callback(pool.submit(schedule.run, work).result)
        for schedule in schedules:
            stack.callback(schedule.stop)
        for schedule in schedules:
            wait_until("the schedule has a state", schedule.status)
        yield


def measure_start(client: Client, count: int, rounds: int) -> Iterator[Figure]:
    """Yield the delays from the due time to the job's first line."""

    def work(run: ScheduledRun) -> None:
        if (due := run.due.timestamp()) > began:
            delays_ms.append(1000 * (time.time() - due))

    interval_s, began = 1 + count // 100, float("inf")
    delays_ms: list[float] = []
    with _running([Schedule(client, f"/start-{count}/{each}", interval_s) for each in range(count)], work):
        began = time.time() + interval_s
        time.sleep((rounds + 1) * interval_s)
        wait_until("all rounds have run", lambda: len(delays_ms) >= rounds * count)
    yield f"start after the due time, {count} due together: median, ms", statistics.median(delays_ms)
    yield f"start after the due time, {count} due together: maximum, ms", max(delays_ms)


def _measure_one_handover(client: Client, other: Client, path: str) -> float:
    """Return the seconds from ``stop`` until the next instance starts a job, which is already overdue."""

    def stop_first(_: ScheduledRun) -> None:
        pool.submit(second.run, stop_second)
        wait_until("both are candidates", lambda: len(Election(client, path).candidates()) == 2)
        moments.append(time.perf_counter())
        first.stop()

    def stop_second(_: ScheduledRun) -> None:
        moments.append(time.perf_counter())
        second.stop()

    now = dt.datetime.now(dt.UTC)
    overdue = ScheduleStatus(when=1, previous=now - 2 * DAY, next_due=now - DAY)
    client.create(f"{path}/{STATE_ZNODE}", encode_state(StoredState(overdue, "", {})), parents=True)
    first, second = (Schedule(each, path, 1, catch_up=True) for each in (client, other))
    moments: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        first.run(stop_first)
    return moments[1] - moments[0]


def measure_handover(client: Client, other: Client, rounds: int) -> Iterator[Figure]:
    seconds = [_measure_one_handover(client, other, f"/handover/{each}") for each in range(rounds)]
    yield "from `stop()` to the next instance's job: median, ms", 1000 * statistics.median(seconds)
    yield "from `stop()` to the next instance's job: maximum, ms", 1000 * max(seconds)


def measure_idle(client: Client, count: int, seconds: float) -> Iterator[Figure]:
    """Yield the CPU use of this whole process, which includes the client's heartbeats."""
    schedules = [Schedule(client, f"/idle-{count}/{each}", "@yearly", zone="Europe/Berlin") for each in range(count)]
    with _running(schedules, print):
        time.sleep(seconds / 5)  # The last leaders finish their first steps.
        cpu_s = time.process_time()
        time.sleep(seconds)
        cpu_s = time.process_time() - cpu_s
    yield f"{count} idle schedules, % of a core", 100 * cpu_s / seconds


def measure_list(client: Client, hosts: str, count: int) -> Iterator[Figure]:
    """Yield the time of the whole command, for healthy schedules that each have a leader and a last run."""
    top, now = f"/list-{count}", dt.datetime.now(dt.UTC)
    last = ScheduledRun(due=now, previous=now - DAY, runner="app-1 pid 7", started=now, ended=now)
    status = ScheduleStatus(when="0 3 * * *", zone="Europe/Berlin", previous=now, next_due=now + DAY, last=last)
    state = encode_state(StoredState(status, f"{uuid4().hex}__lock__0000000000", {}))
    for numbers in batched(range(count), SCHEDULES_PER_TRANSACTION, strict=False):
        client.ensure(directory := f"{top}/{numbers[0] // SCHEDULES_PER_DIRECTORY}")
        batch = client.transaction()
        for path in (f"{directory}/{each}" for each in numbers):
            batch.create(path).create(f"{path}/{STATE_ZNODE}", state)
            batch.create(f"{path}/{uuid4().hex}__lock__", last.runner.encode(), ephemeral=True, sequence=True)
        batch.commit()
    began = time.perf_counter()
    done = subprocess.run([sys.executable, *MODULE, "schedules", top, "-E", hosts], capture_output=True, check=True)
    seconds = time.perf_counter() - began
    if (rows := done.stdout.count(b"\n") - 1) != count:
        raise RuntimeError(f"the command has listed {rows} of {count} schedules")
    yield f"`trioquorum schedules` with {count:,} schedules, s", seconds


def _measure(options: argparse.Namespace, hosts: str) -> Iterator[Figure]:
    with Client(hosts) as client, Client(hosts) as other:
        if "writes" in options.only:
            yield from measure_writes()
        for count in dict.fromkeys((1, *options.running)) if "start" in options.only else ():
            yield from measure_start(client, count, options.rounds)
        if "handover" in options.only:
            yield from measure_handover(client, other, options.rounds)
        for count in options.running if "idle" in options.only else ():
            yield from measure_idle(client, count, options.seconds)
        for count in options.listed if "list" in options.only else ():
            yield from measure_list(client, hosts, count)


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "python -m bench schedules", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--running", nargs="+", type=int, default=[50, 500], help="numbers of running schedules")
    parser.add_argument("--listed", nargs="+", type=int, default=[10_000, 100_000], help="numbers of listed schedules")
    parser.add_argument("--rounds", type=int, default=10, help="due times and handovers per figure")
    parser.add_argument("--seconds", type=float, default=10.0, help="idle seconds per figure")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, Trioquorum(Path(folder, "servers"), 3) as servers:
        servers.start()
        servers.wait_serving()
        figures = list(_measure(options, ",".join(f"{HOST}:{port}" for port in servers.ports.values())))
    print(table(["figure", "value"], [[name, number(value)] for name, value in figures]))
