"""Runs many seeds on all cores, aggregates their reports, and shrinks failing plans."""

import signal
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import closing
from multiprocessing import active_children, get_context
from typing import Final, TypeVar

import msgspec

from trioquorum.errors import leaves
from trioquorum.simulator.plan import KINDS, Plan, draw
from trioquorum.simulator.simulation import Report, simulate
from trioquorum.simulator.workloads import WORKLOADS
from trioquorum.system.cores import usable_cores
from trioquorum.system.platforms.processes import signal_blocked

QUEUED_PER_JOB: Final = 2
"""Number of seeds queued per worker process, so that no worker waits for its next seed."""


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters that are fixed for all seeds of a campaign; the rest is drawn from each seed.

    ``keep`` lists the indexes of the faults to inject, or is None for all. For ``plain`` see ``plan.draw``.
    """

    peers: int | None = None
    safety_s: float | None = None
    kinds: tuple[str, ...] = KINDS
    workloads: tuple[str, ...] | None = None
    keep: tuple[int, ...] | None = None
    plain: bool = False

    def plan(self, seed: int) -> Plan:
        """Draw the plan of ``seed`` under these fixed parameters."""
        drawn = draw(
            seed, tuple(WORKLOADS), peers=self.peers, safety_s=self.safety_s, kinds=self.kinds, plain=self.plain
        )
        faults = range(len(drawn.faults)) if self.keep is None else self.keep
        return drawn.restricted_to(faults, drawn.workloads if self.workloads is None else self.workloads)


class Summary(msgspec.Struct, kw_only=True):
    """Totals over the runs of a campaign. Times are in seconds: ``wall_s`` is wall-clock time, the others virtual."""

    seeds: int = 0
    failures: list[Report] = msgspec.field(default_factory=list)
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    elections: int = 0
    transactions: int = 0
    calls: int = 0
    virtual_s: float = 0.0
    steps: int = 0
    healed_s_max: float = 0.0
    wall_s: float = 0.0
    interrupted: bool = False

    def add(self, report: Report) -> None:
        """Add the report of one run to the totals."""
        self.seeds += 1
        if report.failure is not None:
            self.failures.append(report)
        self.counts.update(report.counts)
        self.elections += report.elections
        self.transactions += report.transactions
        self.calls += report.calls
        self.virtual_s += report.virtual_s
        self.steps += report.steps
        self.healed_s_max = max(self.healed_s_max, report.healed_s)


def campaign(
    seeds: Iterable[int | Plan],
    choice: Choice,
    *,
    jobs: int | None = None,
    limit_s: float | None = None,
    done: Callable[[Report], object] = lambda _: None,
) -> Summary:
    """Run seeds or plans on ``jobs`` processes (all cores if None), and call ``done`` with each report.

    No new seed is started after ``limit_s``. Ctrl-C stops the campaign immediately and returns the totals so far.
    """
    began = time.monotonic()
    summary = Summary()
    jobs = jobs or usable_cores()

    def within_limit() -> Iterator[int | Plan]:
        for seed in seeds:
            if limit_s is not None and time.monotonic() - began >= limit_s:
                return
            yield seed

    try:
        with closing(_reports(within_limit(), choice, jobs)) as reports:
            for report in reports:
                summary.add(report)
                done(report)
    except (KeyboardInterrupt, BaseExceptionGroup) as error:
        if not any(isinstance(each, KeyboardInterrupt) for each in leaves(error)):
            raise
        summary.interrupted = True
    summary.wall_s = time.monotonic() - began
    return summary


def _reports(seeds: Iterator[int | Plan], choice: Choice, jobs: int) -> Generator[Report]:
    if jobs == 1:
        for seed in seeds:
            yield _simulate_one(seed, choice)
        return
    # Spawned, not forked: a run must not depend on what this process has done before.
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        try:
            yield from _pool_reports(pool, seeds, choice, jobs * QUEUED_PER_JOB)
        except KeyboardInterrupt, GeneratorExit:  # do not wait for the runs in progress
            for process in active_children():
                process.kill()
            raise


def _pool_reports(
    pool: ProcessPoolExecutor, seeds: Iterator[int | Plan], choice: Choice, queued_max: int
) -> Iterator[Report]:
    running: set[Future[Report]] = set()
    more = True
    while running or more:
        while more and len(running) < queued_max:
            following = next(seeds, None)
            more = following is not None
            if following is not None:
                with signal_blocked(signal.SIGINT):  # New workers must not receive the terminal's Ctrl-C.
                    running.add(pool.submit(_simulate_one, following, choice))
        ended, running = wait(running, return_when=FIRST_COMPLETED)
        for future in ended:
            yield future.result()


def _simulate_one(run: int | Plan, choice: Choice) -> Report:
    return simulate(run if isinstance(run, Plan) else choice.plan(run))


def seed_range(first: int, count: int) -> Sequence[int]:
    """Return ``count`` consecutive seeds, starting at ``first``."""
    return range(first, first + count)


# Shrinking: reduce a failing plan to a minimal subset that still fails.

T = TypeVar("T")

RUNS_MAX: Final = 200


class Shrunk(msgspec.Struct, frozen=True):
    """The result of shrinking: the remaining faults (as indexes into the plan) and workloads, and the runs it took."""

    faults: tuple[int, ...]
    workloads: tuple[str, ...]
    runs: int


def shrink(plan: Plan, fails: Callable[[Plan], bool], *, runs_max: int = RUNS_MAX) -> Shrunk:
    """Remove faults and workloads from a failing ``plan`` for as long as ``fails`` reports that it still fails.

    Tries halves first, then quarters and so on down to single items, in at most ``runs_max`` runs.
    """
    runs = 0

    def still_fails(faults: Sequence[int], workloads: Sequence[str]) -> bool:
        nonlocal runs
        if runs >= runs_max:
            return False
        runs += 1
        return fails(plan.restricted_to(faults, workloads))

    workloads = list(plan.workloads)
    faults = _minimize(range(len(plan.faults)), lambda kept: still_fails(kept, workloads))
    workloads = _minimize(workloads, lambda kept: still_fails(faults, kept))
    return Shrunk(tuple(faults), tuple(workloads), runs)


def _minimize(items: Sequence[T], fails: Callable[[list[T]], bool]) -> list[T]:
    kept = list(items)
    size = max(len(kept) // 2, 1)
    while kept:
        at = 0
        while at < len(kept):
            fewer = kept[:at] + kept[at + size :]
            if fails(fewer):
                kept = fewer
            else:
                at += size
        if size == 1:
            break
        size = max(size // 2, 1)
    return kept
