"""The timer of ``founding_wait_ms``, which limits how long empty voters wait for the others (``zab/founding.py``)."""

from collections.abc import Callable

import trio

from trioquorum.config import ServerConfig
from trioquorum.events import Events, FoundingWaitLimited


class FoundingWait:
    """One process's wait of ``founding_wait_ms``. It spans terms, because each term ends after initLimit."""

    def __init__(self, config: ServerConfig, events: Events, wall_ms: Callable[[], int]) -> None:
        self._config = config
        self._events = events
        self._wall_ms = wall_ms
        self.duration_ms = -1 if config.founding_wait_ms is None else config.founding_wait_ms
        self._began: tuple[float, int] | None = None  # on Trio's clock and on the wall clock
        self._has_advised = False

    def poll(self) -> bool:
        """Return True if the wait is over. The first call starts it."""
        now = trio.current_time()
        self._began = self._began or (now, self._wall_ms())
        return self.duration_ms >= 0 and now >= self._began[0] + self.duration_ms / 1000

    @property
    def ends_at_ms(self) -> int | None:
        """The Unix time at which the wait ends, or None if it has no limit or has not begun."""
        return None if self.duration_ms < 0 or self._began is None else self._began[1] + self.duration_ms

    def advise_on_limit(self) -> None:
        """Advise removing a limit on the wait from the configuration file, once. Call when the ensemble is serving."""
        if self.duration_ms >= 0 and self._config.membership_source is not None and not self._has_advised:
            self._has_advised = True
            self._events.emit(FoundingWaitLimited(wait_ms=self.duration_ms))
