"""The clock of a session: it counts the time that the machine is suspended, because the servers' clocks do too.

Event loops use a monotonic clock, which stops during a suspend on Linux and macOS. Every validity check, such as that
of a lease, therefore reads ``SessionClock.now``. Only timers use the loop's clock. A loop that runs on virtual time, as
in tests and simulations, provides both.
"""

import math
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import anyio

from trioquorum.system.introspection.loops import is_freezegun_active, loop_clock

RESUME_POLL_S: Final = 0.5
"""The longest sleep of a task that must notice a resume, which no timer reports."""

FROZEN_PROBE_S: Final = 0.05
"""A running clock advances within this time, even with the coarse resolution of Windows."""


def _select_elapsed_clock() -> Callable[[], float]:
    """Return a clock that counts suspend. It is a ``partial``, so that freezegun does not replace it."""
    if not hasattr(time, "clock_gettime"):
        return partial(time.monotonic)  # On Windows it counts suspend.
    # On macOS, CLOCK_MONOTONIC counts suspend, and time.monotonic does not.
    return partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


elapsed_s: Final = _select_elapsed_clock()
"""Real seconds since an arbitrary moment, including suspend."""


class SessionClock:
    """The time of the running event loop's sessions. ``now`` may be called from any thread."""

    def __init__(self) -> None:
        self._loop_time, self._is_real = loop_clock()
        self.now: Callable[[], float] = elapsed_s if self._is_real else self._loop_time
        self.poll_s = RESUME_POLL_S if self._is_real else math.inf
        """The longest sleep after which a task still notices a resume promptly."""
        self.require_running()

    def to_deadline(self, when: float) -> float:
        """Convert a time of this clock to a deadline for anyio."""
        return when - self.now() + anyio.current_time() if self._is_real else when

    def require_running(self) -> None:
        """Raise RuntimeError if freezegun has stopped the event loop's clock, so that no timeout would expire."""
        if not self._is_real or not is_freezegun_active():
            return
        before, until = anyio.current_time(), elapsed_s() + FROZEN_PROBE_S
        while anyio.current_time() == before:
            if elapsed_s() >= until:
                raise RuntimeError(
                    "freezegun has stopped the event loop's clock, so the client could neither time out nor send "
                    "heartbeats; use freeze_time(..., real_asyncio=True), time-machine, or the blocking client"
                )
