"""Leadership handover: how a leader chooses its successor, and the moment to pass leadership on without an election.

First, while writes continue, every follower is queried for its last logged zxid. A peer that does not support the
query stays silent and is never chosen. Then the leader stops proposing. Once everything is committed and in the
successor's log, the successor is announced to all, after the last commit. It is therefore as up to date as any other
peer, and discovery, synchronisation and their order on disk are as for every new leader; only the election is
skipped.

``peer/leader/handover.py`` sends the queries and packets, and ends the role.
"""

from collections.abc import Collection

from trioquorum.wire.zxid import zxid_counter
from trioquorum.zab.leader import Leader


class Handover:
    """One handover attempt. ``wanted`` is the required successor, if any; ``leaves`` means this leader will not follow.

    ``machine`` is the leader's state machine. Once ``resign`` was called, the leader's role must end whatever the
    outcome.
    """

    def __init__(self, machine: Leader, *, wanted: int | None = None, leaves: bool = False) -> None:
        self._machine = machine
        self._wanted = wanted
        self._leaving = leaves
        self._reported_zxids: dict[int, int] = {}

    def answers(self, held: dict[int, int]) -> None:
        """Set the candidates: a map from each follower that replied to its last logged zxid."""
        self._reported_zxids = held

    def successor(self, avoid: Collection[int] = (), failed: Collection[int] = ()) -> int | None:
        """Return the candidate with the longest log, or ``None`` if there is none or no quorum would follow it.

        A candidate in ``avoid`` is chosen only if there is no other. Among the rest, those to which a handover has
        ``failed`` come last.
        """
        machine = self._machine
        config = machine.config
        counted = self._reported_zxids.keys() if self._leaving else {machine.my_id, *self._reported_zxids}
        if machine.last_seen is not config or not config.contains_quorum(counted):
            return None
        able = [sid for sid in self._reported_zxids if config.can_lead(sid)]
        able = [sid for sid in able if self._wanted in (None, sid)]
        return max(
            able, key=lambda sid: (sid not in avoid, sid not in failed, self._logged_zxid(sid), sid), default=None
        )

    def keeps_quorum(self) -> bool:
        """Return True if this leader and the followers that replied form a quorum."""
        machine = self._machine
        return machine.last_seen is machine.config and machine.config.contains_quorum(
            {machine.my_id, *self._reported_zxids}
        )

    def resign(self) -> None:
        """Stop accepting proposals."""
        self._machine.accepts_proposals = False

    def complete(self, successor: int, last_proposed: int) -> bool:
        """Return True if everything up to ``last_proposed`` is committed and in the successor's log."""
        if not self.settled(last_proposed):
            return False
        # Without a proposal in this epoch, every follower already received the whole history when it synchronised.
        return not zxid_counter(last_proposed) or self._logged_zxid(successor) >= last_proposed

    def settled(self, last_proposed: int) -> bool:
        """Return True if everything up to ``last_proposed`` is committed."""
        return not self._machine.outstanding and self._machine.last_proposed == last_proposed

    def _logged_zxid(self, sid: int) -> int:
        return max(self._reported_zxids[sid], self._machine.acked(sid))
