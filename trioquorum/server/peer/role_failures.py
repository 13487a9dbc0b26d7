"""Tells the operator why this peer's roles end before it serves, in the log and in ``trioquorum status``.

Only a leader listens on its quorum port, so a blocked port shows only when a term fails (quorum-protocol §5.4). A
crashed peer causes the same failures, so they are warnings, and never make a serving ensemble unhealthy.

The winner logs ``term_failed``, and its voters ``leader_unreachable``, once until they serve. ``trioquorum status``
shows both, and keeps the winner's warning, with its date, until that server leads or restarts.
"""

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from trioquorum.events import Event, Events, LeaderUnreachable, SyncFailed, TermFailed
from trioquorum.system.net.ip_addresses import is_ip
from trioquorum.transport import Address

SYNC_FAILURES_MIN: Final = 3
"""The number of failed synchronizations with one peer that is reported. Leader changes can cause fewer."""


class RoleFailureReporter:
    """Logs each kind of failure once per peer and episode. An episode ends when this peer serves."""

    def __init__(self, events: Events, wall_ms: Callable[[], int], my_id: int) -> None:
        self._events = events
        self._wall_ms = wall_ms
        self._my_id = my_id
        self._lines: dict[tuple[type[Event], int], str] = {}  # the failures of this episode, by kind and peer
        self._sync_failures = Counter[int]()
        self._note = ""  # the last failed term, until this peer leads

    def report_failed_term(self, address: str, reason: str) -> None:
        """Report that this peer, whose quorum port is at ``address``, failed as a winner or history source."""
        self._report(TermFailed(address=address, reason=reason), self._my_id, f"cannot lead: {reason}")
        now = datetime.fromtimestamp(self._wall_ms() / 1000, UTC)
        self._note = f"failed to lead at {now:%Y-%m-%d %H:%M:%S} UTC, and has not led since: {reason}"

    def report_unreachable(self, leader: int, address: Address, reason: str) -> None:
        """Report that ``leader`` did not reply at the ``address`` that this peer dialled."""
        line = f"no reply from the quorum port of peer {leader} at {address}; "
        line += f"{_advise_on_dns(address)}check firewalls, proxies and its disk"
        self._report(LeaderUnreachable(leader=leader, address=str(address), reason=reason), leader, line)

    def record_failed_sync(self, leader: int, address: str, reason: str) -> None:
        """Count a failed synchronization with ``leader``, and report it if it keeps happening."""
        self._sync_failures[leader] += 1
        if (attempts := self._sync_failures[leader]) >= SYNC_FAILURES_MIN:
            line = f"failed {attempts} times to synchronize with peer {leader} at {address}: {reason}"
            self._report(SyncFailed(leader=leader, address=address, attempts=attempts, reason=reason), leader, line)

    def _report(self, event: Event, peer: int, line: str) -> None:
        if (type(event), peer) not in self._lines:
            self._events.emit(event)
        self._lines[type(event), peer] = line

    def end_episode(self, *, leads: bool) -> None:
        """Record that this peer serves. Only leading shows that its own quorum port is reachable."""
        self._lines.clear()
        self._sync_failures.clear()
        if leads:
            self._note = ""

    def describe(self) -> list[str]:
        """Return a line for each failure of this episode, and a dated note about an earlier failed term."""
        lines = list(self._lines.values())
        if self._note and (TermFailed, self._my_id) not in self._lines:
            lines.append(self._note)
        return lines


def advise_on_blocked_port(address: Address | None) -> str:
    """Return the advice for a peer whose quorum port at ``address`` received no connection."""
    return f"{_advise_on_dns(address)}check firewalls, proxies and the other servers' configuration files"


def _advise_on_dns(address: Address | None) -> str:
    """Return the first step of the advice if ``address`` has host names. A new server's name often resolves late."""
    names = [place.host for place in address.places if not is_ip(place.host)] if address else []
    return f"check that DNS resolves {' and '.join(names)} on every server, then " if names else ""
