"""Logs the logins that use a second password, so that an operator finds the callers that still have the old one."""

import re
from typing import Final

import trio

from trioquorum.events import Events, LogRateLimiter, SecondPasswordUsed

LINES_PER_HOST_MAX: Final = 5
"""Events per minute for one user and host. Several programs may share a host, a proxy or the relay of ``cluster``."""

LINES_MAX: Final = 100
"""Events per minute for all users and hosts together."""


class SecondPasswordLog:
    """Emits ``SecondPasswordUsed`` at a bounded rate. A host that logs in often does not hide the other hosts."""

    def __init__(self, events: Events | None) -> None:
        self._events = events or Events()
        self._rate_limiter = LogRateLimiter(trio.current_time, lines_max=LINES_MAX)
        self._suppressed = 0

    def record(self, user: str, address: str) -> None:
        """Record that the caller at ``address`` has authenticated as ``user`` with the second password."""
        host = re.sub(r":\d+$", "", address)
        if any(self._rate_limiter.is_due(user, host, line) for line in range(LINES_PER_HOST_MAX)):
            self._events.emit(SecondPasswordUsed(user=user, address=address, suppressed=self._suppressed))
            self._suppressed = 0
        else:
            self._suppressed += 1
