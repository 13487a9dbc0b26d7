"""The quota workload: each client fills its own subtree with sequential writes and predicts which ones fit."""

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
"""The soft limits never refuse a write."""
_ZERO_USAGE: Final = quotas.render({quotas.COUNT: 0, quotas.BYTES: 0})


class Quotas(Workload):
    """Checks that writes within the quota succeed, and that others are refused if quotas are enforced."""

    context: QuotasContext

    name = "quotas"
    paths: ClassVar[tuple[str, ...]] = (BASE, *(f"{BASE}/{number}" for number in range(CLIENTS)))

    async def run(self) -> None:
        """Run the clients, each as the only writer of its subtree."""
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(self._fill, number)

    async def prepare(self, client: Client) -> None:
        """Create the subtrees and set their quotas while they are still empty."""
        await super().prepare(client)
        if self.context.has_local_sessions:
            # Upgrade the session. A local one ends without a transaction (client-protocol §17.9), so its last write
            # could follow those of the next session, and the subtree would have two writers.
            await client.create(f"{BASE}/upgrade-", ephemeral=True, sequence=True)
        await unless(client.create(_quota(BASE)), Code.NODEEXISTS)
        for path in self.paths[1:]:
            await unless(client.create(_quota(path)), Code.NODEEXISTS)
            for name, data in ((quotas.LIMITS, _LIMITS), (quotas.STATS, _ZERO_USAGE)):
                await unless(client.create(f"{_quota(path)}/{name}", data), Code.NODEEXISTS)

    async def _fill(self, number: int) -> None:
        top = f"{BASE}/{number}"
        sizes: dict[str, int] = {}
        sure = False

        async def step(client: Client) -> None:
            nonlocal sure
            if not sure:
                # After this write, earlier unanswered requests have been applied or never will be.
                await client.set(top, b"")
                sizes.clear()
                for child in await client.get_children(top):
                    sizes[child] = len((await client.get(f"{top}/{child}"))[0] or b"")
            sure = False
            await self._write(client, top, sizes)
            sure = True

        await self.work(f"quotas-{number}", step)

    async def _write(self, client: Client, top: str, sizes: dict[str, int]) -> None:
        """Make one random write, and update ``sizes``, the expected data length of each child."""
        name, size = str(self.rng.randrange(2 * NODES_MAX)), self.rng.randrange(SIZE_MAX)
        nodes, used = 1 + len(sizes), sum(sizes.values())
        if not self.rng.randrange(8):
            await _recreate_quota(client, _quota(top))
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
        rule = "a write is refused exactly if it exceeds an enforced quota"
        invariant(refused == (enforced and not fits), rule, path=top, fits=fits, refused=refused, enforced=enforced)
        return not refused

    def check(self, truth: CommittedHistory) -> None:
        """Check that each quota's counters match the tree."""
        for path in self.paths[1:]:
            check_counted(truth, path)


class QuotasContext(WorkloadContext, Protocol):
    """The additional context that the quota workload needs."""

    @property
    def quotas_enforced(self) -> bool:
        """Whether servers refuse writes that exceed a hard quota, instead of only logging them."""

    @property
    def has_local_sessions(self) -> bool:
        """Whether sessions begin as local ones."""


def _quota(path: str) -> str:
    return f"/zookeeper/quota{path}"


async def _recreate_quota(client: Client, quota: str) -> None:
    """Delete and recreate a quota in one multi, which forces a recount."""
    limits, stats = f"{quota}/{quotas.LIMITS}", f"{quota}/{quotas.STATS}"
    await client.transaction().delete(limits).delete(stats).create(limits, _LIMITS).create(stats, _ZERO_USAGE).commit()


def check_counted(truth: CommittedHistory, path: str) -> None:
    """Check that the quota of ``path``, if any, counts exactly the nodes and bytes of its subtree.

    Raises:
        InvariantViolation: the counters are wrong.
    """
    tree = truth.tree
    stats = None if tree is None else tree.nodes.get(f"{_quota(path)}/{quotas.STATS}")
    if stats is None:
        return
    there = [node for other, node in truth.model.nodes.items() if f"{other}/".startswith(f"{path}/")]
    made = {"count": len(there), "bytes": sum(len(node.data or b"") for node in there)}
    counted = quotas.parse(stats.data)
    invariant(counted == made, "quota counters match the tree", path=path, counted=counted, there=made)
