"""Prints the results page for JSON lines of ``bench.production``: ``python -m bench.production.page FILE...``."""

import statistics
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import msgspec
import typer

from bench.java import JavaZooKeeper
from bench.report import number, spread, table

Samples = dict[tuple[str, str], dict[str, list[float]]]
"""The values of each round, by workload and figure, and then by server."""

INTRODUCTION: Final = """\
# Production workloads

Each table is one run of the command above it, which starts all servers from the same `zoo.cfg` and measures them in
alternating rounds. Figures are medians. The [workloads](../README.md#production-workloads) are described separately.
The load generator often limits the rate, so compare CPU time, which covers all threads of all servers except
those of Java's JIT compiler. ZooKeeper is warmed up with each workload, on the sessions that are then measured. Within
a round of a steady workload, the servers take turns of half a second."""


def page(files: list[Path]) -> str:
    """Return a section for each run in ``files``. A run that was interrupted shows the rounds that it completed."""
    runs: list[tuple[dict[str, Any], Samples]] = []
    for line in (line for file in files for line in file.read_bytes().splitlines()):
        record = msgspec.json.decode(line)
        if "machine" in record:
            runs.append((record, defaultdict(lambda: defaultdict(list))))
        else:
            for figure, value in record["figures"].items():
                runs[-1][1][record["workload"], figure][record["server"]].append(value)
    parts = [INTRODUCTION]
    for head, samples in runs:
        plan, machine = head["plan"], dict(head["machine"])
        command = " ".join(machine.pop("command"))
        size = f", {plan['znodes']:,} znodes" if ("fill", "s") in samples else ""
        size += f", {plan['sessions']:,} sessions" if ("storm", "CPU s") in samples else ""
        described = ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in machine.items())
        parts.append(f"## Servers: {plan['peers']}, TLS: {plan['tls']}{size}")
        parts += [f"`python -m bench.production {command}`: {described}", summary(samples)]
    return "\n\n".join(parts)


def summary(samples: Samples) -> str:
    """Return a table of the medians of each build and of ZooKeeper, their ratio, and its range by round."""
    rows = []
    for (name, figure), by_server in samples.items():
        theirs = by_server.get(JavaZooKeeper.name, [])
        for server, ours in by_server.items():
            if server == JavaZooKeeper.name:
                continue
            row = [name, figure, server, *(number(statistics.median(it)) if it else "–" for it in (ours, theirs))]
            if theirs and all(theirs):
                by_round = [a / b for a, b in zip(ours, theirs, strict=False)]
                rows.append([*row, number(statistics.median(ours) / statistics.median(theirs)), spread(by_round)])
            else:
                rows.append([*row, "–", "–"])
    return table(["workload", "figure", "server", "ours", "ZooKeeper", "ours ÷ ZooKeeper", "by round"], rows)


def main(files: list[Path]) -> None:
    """Print the results page for JSON lines of bench.production."""
    typer.echo(page(files))


if __name__ == "__main__":
    typer.run(main)
