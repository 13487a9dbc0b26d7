"""The timeout of an election, which doubles until there is a result."""

from typing import Final

RESET_MS_MAX: Final = 6400
"""The longest timeout after a backoff reset, so that a voter in a crash loop does not disable resets."""

ROUND_MS_MIN: Final = 1000
"""A strict voter begins another round only when its timeout has grown to this, which exceeds any usual round trip.

Votes that are still in flight may complete the round at other voters. These would then follow a peer that has moved on
and never leads, and the next election could end in the same way.
"""


class ResendBackoff:
    """Exponential backoff from ``min_ms`` to ``max_ms``. ``wait_ms`` is the current timeout."""

    def __init__(self, min_ms: int, max_ms: int) -> None:
        self._min_ms = min_ms
        self._max_ms = max_ms
        self.wait_ms = min_ms
        self._reset_ms: dict[int, int] = {}  # voter → the timeout after its next backoff reset in this election
        self._looking: set[int] = set()  # voters whose LOOKING votes arrived since the last timeout
        self._previous_looking: set[int] = set()  # the same for the previous timeout interval

    def restart(self) -> None:
        """Return to the shortest timeout, for a new election."""
        self.wait_ms = self._min_ms
        self._reset_ms.clear()

    def expire(self) -> bool:
        """Double the timeout after it has expired, and return whether a strict voter may abandon its round."""
        self.wait_ms = min(2 * self.wait_ms, self._max_ms)
        self._previous_looking, self._looking = self._looking, set()
        return self.wait_ms >= min(ROUND_MS_MIN, self._max_ms)

    def voter_looking(self, sid: int, *, may_reset: bool) -> bool:
        """Record a LOOKING vote, and return whether it reset the backoff: a new voter may complete a quorum.

        Only the timer starts strict mode or another round, so a long backoff would delay the result. A distant voter
        seems new again and again while rounds are too short for it, so each of its resets gives twice the timeout.
        """
        is_new = sid not in self._looking and sid not in self._previous_looking
        self._looking.add(sid)
        reset_ms = self._reset_ms.get(sid, self._min_ms)
        if not is_new or self.wait_ms <= reset_ms or not may_reset:
            return False
        self.wait_ms = reset_ms
        self._reset_ms[sid] = max(reset_ms, min(2 * reset_ms, RESET_MS_MAX))
        return True
