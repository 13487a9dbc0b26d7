"""Compares the requests and the client's CPU time of the blocking recipes with kazoo's, at two sizes each.

::

    python -m bench recipes                  # all; prints a table

One trioquorum server runs in its own process. The threads of a client share one session.
"""

import argparse
import re
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, Final

from kazoo.client import KazooClient
from kazoo.recipe.cache import TreeCache

from bench.harness.report import table
from tests.kit.launcher import Zookeeper, four_letter, free_ports
from trioquorum.client import blocking

Work = Callable[[], int]
"""Runs the measured operations, and returns their number."""
Scenario = Callable[[Any, str, int], AbstractContextManager[Work]]
"""Takes either library's client, an unused path and a size."""


def _run_in_threads(threads: int, operation: Callable[[], object]) -> int:
    with ThreadPoolExecutor(threads) as pool:
        for future in [pool.submit(operation) for _ in range(threads)]:
            future.result()
    return threads


@contextmanager
def lock(client: Any, path: str, threads: int) -> Iterator[Work]:
    """Each thread acquires and releases one lock."""

    def acquire() -> None:
        with client.Lock(path) if isinstance(client, KazooClient) else blocking.Lock(client, path):
            pass

    yield lambda: _run_in_threads(threads, acquire)


@contextmanager
def election(client: Any, path: str, threads: int) -> Iterator[Work]:
    """Each thread leads once, and resigns at once."""

    def lead() -> None:
        candidate = client.Election(path) if isinstance(client, KazooClient) else blocking.Election(client, path)
        candidate.run(lambda *_: None)

    yield lambda: _run_in_threads(threads, lead)


@contextmanager
def counter(client: Any, path: str, threads: int) -> Iterator[Work]:
    """Each thread increments one counter five times."""

    def count() -> None:
        for _ in range(5):
            if isinstance(client, KazooClient):
                client.Counter(path).__add__(1)
            else:
                blocking.Counter(client, path).add(1)

    client.create(path, b"0")
    yield lambda: 5 * _run_in_threads(threads, count)


@contextmanager
def queue_put(client: Any, path: str, entries: int) -> Iterator[Work]:
    """One thread adds entries to a queue, one after the other."""
    queue: Any = client.LockingQueue(path) if isinstance(client, KazooClient) else blocking.Queue(client, path)
    queue.put(b"job")  # The first one creates the queue's znodes.
    yield lambda: len([queue.put(b"job") for _ in range(entries)])


@contextmanager
def cache_children(client: Any, path: str, children: int) -> Iterator[Work]:
    """List the children of a cached znode, which do not change."""
    for each in (path, *(f"{path}/{number}" for number in range(children))):
        client.create(each)
    cache: Any = TreeCache(client, path) if isinstance(client, KazooClient) else blocking.TreeCache(client, path)
    tree = cache.start()
    list_children = cache.get_children if isinstance(client, KazooClient) else tree.children
    try:
        while len(list_children(path) or ()) < children:
            time.sleep(0.05)
        yield lambda: sum(bool(list_children(path)) for _ in range(1000))
    finally:
        cache.close()


SCENARIOS: Final[dict[str, tuple[Scenario, tuple[int, int]]]] = {
    "lock": (lock, (30, 300)),
    "election": (election, (30, 300)),
    "counter": (counter, (3, 30)),
    "queue-put": (queue_put, (200, 2000)),
    "cache-children": (cache_children, (200, 2000)),
}


def _count_requests(port: int) -> int:
    return int(re.findall(r"Received: (\d+)", four_letter(port, "srvr", 10))[0])


def measure(port: int, client: Any, scenario: Scenario, size: int) -> tuple[float, float]:
    """Return the requests and the CPU seconds per operation. ``client`` is started, and stopped afterwards."""
    client.start()
    try:
        with scenario(client, f"/{time.monotonic_ns()}", size) as work:
            requests, cpu_s = _count_requests(port) + 1, time.process_time()  # The second ``srvr`` counts too.
            operations = work()
            cpu_s = time.process_time() - cpu_s
            return (_count_requests(port) - requests) / operations, cpu_s / operations
    finally:
        if isinstance(client, KazooClient):
            client.stop()
        client.close()


def main(arguments: Sequence[str]) -> None:
    options = argparse.ArgumentParser(
        "python -m bench recipes", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("--only", nargs="+", choices=list(SCENARIOS), default=list(SCENARIOS))
    names, rows = options.parse_args(arguments).only, []
    with tempfile.TemporaryDirectory() as folder:
        (port,) = free_ports(1)
        server, hosts = Zookeeper("ours", Path(folder), port), f"127.0.0.1:{port}"
        server.start()
        try:
            server.wait_serving()
            for name in names:
                scenario, sizes = SCENARIOS[name]
                for size in sizes:
                    requests, cpu_s = measure(port, blocking.Client(hosts), scenario, size)
                    kazoo_requests, kazoo_cpu_s = measure(port, KazooClient(hosts), scenario, size)
                    figures = (requests, kazoo_requests, cpu_s / kazoo_cpu_s)
                    rows.append([name, str(size), *(f"{figure:.1f}" for figure in figures)])
        finally:
            server.stop()
    print(table(["recipe", "size", "requests per operation", "kazoo's", "CPU time ÷ kazoo's"], rows))
