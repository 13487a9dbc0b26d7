"""Measure the cost of a fresh server for each test: in-process, in a subprocess, and Apache ZooKeeper.

::

    python -m bench fresh-servers            # the three, one after the other, round by round
    python -m bench fresh-servers --many     # memory and threads over 1,000 servers in one process

These are start-up figures, so ZooKeeper is not warmed up.
"""

import argparse
import gc
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from kazoo.client import KazooClient

from tests.kit.launcher import Kind, Zookeeper, free_ports, java_missing
from trioquorum.testing import ZooKeeper

MANY = 1000
STEP = 100


@contextmanager
def inside() -> Iterator[str]:
    with ZooKeeper() as zookeeper:
        yield zookeeper.hosts


@contextmanager
def process(kind: Kind) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as folder:
        (port,) = free_ports(1)
        lines = ["4lw.commands.whitelist=*", "tickTime=2000"]
        server = Zookeeper(kind, Path(folder), port, lines)
        server.start()
        try:
            server.wait_serving()
            yield f"127.0.0.1:{port}"
        finally:
            server.stop()


def seconds(server: Callable[[], object], *, writes: bool) -> float:
    """Return the time to start a server, optionally write with a client, and stop the server."""
    began = time.perf_counter()
    with server() as hosts:  # type: ignore[attr-defined]
        if writes:
            client = KazooClient(hosts)
            client.start()
            client.create("/a")
            client.stop()
            client.close()
    return time.perf_counter() - began


def compare(tests: int, rounds: int) -> None:
    kinds: dict[str, Callable[[], object]] = {"inside the test": inside, "a process": lambda: process("ours")}
    if not java_missing():
        kinds["Java"] = lambda: process("java")
    found: dict[tuple[str, bool], list[float]] = {}
    for server in kinds.values():
        seconds(server, writes=True)  # imports, and files that only the first one reads
    for _ in range(rounds):
        for kind, server in kinds.items():
            for writes in (False, True):
                count = tests // rounds if server is inside else max(1, tests // rounds // 20)
                found.setdefault((kind, writes), []).extend(seconds(server, writes=writes) for _ in range(count))
    print("| a fresh server for each test | start and stop | and kazoo connects, writes, leaves | tests |")
    print("|---|---|---|---|")
    for kind in kinds:
        alone, written = (found[kind, writes] for writes in (False, True))
        print(f"| {kind} | {_ms(alone)} | {_ms(written)} | {len(alone)} |")


def _ms(times: list[float]) -> str:
    return f"{1000 * statistics.median(times):.1f} ms (at best {1000 * min(times):.1f})"


def many() -> None:
    print("| servers so far | resident memory | threads | open files |\n|---|---|---|---|")
    for number in range(MANY + 1):
        if number % STEP == 0:
            gc.collect()
            files = len(list(Path("/proc/self/fd").iterdir()))
            print(f"| {number} | {_resident_mib():.1f} MiB | {threading.active_count()} | {files} |", flush=True)
        with inside():
            pass


def _resident_mib() -> float:
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / (1 << 20)


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench fresh-servers", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--many", action="store_true", help="memory and threads over many servers in one process")
    parser.add_argument("--tests", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(arguments)
    if options.many:
        many()
    else:
        compare(options.tests, options.rounds)
