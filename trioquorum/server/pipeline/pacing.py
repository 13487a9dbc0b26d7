"""Slows down the writers while a learner cannot send their watch events fast enough (quorum-protocol §17).

A write that notifies thousands of watchers on one learner costs that learner milliseconds, and the other peers
microseconds. If those form a quorum, the learner falls behind without bound. Its clients' pings and lease renewals then
wait behind the backlog, and they lose their locks.

The leader cannot infer this from late acknowledgements, because a frozen or distant learner looks the same, and must
not slow down the ensemble. So a learner that is busy with events says so:

- ``PaceMeter``, on the learner, measures the events per transaction. In a PACE packet it reports the zxid up to which
  the leader may propose, which is ``WINDOW_SLICES`` slices of work ahead of its tree.
- ``WritePacer``, on the leader, holds the writes beyond the lowest such limit, and releases them in round-robin order
  of their sessions.

A held write has no zxid yet, so to the rest of the protocol it is still in transit. Invariants:

- The requests of a session keep their order. Before the leader handles a session's sync, reconnect or end, it takes
  all its held writes (``take_session``). So a lease renewal never waits for the pacer.
- Every wait is bounded. A limit expires after ``PERIOD_S``, so a learner that stops reporting stops delaying writes.
  Each session may also make one write per period beyond the limit, so its client keeps getting replies.
  The pacer has no timer, so an otherwise idle leader notices both only at its next heartbeat.

One queue for all sessions would be simpler, but every write would then wait for the backlog of the fastest writer.
"""

from collections import OrderedDict, deque
from typing import Final

from trioquorum.tree.prep import WriteRequest

PERIOD_S: Final = 1.0
"""The lifetime of a limit, and the interval at which each session may make one write beyond it."""
WINDOW_SLICES: Final = 4
"""The backlog that a learner accepts, in slices of watch events. A slice takes some tens of milliseconds."""
SAMPLES_PER_SLICE: Final = 8
"""Samples are short, because the leader can propose a hundred writes in each millisecond before the first report."""
WINDOW_TXNS_MIN: Final = 2
WINDOW_TXNS_MAX: Final = 10_000
"""If the window would have more transactions, their events are too few to matter, and the learner sets no limit."""
NO_LIMIT: Final = (1 << 63) - 1
"""The zxid with which a learner withdraws its limit."""
HELD_WRITE_BYTES: Final = 512
"""The estimated memory of a held write, without its body."""


class PaceMeter:
    """Computes a learner's limit. ``window`` is the number of transactions that it accepts, or 0 if it has no limit.

    ``measure`` must be called once the count of events reaches ``due_events``, and after each wake-up with a window.
    """

    def __init__(self, slice_events: int) -> None:
        self.window = 0
        self.due_events = 0
        self._slice_events = slice_events
        self._zxid = 0
        self._events = 0
        self._measured_at = -PERIOD_S

    def measure(self, zxid: int, events: int, now: float) -> int | None:
        """Return the limit to report, if one is due. The tree is at ``zxid``, and has triggered ``events`` in total.

        The window shrinks at once. It at most doubles with each report, because a few cheap transactions do not show
        that the held ones are cheap.
        """
        txns, previous = zxid - self._zxid, self.window
        is_recent = now < self._measured_at + PERIOD_S
        if is_recent and (txns <= 0 or (events < self.due_events and 4 * txns < previous)):
            return None
        window = NO_LIMIT
        if events > self._events:
            window = WINDOW_SLICES * self._slice_events * txns // (events - self._events)
        self._zxid, self._events, self._measured_at = zxid, events, now
        self.due_events = events + self._slice_events // SAMPLES_PER_SLICE + 1
        if previous:
            window = min(window, 2 * previous)
        if is_recent and window <= WINDOW_TXNS_MAX:
            self.window = max(window, WINDOW_TXNS_MIN)
            return zxid + self.window
        self.window = 0
        return NO_LIMIT if previous else None


class WritePacer:
    """Holds the writes that the leader may not propose yet. It is needed only while ``is_active`` is set.

    The held writes take at most ``bytes_max`` of memory. Beyond that they are released, whatever the limit.
    ``slowest`` is the learner that has the lowest limit.
    """

    def __init__(self, bytes_max: int) -> None:
        self.is_active = False
        self.slowest = 0
        self._bytes_max = bytes_max
        self._bytes = 0
        self._limits: dict[int, tuple[int, float]] = {}  # by learner: the zxid, and the time at which it expires
        self._limit = NO_LIMIT
        self._held: OrderedDict[int, deque[WriteRequest]] = OrderedDict()
        self._have_written: set[int] = set()  # the sessions that have made their write of this period
        self._period_end = 0.0

    def set_limit(self, sid: int, zxid: int, now: float) -> None:
        """Record that learner ``sid`` accepts proposals up to ``zxid``."""
        self._limits[sid] = (zxid, now + PERIOD_S)
        self.advance(now)

    def advance(self, now: float) -> None:
        """Remove the expired limits, and begin a new period if one is due."""
        self._limits = {sid: it for sid, it in self._limits.items() if now < it[1] and it[0] != NO_LIMIT}
        self._limit, self.slowest = min([(it[0], sid) for sid, it in self._limits.items()], default=(NO_LIMIT, 0))
        self.is_active = bool(self._limits or self._held)
        if now >= self._period_end:
            self._period_end = now + PERIOD_S
            self._have_written.clear()

    def hold(self, request: WriteRequest, last_proposed: int) -> bool:
        """Hold a write if it must wait, and return whether it was held."""
        session = request.session
        queue = self._held.get(session)
        if queue is None:
            if not self._held and last_proposed < self._limit:
                return False
            if session not in self._have_written:
                self._have_written.add(session)
                return False
            queue = self._held[session] = deque()
        queue.append(request)
        self._bytes += _estimate_bytes(request)
        return True

    def take_next(self, last_proposed: int) -> WriteRequest | None:
        """Remove and return a held write that may be proposed now, if there is one."""
        if not self._held:
            return None
        session = next(iter(self._held))  # Sessions move to the end as they write, so this one has waited longest.
        if last_proposed >= self._limit and session in self._have_written and self._bytes <= self._bytes_max:
            return None
        self._have_written.add(session)
        queue = self._held.pop(session)
        request = queue.popleft()
        self._bytes -= _estimate_bytes(request)
        if queue:
            self._held[session] = queue
        return request

    def take_session(self, session: int) -> list[WriteRequest]:
        """Remove and return all held writes of a session, in their order."""
        requests = list(self._held.pop(session)) if session in self._held else []
        self._bytes -= sum([_estimate_bytes(request) for request in requests])
        return requests


def _estimate_bytes(request: WriteRequest) -> int:
    return HELD_WRITE_BYTES + len(request.body)
