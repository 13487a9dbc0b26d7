"""When another voter would clearly serve better than the present leader (quorum-protocol §22).

A leader can be sick without failing: its links are slow, it stands still again and again (paused, swapping, a noisy
neighbour), or every flush of its disk takes long. No timeout ends such a term, and all clients wait for one machine.

A peer's *delay* is what these add up to: the time until a quorum answers it, the length of its standstills, and the
time of a flush. If the leader's delay reaches ``delay_limit`` and stays there, it asks its followers for theirs, and
gives way only to one whose delay is ``MUCH`` shorter. To give way whenever it is slow would be simpler, and wrong:
between continents, or on one overloaded host, the next leader would be no better, and leadership would go round for
ever.

A single pause says nothing about the next minute, so stalls count for a leader only when they recur (``Stalls``). For a
candidate every recent one counts: in doubt the leader stays.

A leader may also be slow because of the work that comes with leadership. So each recent handover makes all leaders wait
``MUCH`` longer before they ask. ``peer/health.py`` measures, and ``peer/slow_leader.py`` asks.
"""

from collections import deque
from collections.abc import Mapping
from typing import Final

from trioquorum.zab.quorum import QuorumConfig

MUCH: Final = 4
SLOW_TICKS: Final = 2
"""For this many ticks in a row a leader is slow before it asks anybody, if there was no recent handover."""

DELAY_LIMIT_S_MAX: Final = 0.5

STALLS: Final = 3
STALLED_SHARE: Final = 0.1
"""Stalls recur if the last ``STALLS`` took this share of the time from the first to the last."""

RECENT_S: Final = 60.0


def delay_limit(tick_s: float) -> float:
    """From how many seconds on a peer is slow: half a tick, and half a second at most."""
    return min(tick_s / 2, DELAY_LIMIT_S_MAX)


def time_to_quorum(config: QuorumConfig, my_id: int, times: Mapping[int, float]) -> float | None:
    """When those that answer after ``times`` are a quorum with ``my_id``; ``None``: they are none."""
    reached = {my_id}
    for sid, time in sorted(times.items(), key=lambda item: item[1]):
        reached.add(sid)
        if config.contains_quorum(reached):
            return time
    return None


class Stalls:
    """The last times that a process stood still, or that a flush was slow. All times are seconds of one clock."""

    def __init__(self) -> None:
        self._last: deque[tuple[float, float]] = deque(maxlen=STALLS)  # when each ended, and its length

    def add(self, now: float, length: float) -> None:
        """One of this length has just ended."""
        self._last.append((now, length))

    def clear(self) -> None:
        """Their cause is gone."""
        self._last.clear()

    def recurring(self, now: float) -> float:
        """The shortest of them if they recur, and the next one is not overdue; else 0."""
        if len(self._last) < STALLS:
            return 0.0
        lengths = [length for _, length in self._last]
        first_began, last_ended = self._last[0][0] - lengths[0], self._last[-1][0]
        span = last_ended - first_began
        return min(lengths) if sum(lengths) >= STALLED_SHARE * span and now - last_ended <= span else 0.0

    def longest(self, now: float) -> float:
        """The longest recent one, recurring or not; 0 if there was none."""
        return max((length for ended, length in self._last if now - ended <= RECENT_S), default=0.0)


class Slowness:
    """Whether a leader has been slow for long enough; ``tick`` and all delays are seconds."""

    def __init__(self, tick: float) -> None:
        self._limit = delay_limit(tick)
        self._ticks = 0

    def lasts(self, delay: float | None, handovers: int = 0) -> bool:
        """Whether to ask the followers; called every tick with the leader's own delay.

        ``handovers`` are the recent ones.
        """
        self._ticks = self._ticks + 1 if delay is not None and delay >= self._limit else 0
        patience: int = SLOW_TICKS * MUCH**handovers
        return self._ticks >= patience


def much_quicker(own: float, others: Mapping[int, float]) -> set[int]:
    """The voters whose delay is much shorter than this leader's."""
    return {sid for sid, delay in others.items() if MUCH * delay <= own}


def better_leader(own: float, others: Mapping[int, float]) -> int | None:
    """The voter with the shortest delay, if that is much shorter than this leader's."""
    return min(much_quicker(own, others), key=lambda sid: (others[sid], -sid), default=None)
