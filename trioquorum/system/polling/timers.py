"""Timers that share wake-ups, which are the main cost of an idle process.

A task that waits for something inside the process sleeps until it is notified. Only external state, such as memory and
free space, is sampled. Those tasks use ``sleep_aligned``, so that one wake-up serves all of them.
"""

import math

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
