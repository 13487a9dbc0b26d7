"""Keeps a server below its memory limit (ZooKeeper has no equivalent).

The top of the limit is a reserve for caches and queues, which ``Limits.within_memory`` sizes to fit it.

- When the process reaches the reserve, a leader refuses the writes that grow the tree. Deletes, reads and sessions
  continue, so that clients can free memory.
- When half of the reserve is used, every peer disconnects the clients with the most watches and unread replies, and
  grants no new sessions. It also disconnects clients whose partly received requests would take it there.
- A follower or observer must apply whatever the leader commits, so it can only warn that it may exceed its limit.

Each measure is taken only if it helps. A small tree is always admitted, and so are a few sessions and watches: if a
host program uses the memory, refusing them frees nothing and only stops locks and elections.

Memory is measured every second, whenever the tree has grown by a hundredth of the limit, and more often while clients
are active near the limit. Writes are accepted again as soon as the process is back at a size at which they would not
have been refused. Deleting znodes often does not shrink the process, because the allocator keeps freed memory for
reuse. So writes are also accepted again once the tree has shrunk by a tenth. If the process then grows, they are
refused until the next measurement, and for good once half of the reserve is used.
"""

import itertools
import math
import sys
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.events import Events, MemoryAvailable, MemoryNearlyFull, MemoryUsedElsewhere, ReplicaMemoryLow
from trioquorum.limits import memory_reserve
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.service import Service
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.process.memory import MemoryUsage
from trioquorum.system.platforms.memory import release_free_memory
from trioquorum.system.polling.timers import sleep_aligned
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.growth import SESSION_BYTES, GrowthGuard

POLL_S: Final = 1.0
POLL_S_MIN: Final = 0.005
POLL_S_PER_CLIENT: Final = 20e-6
"""Adding up the memory of the connections takes about a tenth of this."""
GROWTH_BYTES_PER_S: Final = 1 << 30
"""The fastest that clients can grow the process, which determines when the next measurement is due."""
MEASUREMENT_STEPS: Final = 100
"""The tree may grow by one such part of the limit between two measurements."""
SHRUNK_FRACTION: Final = 0.9
RELEASE_POLLS: Final = 5
"""While writes are refused, freed memory is returned to the system once in this many polls."""
UNRELATED_BYTES: Final = 16 << 20
"""Growth of the process that says nothing about the tree: an rlimit counts 8 MiB for each new thread's stack."""
REQUEST_COPIES: Final = 4
"""The approximate number of copies of a write in flight."""
SMALL_DIVISOR: Final = 12
"""The tree, the sessions and the connections may each always use this part of the reserve."""


class MemoryMonitor:
    """Opens and closes ``guard`` according to ``measure``, and reports the usage in ``stats`` and as events.

    ``measure`` returns ``None`` if it fails. ``usage`` is the last successful measurement, if there was one.
    """

    def __init__(
        self,
        measure: Callable[[], MemoryUsage | None],
        tree: Callable[[], DataTree],
        guard: GrowthGuard,
        stats: ServerStats,
        events: Events,
    ) -> None:
        self.usage: MemoryUsage | None = None
        self._measure = measure
        self._tree = tree
        self._guard = guard
        self._stats = stats
        self._events = events
        # The tree that is known to fit, and the process when writes were last refused; 0 while there is ample memory.
        self._full_tree_bytes = self._full_used_bytes = 0
        self._tolerated_bytes = 0  # the size up to which the process could have reused memory at the last refusal
        self._measured_tree_bytes = self._retained_bytes = 0
        self._reported_elsewhere = False
        self._replica_warning = ""
        guard.on_exhausted, guard.on_refused = self.check, self._count_refusal

    def _count_refusal(self) -> None:
        self._stats.writes_refused += 1

    def has_capacity(self) -> bool | None:
        """Return whether the tree can grow by a margin before writes are refused; ``None`` if that is unknown."""
        usage = self._measure()
        if usage is None:
            return None
        reserve = memory_reserve(usage.limit_bytes)
        return not usage.limit_bytes or usage.used_bytes < usage.limit_bytes - reserve - reserve // 4

    async def watch(self, clients: ClientSide) -> None:
        """Check memory every second, and whenever a service finds a check due, until cancelled."""
        shedder = ClientShedder()

        def check_all() -> None:
            self.check()
            self._guard.check_due = math.inf
            usage, service = self.usage, clients.service
            if usage is not None and usage.limit_bytes:
                headroom = usage.limit_bytes - memory_reserve(usage.limit_bytes) // 2 - usage.used_bytes
                count = 0 if service is None else len(service.clients)
                pause_s = max(headroom / GROWTH_BYTES_PER_S, POLL_S_MIN, count * POLL_S_PER_CLIENT)
                self._guard.check_due = trio.current_time() + pause_s
            if usage is not None and service is not None:
                _shed_requests(usage, service, clients)
                shedder.shed(usage, service, clients)
                self._warn_if_replica(usage, service.mode)

        self._guard.on_check_due = check_all
        for poll in itertools.count():
            self._release_freed_memory()
            if self._guard.closed and poll % RELEASE_POLLS == 0:
                release_free_memory()  # Dropped watches and connections free memory without changing the tree.
            check_all()
            await sleep_aligned(POLL_S)

    def _warn_if_replica(self, usage: MemoryUsage, role: str) -> None:
        """Warn when a peer that cannot refuse writes is short of memory, and again when it exceeds its limit."""
        if not self._guard.closed or role not in ("follower", "observer"):
            self._replica_warning = ""
            return
        state = "exceeded" if usage.used_bytes > usage.limit_bytes else "nearly reached"
        if self._replica_warning not in (state, "exceeded"):
            self._replica_warning = state
            reason = f"the memory limit is {state}, but this {role} must apply every write that the leader accepts"
            self._events.emit(
                ReplicaMemoryLow(
                    reason=reason, used_bytes=usage.used_bytes, limit_bytes=usage.limit_bytes, limited_by=usage.source
                )
            )

    def _release_freed_memory(self) -> None:
        """Shrink the process if memory is short, and a tenth of the tree has been deleted."""
        tree_bytes = self._tree().estimated_bytes
        if tree_bytes < SHRUNK_FRACTION * self._retained_bytes and self.has_capacity() is False:
            release_free_memory()
            self._retained_bytes = tree_bytes

    def check(self) -> None:
        """Measure memory, and decide by how much the tree may grow until the next check."""
        stats, tree_bytes = self._stats, self._tree().estimated_bytes
        small = memory_reserve(stats.memory_limit_bytes) // SMALL_DIVISOR
        if self._full_used_bytes and not self._guard.closed and tree_bytes > small:
            self._release_freed_memory()  # A refill must not be refused for memory that is already free.
        self._retained_bytes = max(self._retained_bytes, tree_bytes)
        usage = self._measure()
        if usage is not None:
            self.usage, self._measured_tree_bytes = usage, tree_bytes
        elif self.usage is not None:
            # The last good value still applies, plus the growth of the tree since then.
            grown = max(tree_bytes - self._measured_tree_bytes, 0)
            usage = MemoryUsage(self.usage.used_bytes + grown, self.usage.limit_bytes, self.usage.source)
        else:
            return
        limit = usage.limit_bytes
        tight = bool(limit) and self._is_nearly_full(usage)
        full = tight and tree_bytes > memory_reserve(limit) // SMALL_DIVISOR
        self._guard.closed = full
        self._guard.allowance_bytes = 0 if full else limit // MEASUREMENT_STEPS if limit else sys.maxsize >> 2
        stats.memory_used_bytes, stats.memory_limit_bytes = usage.used_bytes, limit
        if full and not stats.memory_nearly_full:
            self._events.emit(MemoryNearlyFull(used_bytes=usage.used_bytes, limit_bytes=limit, limited_by=usage.source))
        elif stats.memory_nearly_full and not full:
            self._events.emit(MemoryAvailable(used_bytes=usage.used_bytes, limit_bytes=limit))
        stats.memory_nearly_full = full
        if tight and not full and not self._reported_elsewhere:
            self._events.emit(
                MemoryUsedElsewhere(used_bytes=usage.used_bytes, limit_bytes=limit, tree_bytes=tree_bytes)
            )
            self._reported_elsewhere = True
        elif not self._full_used_bytes:
            self._reported_elsewhere = False

    def _is_nearly_full(self, usage: MemoryUsage) -> bool:
        used, limit = usage.used_bytes, usage.limit_bytes
        reserve = memory_reserve(limit)
        tree_bytes, used_max = self._tree().estimated_bytes, limit - reserve // 2
        if used < limit - reserve - reserve // 4:
            self._full_tree_bytes = self._full_used_bytes = 0
            return False
        if self._guard.closed:
            # The clean-up itself may grow the process, but growth into half of the reserve is never accepted.
            self._full_used_bytes = min(used, used_max)
            if used < limit - reserve or used <= min(self._tolerated_bytes, used_max):
                return False  # A spike has passed.
            return tree_bytes > SHRUNK_FRACTION * self._full_tree_bytes or used > self._full_used_bytes
        if used < limit - reserve:
            self._full_tree_bytes = max(self._full_tree_bytes, tree_bytes)
            return False
        tolerated = self._full_used_bytes + max(limit // MEASUREMENT_STEPS, UNRELATED_BYTES)
        self._tolerated_bytes = tolerated if tree_bytes < self._full_tree_bytes else 0
        if used <= min(self._tolerated_bytes, used_max):
            return False  # The tree is reusing memory that deletes have freed.
        # Resetting the capacity at each refusal would let it drift towards zero, or into the reserve.
        self._full_tree_bytes, self._full_used_bytes = self._full_tree_bytes or tree_bytes, used
        return True


def _shed_requests(usage: MemoryUsage, service: Service, clients: ClientSide) -> None:
    """Disconnect the clients with the most unprocessed input, until executing the rest fits in half of the reserve.

    Requests that arrive together also complete together, so this cannot wait for the process to grow. The largest
    input is always kept, so that a request of any valid size can complete.
    """
    if not usage.limit_bytes:
        return
    reserve = memory_reserve(usage.limit_bytes)
    allowed = max((usage.limit_bytes - reserve // 2 - usage.used_bytes) // REQUEST_COPIES, reserve // SMALL_DIVISOR)
    inboxes = sorted(((size, it) for it in clients.clients() if (size := it.inbox_bytes)), key=lambda it: -it[0])[1:]
    excess = sum(size for size, _ in inboxes) - allowed
    if excess <= 0:
        return
    for size, client in inboxes:
        client.abort("memory is nearly exhausted, and this client is one of many that send large requests")
        excess -= size
        if excess <= 0:
            break
    service.flush()


class ClientShedder:
    """Bounds the sessions, watches and unread replies of a peer once half of the reserve is used.

    A disconnected client's memory is reused rather than returned to the system, so the measurement does not show the
    effect. The bound is therefore on an estimate, and is lowered whenever the process still grows.
    """

    def __init__(self) -> None:
        self._peak_used_bytes = 0
        self._allowed_bytes = sys.maxsize

    def shed(self, usage: MemoryUsage, service: Service, clients: ClientSide) -> None:
        """Disconnect the clients that retain the most memory, and start or stop refusing new sessions."""
        reserve = memory_reserve(usage.limit_bytes)
        small, guard = reserve // SMALL_DIVISOR, service.options.growth
        if not usage.limit_bytes or usage.used_bytes < usage.limit_bytes - reserve // 2:
            self._peak_used_bytes, self._allowed_bytes = 0, sys.maxsize
            guard.refuses_sessions = False
            return
        sessions = len(service.tree.sessions) + (0 if service.local is None else len(service.local))
        guard.refuses_sessions = sessions * SESSION_BYTES > small
        sizes = _retained_bytes(clients.clients(), service.tree)
        total = sum(size for size, _ in sizes)
        if usage.used_bytes > self._peak_used_bytes + small // 2:
            self._peak_used_bytes = usage.used_bytes
            self._allowed_bytes = max(min(self._allowed_bytes, total * 3 // 4), small)
        if total <= self._allowed_bytes:
            return
        for size, client in sorted(sizes, key=lambda it: -it[0]):
            client.abort("memory is nearly exhausted, and this client has the most watches or unread replies")
            total -= size
            if total <= self._allowed_bytes:
                break
        service.flush()


def _retained_bytes(clients: list[ClientState], tree: DataTree) -> list[tuple[int, ClientState]]:
    """Estimate the memory of each client's watches and unread replies.

    The largest outbox is left to ``client_outbox_bytes_cut``: deleting a huge directory begins with listing it.
    """
    largest = max(clients, key=lambda it: it.outbox_bytes, default=None)
    data, child = tree.watches.data, tree.watches.child
    return [
        ((0 if it is largest else it.outbox_bytes) + data.estimated_bytes(it) + child.estimated_bytes(it), it)
        for it in clients
    ]
