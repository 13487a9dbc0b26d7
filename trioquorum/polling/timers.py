"""Timers that share wake-ups, which are the main cost of an idle process.

A task that waits for something inside the process sleeps until it is notified. Only external state, such as memory and
free space, is sampled. Those tasks use ``sleep_aligned``, so that one wake-up serves all of them.
"""

import math
from collections.abc import Callable

import trio


def aligned_deadline(period_s: float) -> float:
    """Return the next multiple of ``period_s`` on Trio's clock, which is the same for all tasks."""
    if period_s == math.inf:
        return period_s
    # The margin keeps a rounding error from yielding the deadline that has just passed.
    return (math.floor(trio.current_time() / period_s + 1e-3) + 1) * period_s


async def sleep_aligned(period_s: float) -> None:
    """Sleep until the next multiple of ``period_s``. That may be very soon, so this is no timeout."""
    await trio.sleep_until(aligned_deadline(period_s))


class SharedTimer:
    """Lets tasks wait for conditions that one periodic task evaluates, instead of running a timer each."""

    def __init__(self) -> None:
        self._conditions: dict[trio.Event, Callable[[], object]] = {}

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for the next ``fire`` at which ``condition`` is true."""
        met = trio.Event()
        self._conditions[met] = condition
        try:
            await met.wait()
        finally:
            del self._conditions[met]

    def fire(self) -> None:
        """Wake the tasks whose conditions are true."""
        for met, condition in self._conditions.items():
            if not met.is_set() and condition():
                met.set()
