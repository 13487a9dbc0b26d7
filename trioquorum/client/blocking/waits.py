"""Ends a blocking call that waits for other clients, once the block around the call has lost its handle.

The thread could otherwise never check its handle, and would stall a handover. Two kinds of wait may continue until one
session timeout after the loss, because work relies on them to save its progress: a wait for a lock, and a wait whose
own timeout expires by then. A call that need not wait is unaffected.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import trio

from trioquorum.client.leases.loss import Hold
from trioquorum.client.leases.record import Scope


class WaitGuard:
    """The ``client.waits.WAIT_GUARD`` of the current task, which runs one call in ``scope`` under ``holds``."""

    def __init__(self, scope: trio.CancelScope, holds: Sequence[tuple[Scope, Any, Hold]]) -> None:
        self._scope = scope
        self._holds = [(block, hold) for block, _, hold in holds if not block.is_bare]
        self._task = trio.lowlevel.current_task()

    @contextmanager
    def __call__(self, is_for_lock: bool) -> Iterator[None]:
        """Cancel the call if a handle is lost before or during the wait in this block."""
        if trio.lowlevel.current_task() is not self._task:  # A background task inherits the guard with its context.
            yield
            return
        deadline = trio.current_effective_deadline()

        def limit_wait() -> None:
            for hold in self._find_lost():
                limit = trio.current_time() + hold.lost_at + hold.lease.timeout_s - hold.lease.clock()
                self._scope.deadline = min(self._scope.deadline, limit)
                if not is_for_lock and deadline > limit:
                    self._scope.cancel()

        with ExitStack() as stack:
            for _, hold in self._holds:
                hold.listeners.append(limit_wait)
                stack.callback(hold.listeners.remove, limit_wait)
            limit_wait()
            try:
                yield
            finally:
                for hold in self._find_lost() if self._scope.cancel_called else ():
                    hold.report_loss()  # The call raises the loss.
                self._scope.deadline = math.inf

    def _find_lost(self) -> list[Hold]:
        return [hold for block, hold in self._holds if block.is_active and hold.reason]
