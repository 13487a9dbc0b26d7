"""Decides whether the promises of a quorum were all in force at one moment (quorum-protocol §7.1, rule C). Pure.

A voter that loses its disk forgets its promise, and can rejoin the old leader. A prospective leader that still counted
that promise could be established without the writes that the old leader commits meanwhile.

An empty voter joins only a leader that a quorum of other voters follows (§5.2). No older leader has such a quorum after
a moment at which the promises of a quorum were all in force. So the prospective leader needs evidence of one such
moment: it pings the voters after all their promises have arrived, and each answers on the link on which it promised.

``EpochAgreement`` (``zab/handshake.py``) owns one ``Promises`` for each term.

Simpler rules fail. An open link proves nothing, because a machine can die silently. An expiry time would have to be
shorter than a restart. A ping just before serving is too late, because currentEpoch alone wins the next election.
"""

import math
from collections.abc import Callable


class Promises:
    """The promises that one prospective leader has received from other voters.

    Time is measured as the number of promises that have arrived. A ping is identified by the time at which it is sent.
    """

    def __init__(self, my_id: int) -> None:
        self._my_id = my_id
        self._now = 0
        self._in_force: dict[int, tuple[int, float]] = {}  # the first and last time at which each is known to hold
        self._reconnected: set[int] = set()

    def record(self, sid: int, *, can_confirm: bool) -> None:
        """Record the promise of ``sid``. A server that cannot confirm it, such as ZooKeeper's, is trusted."""
        self._now += 1
        self._in_force[sid] = (self._now, 0 if can_confirm else math.inf)
        self._reconnected.discard(sid)

    def record_connection(self, sid: int) -> None:
        """Record that ``sid`` has opened a new link, on which it cannot confirm an earlier promise.

        It may have lost its disk meanwhile, and have promised the same epoch to another leader.
        """
        if sid in self._in_force:
            self._reconnected.add(sid)

    def ping_for(self, sid: int) -> int | None:
        """Return the ping to send to ``sid``, or None if its answer would add no evidence."""
        is_useful = sid in self._in_force and sid not in self._reconnected and self._in_force[sid][1] < self._now
        return self._now if is_useful else None

    def confirm(self, sid: int, ping: int) -> None:
        """Record that ``sid`` has answered ``ping``."""
        first, last = self._in_force[sid]
        self._in_force[sid] = (first, max(last, ping))

    def overlap(self, is_quorum: Callable[[set[int]], bool]) -> bool:
        """Return True if the promises of a quorum, including the leader's own, were all in force at one moment.

        The leader promises first, so its promise overlaps with any single other one. A quorum of two needs no ping.
        """
        spans = self._in_force.items()
        groups = [{sid for sid, (first, last) in spans if first <= at <= last} for _, (at, _) in spans]
        groups += [set(), *({sid} for sid in self._in_force)]
        return any(is_quorum(group | {self._my_id}) for group in groups)
