"""Compare the microbenchmarks of several checkouts, to measure a change on a noisy machine."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.micro.timing import Timed
from bench.report import number, table

Lowest = dict[tuple[str, str], dict[Path, float]]
"""Maps a part and an operation to each checkout's lowest time in µs."""


def run(checkouts: Sequence[Path], parts: Sequence[str], rounds: int, folder: Path) -> Lowest:
    """Run each checkout's own ``bench micro`` in turn. A build directory of ``ops/packaging/compiled`` also works.

    Raises:
        CalledProcessError: a checkout lacks one of the parts.
    """
    found: Lowest = {}
    for round_ in range(rounds):
        for checkout in checkouts if round_ % 2 == 0 else checkouts[::-1]:
            lines = folder / "micro.jsonl"
            lines.unlink(missing_ok=True)
            path = f"{checkout}{os.pathsep}{checkout / 'transports'}"
            command = [sys.executable, "-m", "bench", "micro", *parts, "--out", str(lines)]
            subprocess.run(
                command, cwd=checkout, env=os.environ | {"PYTHONPATH": path}, check=True, stdout=subprocess.DEVNULL
            )
            for line in lines.read_bytes().splitlines()[1:]:  # behind the machine's
                timed = msgspec.json.decode(line, type=Timed)
                lowest = found.setdefault((timed.part, timed.what), {})
                lowest[checkout] = min(timed.lowest, lowest.get(checkout, timed.lowest))
    return found


def summary(found: Lowest, checkouts: Sequence[Path]) -> str:
    """Return a table with each operation's ratio to the first checkout, or a dash where it was not measured."""
    first, *others = checkouts
    head = ["part", "what", str(first), *(it for other in others for it in (str(other), "ratio"))]
    rows = []
    for (part, what), lowest in found.items():
        row = [part, what, number(lowest[first]) if first in lowest else "–"]
        for other in others:
            row.append(number(lowest[other]) if other in lowest else "–")
            row.append(f"{lowest[other] / lowest[first]:.2f}" if {first, other} <= lowest.keys() else "–")
        rows.append(row)
    return table(head, rows)
