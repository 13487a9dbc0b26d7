"""Detects that another server serves under a second leader and a different server list (quorum-protocol §19). Pure.

Two lists whose quorums do not intersect can have a leader each. Nothing shows which list the operator intends, so the
conflict is only reported. One vote is not enough evidence: while a list changes, a deposed leader and its followers
remain in their roles until they time out. The same two terms must therefore be seen again after that timeout.
"""

import math
from typing import Final, NamedTuple

from trioquorum.errors import ConfigError
from trioquorum.events import SecondLeader
from trioquorum.wire.election import Notification
from trioquorum.zab.reconfig import parse_config

TWO_LEADERS: Final = "two leaders accept writes under different server lists"
"""The start of the problem in a server's ``conf`` response, by which ``trioquorum status`` recognizes it."""


class _Conflict(NamedTuple):
    """A run of votes of one sender that show the same second leader during the local term ``own_epoch``."""

    report: SecondLeader
    own_epoch: int
    first_at: float
    last_at: float


class SecondLeaderDetector:
    """Confirms a conflict that lasts ``confirm_s``, and forgets one that no vote has shown for ``forget_s``."""

    def __init__(self, confirm_s: float, forget_s: float) -> None:
        self.probe_at = math.inf
        """The time at which the caller should request new votes, and then reset this attribute."""
        self._confirm_s = confirm_s
        self._forget_s = forget_s
        self._conflicts: dict[int, _Conflict] = {}

    def on_notification(self, now: float, sender: int, note: Notification, own: Notification) -> SecondLeader | None:
        """Compare ``note`` with this peer's ``own`` vote, and return the conflict if it is confirmed."""
        self._conflicts = {sid: each for sid, each in self._conflicts.items() if self._is_current(each, now, own)}
        conflict = self._conflicts.pop(sender, None)
        if (report := _compare_votes(sender, note, own)) is None:
            return None
        if conflict is None or conflict.report != report:
            conflict = _Conflict(report, own.peer_epoch, now, now)
            self.probe_at = now + self._confirm_s
        self._conflicts[sender] = conflict = conflict._replace(last_at=now)
        return report if self._is_confirmed(conflict) else None

    def forget(self, sid: int) -> None:
        """Discard the votes of ``sid``, whose link has closed."""
        self._conflicts.pop(sid, None)

    def find_confirmed(self, now: float, own: Notification) -> SecondLeader | None:
        """Return a confirmed conflict with this peer's ``own`` vote, if there is one."""
        confirmed = filter(self._is_confirmed, self._conflicts.values())
        return next((each.report for each in confirmed if self._is_current(each, now, own)), None)

    def _is_confirmed(self, conflict: _Conflict) -> bool:
        return conflict.last_at >= conflict.first_at + self._confirm_s

    def _is_current(self, conflict: _Conflict, now: float, own: Notification) -> bool:
        return _is_established(own) and own.peer_epoch == conflict.own_epoch and now < conflict.last_at + self._forget_s


def _is_established(note: Notification) -> bool:
    return note.connectivity is not None and note.connectivity.established


def _compare_votes(sender: int, note: Notification, own: Notification) -> SecondLeader | None:
    """Return a report if the two votes show different established leaders under lists with different quorums."""
    if note.leader == own.leader or not (_is_established(note) and _is_established(own)):
        return None
    try:
        theirs, ours = parse_config(note.config or ""), parse_config(own.config or "")
    except ConfigError:
        return None
    if theirs.has_same_quorums(ours):
        return None
    reason = (
        f"server {sender} has leader {note.leader} and the voters {sorted(theirs.voters)}, "
        f"but this server has leader {own.leader} and the voters {sorted(ours.voters)}"
    )
    return SecondLeader(leader=note.leader, epoch=note.peer_epoch, reason=reason)
