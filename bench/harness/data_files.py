"""The data files of the published runs, and the rule for which of their figures may be published.

The first line of ``bench/results/RUN.jsonl`` describes the release, the commit and the machine. Each other line is a
``Series``.
"""

import statistics
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.harness.warm_up import JIT_SHARE, WARM_BELOW, is_warm
from bench.harness.workload import chosen

COMPILED: Final = "compiled"
PURE: Final = "pure Python"
JAVA: Final = "ZooKeeper"

ROUNDS_MIN: Final = 3
ROUND_TRIP_TOLERANCE: Final = 0.2
"""The relative difference that a measured round trip may have from that of its workload."""
START_UP_FIGURES: Final = frozenset(
    {"restart_s", "replay_s", "start of all → first write, s"}
    | {"library_failed_calls", "library_duplicates", "blocked_successor_s"}
)
"""The published figures that are exempt from the warm-up rule: they measure starting JVMs, counts or timeouts."""


class Series(msgspec.Struct, omit_defaults=True):
    """The values of one figure for one server, round by round.

    ZooKeeper's series have either ``start_up`` or, for each round, the ``jit_share`` of its compiler threads.
    """

    workload: str
    figure: str
    server: str
    values: list[float]
    jit_share: list[float] = []
    start_up: bool = False

    def why_refused(self) -> str | None:
        """Return the reason why this series must not be published, or None if it may be."""
        if len(self.values) < ROUNDS_MIN:
            return f"{ROUNDS_MIN} rounds are required, but it has {len(self.values)}"
        if self.server == JAVA and not self.start_up:
            if len(self.jit_share) != len(self.values):
                return "the share of the compiler threads in the JVM's CPU time is unknown"
            if not is_warm(share := max(self.jit_share)):
                return f"the compiler threads used {share:.1%} of the JVM's CPU time, and the limit is {WARM_BELOW:.0%}"
        if self.figure == "round_trip_ms":
            wanted_ms, measured_ms = (
                chosen([self.workload])[self.workload].round_trip_ms,
                statistics.median(self.values),
            )
            if abs(measured_ms - wanted_ms) > ROUND_TRIP_TOLERANCE * wanted_ms:
                return f"the round trip was {measured_ms:.2f} ms instead of {wanted_ms:g} ms"
        return None


def parse(output: str, build: str) -> list[Series]:
    """Collect the figures in the JSON lines of a benchmark that ran in ``build``.

    A series is omitted if one of its rounds has no value, because the other rounds would flatter it.
    """
    names = {"trioquorum": build, "plain build": PURE, "java": JAVA}
    found: dict[tuple[str, str, str], list[Any]] = defaultdict(list)
    for record in (msgspec.json.decode(line) for line in output.splitlines() if line.startswith("{")):
        server = record.get("server") or record.get("contestant")
        for figure, value in record.get("figures", {}).items():
            found[record["workload"], figure, names.get(server, server)].append(value)
    series = []
    for (workload, figure, server), values in found.items():
        if figure != JIT_SHARE and None not in values:
            start_up = figure in START_UP_FIGURES
            shares = [] if start_up else found.get((workload, JIT_SHARE, server), [])
            rounded = [round(value, 4) for value in values]
            series.append(Series(workload, figure, server, rounded, [round(it, 6) for it in shares], start_up))
    return series


def write(file: Path, setup: dict[str, Any], series: Iterable[Series]) -> None:
    """Replace a data file."""
    file.write_bytes(msgspec.json.Encoder().encode_lines([setup, *series]))


def read(file: Path) -> tuple[dict[str, Any], list[Series]]:
    """Return the setup and the series in a data file."""
    first, *others = file.read_bytes().splitlines()
    return msgspec.json.decode(first), [msgspec.json.decode(line, type=Series) for line in others]
