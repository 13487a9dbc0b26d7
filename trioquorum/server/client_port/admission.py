"""State shared by all client ports of a peer: connection and session limits (client-protocol §18), and counters.

``Admission`` counts connections, in total and per address, and logs refusals at a bounded rate. ``ConnectionThrottle``
limits how fast sessions are opened. ``ClientSide`` bundles them with the other dependencies of connections and
four-letter words; a peer has one, and it outlives the roles.
"""

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from trioquorum.config import ServerConfig
from trioquorum.events import ClientFrameRefused, ClientRefused, ClientsRefused, Events, LogRateLimiter
from trioquorum.limits import Limits, Throttles
from trioquorum.server.metrics.collector import Metrics
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.service import Service
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_writer import DiskSpaceMonitor
from trioquorum.transport import Address
from trioquorum.zab.quorum import QuorumConfig


class ConnectionThrottle:
    """Limits the rate of session requests, by the ``connect_`` settings of ``Throttles``.

    Each admitted request adds its cost to ``deficit``, the tokens missing from a bucket, and time pays that back.
    Requests are also refused at random, with a ``refusal_probability`` that rises while the bucket is empty.
    """

    def __init__(self, rules: Throttles, rng: random.Random, now_ms: int) -> None:
        self._rules = rules
        self._rng = rng
        self._unit = self.cost(renewal=False, local=False)  # The settings count global sessions.
        self._capacity = rules.connect_tokens * self._unit
        self._refilled_ms = self._reviewed_ms = now_ms
        self.deficit = 0
        self.refusal_probability = 0.0

    def cost(self, *, renewal: bool, local: bool) -> int:
        """Return the token cost of a session request: a renewal, a new local session or a new global session."""
        rules = self._rules
        weight = rules.connect_weight_renew if renewal else 0 if local else rules.connect_weight_global
        return max(weight, rules.connect_weight_local) if rules.connect_weights else 1

    def try_admit(self, cost: int, now_ms: int) -> bool:
        """Return whether a request is admitted, and charge its ``cost`` if so."""
        if not self._capacity:
            return True
        self._advance_to(now_ms)
        is_unlucky = self._rules.connect_freeze_time_ms >= 0 and self._rng.random() < self.refusal_probability
        is_admitted = not is_unlucky and self.deficit + cost <= self._capacity
        self.deficit += cost if is_admitted else 0
        return is_admitted

    def _advance_to(self, now_ms: int) -> None:
        """Apply the refill and the review of the probability, each if its period has passed."""
        rules = self._rules
        if (elapsed_ms := now_ms - self._refilled_ms) > rules.connect_fill_time_ms:
            earned = elapsed_ms * rules.connect_fill_count * self._unit // rules.connect_fill_time_ms
            self.deficit, self._refilled_ms = max(self.deficit - earned, 0), now_ms
        if 0 <= rules.connect_freeze_time_ms < now_ms - self._reviewed_ms:
            is_calm = self.deficit <= round(self._capacity * rules.connect_decrease_ratio)
            relief = rules.connect_drop_decrease if is_calm else 0.0
            step = rules.connect_drop_increase if self.deficit == self._capacity else -relief
            self.refusal_probability, self._reviewed_ms = min(max(self.refusal_probability + step, 0.0), 1.0), now_ms


# Rate-limited logging of refused and disconnected clients.

REFUSALS_LOGGED_MAX: Final = 20
"""Maximum number of refusals logged per minute."""


class RefusalLog:
    """Logs refused clients: at most one event a minute per client and reason, and ``REFUSALS_LOGGED_MAX`` in total."""

    def __init__(self, events: Events, clock: Callable[[], float]) -> None:
        self._events = events
        self._rate_limiter = LogRateLimiter(clock, lines_max=REFUSALS_LOGGED_MAX)

    def report(self, address: str, reason: str, ip: str = "") -> None:
        """Log a refusal unless it is rate-limited. Clients with the same ``ip`` count as one client."""
        if self._rate_limiter.is_due(ip or address, reason):
            self._events.emit(ClientsRefused(address=address, reason=reason, untold=self._rate_limiter.suppressed))


class Admission:
    """Enforces the total and per-address connection limits across all client ports of a peer."""

    def __init__(
        self,
        limits: Limits,
        stats: ServerStats,
        events: Events,
        throttle: ConnectionThrottle,
        clock: Callable[[], float],
    ) -> None:
        self._limits = limits
        self._stats = stats
        self._events = events
        self._per_ip: Counter[str] = Counter()
        self.connections = 0
        self.throttle = throttle
        self._refusals = RefusalLog(events, clock)
        self._frame_rate_limiter = LogRateLimiter(clock, lines_max=REFUSALS_LOGGED_MAX)
        # Health checks and port scans have their own limit, so that they cannot hide an oversized request.
        self._protocol_rate_limiter = LogRateLimiter(clock, lines_max=REFUSALS_LOGGED_MAX)

    def admit(self, address: str, ip: str) -> bool:
        """Count a new connection, or return false if it exceeds a limit. Call ``release`` when an admitted one closes.

        A connection without an ``ip`` is subject to the total limit only.
        """
        total, per_ip = self._limits.connections_max, self._limits.connections_per_ip_max
        if total and self.connections >= total:
            self.report_refused(address, f"too many connections: connections_max (maxCnxns) is {total}")
            return False
        if ip and per_ip and self._per_ip[ip] >= per_ip:
            reason = f"too many connections from one address: connections_per_ip_max (maxClientCnxns) is {per_ip}"
            self.report_refused(address, reason, ip)
            return False
        self.connections += 1
        if ip:
            self._per_ip[ip] += 1
        return True

    def report_refused(self, address: str, reason: str, ip: str = "") -> None:
        """Count and log a rejected connection."""
        self._stats.connections_refused += 1
        self.log_disconnect(address, reason, ip)

    def log_disconnect(self, address: str, reason: str, ip: str = "") -> None:
        """Log why this server is closing a client's connection."""
        self._events.emit(ClientRefused(address=address, reason=reason))
        self._refusals.report(address, reason, ip)

    def log_refused_frame(self, event: ClientFrameRefused, ip: str) -> None:
        """Log an invalid frame length, unless it is rate-limited. Clients with the same ``ip`` count as one client."""
        rate_limiter = self._protocol_rate_limiter if event.protocol else self._frame_rate_limiter
        if rate_limiter.is_due(ip or event.address, event.protocol):
            self._events.emit(event)

    def release(self, ip: str) -> None:
        """Stop counting an admitted connection that has closed."""
        self.connections -= 1
        if ip:
            self._per_ip[ip] -= 1
            if not self._per_ip[ip]:
                del self._per_ip[ip]


# Per-peer state shared by all client ports and connections.

_TRACE_MASK: Final = 306


class ClientSide(msgspec.Struct, kw_only=True):
    """Admission control, counters and limits of a peer's client ports, and the state that four-letter words report.

    ``membership`` and ``client_addresses`` return the current values. ``folders`` are the snapshot and log directories,
    ``disk_space`` monitors their free space, and ``connections`` holds the connection table of each open port.
    ``clock`` returns monotonic seconds, ``wall_ms`` wall-clock time. ``service`` is the current role's service, even if
    it admits no clients.
    """

    admission: Admission
    stats: ServerStats
    metrics: Metrics
    limits: Limits
    events: Events
    config: ServerConfig
    membership: Callable[[], QuorumConfig]
    client_addresses: Callable[[], Sequence[Address]]
    folders: tuple[Disk, Disk]
    disk_space: DiskSpaceMonitor
    clock: Callable[[], float]
    wall_ms: Callable[[], int]
    trace_mask: int = _TRACE_MASK
    connections: list[Mapping[Any, ClientState]] = []
    service: Service | None = None
    worker_pids: Collection[int] = ()
    """The process ids of the I/O workers, whose memory counts towards the peer's limit."""
    admin_port: dict[str, str] = {}
    """The fields by which ``conf`` and ``envi`` advertise the admin port, if there is one."""

    def remove_table(self, table: Mapping[Any, ClientState]) -> None:
        """Unregister the connection table of a closed port. All empty tables are equal, so this compares identities."""
        self.connections = [each for each in self.connections if each is not table]

    def clients(self) -> list[ClientState]:
        """Return all open connections."""
        return [client for table in self.connections for client in table.values()]

    def connected(self) -> Iterator[ClientState]:
        """Iterate over the connections, skipping those that close during the iteration."""
        for table in list(self.connections):
            for key in list(table):
                client = table.get(key)
                if client is not None:
                    yield client
