"""The timeout of one connection attempt: short for a server that may be dead, and long if servers are merely slow."""

from collections import Counter
from typing import Final

SHORT_ATTEMPT_S: Final = 0.8
"""With the timeout for closing a TLS stream, a dead server costs at most one second."""

PROBE_DELAY_S: Final = 0.6
PROBE_MARGIN: Final = 3
"""An attempt gets at least this multiple of the time in which another server has answered a probe."""

SHORT_ATTEMPTS_IN_A_ROW: Final = 2
HANDSHAKE_MARGIN: Final = 2


class AttemptTimeouts:
    """Shortens connection attempts, because a dead machine does not refuse them and a holder's lease is running.

    A slow link or an overloaded port looks the same, and abandoning the attempt would waste its progress. So it is
    shortened only if another server, a *witness*, answers a probe much faster.

    A slow leader delays handshakes but not probes. So an attempt is not shortened once most servers have timed out,
    and neither is every third attempt of a server. After a slow handshake, attempts get twice its duration.
    """

    def __init__(self) -> None:
        self._short_s = SHORT_ATTEMPT_S
        self._timeouts: Counter[int] = Counter()  # since the last handshake, by position in the server list

    def choose_witnesses(self, index: int, servers: int) -> list[int]:
        """Return the servers to probe if an attempt of the one at ``index`` is late: enough to include a live one."""
        most_are_slow = 2 * len(self._timeouts) > servers
        is_long_turn = self._timeouts[index] % (SHORT_ATTEMPTS_IN_A_ROW + 1) == SHORT_ATTEMPTS_IN_A_ROW
        if most_are_slow or is_long_turn:
            return []
        return [(index + 1 + offset) % servers for offset in range(servers // 2)]

    def limit_s(self, answer_s: float) -> float:
        """Return how long to wait for a healthy server, if a probe or a handshake has just taken ``answer_s``."""
        return max(self._short_s, PROBE_MARGIN * answer_s)

    def record_timeout(self, index: int) -> None:
        """Record that an attempt of the server at ``index`` has timed out."""
        self._timeouts[index] += 1

    def record_handshake(self, duration_s: float) -> None:
        """Record that an attempt has established the session after ``duration_s``."""
        self._short_s = max(SHORT_ATTEMPT_S, HANDSHAKE_MARGIN * duration_s)
        self._timeouts.clear()
