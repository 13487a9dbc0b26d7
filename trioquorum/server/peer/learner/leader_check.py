"""Refuses a leader whose history does not descend from this learner's (quorum-protocol §21).

Whatever was committed when this server last served is part of every later leader's history. A leader without it began
with empty disks, was restored, or belongs to another ensemble. ZooKeeper's servers follow it and lose their znodes.

``zab/standing.py`` has the rules. ``Following`` creates a ``LeaderCheck`` for each term, and asks it at three points:
for the position to report in ACKEPOCH, at LEADERINFO, and before a TRUNC or SNAP discards anything.
"""

from itertools import islice
from typing import Final, NoReturn

from msgspec.structs import replace

from trioquorum.errors import RoleEnded
from trioquorum.events import DataUntrusted, HistoryKept, RepairBlocked
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.obstacles import DAMAGED_REMEDY, REPORT_AFTER_S
from trioquorum.server.storage.advice import Remedy
from trioquorum.server.storage.provenance import founded_ms
from trioquorum.tree.node import mtime_of
from trioquorum.wire.txn import decode_txn
from trioquorum.zab.losses import Loss, LossKind
from trioquorum.zab.retry_policy import RoleOutcome
from trioquorum.zab.standing import LeaderInfo, is_foreign, knowledge, may_follow, vouches_for
from trioquorum.zab.votes import Vote

REPORT_AFTER_S_MAX: Final = 60.0
"""A leader of an old epoch counts as rolled back after this time at the latest, because ``initLimit`` may be hours."""

SAMPLED_NODES: Final = 1000

_WAIT_REMEDY: Final = (
    "wait up to a minute: a replaced leader steps down by itself, and other advice follows if it stays"
)


class LeaderCheck:
    """One term's check of the leader that ``vote`` has elected. ``info`` is that leader's LEADERINFO, once checked."""

    def __init__(self, context: PeerContext, vote: Vote, outcome: RoleOutcome) -> None:
        self._context = context
        self._vote = vote
        self._outcome = outcome
        self.info = LeaderInfo(0, vote.zxid)
        self._abstains = False  # this peer has asked the leader not to count it
        self._is_outranked = False  # the leader's vote is at least as good as this peer's

    def choose_position(self) -> tuple[int, int]:
        """Return the currentEpoch and the last zxid for this peer's ACKEPOCH.

        Epoch −1 asks the leader not to count this peer, and zxid −1 asks for a snapshot.
        """
        context, vote = self._context, self._vote
        standing, lists = context.history_guard.standing, (*context.members.written_under, context.members.last_seen)
        has_oracle = context.oracle is not None
        is_needed = not has_oracle and not any(each.contains_quorum(each.voters - {vote.leader}) for each in lists)
        self._abstains = not vouches_for(standing, vote.peer_epoch, vote.zxid, in_every_quorum=is_needed)
        self._is_outranked = knowledge(vote.peer_epoch, vote.zxid) >= knowledge(standing.epoch, standing.vote_zxid)
        if not self._abstains:
            return standing.epoch, standing.joinable_zxid
        return -1, standing.joinable_zxid if standing.damaged_up_to is None else -1

    def check_leader(self, info: LeaderInfo) -> None:
        """Check the leader's LEADERINFO.

        Raises:
            RoleEnded: the leader lacks transactions that are committed here.
        """
        context, leader = self._context, self._vote.leader
        db, guard = context.db, context.history_guard
        self.info = info
        guard.forget_own_gap()
        predates = not db.origin.cluster_id and 0 < self._last_write_ms() < founded_ms(info.cluster_id)
        objection = may_follow(guard.standing, info, predates=predates)
        is_other_ensemble = is_foreign(db.origin.cluster_id, info.cluster_id, predates=predates)
        if self._abstains and not (guard.complete or is_other_ensemble):
            blocked = self._describe_blocked_repair()
            context.obstacles.report(blocked, RepairBlocked)
            if objection is not None and db.damaged_up_to is not None:
                raise RoleEnded(blocked.reason)
        if objection is None:
            return
        if objection.may_be_replaced:
            self._refuse_old_epoch(objection.reason)
        if objection.keeps_data:
            self._refuse(objection.reason)
        db.completeness.lose(Loss(LossKind.OTHER_ENSEMBLE, objection.reason))
        remedy = Remedy.KEEP_OTHERS_RUNNING.text(leader=leader)
        context.events.emit(DataUntrusted(reason=objection.reason, remedy=remedy))
        raise RoleEnded(f"leader {leader} belongs to another ensemble, whose data this empty server will copy")

    def check_truncation(self, zxid: int) -> None:
        """Check a TRUNC or SNAP to ``zxid``.

        Raises:
            RoleEnded: it would discard committed transactions.
        """
        if zxid < self._context.history_guard.standing.protected_zxid:
            self._refuse(f"its history ends at {zxid:#x}")

    def _last_write_ms(self) -> int:
        db = self._context.db
        if records := db.committed_log.records():
            return decode_txn(records[-1][1]).header.time_ms
        return max(map(mtime_of, islice(db.tree.nodes.values(), SAMPLED_NODES)))

    def _describe_blocked_repair(self) -> RepairBlocked:
        db, leader = self._context.db, self._vote.leader
        verb, remedy = "read", DAMAGED_REMEDY
        if db.unknown_source:
            verb, remedy = "verify", Remedy.START_OTHERS_OR_REMOVE_FOREIGN_FILES.text()
        reason = (
            f"leader {leader}, whose log ends at {self.info.zxid:#x}, may lack transactions that this server "
            f"acknowledged and can no longer {verb}: {db.completeness.loss}"
        )
        return RepairBlocked(leader=leader, reason=reason, remedy=remedy)

    def _refuse_old_epoch(self, reason: str) -> NoReturn:
        """Refuse a leader of an old epoch, and advise waiting until it has outlasted a term without a quorum.

        A replaced leader looks like one that was rolled back. But it has no quorum, so it times out in discovery, in
        synchronization, or after it was established.
        """
        timeouts, refusal = self._context.timeouts, self._record_refusal(reason)
        term_s = min(2 * timeouts.init_limit_s + timeouts.sync_limit_s, REPORT_AFTER_S_MAX)
        case = self._vote.leader, self.info.cluster_id, self.info.epoch
        if self._context.obstacles.report(refusal, case, after_s=term_s):
            raise RoleEnded(refusal.reason)
        self._refuse(reason, remedy=_WAIT_REMEDY)

    def _refuse(self, reason: str, *, remedy: str = "") -> NoReturn:
        refusal = self._record_refusal(reason)
        refusal = replace(refusal, remedy=remedy or refusal.remedy)
        after_s = 0 if len(self._outcome.refused_leaders) > 1 else REPORT_AFTER_S
        self._context.obstacles.report(refusal, (self._vote.leader, self.info.cluster_id), after_s=after_s)
        raise RoleEnded(refusal.reason)

    def _record_refusal(self, reason: str) -> HistoryKept:
        leader, committed = self._vote.leader, self._context.history_guard.standing.protected_zxid
        if self._is_outranked:
            self._outcome.refused_leaders.add(leader)
        reason = f"leader {leader} lacks what is committed here up to {committed:#x}: {reason}"
        return HistoryKept(leader=leader, committed=committed, reason=reason)
