"""The check that lets a leader refuse writes that grow the tree; ``peer/memory_monitor.py`` decides when."""

import sys
from collections.abc import Callable
from typing import Final

from trioquorum.errors import Code, RequestFailed

NODE_BYTES: Final = 200
"""The approximate memory of a znode, besides its path and data."""


class GrowthGuard:
    """Admits growth of the tree up to ``allowance_bytes``, then calls ``on_exhausted`` to renew that or to close it.

    By default it admits everything. ``on_refused`` is called for every refused write.
    """

    def __init__(self) -> None:
        self.allowance_bytes = sys.maxsize >> 2
        self.closed = False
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
