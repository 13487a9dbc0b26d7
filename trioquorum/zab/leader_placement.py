"""Decides when another voter would clearly be a faster leader than the current one (quorum-protocol §22).

A leader can be degraded without failing: its links are slow, its process pauses repeatedly (swapping, a noisy
neighbour), or every fsync is slow. No timeout ends such a term, and all clients wait for one machine.

A peer's *delay* is the sum of its round-trip time to a quorum, the length of its process pauses, and its fsync time. If
the leader's delay stays at or above ``delay_limit``, it queries its followers for theirs, and hands over only to one
whose delay is shorter by ``IMPROVEMENT_FACTOR``. Handing over whenever the leader is slow would be simpler, but across
continents or on one overloaded host the next leader would be no better, and leadership would rotate forever.

A single pause does not predict another, so stalls count against a leader only when they recur (``Stalls``). Against a
candidate every recent stall counts, so that in doubt the leader stays.

A leader may also be slow because of the leader's own workload. So each recent handover multiplies the time that leaders
wait before they query by the same factor. ``peer/health.py`` measures, and ``peer/slow_leader.py`` queries.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

from trioquorum.zab.quorum import QuorumConfig

IMPROVEMENT_FACTOR: Final = 4
SLOW_TICKS: Final = 2
"""Consecutive ticks for which a leader must be slow before it queries followers, without a recent handover."""

DELAY_LIMIT_S_MAX: Final = 0.5

STALLS: Final = 3
STALLED_FRACTION: Final = 0.1
"""Stalls count as recurring if the last ``STALLS`` of them took this fraction of the time that they span."""

RECENT_S: Final = 60.0


def delay_limit(tick_s: float) -> float:
    """Return the delay in seconds from which a peer counts as slow: half a tick, at most half a second."""
    return min(tick_s / 2, DELAY_LIMIT_S_MAX)


def time_to_quorum(config: QuorumConfig, my_id: int, times: Mapping[int, float]) -> float | None:
    """Return the time until enough peers reply to form a quorum with ``my_id``, or ``None`` if too few reply."""
    reached = {my_id}
    if config.contains_quorum(reached):
        return 0.0
    for sid, time in sorted(times.items(), key=lambda item: item[1]):
        reached.add(sid)
        if config.contains_quorum(reached):
            return time
    return None


class Stalls:
    """The most recent process pauses or slow fsyncs. All times are seconds on one clock."""

    def __init__(self) -> None:
        self._last: deque[tuple[float, float]] = deque(maxlen=STALLS)  # (end time, duration)

    def add(self, now: float, length: float) -> None:
        """Record a stall of ``length`` seconds that ended at ``now``."""
        self._last.append((now, length))

    def clear(self) -> None:
        """Forget all recorded stalls."""
        self._last.clear()

    def recurring(self, now: float) -> float:
        """Return the shortest stall if stalls recur and the next one is not overdue, otherwise 0."""
        if len(self._last) < STALLS:
            return 0.0
        lengths = [length for _, length in self._last]
        first_began, last_ended = self._last[0][0] - lengths[0], self._last[-1][0]
        span = last_ended - first_began
        return min(lengths) if sum(lengths) >= STALLED_FRACTION * span and now - last_ended <= span else 0.0

    def longest(self, now: float) -> float:
        """Return the longest recent stall, recurring or not, or 0 if there was none."""
        return max((length for ended, length in self._last if now - ended <= RECENT_S), default=0.0)


class SlowTickCounter:
    """Counts the consecutive ticks in which a leader is slow; ``tick`` and all delays are seconds."""

    def __init__(self, tick: float) -> None:
        self._limit = delay_limit(tick)
        self._ticks = 0

    def record(self, delay: float | None, handovers: int = 0) -> bool:
        """Record the leader's delay for one tick, and return whether it is time to query the followers.

        ``handovers`` is the number of recent handovers.
        """
        self._ticks = self._ticks + 1 if delay is not None and delay >= self._limit else 0
        ticks_needed: int = SLOW_TICKS * IMPROVEMENT_FACTOR**handovers
        return self._ticks >= ticks_needed


def faster_voters(own: float, others: Mapping[int, float]) -> set[int]:
    """Return the voters whose delay is shorter than the leader's by ``IMPROVEMENT_FACTOR``."""
    return {sid for sid, delay in others.items() if IMPROVEMENT_FACTOR * delay <= own}


def better_leader(own: float, others: Mapping[int, float]) -> int | None:
    """Return the voter with the shortest delay, if that is much shorter than the leader's."""
    return min(faster_voters(own, others), key=lambda sid: (others[sid], -sid), default=None)
