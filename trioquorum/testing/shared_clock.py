"""The clock of a test ensemble whose peers run in threads of one process.

The threads compete for the GIL with each other and with the test's clients, so on a busy machine one peer can fall
behind by more than the heartbeat timeout. The others would drop it, and the test would fail with a connection loss that
it did not cause. This clock follows real time, but waits until every peer has caught up with its work, so that a peer
times out only if the test has paused it or cut it off.
"""

import math
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from trioquorum.system.trio_thread import Main

BUSY_TURNS_MAX: Final = 200
"""A loop that is never idle lets the clock advance after this many turns, so that timeouts still work under load."""


class SharedClock(trio.abc.Clock):
    """A clock for several Trio runs, at most ``lead_s`` ahead of the time when each member was last idle. Thread-safe.

    ``monotonic`` returns real time in seconds.
    """

    def __init__(self, lead_s: float, monotonic: Callable[[], float]) -> None:
        self._lead_s = lead_s
        self._monotonic = monotonic
        self._lock = threading.RLock()
        self._limits: dict[str, float] = {}
        self._limit = math.inf
        self._waited_s = 0.0

    def start_clock(self) -> None:
        """``trio.abc.Clock.start_clock``; the clock is already running."""

    def current_time(self) -> float:
        """``trio.abc.Clock.current_time``."""
        with self._lock:
            now = self._monotonic() - self._waited_s
            self._waited_s += max(0.0, now - self._limit)
            return min(now, self._limit)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """``trio.abc.Clock.deadline_to_sleep_time``; if the clock waits meanwhile, Trio sleeps again."""
        return deadline - self.current_time()

    async def run_member(  # noqa: ASYNC128 - main calls started
        self, name: str, main: Main[object], *, task_status: trio.TaskStatus[object]
    ) -> None:
        """Run ``main``, and meanwhile keep the clock from running ahead of the calling Trio run."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_when_idle, name, name="shared clock")
            await main(task_status=task_status)
            nursery.cancel_scope.cancel(reason="the member has ended")

    async def _report_when_idle(self, name: str) -> None:
        watcher = _IdleWatcher(partial(self.report_idle, name))
        trio.lowlevel.add_instrument(watcher)
        try:
            while True:
                await trio.sleep(self._lead_s / 2)  # An idle loop has to wake up in order to report.
        finally:
            trio.lowlevel.remove_instrument(watcher)
            self.release(name)

    def report_idle(self, name: str) -> None:
        """Record that member ``name`` has caught up with its work, so that the clock may advance by ``lead_s``."""
        self._set_lead(name, self._lead_s)

    def release(self, name: str) -> None:
        """Stop waiting for member ``name`` until its next report."""
        self._set_lead(name, math.inf)

    def _set_lead(self, name: str, lead_s: float) -> None:
        with self._lock:
            self._limits[name] = self.current_time() + lead_s
            self._limit = min(self._limits.values())


class _IdleWatcher(trio.abc.Instrument):
    """Calls ``report`` whenever the loop has no runnable task, and every ``BUSY_TURNS_MAX`` turns otherwise."""

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._busy_turns = 0

    def before_io_wait(self, timeout: float) -> None:
        self._busy_turns += 1
        if timeout > 0 or self._busy_turns >= BUSY_TURNS_MAX:
            self._busy_turns = 0
            self._report()
