"""Compares Python clients: this package's on Trio, on asyncio and with threads, kazoo, and aiozk.

::

    python -m bench clients                  # all, in turn, round by round; prints a table

One trioquorum server runs in its own process, and each client in another. The tasks, which are threads for the blocking
clients, share one session; each waits for its reply before it sends the next request.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import aiozk
import anyio
from kazoo.client import KazooClient

from bench.harness.results import Lines
from tests.kit.launcher import Zookeeper, free_ports
from trioquorum.client import blocking, connect_tcp

KINDS = {
    "trio": "trioquorum, Trio",
    "asyncio": "trioquorum, asyncio",
    "threads": "trioquorum, threads",
    "kazoo": "kazoo",
    "aiozk": "aiozk",
}
TASKS = (1, 50, 1000)
WORKS = ("get", "set")
PATH = "/bench"
DATA = bytes(100)
WARM_UP_S = 0.5
END_S = 10


class Watch:
    """Records the latency of the calls that complete during the measurement."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.began = self.end = 0.0
        self.took: list[float] = []
        self._cpu_began_s = 0.0
        self.cpu_s = 0.0
        """The CPU time of all threads during the measurement."""

    def start(self) -> None:
        """Start the warm-up; call this once the client is connected."""
        self.began = time.perf_counter() + WARM_UP_S
        self.end = self.began + self.seconds

    def note(self, began: float) -> bool:
        """Record a completed call; return whether there is time for another one."""
        now = time.perf_counter()
        if self.began <= now <= self.end:
            if not self.took:
                self._cpu_began_s = time.process_time()
            self.took.append(now - began)
        elif now > self.end and not self.cpu_s:
            self.cpu_s = time.process_time() - self._cpu_began_s
        return now < self.end


async def repeat(call: Callable[[], Awaitable[object]], watch: Watch) -> None:
    began = time.perf_counter()
    await call()
    while watch.note(began):
        began = time.perf_counter()
        await call()


async def ours(hosts: str, tasks: int, work: str, watch: Watch) -> None:
    async with connect_tcp(hosts) as client:
        watch.start()
        call = partial(client.get, PATH) if work == "get" else partial(client.set, PATH, DATA)
        async with anyio.create_task_group() as group:
            for _ in range(tasks):
                group.start_soon(repeat, call, watch)


async def with_aiozk(hosts: str, tasks: int, work: str, watch: Watch) -> None:
    client = aiozk.ZKClient(hosts)
    await client.start()
    watch.start()
    # Without force, aiozk sends the last version that it has seen, so concurrent writes would fail.
    call = partial(client.get_data, PATH) if work == "get" else partial(client.set_data, PATH, DATA, force=True)
    await asyncio.gather(*(repeat(call, watch) for _ in range(tasks)))
    await client.close()


def by_threads(client: KazooClient | blocking.Client, tasks: int, work: str, watch: Watch) -> None:
    client.start()
    watch.start()
    call = partial(client.get, PATH) if work == "get" else partial(client.set, PATH, DATA)

    def again() -> None:
        began = time.perf_counter()
        call()
        while watch.note(began):
            began = time.perf_counter()
            call()

    with ThreadPoolExecutor(tasks) as pool:
        futures = [pool.submit(again) for _ in range(tasks)]
    if isinstance(client, KazooClient):
        client.stop()
    client.close()
    for future in futures:
        future.result()


def measure(kind: str, hosts: str, tasks: int, work: str, seconds: float) -> None:
    """Print calls per second, the median and 99th percentile in ms, and the CPU time per call in µs."""
    watch = Watch(seconds)
    if kind in ("kazoo", "threads"):
        by_threads(KazooClient(hosts) if kind == "kazoo" else blocking.Client(hosts), tasks, work, watch)
    elif kind == "aiozk":
        asyncio.run(with_aiozk(hosts, tasks, work, watch))
    else:
        anyio.run(ours, hosts, tasks, work, watch, backend=kind)
    cuts = statistics.quantiles(watch.took, n=100)
    print(
        json.dumps([len(watch.took) / seconds, cuts[49] * 1000, cuts[98] * 1000, watch.cpu_s / len(watch.took) * 1e6])
    )


def figures_of(command: list[str], seconds: float) -> list[float]:
    """Run one measurement and return its figures."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + END_S)
    return [float(each) for each in json.loads(done.stdout)]


def compare(rounds: int, seconds: float, task_counts: Sequence[int]) -> None:
    found: dict[tuple[int, str, str], list[list[float]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        (port,) = free_ports(1)
        server = Zookeeper("ours", Path(folder), port, ["4lw.commands.whitelist=*", "tickTime=2000"])
        server.start()
        try:
            server.wait_serving()
            hosts = f"127.0.0.1:{port}"
            client = KazooClient(hosts)
            client.start()
            client.create(PATH, DATA)
            client.stop()
            client.close()
            for number in range(rounds):
                for kind in list(KINDS)[:: -1 if number % 2 else 1]:
                    for tasks in task_counts:
                        for work in WORKS:
                            words = ["--one", kind, hosts, str(tasks), work, "--seconds", str(seconds)]
                            command = [sys.executable, "-m", "bench.scenarios.clients", *words]
                            found.setdefault((tasks, work, kind), []).append(figures_of(command, seconds))
        finally:
            server.stop()
    for (tasks, work, kind), figures in found.items():
        Lines(None).add_samples(f"{work}-{tasks}", {"calls/s": {KINDS[kind]: [rate for rate, *_ in figures]}})
    print_ratios(found, task_counts)
    print()
    print("| tasks | call | client | calls/s | p50, ms | p99, ms | CPU, µs |")
    print("|---|---|---|---|---|---|---|")
    for (tasks, work, kind), figures in sorted(found.items()):
        rate, half, most, cpu = (statistics.median(column) for column in zip(*figures, strict=True))
        print(f"| {tasks:,} | {work} | {KINDS[kind]} | {rate:,.0f} | {half:.2f} | {most:.2f} | {cpu:.0f} |")


def print_ratios(found: dict[tuple[int, str, str], list[list[float]]], task_counts: Sequence[int]) -> None:
    """Print the median throughput relative to kazoo's in the same round, which is meaningful on a busy machine too."""
    print(f"| tasks | call | {' | '.join(KINDS.values())} |")
    print(f"|---|---|{'---|' * len(KINDS)}")
    for tasks in task_counts:
        for work in WORKS:
            theirs = [figures[0] for figures in found[tasks, work, "kazoo"]]
            ratios = [
                statistics.median(ours[0] / rate for ours, rate in zip(found[tasks, work, kind], theirs, strict=True))
                for kind in KINDS
            ]
            words = [f"{ratio:.2f}" for ratio in ratios]
            print(f"| {tasks:,} | {work} | {' | '.join(words)} |")


def main(arguments: Sequence[str]) -> None:
    options = argparse.ArgumentParser(
        "python -m bench clients", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=2.0)
    options.add_argument("--tasks", type=int, nargs="+", default=TASKS, help="numbers of concurrent tasks")
    options.add_argument("--one", nargs=4, metavar=("KIND", "HOSTS", "TASKS", "CALL"), help="measure one client")
    words = options.parse_args(arguments)
    if words.one:
        kind, hosts, tasks, work = words.one
        measure(kind, hosts, int(tasks), work, words.seconds)
    else:
        compare(words.rounds, words.seconds, words.tasks)


if __name__ == "__main__":
    main(sys.argv[1:])
