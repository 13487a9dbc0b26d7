"""The shards workload: the members of a partition change their lists, and join, leave and get cut off.

The members that are present when the run ends stay until every item that one of them lists has an owner. They then
change their lists once more. That must interrupt only the changed items, unless a member loses a lock or its session
meanwhile, as it can when the leader's epoch is full.
"""

from functools import partial
from typing import ClassVar, Final

import trio

from trioquorum.client import Client
from trioquorum.client.recipes import Partition, current_lock
from trioquorum.client.tasks import task_group
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext

PARTITION: Final = "/shards"
ITEMS: Final = tuple("abcdefg")
TIMEOUT_MS: Final = 4_000
MEMBERSHIP_S_MAX: Final = 8.0
CUT_OFF_SHARE: Final = 0.3
LIST_CHANGES_MAX: Final = 3
POLL_S: Final = 0.25

SETTLE_TIMEOUT_S: Final = 60.0
"""Time for the sessions of departed members to expire, and for their items to move."""

QUIET_S: Final = 3 * TIMEOUT_MS / 1000
"""If no work has started or ended for this long, the sessions of departed members have expired."""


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
        self._partitions: dict[str, Partition] = {}
        self._unlisted: list[tuple[str, str]] = []
        self._ended: set[str] = set()
        self._interrupted: list[str] = []
        self._changed_at = 0.0
        self._losses = 0
        self._settled = trio.Event()

    async def run(self) -> None:
        """Run the members, and after the end of the run wait for an owner of every listed item."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            while not self.context.over:  # noqa: ASYNC110 - the context has no event
                await trio.sleep(POLL_S)
            await self._settle()
            if not self._unowned:
                await self._change_settled_lists()
            self._settled.set()

    async def _change_settled_lists(self) -> None:
        self._ended.clear()
        changed, losses = set(self.rng.sample(ITEMS, 2)), self._losses
        for name in list(self._lists):
            self._set_items(name, sorted(changed.symmetric_difference(self._lists[name])))
        await self._settle()
        if self._losses == losses:
            self._interrupted = sorted(self._ended - changed)

    async def _settle(self) -> None:
        self._changed_at = trio.current_time()
        with trio.move_on_after(SETTLE_TIMEOUT_S):
            while self._find_unowned() or trio.current_time() < self._changed_at + QUIET_S:  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        self._unowned = self._find_unowned()

    def _set_items(self, name: str, items: list[str]) -> None:
        self._lists[name] = items
        self._partitions[name].set_items(items)

    def _draw_items(self) -> list[str]:
        return self.rng.sample(ITEMS, self.rng.randint(2, len(ITEMS)))

    async def _change_items(self, name: str) -> None:
        for _ in range(self.rng.randint(0, LIST_CHANGES_MAX)):
            await trio.sleep(self.rng.uniform(0.0, MEMBERSHIP_S_MAX / 2))
            if not self.context.over:
                self._set_items(name, self._draw_items())

    def _find_unowned(self) -> list[str]:
        return sorted({item for items in self._lists.values() for item in items if not self._owners[item]})

    async def _client(self, name: str) -> None:
        await self.work(name, partial(self._take_part, name), session_timeout_ms=TIMEOUT_MS)

    async def _take_part(self, name: str, client: Client) -> None:
        self.context.history.latest(name).forgets = True  # A member's watch ends with or without a connection.
        self._lists[name] = self._draw_items()
        partition = self._partitions[name] = Partition(client, PARTITION, self._lists[name], name=name)
        try:
            async with task_group() as tasks:
                tasks.start_soon(partition.run, partial(self._own, name))
                tasks.start_soon(self._change_items, name)
                await self._stay(name)
                self.rng.choice((partition.stop, tasks.cancel_scope.cancel))()
        finally:
            del self._lists[name]
            self._losses += 1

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
        owners, handle = self._owners[item], current_lock()
        owners.append(name)
        if len(owners) > 1:
            self._overlaps.append((item, list(owners)))
        if item not in self._lists[name]:
            self._unlisted.append((name, item))
        self._changed_at = trio.current_time()
        try:
            await trio.sleep_forever()
        finally:
            owners.remove(name)
            self._ended.add(item)
            self._losses += handle.lost
            self._changed_at = trio.current_time()

    def check(self, truth: CommittedHistory) -> None:
        """Check the owners that the members have reported."""
        invariant(not self._overlaps, "an item has one owner at a time", overlaps=self._overlaps[:3])
        invariant(not self._unowned, "every listed item has an owner once the faults end", unowned=self._unowned)
        invariant(not self._unlisted, "a member starts only the items that it lists", member_item=self._unlisted[:3])
        invariant(not self._interrupted, "a new list interrupts no item that stays", interrupted=self._interrupted)
