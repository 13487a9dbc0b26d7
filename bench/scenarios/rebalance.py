"""The cost of rebalancing a large ``Partition`` when one member leaves, and when one joins.

All members run in this process, each with its own session on one server. A rebalance lasts until every item has an
owner again, and the loads are even. Its CPU time is that of all members together, and its requests exclude heartbeats.
"""

import argparse
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio

from bench.harness.report import number, table
from bench.servers.base import HOST, Trioquorum
from trioquorum.client import Client, connect_tcp
from trioquorum.client.recipes import Partition

SESSION_TIMEOUT_MS: Final = 40_000
"""The servers' maximum, because one event loop does the work of all members."""
QUIET_S: Final = 1.0
"""The time for the requests that follow the last move, which are counted too."""


class Group:
    """The members of one partition, and the number of items that each is working on."""

    def __init__(self, hosts: str, items: int, nursery: trio.Nursery) -> None:
        self._hosts, self._nursery = hosts, nursery
        self._items = [f"shard-{index}" for index in range(items)]
        self._clients: list[Client] = []
        self._partitions: dict[str, Partition] = {}
        self._loads: dict[str, int] = {}
        self._starts = 0
        self._changed = trio.Event()

    async def join(self, names: Sequence[str]) -> None:
        """Connect the members, and then let them join together."""
        connected = trio.Event()
        for name in names:
            await self._nursery.start(self._run_member, name, connected)
        connected.set()

    async def leave(self, name: str) -> None:
        self._partitions.pop(name).stop()
        await trio.lowlevel.checkpoint()

    async def _run_member(self, name: str, connected: trio.Event, *, task_status: trio.TaskStatus[None]) -> None:
        async with connect_tcp(self._hosts, session_timeout_ms=SESSION_TIMEOUT_MS) as client:
            self._clients.append(client)
            self._partitions[name], self._loads[name] = Partition(client, "/bench", self._items, name=name), 0
            task_status.started()
            await connected.wait()
            await self._partitions[name].run(partial(self._work, name))

    async def _work(self, name: str, _: str) -> None:
        self._loads[name] += 1
        self._starts += 1
        self._changed.set()
        try:
            await trio.sleep_forever()
        finally:
            self._loads[name] -= 1

    def _is_balanced(self) -> bool:
        loads = [self._loads[name] for name in self._partitions]
        return sum(loads) == len(self._items) and max(loads) - min(loads) <= 1

    def _count_requests(self) -> int:
        return sum(it.shared_session.core.asked - it.shared_session.lease_keeper.heartbeats for it in self._clients)

    async def measure(self, change: Callable[[], Awaitable[None]]) -> list[str]:
        """Make a change, and return the started items, the requests, the seconds and the CPU seconds that follow it."""
        starts, requests = self._starts, self._count_requests()
        began, cpu_began = time.perf_counter(), time.process_time()
        await change()
        while not self._is_balanced():
            self._changed = trio.Event()
            await self._changed.wait()
        seconds, cpu_s = time.perf_counter() - began, time.process_time() - cpu_began
        await trio.sleep(QUIET_S)
        return [f"{self._starts - starts:,}", f"{self._count_requests() - requests:,}", number(seconds), number(cpu_s)]


async def run(hosts: str, items: int, members: int) -> None:
    async with trio.open_nursery() as nursery:
        group, names = Group(hosts, items, nursery), [f"member-{index}" for index in range(members)]
        changes = {
            "all members join": partial(group.join, names),
            "the first member leaves": partial(group.leave, names[0]),
            "a member joins": partial(group.join, ["newcomer"]),
        }
        rows = [[label, *await group.measure(change)] for label, change in changes.items()]
        print(table(["change", "items started", "requests", "seconds", "CPU seconds"], rows), flush=True)
        nursery.cancel_scope.cancel()


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench rebalance", description=__doc__)
    parser.add_argument("--items", type=int, default=10_000)
    parser.add_argument("--members", type=int, default=100)
    options = parser.parse_args(arguments)
    if options.members < 2:
        parser.error("--members must be at least 2")
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        Trioquorum(Path(folder, "data"), 1, many_clients=True) as servers,
    ):
        servers.start()
        servers.wait_serving()
        trio.run(run, f"{HOST}:{servers.peers[1].client}", options.items, options.members)
