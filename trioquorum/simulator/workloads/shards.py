"""The shards workload: the members of a partition list different items, and join, leave and get cut off.

The members that are present when the run ends stay until every item that one of them lists has an owner.
"""

from functools import partial
from typing import ClassVar, Final

import trio

from trioquorum.client import Client
from trioquorum.client.recipes import Partition
from trioquorum.client.tasks import task_group
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext

PARTITION: Final = "/shards"
ITEMS: Final = tuple("abcdefg")
TIMEOUT_MS: Final = 4_000
MEMBERSHIP_S_MAX: Final = 8.0
CUT_OFF_SHARE: Final = 0.3
POLL_S: Final = 0.25

SETTLE_TIMEOUT_S: Final = 60.0
"""Time for the sessions of departed members to expire, and for their items to move."""


class Shards(Workload):
    """Checks that an item never has two owners, and that it has one once the faults have ended."""

    name = "shards"
    paths: ClassVar[tuple[str, ...]] = (PARTITION,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._lists: dict[str, list[str]] = {}
        self._owners: dict[str, list[str]] = {item: [] for item in ITEMS}
        self._overlaps: list[tuple[str, list[str]]] = []
        self._unowned: list[str] = []
        self._settled = trio.Event()

    async def run(self) -> None:
        """Run the members, and after the end of the run wait for an owner of every listed item."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            while not self.context.over:  # noqa: ASYNC110 - the context has no event
                await trio.sleep(POLL_S)
            with trio.move_on_after(SETTLE_TIMEOUT_S):
                while self._find_unowned():  # noqa: ASYNC110 - the condition spans all members
                    await trio.sleep(POLL_S)
            self._unowned = self._find_unowned()
            self._settled.set()

    def _find_unowned(self) -> list[str]:
        return sorted({item for items in self._lists.values() for item in items if not self._owners[item]})

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._take_part, name), session_timeout_ms=TIMEOUT_MS)

    async def _take_part(self, name: str, client: Client) -> None:
        self.context.history.latest(name).forgets = True  # A member's watch ends with or without a connection.
        self._lists[name] = self.rng.sample(ITEMS, self.rng.randint(2, len(ITEMS)))
        partition = Partition(client, PARTITION, self._lists[name], name=name)
        try:
            async with task_group() as tasks:
                tasks.start_soon(partition.run, partial(self._own, name))
                await self._stay(name)
                self.rng.choice((partition.stop, tasks.cancel_scope.cancel))()
        finally:
            del self._lists[name]

    async def _stay(self, name: str) -> None:
        if self.rng.random() < CUT_OFF_SHARE:
            await self.pause(5)
            self.context.isolate(name)
            try:
                await trio.sleep(self.rng.uniform(0.0, 2 * TIMEOUT_MS / 1000))
            finally:
                self.context.rejoin(name)
        await trio.sleep(self.rng.uniform(0.0, MEMBERSHIP_S_MAX))
        if self.context.over:
            await self._settled.wait()

    async def _own(self, name: str, item: str) -> None:
        owners = self._owners[item]
        owners.append(name)
        if len(owners) > 1:
            self._overlaps.append((item, list(owners)))
        try:
            await trio.sleep_forever()
        finally:
            owners.remove(name)

    def check(self, truth: CommittedHistory) -> None:
        """Check the owners that the members have reported."""
        invariant(not self._overlaps, "an item has one owner at a time", overlaps=self._overlaps[:3])
        invariant(not self._unowned, "every listed item has an owner once the faults end", unowned=self._unowned)
