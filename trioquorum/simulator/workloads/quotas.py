"""Quotas that refuse: each client fills a subtree of its own, one write after the other, and knows what fits."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import ClassVar, Final, Protocol

import trio

from trioquorum.client import Client
from trioquorum.errors import Code, RequestFailed
from trioquorum.invariants import invariant
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.workloads.base import Workload, WorkloadContext, unless
from trioquorum.tree import quotas

CLIENTS: Final = 2
BASE: Final = "/quotas"
NODES_MAX: Final = 5
BYTES_MAX: Final = 60
SIZE_MAX: Final = 30

_LIMITS: Final = quotas.render(
    {quotas.COUNT: 2, quotas.BYTES: 20, quotas.COUNT_HARD: NODES_MAX, quotas.BYTES_HARD: BYTES_MAX}
)
"""The soft ones refuse nothing."""
_NOTHING: Final = quotas.render({quotas.COUNT: 0, quotas.BYTES: 0})


class Quotas(Workload):
    """What fits is taken. What does not is refused, where limits are not only told of."""

    context: QuotasContext

    name = "quotas"
    paths: ClassVar[tuple[str, ...]] = (BASE, *(f"{BASE}/{number}" for number in range(CLIENTS)))

    async def run(self) -> None:
        """Nobody else writes to a client's subtree."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self._fill, number)

    async def prepare(self, client: Client) -> None:
        """Each subtree has its limits before anything is in it."""
        await super().prepare(client)
        await unless(client.create(_quota(BASE)), Code.NODEEXISTS)
        for path in self.paths[1:]:
            await unless(client.create(_quota(path)), Code.NODEEXISTS)
            for name, data in ((quotas.LIMITS, _LIMITS), (quotas.STATS, _NOTHING)):
                await unless(client.create(f"{_quota(path)}/{name}", data), Code.NODEEXISTS)

    async def _fill(self, number: int) -> None:
        top = f"{BASE}/{number}"
        sizes: dict[str, int] = {}
        sure = False

        async def step(client: Client) -> None:
            nonlocal sure
            if not sure:
                # Behind a write, what was asked for before and not answered is done, or never will be.
                await client.set(top, b"")
                sizes.clear()
                for child in await client.get_children(top):
                    sizes[child] = len((await client.get(f"{top}/{child}"))[0] or b"")
            sure = False
            await self._write(client, top, sizes)
            sure = True

        await self.work(f"quotas-{number}", step)

    async def _write(self, client: Client, top: str, sizes: dict[str, int]) -> None:
        """One write; ``sizes`` of the children are what they are behind it."""
        name, size = str(self.rng.randrange(2 * NODES_MAX)), self.rng.randrange(SIZE_MAX)
        nodes, used = 1 + len(sizes), sum(sizes.values())
        if not self.rng.randrange(8):
            await _renew(client, _quota(top))
        elif name not in sizes:
            fits = nodes < NODES_MAX and (used + size <= BYTES_MAX or not size)
            if await self._is_accepted(client.create(f"{top}/{name}", bytes(size)), top, fits=fits):
                sizes[name] = size
        elif self.rng.randrange(2):
            grows = size - sizes[name]
            fits = not grows or used + grows <= BYTES_MAX
            if await self._is_accepted(client.set(f"{top}/{name}", bytes(size)), top, fits=fits):
                sizes[name] = size
        else:
            await client.delete(f"{top}/{name}")
            del sizes[name]

    async def _is_accepted(self, write: Awaitable[object], top: str, *, fits: bool) -> bool:
        refused = False
        await trio.lowlevel.checkpoint()
        try:
            await write
        except RequestFailed as failure:
            if failure.code is not Code.QUOTAEXCEEDED:
                raise
            refused = True
        enforced = self.context.quotas_enforced
        rule = "what a quota has no room for is refused, where quotas are enforced, and nothing else"
        invariant(refused == (enforced and not fits), rule, path=top, fits=fits, refused=refused, enforced=enforced)
        return not refused

    def check(self, truth: CommittedHistory) -> None:
        """Each quota counts what there is."""
        for path in self.paths[1:]:
            check_counted(truth, path)


class QuotasContext(WorkloadContext, Protocol):
    """What this workload is given besides."""

    @property
    def quotas_enforced(self) -> bool:
        """Whether servers refuse what a quota has no room for; else they only tell of it."""


def _quota(path: str) -> str:
    return f"/zookeeper/quota{path}"


async def _renew(client: Client, quota: str) -> None:
    """Take the quota away, and set it again: what is there is counted."""
    limits, stats = f"{quota}/{quotas.LIMITS}", f"{quota}/{quotas.STATS}"
    await client.transaction().delete(limits).delete(stats).create(limits, _LIMITS).create(stats, _NOTHING).commit()


def check_counted(truth: CommittedHistory, path: str) -> None:
    """The quota of ``path``, if it has one, counts what there is below it and itself.

    Raises:
        InvariantViolation: it counts something else.
    """
    tree = truth.tree
    stats = None if tree is None else tree.nodes.get(f"{_quota(path)}/{quotas.STATS}")
    if stats is None:
        return
    there = [node for other, node in truth.model.nodes.items() if f"{other}/".startswith(f"{path}/")]
    made = {"count": len(there), "bytes": sum(len(node.data or b"") for node in there)}
    counted = quotas.parse(stats.data)
    invariant(counted == made, "a quota counts what there is", path=path, counted=counted, there=made)
