"""The wait of empty servers for the members that may have data, and its reports (quorum-protocol §21.1).

Empty servers cannot tell a new ensemble from one whose data is on an absent server. So they found an ensemble only
together with every voter, unless the operator has limited the wait with ``founding_wait_ms``. A newcomer who starts two
of three servers meets this wait first, so every waiting server names the missing ones and the setting that ends it.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import trio

from trioquorum.config import ServerConfig
from trioquorum.events import Events, FoundingWaitLimited, VotersWithoutData

BOOTSTRAP_WAIT_S_MAX: Final = 2.0
"""Empty or restored servers always wait one tick, at most this long, for all members to show their data and lists."""

_DATE_MS_MAX: Final = 32_000_000_000_000
"""The latest time that a message shows, in the year 2984. Some platforms cannot format a later one."""

_TOML_LINE: Final = "`founding_wait_ms = 0` in the table `[ensemble]` of peers.toml"
_ZOO_CFG_LINE: Final = (
    "`trioquorum.founding_wait_ms=0` in zoo.cfg (for the container image, `ZOO_FOUNDING_WAIT_MS=0`; for the Helm "
    r"chart, `--set 'settings.trioquorum\.founding_wait_ms=0'`)"
)
_ARGUMENT: Final = "`founding_wait_ms` set to 0 in their `settings`"

_OBSERVER_REMEDY: Final = (
    "check whether they can reach this server. If they log history_kept, they have the last copy of the data: save it "
    "with `trioquorum backup --data-dir`, and restore that backup. To start without any data, empty their directories"
)


class FoundingWait:
    """One process's wait of ``founding_wait_ms``. It spans terms, because each term ends after initLimit."""

    def __init__(self, config: ServerConfig, events: Events, wall_ms: Callable[[], int]) -> None:
        self._config = config
        self._events = events
        self._wall_ms = wall_ms
        self._duration_ms = -1 if config.founding_wait_ms is None else config.founding_wait_ms
        self._began: tuple[float, int] | None = None  # on Trio's clock and on the wall clock
        self._has_advised = False

    def poll(self) -> bool:
        """Return True if the wait is over. The first call starts it."""
        now = trio.current_time()
        self._began = self._began or (now, self._wall_ms())
        return self._duration_ms >= 0 and now >= self._began[0] + self._duration_ms / 1000

    def describe(self, empty: tuple[int, ...], missing: tuple[int, ...]) -> VotersWithoutData:
        """Return the report that the ``empty`` voters are waiting for the ``missing`` members."""
        reason = f"voters {list(empty)} are empty, and {list(missing)} have not joined but may have data"
        remedy = (
            "start the missing servers, and check the network and DNS in both directions. Only if none of them has "
            f"ever had data, you can instead restart the running servers with {self._name_setting()}, and remove that "
            "once they serve"
        )
        return VotersWithoutData(
            empty=empty, missing=missing, reason=f"{reason}; {self._describe_end()}", remedy=remedy
        )

    def _name_setting(self) -> str:
        source = self._config.membership_source
        if source is None:
            return _ARGUMENT
        return _TOML_LINE if source.is_toml else _ZOO_CFG_LINE

    def _describe_end(self) -> str:
        """Describe the wait by its end and not by the time left, because ``status`` repeats the last report."""
        if self._duration_ms < 0 or self._began is None:
            return "a new ensemble first starts with all of them, and this wait has no time limit"
        end = datetime.fromtimestamp(min(self._began[1] + self._duration_ms, _DATE_MS_MAX) / 1000, UTC)
        return (
            f"after a wait of {self._duration_ms / 1000:g} s (founding_wait_ms), an empty ensemble starts without them "
            f"at about {end:%Y-%m-%d %H:%M:%S} UTC"
        )

    def advise_on_limit(self) -> None:
        """Advise removing a limit on the wait from the configuration file, once. Call when the ensemble is serving."""
        if self._duration_ms >= 0 and self._config.membership_source is not None and not self._has_advised:
            self._has_advised = True
            self._events.emit(FoundingWaitLimited(wait_ms=self._duration_ms))


def describe_observer_wait(empty: tuple[int, ...], missing: tuple[int, ...]) -> VotersWithoutData:
    """Return the report that the ``empty`` voters are waiting only for ``missing`` observers, which are running."""
    reason = f"voters {list(empty)} are empty, and the running observers {list(missing)} have not joined them"
    return VotersWithoutData(empty=empty, missing=missing, reason=reason, remedy=_OBSERVER_REMEDY)
