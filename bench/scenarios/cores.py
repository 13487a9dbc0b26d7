"""Measure how much an extra process offloads a peer, as CPU time per request and process.

::

    python -m bench cores --rounds 2 --seconds 2

The peer serves alone, or an I/O worker holds its client sockets, or an observer on the same machine takes half of the
clients. The peer's own µs per request determine its throughput on a machine with enough cores.
"""

import argparse
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.harness import generate
from bench.harness.generate import Job
from bench.harness.machine import rss_kib
from bench.harness.report import table
from bench.servers.base import Trioquorum

LOADS: Final = {
    "get, 200 clients one by one": ({"get": 1}, 200, 1),
    "set, 200 clients one by one": ({"set": 1}, 200, 1),
    "four gets and a set, the same": ({"get": 4, "set": 1}, 200, 1),
    "get, 16 clients with 64 in flight": ({"get": 1}, 16, 64),
}


class Alone(Trioquorum):
    name = "a peer alone"
    count = 1

    def beside(self) -> list[int]:
        return []


class WithWorker(Alone):
    name = "with an I/O worker"

    def write_files(self) -> None:
        super().write_files()
        with (self.folder / "zoo.cfg").open("a") as file:
            file.write("trioquorum.client_processes=1\n")

    def beside(self) -> list[int]:
        tasks = Path(f"/proc/{self.processes[1].pid}/task")
        return [int(pid) for file in tasks.glob("*/children") for pid in file.read_text().split()]


class Observed(Alone):
    """One voter and an observer."""

    name = "with an observer"
    count = 2

    def write_files(self) -> None:
        super().write_files()
        for i in self.peers:
            with self.peers_file(i).open("a") as file:
                file.write('role = "observer"\n')  # The table of the last peer is the last.

    def beside(self) -> list[int]:
        return [self.processes[2].pid]


KINDS: Final[Sequence[type[Alone]]] = (Alone, WithWorker, Observed)
Measured = dict[tuple[str, str], list[tuple[float, ...]]]


def measure(kind: type[Alone], folder: Path, seconds: float, found: Measured) -> None:
    """For each load, add to ``found`` the rate, the peer's µs per request, and the extra process's µs and MiB."""
    with kind(folder, kind.count, many_clients=True) as servers:
        servers.start()
        servers.wait_serving()
        pids = [servers.processes[1].pid, *servers.beside()]
        ports = [each.client for each in servers.peers.values()]
        for number, (load, (mix, clients, depth)) in enumerate(LOADS.items()):
            job = Job(ports=ports, pids=pids, root=f"/load{number}", mix=mix, connections=clients, depth=depth)
            job.warm_up_s, job.measure_s, job.probes = 0.5, seconds, False
            outcome = generate.load(job)
            micros = [cpu_s / outcome.operations * 1e6 for cpu_s in outcome.cpu_s]
            memory = rss_kib(pids[-1]) / 1024 if pids[1:] else 0.0
            rate = outcome.operations / outcome.elapsed_s
            found.setdefault((load, kind.name), []).append((rate, micros[0], sum(micros[1:]), memory))


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        "python -m bench cores", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=2.0)
    given = parser.parse_args(arguments)
    found: Measured = {}
    try:
        with tempfile.TemporaryDirectory() as folder:
            for turn in range(given.rounds):
                for kind in KINDS if turn % 2 == 0 else reversed(KINDS):
                    measure(kind, Path(folder) / f"{turn}-{kind.__name__}", given.seconds, found)
    finally:
        generate.remove_compiled()
    rows = []
    for load in LOADS:
        for kind in KINDS:
            rate, peer, beside, memory = map(statistics.median, zip(*found[load, kind.name], strict=True))
            rows.append([load, kind.name, f"{rate:,.0f}", f"{peer:.1f}", f"{beside:.1f}", f"{memory:.0f}"])
    print(table(["load", "server", "requests/s", "µs of the peer", "µs beside it", "MiB beside it"], rows))
