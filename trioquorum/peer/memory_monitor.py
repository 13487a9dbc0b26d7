"""Stops the tree from growing before the process runs out of memory (ZooKeeper has no equivalent).

Near the limit, a leader refuses the writes that grow the tree. Deletes, reads and sessions continue, so that clients
can free memory. The rest of the limit is reserved for requests in flight, send queues and snapshots.

Memory is measured every second, and whenever the tree has grown by a hundredth of the limit: clients can write faster
than any timer. Deleting znodes often does not shrink the process, because the allocator keeps freed memory for reuse.
So writes are also accepted again once the tree has shrunk by a tenth. If the process then grows, they are refused until
the next measurement, and for good once half of the reserve is used.
"""

import sys
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.events import Events, MemoryAvailable, MemoryNearlyFull
from trioquorum.pipeline.stats import ServerStats
from trioquorum.process.memory import MemoryUsage
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.growth import GrowthGuard

POLL_S: Final = 1.0
RESERVE_BYTES: Final = 256 << 20
"""Memory kept free below the limit, but at least an eighth and at most a quarter of the limit."""
MEASUREMENT_STEPS: Final = 100
"""The tree may grow by one such part of the limit between two measurements."""
SHRUNK_FRACTION: Final = 0.9
UNRELATED_BYTES: Final = 16 << 20
"""Growth of the process that says nothing about the tree: an rlimit counts 8 MiB for each new thread's stack."""


class MemoryMonitor:
    """Opens and closes ``guard`` according to ``measure``, and reports the usage in ``stats`` and as events."""

    def __init__(
        self,
        measure: Callable[[], MemoryUsage],
        tree: Callable[[], DataTree],
        guard: GrowthGuard,
        stats: ServerStats,
        events: Events,
    ) -> None:
        self._measure = measure
        self._tree = tree
        self._guard = guard
        self._stats = stats
        self._events = events
        # The tree that is known to fit, and the process when writes were last refused; 0 while there is ample memory.
        self._full_tree_bytes = self._full_used_bytes = 0
        guard.on_exhausted, guard.on_refused = self.check, self._count_refusal

    def _count_refusal(self) -> None:
        self._stats.writes_refused += 1

    async def watch(self) -> None:
        """Check memory every second until cancelled."""
        while True:
            self.check()
            await trio.sleep(POLL_S)

    def check(self) -> None:
        """Measure memory, and decide by how much the tree may grow until the next check."""
        usage, stats = self._measure(), self._stats
        limit = usage.limit_bytes
        full = bool(limit) and self._is_nearly_full(usage)
        self._guard.closed = full
        self._guard.allowance_bytes = 0 if full else limit // MEASUREMENT_STEPS if limit else sys.maxsize >> 2
        stats.memory_used_bytes, stats.memory_limit_bytes = usage.used_bytes, limit
        if full and not stats.memory_nearly_full:
            self._events.emit(MemoryNearlyFull(used_bytes=usage.used_bytes, limit_bytes=limit, limited_by=usage.source))
        elif stats.memory_nearly_full and not full:
            self._events.emit(MemoryAvailable(used_bytes=usage.used_bytes, limit_bytes=limit))
        stats.memory_nearly_full = full

    def _is_nearly_full(self, usage: MemoryUsage) -> bool:
        used, limit = usage.used_bytes, usage.limit_bytes
        reserve = max(limit // 8, min(limit // 4, RESERVE_BYTES))
        tree_bytes, used_max = self._tree().estimated_bytes, limit - reserve // 2
        if used < limit - reserve - reserve // 4:
            self._full_tree_bytes = self._full_used_bytes = 0
            return False
        if self._guard.closed:
            # The clean-up itself may grow the process, but growth into half of the reserve is never accepted.
            self._full_used_bytes = min(used, used_max)
            return tree_bytes > SHRUNK_FRACTION * self._full_tree_bytes or used > self._full_used_bytes
        if used < limit - reserve:
            self._full_tree_bytes = max(self._full_tree_bytes, tree_bytes)
            return False
        tolerated = self._full_used_bytes + max(limit // MEASUREMENT_STEPS, UNRELATED_BYTES)
        if tree_bytes < self._full_tree_bytes and used <= min(tolerated, used_max):
            return False  # The tree is reusing memory that deletes have freed.
        # Resetting the capacity at each refusal would let it drift towards zero, or into the reserve.
        self._full_tree_bytes, self._full_used_bytes = self._full_tree_bytes or tree_bytes, used
        return True
