"""Run workloads on contestants in alternating order (A B, B A), so that drift in machine speed affects all alike."""

import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Final

from bench.harness.loads import Ensemble, Figures, Histogram, Round
from bench.harness.results import Lines, Results, Run
from bench.harness.warm_up import WarmUp
from bench.harness.workload import Workload
from bench.scenarios import data, lifecycle, waits
from bench.servers.base import Servers, ZooKeepers

ON_ENSEMBLES: Final = ("load", "half", "shared", "occasional", "watches")
"""The measures whose servers keep running across rounds, and across workloads with the same setup."""

SCENARIOS: Final = {
    "start": lifecycle.start,
    "failover": lifecycle.failover,
    "join": lifecycle.join,
    "data": data.data,
    "waits": waits.waits,
}
"""The other measures. Each is a context manager that prepares one contestant's servers, and yields their round."""

Contestants = Mapping[str, type[Servers]]
Setting = tuple[int, str, float, int, int]


class Contest:
    """A comparison of servers. ``done`` is called after each run, and ``doing`` with a description of the
    current one. ``warm_up_s`` limits the warm-up of each contestant for each workload.
    """

    def __init__(self, contestants: Contestants, rounds: int, warm_up_s: float, folder: Path, lines: Lines) -> None:
        self.contestants = contestants
        self.rounds = rounds
        self.warm_up_s = warm_up_s
        self.done: Callable[[], None] = lambda: None
        self.doing: Callable[[str], None] = lambda what: None
        self._folder = folder
        self._lines = lines
        self._results = Results([], [])
        self._serial = 0

    def total(self, workloads: Mapping[str, Workload]) -> int:
        """Return the total number of runs."""
        return sum(self._rounds_of(it) * len(self._able(it)) for it in workloads.values())

    def run(self, workloads: Mapping[str, Workload]) -> Results:
        """Run every workload in rounds, grouping those that share ensembles.

        Raises:
            GeneratorFailed, AssertionError, RuntimeError, TimeoutError: a server misbehaved or timed out.
        """
        for setting, group in groupby(workloads.items(), lambda item: setting_of(item[1])):
            if setting is None:
                for name, workload in group:
                    self._run_alone(name, workload)
            else:
                self._run_on_ensembles(dict(group))
        return self._results

    def _rounds_of(self, workload: Workload) -> int:
        return self.rounds if workload.rounds is None else workload.rounds

    def _able(self, workload: Workload) -> list[str]:
        return [name for name, kind in self.contestants.items() if kind.why_not(workload) is None]

    def _make(self, name: str, folder: Path, workload: Workload) -> Servers:
        kind = self.contestants[name]
        return kind(
            folder,
            workload.peers,
            many_clients=workload.measure != "start",
            transport=workload.transport,
            round_trip_ms=workload.round_trip_ms,
        )

    def _zookeepers(self, name: str) -> lifecycle.Make:
        """Return a factory for a contestant's servers, for measures that need the ZooKeeper protocol."""

        def make(folder: Path, workload: Workload) -> ZooKeepers:
            made = self._make(name, folder, workload)
            assert isinstance(made, ZooKeepers)
            return made

        return make

    def _new_folder(self, name: str) -> Path:
        self._serial += 1
        return self._folder / f"{self._serial}-{name}"

    def _run_alone(self, name: str, workload: Workload) -> None:
        """Run a workload that needs servers of its own."""
        with ExitStack() as stack:
            rounds: dict[str, Round] = {}
            for contestant in self._able(workload):
                self.doing(f"{contestant}: preparing {name}")
                scenario = SCENARIOS[workload.measure]
                make, folder = self._zookeepers(contestant), self._new_folder(contestant)
                rounds[contestant] = stack.enter_context(
                    scenario(make, folder, workload, self._warm_up(contestant, name))
                )
            self._alternate(name, workload, rounds)

    def _run_on_ensembles(self, workloads: Mapping[str, Workload]) -> None:
        """Run workloads on the same servers, so that a JVM keeps the code that it has compiled for earlier ones."""
        any_workload = next(iter(workloads.values()))
        with ExitStack() as stack:
            ensembles: dict[str, Ensemble] = {}
            for name in {name: None for workload in workloads.values() for name in self._able(workload)}:
                self.doing(f"{name}: start")
                servers = stack.enter_context(self._make(name, self._new_folder(name), any_workload))
                servers.start()
                servers.wait_serving()
                ensembles[name] = Ensemble(servers)
                if any_workload.znodes:
                    self.doing(f"{name}: {any_workload.znodes:,} znodes")
                    ensembles[name].fill(any_workload)
            for name, workload in workloads.items():
                able = {contestant: ensembles[contestant] for contestant in self._able(workload)}
                rate_per_s = self._shared_rate(name, workload, able) if workload.measure == "shared" else 0.0
                rounds: dict[str, Round] = {}
                for contestant, ensemble in able.items():
                    self.doing(f"{contestant}: preparing {name}")
                    rounds[contestant] = _prepare(ensemble, workload, rate_per_s, self._warm_up(contestant, name))
                self._alternate(name, workload, rounds)

    def _shared_rate(self, name: str, workload: Workload, ensembles: Mapping[str, Ensemble]) -> float:
        """Return half of the slowest contestant's warm rate at full speed."""
        self.doing(f"the maximum rates for {name}")
        rounds = (self._warm_up(it, name).prepare(partial(ensembles[it].run, workload)) for it in ensembles)
        return min(round_()[0]["rate_per_s"] for round_ in rounds) / 2

    def _warm_up(self, contestant: str, name: str) -> WarmUp:
        return WarmUp(f"{contestant}, {name}", self.warm_up_s)

    def _alternate(self, name: str, workload: Workload, rounds: Mapping[str, Round]) -> None:
        for number in range(self._rounds_of(workload)):
            for contestant in list(rounds)[:: -1 if number % 2 else 1]:
                self.doing(f"{contestant}: {name}")
                self._note(name, contestant, number, workload, *rounds[contestant]())

    def _note(
        self, name: str, contestant: str, round_: int, workload: Workload, figures: Figures, histogram: Histogram
    ) -> None:
        run = Run(
            workload=name,
            contestant=contestant,
            round=round_,
            load_average=round(os.getloadavg()[0], 2),
            setup=workload,
            figures={figure: round(value, 6) for figure, value in figures.items()},
            latency_us=histogram,
            note=self.contestants[contestant].note,
        )
        self._results.runs.append(run)
        self._lines.add(run)
        self.done()


def left_out(contestants: Contestants, workloads: Mapping[str, Workload]) -> list[str]:
    """Return one line for each contestant and reason that excludes it from some workloads."""
    found: dict[tuple[str, str], list[str]] = {}
    for name, workload in workloads.items():
        for contestant, kind in contestants.items():
            if (why := kind.why_not(workload)) is not None:
                found.setdefault((contestant, why), []).append(name)
    return [f"{contestant} is left out of {', '.join(names)}: {why}" for (contestant, why), names in found.items()]


def setting_of(workload: Workload) -> Setting | None:
    """Return the key by which workloads share running ensembles, or None if the measure needs its own servers."""
    if workload.measure not in ON_ENSEMBLES:
        return None
    filled = (workload.znodes, workload.value_bytes) if workload.znodes else (0, 0)
    return (workload.peers, workload.transport, workload.round_trip_ms, *filled)


def _prepare(ensemble: Ensemble, workload: Workload, rate_per_s: float, warm_up: WarmUp) -> Round:
    """Warm up an ensemble, and return a function that measures its next warm round.

    Occasional requests would take hours to warm up a JVM, so their warm-up sends the same request without pauses.
    """
    if workload.measure == "occasional":
        warm_up.run(partial(ensemble.run, workload))
        return partial(warm_up.measure, partial(ensemble.run_occasional, workload))
    return warm_up.prepare(partial(_measure, ensemble, workload, rate_per_s))


def _measure(ensemble: Ensemble, workload: Workload, rate_per_s: float) -> tuple[Figures, Histogram]:
    if workload.measure == "half":
        return ensemble.run_half(workload)
    if workload.measure == "watches":
        return ensemble.run_watches(workload)
    return ensemble.run(workload, rate_per_s=rate_per_s)
