"""One thread reads and writes many znodes: with batches, with ``map``, and with kazoo's ``_async`` calls.

One trioquorum server runs in its own process. The methods take turns, and each round's results are checked.
"""

import argparse
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import batched
from pathlib import Path
from typing import Any, Final

from kazoo.client import KazooClient

from tests.kit.launcher import Zookeeper, free_ports
from trioquorum.client.blocking import Client

DATA: Final = bytes(100)
BATCH_SIZE: Final = 1000
KAZOO: Final = "kazoo's _async calls"

type Methods = dict[tuple[str, str], Callable[[], list[Any]]]


def read_in_batches(client: Client, paths: Sequence[str]) -> list[Any]:
    results: list[Any] = []
    for some in batched(paths, BATCH_SIZE, strict=False):
        reads = client.reads()
        for path in some:
            reads.get(path)
        results += reads.fetch()
    return results


def write_in_batches(client: Client, paths: Sequence[str]) -> list[Any]:
    results: list[Any] = []
    for some in batched(paths, BATCH_SIZE, strict=False):
        transaction = client.transaction()
        for path in some:
            transaction.set(path, DATA)
        results += transaction.commit()
    return results


def list_methods(client: Client, kazoo: KazooClient, paths: Sequence[str]) -> Methods:
    return {
        ("read", KAZOO): lambda: [each.get() for each in [kazoo.get_async(path) for path in paths]],
        ("read", "map"): lambda: client.map(client.get, paths),
        ("read", "reads()"): lambda: read_in_batches(client, paths),
        ("write", KAZOO): lambda: [each.get() for each in [kazoo.set_async(path, DATA) for path in paths]],
        ("write", "map"): lambda: client.map(client.set, paths, data=DATA),
        ("write", "transaction()"): lambda: write_in_batches(client, paths),
    }


def compare(methods: Methods, znodes: int, rounds: int) -> None:
    """Print each method's median rate, and its ratio to kazoo's."""
    rates = defaultdict(list)
    for number in range(rounds):
        for work, name in list(methods)[:: -1 if number % 2 else 1]:
            began = time.perf_counter()
            results = methods[work, name]()
            rates[work, name].append(znodes / (time.perf_counter() - began))
            assert len(results) == znodes
            assert work == "write" or all(data == DATA for data, _ in results)
    print("| call | method | znodes/s | times kazoo's rate |\n|---|---|---|---|")
    for (work, name), samples in rates.items():
        rate = statistics.median(samples)
        print(f"| {work} | {name} | {rate:,.0f} | {rate / statistics.median(rates[work, KAZOO]):.1f} |")


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser("python -m bench many-calls", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--znodes", type=int, default=10_000)
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        (port,) = free_ports(1)
        server = Zookeeper("ours", Path(folder), port, ["4lw.commands.whitelist=*", "tickTime=2000"])
        server.start()
        stack.callback(server.stop)
        server.wait_serving()
        client = stack.enter_context(Client(f"127.0.0.1:{port}"))
        kazoo = KazooClient(f"127.0.0.1:{port}")
        kazoo.start()
        stack.callback(kazoo.close)
        stack.callback(kazoo.stop)
        paths = client.map(client.create, (f"/znode-{number}" for number in range(options.znodes)), data=DATA)
        compare(list_methods(client, kazoo, paths), options.znodes, options.rounds)
