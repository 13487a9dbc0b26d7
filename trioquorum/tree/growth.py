"""The check that lets a leader refuse writes that grow the tree; ``peer/upkeep/memory_monitor.py`` decides when."""

import math
import sys
from collections.abc import Callable
from typing import Final

from trioquorum.errors import Code, RequestFailed

NODE_BYTES: Final = 200
"""The approximate memory of a znode, besides its path and data."""
ACL_ENTRY_BYTES: Final = 250
WATCH_BYTES: Final = 200
SESSION_BYTES: Final = 600
"""The approximate memory of an ACL entry besides its id, of a watch besides its path, and of a session."""


class GrowthGuard:
    """Admits growth of the tree up to ``allowance_bytes``, then calls ``on_exhausted`` to renew that or to close it.

    By default it admits everything. ``on_refused`` is called for every refused write.

    Watches, sessions and unread replies also grow the process, on every peer. So a service calls ``on_check_due`` in
    its first wake-up after the time ``check_due``, and grants no new sessions while ``refuses_sessions`` is set.
    """

    def __init__(self) -> None:
        self.allowance_bytes = sys.maxsize >> 2
        self.closed = False
        self.refuses_sessions = False
        self.check_due = math.inf
        self.on_check_due: Callable[[], None] | None = None
        self.on_exhausted: Callable[[], None] | None = None
        self.on_refused: Callable[[], None] | None = None

    def admit(self, size: int) -> None:
        """Account for a write that adds ``size`` bytes to the tree.

        Raises:
            RequestFailed: SYSTEMERROR, because memory is nearly exhausted.
        """
        self.allowance_bytes -= size
        if self.allowance_bytes >= 0:
            return
        if not self.closed and self.on_exhausted is not None:
            self.on_exhausted()
        if self.closed:
            if self.on_refused is not None:
                self.on_refused()
            raise RequestFailed(Code.SYSTEMERROR)
