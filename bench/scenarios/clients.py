"""Compares Python clients: this package's on Trio, on asyncio and with threads, kazoo, and aiozk.

::

    python -m bench clients                  # all, in turn, round by round; prints a table

One trioquorum server runs in its own process, and each client in another. The tasks, which are threads for the blocking
clients, share one session; each waits for its reply before it sends the next request. Besides ``get`` and ``set``,
these are measured:

- ``lock``: acquire and release a lock, alone or among eight contenders. Each has its own session, in the same process.
- ``job``: put an entry into a queue, take it, and consume it. aiozk has no queue.
- ``start``: run a script that imports the client, connects, reads one znode, and closes.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import aiozk
import anyio
from kazoo.client import KazooClient

from bench.harness.results import Lines
from tests.kit.launcher import Zookeeper, free_ports
from trioquorum.client import Client, blocking, connect_tcp, recipes

KINDS = {
    "trio": "trioquorum, Trio",
    "asyncio": "trioquorum, asyncio",
    "threads": "trioquorum, threads",
    "kazoo": "kazoo",
    "aiozk": "aiozk",
}
TASKS = (1, 50, 1000)
WORKS = ("get", "set")
RECIPE_ROWS = ((1, "lock"), (8, "lock"), (1, "job"), (1, "start"))
"""The number of tasks and the work of each further row."""
PATH = "/bench"
LOCK_PATH = "/bench-lock"
DATA = bytes(100)
WARM_UP_S = 0.5
END_S = 10
STARTS = 5

_ASYNC_SCRIPT = """
import {library}, sys
from trioquorum.client import connect_tcp
async def main():
    async with connect_tcp(sys.argv[1]) as client:
        await client.get("/")
{library}.run({main})
"""
SCRIPTS = {
    "trio": _ASYNC_SCRIPT.format(library="trio", main="main"),
    "asyncio": _ASYNC_SCRIPT.format(library="asyncio", main="main()"),
    "threads": """
import sys
from trioquorum.client.blocking import Client
with Client(sys.argv[1]) as client:
    client.get("/")
""",
    "kazoo": """
import sys
from kazoo.client import KazooClient
client = KazooClient(sys.argv[1])
client.start()
client.get("/")
client.stop()
client.close()
""",
    "aiozk": """
import aiozk, asyncio, sys
async def main():
    client = aiozk.ZKClient(sys.argv[1])
    await client.start()
    await client.get_data("/")
    await client.close()
asyncio.run(main())
""",
}

type Row = tuple[int, str]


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


def count_sessions(tasks: int, work: str) -> int:
    return tasks if work == "lock" else 1


def make_async_call(client: Client, work: str) -> Callable[[], Awaitable[object]]:
    lock, queue = recipes.Lock(client, LOCK_PATH), recipes.Queue(client, f"/bench-queue-{client.session:x}")

    async def job() -> None:
        await queue.put(DATA)
        async with queue.taken():
            pass

    calls: dict[str, Callable[[], Awaitable[object]]] = {"lock": partial(hold_async, lock), "job": job}
    calls.update(get=partial(client.get, PATH), set=partial(client.set, PATH, DATA))
    return calls[work]


async def hold_async(lock: AbstractAsyncContextManager[object]) -> None:
    async with lock:
        pass


async def ours(hosts: str, tasks: int, work: str, watch: Watch) -> None:
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect_tcp(hosts)) for _ in range(count_sessions(tasks, work))]
        calls = [make_async_call(client, work) for client in clients]
        watch.start()
        async with anyio.create_task_group() as group:
            for call in islice(cycle(calls), tasks):
                group.start_soon(repeat, call, watch)


async def with_aiozk(hosts: str, tasks: int, work: str, watch: Watch) -> None:
    clients, calls = [aiozk.ZKClient(hosts) for _ in range(count_sessions(tasks, work))], []
    for client in clients:
        await client.start()
        # Without force, aiozk sends the last version that it has seen, so concurrent writes would fail.
        call = partial(client.get_data, PATH) if work == "get" else partial(client.set_data, PATH, DATA, force=True)
        calls.append(partial(hold_async, client.recipes.Lock(f"{LOCK_PATH}-aiozk")) if work == "lock" else call)
    watch.start()
    await asyncio.gather(*(repeat(call, watch) for call in islice(cycle(calls), tasks)))
    for client in clients:
        await client.close()


def make_blocking_call(client: KazooClient | blocking.Client, work: str) -> Callable[[], object]:
    if work in WORKS:
        return partial(client.get, PATH) if work == "get" else partial(client.set, PATH, DATA)
    if isinstance(client, KazooClient):
        lock, queue = client.Lock(LOCK_PATH), client.LockingQueue(f"/bench-queue-{client.client_id[0]:x}")
    else:
        lock, queue = blocking.Lock(client, LOCK_PATH), blocking.Queue(client, f"/bench-queue-{client.session:x}")

    def hold() -> None:
        with lock:
            pass

    def job() -> None:
        queue.put(DATA)
        if isinstance(client, KazooClient):
            queue.get()
            queue.consume()
        else:
            with queue.taken():
                pass

    return hold if work == "lock" else job


def by_threads(kind: str, hosts: str, tasks: int, work: str, watch: Watch) -> None:
    def again(call: Callable[[], object]) -> None:
        began = time.perf_counter()
        call()
        while watch.note(began):
            began = time.perf_counter()
            call()

    with ExitStack() as stack:
        calls = []
        for _ in range(count_sessions(tasks, work)):
            client = KazooClient(hosts) if kind == "kazoo" else blocking.Client(hosts)
            client.start()
            stack.callback(client.close)
            if isinstance(client, KazooClient):
                stack.callback(client.stop)
            calls.append(make_blocking_call(client, work))
        watch.start()
        with ThreadPoolExecutor(tasks) as pool:
            list(pool.map(again, islice(cycle(calls), tasks)))


def time_starts(kind: str, hosts: str) -> list[float]:
    """Return the figures of ``measure`` for a short script. A first run fills the caches, and is not counted."""
    took, cpu_s = [], []
    for _ in range(1 + STARTS):
        began, before = time.perf_counter(), os.times()
        subprocess.run([sys.executable, "-c", SCRIPTS[kind], hosts], check=True)
        took.append(time.perf_counter() - began)
        cpu_s.append(sum(os.times()[2:4]) - sum(before[2:4]))
    median_s = statistics.median(took[1:])
    return [1 / median_s, median_s * 1000, max(took[1:]) * 1000, statistics.mean(cpu_s[1:]) * 1e6]


def measure(kind: str, hosts: str, tasks: int, work: str, seconds: float) -> None:
    """Print calls per second, the median and 99th percentile in ms, and the CPU time per call in µs."""
    if work == "start":
        print(json.dumps(time_starts(kind, hosts)))
        return
    watch = Watch(seconds)
    if kind in ("kazoo", "threads"):
        by_threads(kind, hosts, tasks, work, watch)
    elif kind == "aiozk":
        asyncio.run(with_aiozk(hosts, tasks, work, watch))
    else:
        anyio.run(ours, hosts, tasks, work, watch, backend=kind)
    cuts = statistics.quantiles(watch.took, n=100)
    print(
        json.dumps([len(watch.took) / seconds, cuts[49] * 1000, cuts[98] * 1000, watch.cpu_s / len(watch.took) * 1e6])
    )


def is_supported(kind: str, work: str) -> bool:
    return (kind, work) != ("aiozk", "job")


def figures_of(command: list[str], seconds: float) -> list[float]:
    """Run one measurement and return its figures."""
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + END_S)
    return [float(each) for each in json.loads(done.stdout)]


def compare(rounds: int, seconds: float, rows: Sequence[Row]) -> None:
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
                for tasks, work in rows:
                    for kind in list(KINDS)[:: -1 if number % 2 else 1]:
                        if is_supported(kind, work):
                            words = ["--one", kind, hosts, str(tasks), work, "--seconds", str(seconds)]
                            command = [sys.executable, "-m", "bench.scenarios.clients", *words]
                            found.setdefault((tasks, work, kind), []).append(figures_of(command, seconds))
        finally:
            server.stop()
    for (tasks, work, kind), figures in found.items():
        Lines(None).add_samples(f"{work}-{tasks}", {"calls/s": {KINDS[kind]: [rate for rate, *_ in figures]}})
    print_ratios(found, rows)
    print()
    print("| tasks | call | client | calls/s | p50, ms | p99, ms | CPU, µs |")
    print("|---|---|---|---|---|---|---|")
    for (tasks, work, kind), figures in sorted(found.items()):
        rate, half, most, cpu = (statistics.median(column) for column in zip(*figures, strict=True))
        print(f"| {tasks:,} | {work} | {KINDS[kind]} | {rate:,.0f} | {half:.2f} | {most:.2f} | {cpu:.0f} |")


def print_ratios(found: dict[tuple[int, str, str], list[list[float]]], rows: Sequence[Row]) -> None:
    """Print the median throughput relative to kazoo's in the same round, which is meaningful on a busy machine too."""
    print(f"| tasks | call | {' | '.join(KINDS.values())} |")
    print(f"|---|---|{'---|' * len(KINDS)}")
    for tasks, work in rows:
        theirs, words = [figures[0] for figures in found[tasks, work, "kazoo"]], []
        for kind in KINDS:
            ratios = [ours[0] / rate for ours, rate in zip(found.get((tasks, work, kind), ()), theirs, strict=False)]
            words.append(f"{statistics.median(ratios):.2f}" if ratios else "–")
        print(f"| {tasks:,} | {work} | {' | '.join(words)} |")


def main(arguments: Sequence[str]) -> None:
    options = argparse.ArgumentParser(
        "python -m bench clients", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=2.0)
    options.add_argument(
        "--tasks", type=int, nargs="+", default=TASKS, help="numbers of concurrent tasks for get and set"
    )
    works = sorted({*WORKS, *(work for _, work in RECIPE_ROWS)})
    options.add_argument("--only", nargs="+", choices=works, help="measure only these rows")
    options.add_argument("--one", nargs=4, metavar=("KIND", "HOSTS", "TASKS", "CALL"), help="measure one client")
    words = options.parse_args(arguments)
    if words.one:
        kind, hosts, tasks, work = words.one
        measure(kind, hosts, int(tasks), work, words.seconds)
    else:
        rows = [*((tasks, work) for tasks in words.tasks for work in WORKS), *RECIPE_ROWS]
        compare(words.rounds, words.seconds, [row for row in rows if not words.only or row[1] in words.only])


if __name__ == "__main__":
    main(sys.argv[1:])
