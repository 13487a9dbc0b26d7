"""Client-side counters of a peer (ZooKeeper's ``ServerStats``), and rate-limited warnings about requests.

They outlive roles.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec

from trioquorum.events import Events, LogRateLimiter, QuotaExceeded, RequestTooLarge
from trioquorum.server.metrics.certificates import CertificateReport
from trioquorum.server.metrics.collector import Summary
from trioquorum.tree.quotas import Excess
from trioquorum.wire.outcomes import Verdict

OPS_MASK: Final = 127
"""Masking an opcode with these bits gives a unique list index."""

RECENT_MAX: Final = 1000
"""The number of recent latency samples used for quantiles."""

ACK_SAMPLE_INTERVAL_S: Final = 0.1
ACK_SAMPLE_TIMEOUT_S: Final = 10.0
"""How long a latency sample waits for a follower's ACK before a new sample starts."""

_OUTCOMES: Final = ("recovered", "resent", "unknown")
_COUNTED_AS: Final[dict[int, str]] = {Verdict.EXECUTED: "recovered", Verdict.NEVER_EXECUTED: "resent"}

_PRESERVED: Final = ("ops", "recent_reads", "recent_updates", "unreached", "slow_links", "standstill_ms") + (
    "describe_problems",
    "describe_warnings",
    "certificates",
    "memory_used_bytes",
    "memory_limit_bytes",
    "memory_nearly_full",
)


class Traffic(msgspec.Struct):
    """Packet counts and latencies (in milliseconds) of one connection or a group of connections.

    ``updates`` measures writes from arrival to reply, and ``reads`` measures reads that were queued after a write.
    Reads answered immediately are only counted, in ``at_once``.
    """

    received: int = 0
    sent: int = 0
    at_once: int = 0
    updates: Summary = msgspec.field(default_factory=Summary)
    reads: Summary = msgspec.field(default_factory=Summary)

    def add(self, other: "Traffic") -> None:
        """Add the counts and latencies of ``other``."""
        self.received += other.received
        self.sent += other.sent
        self.at_once += other.at_once
        self.updates.merge(other.updates)
        self.reads.merge(other.reads)

    @property
    def latency(self) -> Summary:
        """The latency of all answered requests; immediate reads count as 0 ms."""
        found = Summary(count=self.at_once)
        found.merge(self.updates)
        found.merge(self.reads)
        return found

    @property
    def read_latency(self) -> Summary:
        """The latency of all reads; immediate reads count as 0 ms."""
        found = Summary(count=self.at_once)
        found.merge(self.reads)
        return found


class AckTimes(msgspec.Struct):
    """ACK latency per follower id, sampled from one batch of proposals at a time.

    ``awaited`` are the followers that have not yet acknowledged the batch ending at ``zxid``. The next sample starts at
    ``due`` or later.
    """

    by_peer: dict[int, Summary] = msgspec.field(default_factory=dict)
    awaited: set[int] = msgspec.field(default_factory=set)
    zxid: int = 0
    since: float = 0.0
    due: float = 0.0

    def begin(self, zxid: int, now: float, followers: Iterable[int]) -> None:
        """Start timing the batch ending at ``zxid``, which is being sent now."""
        self.zxid, self.since, self.due = zxid, now, now + ACK_SAMPLE_TIMEOUT_S
        self.awaited = set(followers)

    def acked(self, peer: int, zxid: int, clock: Callable[[], float]) -> None:
        """Record an ACK up to ``zxid`` from a follower in ``awaited``."""
        if zxid < self.zxid:
            return
        self.by_peer.setdefault(peer, Summary()).add((clock() - self.since) * 1000)
        self.awaited.remove(peer)
        if not self.awaited:
            self.due = self.since + ACK_SAMPLE_INTERVAL_S


class ServerStats(msgspec.Struct):
    """Server counters since the last reset. ``gone`` is the traffic of closed connections.

    ``ops`` counts client requests by opcode, and ``quorum_acks`` is the time from proposal to quorum in milliseconds.
    """

    gone: Traffic = msgspec.field(default_factory=Traffic)
    ops: list[int] = msgspec.field(default_factory=lambda: [0] * (OPS_MASK + 1))
    recent_reads: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=RECENT_MAX))
    recent_updates: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=RECENT_MAX))
    recent_quorum_acks: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=RECENT_MAX))
    quorum_acks: Summary = msgspec.field(default_factory=Summary)
    acks: AckTimes = msgspec.field(default_factory=AckTimes)
    in_flight: deque[tuple[int, float]] = msgspec.field(default_factory=deque)
    bytes_received: int = 0
    connections_refused: int = 0
    connections_dropped: int = 0
    connections_kept: int = 0
    connections_not_kept: int = 0
    sessionless_dropped: int = 0
    session_requests: int = 0
    session_renewals: int = 0
    revalidations: int = 0
    frames_refused: int = 0
    handshakes_failed: int = 0
    writes_refused: int = 0
    large_requests_rejected: int = 0
    stale_requests: int = 0
    stale_requests_dropped: int = 0
    throttled_ops: int = 0
    throttle_waits: int = 0
    snapshots_rate_limited: int = 0
    snapshot_errors: int = 0
    restores_rate_limited: int = 0
    restore_errors: int = 0
    proposals: int = 0
    commits: int = 0
    learner_proposals: int = 0
    learner_commits: int = 0
    interrupted_writes: dict[str, int] = msgspec.field(default_factory=lambda: dict.fromkeys(_OUTCOMES, 0))
    """The writes of broken connections that clients have asked about, by the outcome that this server reported."""
    unreached: tuple[int, ...] = ()
    """Voters that did not respond to this peer's last connectivity probe."""
    describe_problems: Callable[[], Iterable[str]] = tuple
    """Returns the blocked ports and other latent problems of this peer, one line each.

    ``QuorumPeer`` sets it to ``ProblemMonitor.describe``.
    """
    describe_warnings: Callable[[], Iterable[str]] = tuple
    """Returns this peer's failures to lead or follow, and a disagreement of its clock, one line each."""
    certificates: CertificateReport | None = None
    """The findings about this server's certificates; ``None`` without TLS."""
    standstill_ms: int = 0
    """The duration of recurring pauses of this process; 0 if there are none."""
    memory_used_bytes: int = 0
    memory_limit_bytes: int = 0
    """The limit that applies to ``memory_used_bytes``; 0 if there is none."""
    memory_nearly_full: bool = False
    proposal_bytes_last: int = -1
    proposal_bytes_min: int = -1
    proposal_bytes_max: int = -1
    slow_links: dict[int, int] = {}
    """Voters that responded slowly to the last connectivity probe, with their round-trip times in milliseconds."""

    def count_outcome(self, verdict: int) -> None:
        """Count the ``Verdict`` on an interrupted write."""
        self.interrupted_writes[_COUNTED_AS.get(verdict, "unknown")] += 1

    def proposed(self, sizes: Sequence[int], last_zxid: int, now: float, followers: Collection[int]) -> None:
        """Count one batch of proposals with the given sizes in bytes."""
        if followers and now >= self.acks.due:
            self.acks.begin(last_zxid, now, followers)
        self.in_flight.append((last_zxid, now))
        self.proposals += len(sizes)
        self.proposal_bytes_last = sizes[-1]
        ordered = sorted(sizes)  # One call is cheaper than ``min`` and ``max``.
        if ordered[-1] > self.proposal_bytes_max:
            self.proposal_bytes_max = ordered[-1]
        if not 0 <= self.proposal_bytes_min <= ordered[0]:
            self.proposal_bytes_min = ordered[0]

    def committed(self, count: int, zxid: int, now: float) -> None:
        """Count ``count`` commits up to ``zxid``, and record their quorum latency."""
        self.commits += count
        while self.in_flight and self.in_flight[0][0] <= zxid:
            took_ms = (now - self.in_flight.popleft()[1]) * 1000
            self.quorum_acks.add(took_ms)
            self.recent_quorum_acks.append(took_ms)

    def begin_term(self) -> None:
        """Discard the in-flight samples of an earlier leadership term."""
        self.in_flight.clear()
        self.acks = AckTimes()

    def reset(self) -> None:
        """Reset the counters (``srst``). The ``_PRESERVED`` fields keep their identity, as services reference them."""
        fresh = ServerStats()
        for name in self.__struct_fields__:
            if name not in _PRESERVED:
                setattr(self, name, getattr(fresh, name))
        self.ops[:] = fresh.ops
        self.recent_reads.clear()
        self.recent_updates.clear()


def total(traffics: Iterable[Traffic]) -> Traffic:
    """Return the sum of ``traffics``."""
    found = Traffic()
    for traffic in traffics:
        found.add(traffic)
    return found


# Rate-limited log events for exceeded quotas (client-protocol §15)


class QuotaReporter:
    """Logs exceeded quotas, at most once a minute for each quota and kind of limit."""

    def __init__(self, events: Events, clock: Callable[[], float]) -> None:
        self._events = events
        self._rate_limiter = LogRateLimiter(clock)

    def __call__(self, excess: Excess, *, refused: bool) -> None:
        """Log that a write exceeds a quota, unless rate-limited."""
        if not self._rate_limiter.is_due(excess.path, excess.kind, refused):
            return
        self._events.emit(
            QuotaExceeded(
                path=excess.path,
                kind=excess.kind,
                hard=excess.hard,
                limit=excess.limit,
                found=excess.found,
                refused=refused,
            )
        )


# Rate-limited log events for oversized requests


class SizeReporter:
    """Logs requests rejected for their size, at most once a minute."""

    def __init__(self, events: Events, clock: Callable[[], float]) -> None:
        self._events = events
        self._rate_limiter = LogRateLimiter(clock)

    def __call__(self, session: int, what: str, limit_bytes: int) -> None:
        """Log that a request of ``session`` exceeds a size limit, unless rate-limited."""
        if self._rate_limiter.is_due():
            self._events.emit(RequestTooLarge(session=session, what=what, limit_bytes=limit_bytes))
