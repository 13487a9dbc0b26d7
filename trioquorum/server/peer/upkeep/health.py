"""Detects recurring process pauses and slow fsyncs on the local machine (compare ZooKeeper's JvmPauseMonitor).

A process cannot see that it was paused or swapped out, only that a timer fired late. So one task sleeps ``POLL_S`` at a
time for the lifetime of the peer. A busy event loop also delays timers, but that work would move with the leadership,
so only time in which the loop used no CPU counts. The rest of the delay is reported as ``busy_lag_s``.

The same task checks the log's last fsync. One fast fsync shows that the disk is healthy.

None of this runs on the request path. ``zab/leader_placement.py`` decides when stalls count, and
``peer/leader/monitor.py`` acts on them in a leader. A follower reports them when asked whether it could lead.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.events import Events, StandsStill
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.system.polling.timers import aligned_deadline
from trioquorum.zab.leader_placement import Stalls, delay_limit

POLL_S: Final = 0.5
IDLE_POLL_S: Final = 1.0
"""The interval of a peer that does not lead, has no writes or recent pause, and uses under ``IDLE_CPU_FRACTION``."""
IDLE_CPU_FRACTION: Final = 0.02
BUSY_POLLS: Final = 10
"""The number of recent polls that ``busy_lag_s`` covers."""


class Health:
    """Tracks the process ``pauses`` and ``slow_flushes`` of one peer; ``cpu_s`` returns the event loop's CPU time."""

    def __init__(
        self, log: LogQueue, stats: ServerStats, events: Events, tick_s: float, cpu_s: Callable[[], float]
    ) -> None:
        self.pauses = Stalls()
        self.slow_flushes = Stalls()
        self._log = log
        self._stats = stats
        self._events = events
        self._limit_s = delay_limit(tick_s)
        self._cpu_s = cpu_s
        self._busy_lags: deque[float] = deque(maxlen=BUSY_POLLS)
        self.leads = False
        """Set while this peer leads. It then polls faster even if idle: a pause can look one interval shorter."""

    @property
    def busy_lag_s(self) -> float:
        """The longest recent delay of a timer that the event loop's own computation can explain."""
        return max(self._busy_lags, default=0.0)

    async def watch(self) -> None:
        """Measure pauses and fsync times until cancelled."""
        period_s = POLL_S
        while True:
            began, cpu_s, flushed = trio.current_time(), self._cpu_s(), self._log.last_flushed
            due = aligned_deadline(period_s)
            await trio.sleep_until(due)
            now, used_s = trio.current_time(), self._cpu_s() - cpu_s
            self._record_pause(now, now - max(due, began + used_s))
            self._busy_lags.append(max(0.0, min(now - due, used_s)))
            if self._log.last_flushed != flushed:
                self._record_flush(now, self._log.flushes.last / 1000)
            busy = self._log.last_flushed != flushed or used_s > IDLE_CPU_FRACTION * period_s
            period_s = POLL_S if self.leads or busy or self.pauses.longest(now) else IDLE_POLL_S

    def _record_pause(self, now: float, lost_s: float) -> None:
        if lost_s >= self._limit_s:
            self.pauses.add(now, lost_s)
        pause_ms = round(1000 * self.pauses.recurring(now))
        if pause_ms and not self._stats.standstill_ms:
            self._events.emit(StandsStill(duration_ms=pause_ms))
        self._stats.standstill_ms = pause_ms

    def _record_flush(self, now: float, flush_s: float) -> None:
        if flush_s >= self._limit_s:
            self.slow_flushes.add(now, flush_s)
        else:
            self.slow_flushes.clear()
