"""The timeout of one connection attempt: short for a server that may be dead, and long if servers are merely slow."""

import math
from collections import Counter
from typing import Final

SHORT_ATTEMPT_S: Final = 0.8
"""With the timeout for closing a TLS stream, a dead server costs at most one second."""

SHORT_ATTEMPTS_IN_A_ROW: Final = 2
HANDSHAKE_MARGIN: Final = 2


class AttemptTimeouts:
    """Shortens connection attempts, because a dead machine does not refuse them and a holder's lease is running.

    A slow link or an overloaded port looks the same at first. So an attempt is not shortened once most servers have
    timed out, and neither is every third attempt of a server. After a slow handshake, attempts get twice its duration.
    """

    def __init__(self) -> None:
        self.short_s = SHORT_ATTEMPT_S
        """The time within which a healthy server is expected to answer."""
        self._timeouts: Counter[int] = Counter()  # since the last handshake, by position in the server list

    def limit_s(self, index: int, servers: int) -> float:
        """Return the timeout for the server at ``index`` in the list, or infinity if only the usual timeout applies."""
        most_are_slow = 2 * len(self._timeouts) > servers
        is_long_turn = self._timeouts[index] % (SHORT_ATTEMPTS_IN_A_ROW + 1) == SHORT_ATTEMPTS_IN_A_ROW
        return math.inf if servers == 1 or most_are_slow or is_long_turn else self.short_s

    def record_timeout(self, index: int) -> None:
        """Record that an attempt of the server at ``index`` has timed out."""
        self._timeouts[index] += 1

    def record_handshake(self, duration_s: float) -> None:
        """Record that an attempt has established the session after ``duration_s``."""
        self.short_s = max(SHORT_ATTEMPT_S, HANDSHAKE_MARGIN * duration_s)
        self._timeouts.clear()
