"""Marks the points at which a recipe waits for other clients, so that the blocking client can end such a wait.

A lost async block is cancelled wherever it waits. A thread is not, and its calls keep working during a handover, so
that it can save its progress. A wait for other clients has no bound, however, and would stall the handover.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Final

WAIT_GUARD: Final[ContextVar[Callable[[bool], AbstractContextManager[None]] | None]] = ContextVar(
    "trioquorum.client.wait_guard", default=None
)
"""Set by the blocking client in the task of a call. It receives the ``is_for_lock`` of each wait."""


def waiting_for_others(*, is_for_lock: bool = False) -> AbstractContextManager[None]:
    """Return the block around a wait that only another client can end, for example by releasing a lock."""
    guard = WAIT_GUARD.get()
    return nullcontext() if guard is None else guard(is_for_lock)
