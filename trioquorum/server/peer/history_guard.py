"""Keeps a peer from losing or hiding history when it leads or follows (quorum-protocol §21).

``HistoryGuard`` connects the roles with the ``complete`` and ``origin`` files (``storage/completeness.py``,
``storage/provenance.py``), and with the rules in ``zab/standing.py``.
It tells them what this replica counts for, refuses a leader whose history does not descend
from the local one, updates both files as a term begins, and reports why an ensemble has no leader.

Whatever was committed when this server last served is part of every later leader's history. A leader without it began
with empty disks, was restored, or belongs to another ensemble. ZooKeeper's servers follow it and lose their znodes.

Where term ids cannot prove a common history (§21.4), the guard follows the leader but keeps a copy of whatever a
snapshot replaces, and asks for a snapshot if a digest shows that the trees differ. It repeats the latter only if the
last snapshot made the digests match, and at most ``REPAIRS_MAX`` times per process, so that false alarms cannot loop.
"""

from collections.abc import AsyncIterable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Final, NoReturn

import msgspec
import trio
from msgspec.structs import replace

from trioquorum.errors import DiskFull, RoleEnded
from trioquorum.events import (
    BestReplicaIncomplete,
    DataRolledBack,
    DataUntrusted,
    Events,
    HistoryKept,
    LogRateLimiter,
    Refusal,
    RepairBlocked,
    VotersWithoutData,
)
from trioquorum.server.peer.membership.members import Members
from trioquorum.server.storage.advice import Remedy
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.epochs import Epochs
from trioquorum.server.storage.provenance import fingerprint, founded_ms, new_cluster_id
from trioquorum.system.polling.timers import sleep_aligned
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import mtime_of
from trioquorum.wire.txn import decode_txn
from trioquorum.wire.zxid import epoch_start_zxid, zxid_epoch
from trioquorum.zab.gaps import Gap, encode_gaps, fork_zxid, keep_confirmed_terms, term_of, with_gap
from trioquorum.zab.handshake import Obstacle
from trioquorum.zab.losses import Loss, LossKind
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.restores import choose_epochs, clock_epoch
from trioquorum.zab.retry_policy import RoleOutcome
from trioquorum.zab.standing import (
    LeaderInfo,
    Standing,
    is_foreign,
    knowledge,
    may_follow,
    plan_quarantine,
    reported_epoch,
    vouches_for,
)
from trioquorum.zab.timeouts import Timeouts
from trioquorum.zab.votes import Vote

REPORT_AFTER_S: Final = 3.0
"""A refusal is reported once it has lasted this long. Shorter ones are normal while servers start."""
REPORT_AFTER_S_MAX: Final = 60.0
"""A leader of an old epoch counts as rolled back after this time at the latest, because ``initLimit`` may be hours."""
REPORT_PAUSE_S_MAX: Final = 3600.0
FORGET_AFTER_S: Final = 60.0

_WAIT_REMEDY: Final = (
    "wait up to a minute: a replaced leader steps down by itself, and other advice follows if it stays"
)

_UNPROVEN_REMEDY: Final = (
    "start the missing servers. If one is lost for good, start it with an empty data directory instead; the ensemble "
    "then continues from the newest data that is left"
)
_RESTORED_REMEDY: Final = (
    "give every server the same list of servers, and restart those whose list you have changed. Or stop the servers "
    "with another list for good, and restart the others"
)

PROGRESS_POLL_S: Final = 1.0
PROGRESS_POLLS_MAX: Final = 10
"""The last committed zxid is written to ``origin`` when writes pause, and at least after this many polls."""

SAMPLED_NODES: Final = 1000

REPAIRS_MAX: Final = 3
"""The number of times that one process replaces its tree because of a digest mismatch."""

DAMAGED_REMEDY: Final = RepairBlocked(leader=0).remedy


class HistoryGuard:
    """Guards one peer's history across its roles."""

    def __init__(
        self,
        db: Database,
        epochs: Epochs,
        members: Members,
        events: Events,
        wall_ms: Callable[[], int],
        my_id: int,
        timeouts: Timeouts,
    ) -> None:
        self._db = db
        self._origin = db.origin
        self._completeness = db.completeness
        self._epochs = epochs
        self._members = members
        self._events = events
        self._wall_ms = wall_ms
        self._my_id = my_id
        # A leader without a quorum times out in discovery, in synchronization, or after it was established.
        self._term_without_quorum_s = min(2 * timeouts.init_limit_s + timeouts.sync_limit_s, REPORT_AFTER_S_MAX)
        self._own_gap = Gap(0, 0)  # of the term that this peer last tried to lead
        self._leader_id = 0  # the cluster id and the gaps of the leader that it last tried to follow
        self._leader_gaps: Sequence[Gap] = ()
        self._repairs = 0  # how often this process has replaced its tree because of a digest mismatch
        self._abstains = False  # it has asked that leader not to count it
        self._is_outranked = False  # that leader's vote is at least as good as its own
        self._episodes: dict[object, _Episode] = {}

    @property
    def standing(self) -> Standing:
        """The current state of this replica."""
        return msgspec.structs.replace(self._db.standing(self._epochs.current), diverged=self._needs_repair)

    @property
    def _needs_repair(self) -> bool:
        digests = self._db.digests
        return digests.diverged and self._repairs < (REPAIRS_MAX if digests.diverged_after_match else 1)

    @property
    def complete(self) -> bool:
        """True if this replica holds everything that it ever acknowledged, as far as it can know."""
        return not self._completeness.loss

    @property
    def epoch(self) -> int:
        """The currentEpoch to report in votes and in ACKEPOCH."""
        return reported_epoch(self._epochs.current, complete=self.complete)

    def report_loss(self) -> None:
        """Report at startup that this member of an ensemble is incomplete, if it is."""
        if (loss := self._completeness.loss) is not None:
            remedy = Remedy.START_OTHERS
            if self._db.unknown_source:
                remedy = Remedy.START_OTHERS_OR_REMOVE_FOREIGN_FILES
            elif loss.kind is LossKind.DATA_REMOVED and not loss.usable:
                remedy = Remedy.START_OTHERS_OR_START_EMPTY
            self._events.emit(DataUntrusted(reason=loss.reason, remedy=remedy.text()))

    def unreadable_reason(self) -> str:
        """Return why this replica must not serve read-only clients, or an empty string if it may."""
        return self.standing.unreadable_reason

    # Leading

    def epoch_to_exceed(self) -> int:
        """Return the epoch above which this peer must lead. Restored data starts above the clock epoch."""
        return max(self._epochs.accepted, clock_epoch(self._wall_ms()) if self._origin.fence else 0)

    async def restore(self, tree: DataTree, zxid: int) -> None:
        """Install an uploaded ``tree`` as ``zxid``. The next epoch is above any that its ensemble can have used."""
        epochs = choose_epochs(self._wall_ms(), self._epochs.accepted + 1, zxid_epoch(tree.last_zxid))
        await self._epochs.set_accepted(max(epochs.accepted, self._epochs.accepted))
        await self._db.restore(tree, zxid)

    def prepare_to_lead(self, epoch: int) -> None:
        """Draw the term id of ``epoch``, and note where the history ends. A leader without data founds an ensemble."""
        rollback = self._origin.rolled_back or not self.complete
        term = new_cluster_id(self._wall_ms(), self._my_id)
        self._own_gap = Gap(self._db.last_zxid, epoch_start_zxid(epoch), rollback, term)
        if not (self._db.last_zxid or self.epoch or self._origin.committed):
            self.found_cluster()

    def found_cluster(self) -> None:
        """Draw a new cluster id, for a history that continues no other."""
        self._origin.cluster_id = new_cluster_id(self._wall_ms(), self._my_id)

    def lineage(self, epoch: int) -> bytes:
        """Return the encoded gaps and term ids for the LEADERINFO of ``epoch``."""
        return encode_gaps(self._gaps_in(epoch))

    def _gaps_in(self, epoch: int) -> tuple[Gap, ...]:
        gaps, own = self._origin.gaps, self._own_gap
        return with_gap(gaps, own) if epoch and own.before == epoch_start_zxid(epoch) and own not in gaps else gaps

    def report_wait(self, refusal: VotersWithoutData) -> None:
        """Report that empty voters are waiting to found an ensemble, once that has lasted."""
        self._report(refusal, refusal)

    def report_obstacle(self, obstacle: Obstacle, *, lists_differ: bool = False) -> None:
        """Report why this leader cannot be established although a quorum has connected.

        ``lists_differ`` means that the leader has restored data, and has seen another list of servers.
        """
        refusal: Refusal
        empty, missing = obstacle.incomplete, obstacle.missing
        if missing and lists_differ:
            reason = (
                "the servers' lists differ, so restored data first starts with all its voters, "
                f"and {list(missing)} have not joined"
            )
            refusal = VotersWithoutData(empty=empty, missing=missing, reason=reason, remedy=_RESTORED_REMEDY)
        elif missing and obstacle.unproven:
            reason = (
                f"voters {list(obstacle.unproven)} run on a copy of another server's data directory or on an old "
                f"volume snapshot, so acknowledged writes may exist only on {list(missing)}, which have not joined"
            )
            refusal = VotersWithoutData(empty=empty, missing=missing, reason=reason, remedy=_UNPROVEN_REMEDY)
        elif missing:
            reason = (
                f"voters {list(empty)} have no data or have lost some, so acknowledged writes may exist "
                f"only on {list(missing)}, which have not joined"
            )
            refusal = VotersWithoutData(empty=empty, missing=missing, reason=reason)
        elif obstacle.abstaining:
            return  # These voters report why.
        elif obstacle.best == self._my_id and self._db.untouched:
            reason = f"no server has data that it can use: {self._completeness.loss}"
            remedy = Remedy.RESTORE_OR_START_EMPTY.text() if self._db.damaged_up_to is None else DAMAGED_REMEDY
            refusal = BestReplicaIncomplete(peer=self._my_id, reason=reason, remedy=remedy)
        else:
            refusal = BestReplicaIncomplete(
                peer=obstacle.best,
                reason=f"server {obstacle.best} has the most recent data, but has lost part of it (data_untrusted)",
                remedy=Remedy.RECOVER_BEST_REPLICA.text(peer=obstacle.best),
            )
        self._report(refusal, (obstacle, lists_differ))

    async def accept_own_history(self, epoch: int, config: QuorumConfig | None = None) -> None:
        """Make ``epoch`` current at its leader, whose history a quorum has accepted, which makes it complete."""
        if loss := self._completeness.loss:
            self._origin.rolled_back = True
            self._events.emit(DataRolledBack(zxid=self._db.last_zxid, reason=loss.reason))
        await self._make_current(epoch, config)

    # Following

    def check_leader(
        self, leader: int, epoch: int, zxid: int, cluster_id: int, gaps: Sequence[Gap], outcome: RoleOutcome
    ) -> None:
        """Check the LEADERINFO of ``leader``, whose log ended at ``zxid`` when it was elected for ``epoch``.

        Raises:
            RoleEnded: the leader lacks transactions that are committed here.
        """
        self._leader_id, self._leader_gaps, self._own_gap = cluster_id, gaps, Gap(0, 0)
        predates = not self._origin.cluster_id and 0 < self._last_write_ms() < founded_ms(cluster_id)
        objection = may_follow(self.standing, LeaderInfo(epoch, zxid, cluster_id, gaps), predates=predates)
        if self._abstains and not (self.complete or is_foreign(self._origin.cluster_id, cluster_id, predates=predates)):
            verb, remedy = "read", DAMAGED_REMEDY
            if self._db.unknown_source:
                verb, remedy = "verify", Remedy.START_OTHERS_OR_REMOVE_FOREIGN_FILES.text()
            reason = (
                f"leader {leader}, whose log ends at {zxid:#x}, may lack transactions that this server acknowledged "
                f"and can no longer {verb}: {self._completeness.loss}"
            )
            self._report(RepairBlocked(leader=leader, reason=reason, remedy=remedy), RepairBlocked)
            if objection is not None and self._db.damaged_up_to is not None:
                raise RoleEnded(reason)
        if objection is not None and objection.may_be_replaced:
            # A replaced leader looks like one that was rolled back, but it has no quorum, so its term times out.
            refusal = self._record_refusal(leader, objection.reason, outcome)
            if self._report(refusal, (leader, cluster_id, epoch), after_s=self._term_without_quorum_s):
                raise RoleEnded(refusal.reason)
            self._refuse(leader, objection.reason, outcome, remedy=_WAIT_REMEDY)
        if objection is not None and objection.keeps_data:
            self._refuse(leader, objection.reason, outcome)
        if objection is not None:
            self._completeness.lose(Loss(LossKind.OTHER_ENSEMBLE, objection.reason))
            remedy = Remedy.KEEP_OTHERS_RUNNING.text(leader=leader)
            self._events.emit(DataUntrusted(reason=objection.reason, remedy=remedy))
            raise RoleEnded(f"leader {leader} belongs to another ensemble, whose data this empty server will copy")

    def position_for(self, vote: Vote, *, has_oracle: bool) -> tuple[int, int]:
        """Return the currentEpoch and the last zxid for the ACKEPOCH to the leader that ``vote`` has elected.

        Epoch −1 asks the leader not to count this peer, and zxid −1 asks for a snapshot.
        """
        standing, members = self.standing, self._members
        lists = (*members.written_under, members.last_seen)
        is_needed = not has_oracle and not any(each.contains_quorum(each.voters - {vote.leader}) for each in lists)
        self._abstains = not vouches_for(standing, vote.peer_epoch, vote.zxid, in_every_quorum=is_needed)
        self._is_outranked = knowledge(vote.peer_epoch, vote.zxid) >= knowledge(standing.epoch, standing.vote_zxid)
        if not self._abstains:
            return standing.epoch, standing.joinable_zxid
        return -1, standing.joinable_zxid if standing.damaged_up_to is None else -1

    @property
    def _committed(self) -> int:
        return self.standing.protected_zxid

    def _last_write_ms(self) -> int:
        if records := self._db.committed_log.records():
            return decode_txn(records[-1][1]).header.time_ms
        return max(map(mtime_of, islice(self._db.tree.nodes.values(), SAMPLED_NODES)))

    def check_truncation(self, leader: int, zxid: int, outcome: RoleOutcome) -> None:
        """Check a TRUNC or SNAP to ``zxid``.

        Raises:
            RoleEnded: it would discard committed transactions.
        """
        if zxid < self._committed:
            self._refuse(leader, f"its history ends at {zxid:#x}", outcome)

    async def forget_unconfirmed_terms(self) -> None:
        """Durably drop the term ids that the leader lacks. Call before its history changes the local one.

        The leader's own ids are adopted only when it is established. After a crash in between, a stale id would be
        attributed to the leader's transactions. Nothing is written if the leader knows the last local term.
        """
        origin = self._origin
        if (gaps := keep_confirmed_terms(origin.gaps, self._leader_gaps)) != origin.gaps:
            origin.gaps = gaps
            with trio.CancelScope(shield=True):
                await origin.save()

    async def install_snapshot(self, chunks: AsyncIterable[bytes], zxid: int) -> None:
        """Replace the history with a leader's snapshot as of ``zxid``, and quarantine whatever the leader may lack."""
        standing = self.standing
        plan = plan_quarantine(standing, self._leader_gaps, zxid)
        await self._db.replace(chunks, zxid, plan.fork, unproven=plan.unproven, routine=plan.routine)
        if standing.diverged:
            self._repairs += 1
            self._db.digests.has_matched = False

    @contextmanager
    def watching_digest(self) -> Iterator[None]:
        """Cancel the block, which serves as a learner, as soon as the tree differs from the leader's.

        Raises:
            RoleEnded: the trees differ.
        """
        self._check_digest()
        with trio.CancelScope() as scope:
            self._db.digests.on_diverged = lambda: scope.cancel() if self._needs_repair else None
            yield
        self._check_digest()

    def _check_digest(self) -> None:
        if self._needs_repair:
            raise RoleEnded("the tree differs from the leader's (digest_mismatch), so this server asks for a snapshot")

    async def accept_leader_history(self, epoch: int, config: QuorumConfig | None) -> None:
        """Make ``epoch`` current at a learner whose disk holds the leader's history, which makes it complete.

        Raises:
            RoleEnded: the tree differs from the leader's.
        """
        self._check_digest()
        if (loss := self._completeness.loss) is not None:
            committed, last = self._origin.committed, self._db.last_zxid
            fork = fork_zxid(self._leader_gaps, committed)
            if fork is not None or last < committed:
                self._events.emit(DataRolledBack(zxid=last if fork is None else fork, reason=loss.reason))
        self._origin.cluster_id = self._leader_id or self._origin.cluster_id
        await self._make_current(epoch, config)

    async def _make_current(self, epoch: int, config: QuorumConfig | None) -> None:
        """Write ``origin``, currentEpoch and ``complete``. An incomplete replica stays so until the last write."""
        origin = self._origin
        origin.server = -1 if origin.is_standalone else self._my_id
        origin.witness = None  # The synchronization may have discarded that transaction.
        await self._completeness.release_cluster_id(origin.cluster_id)
        if not self.complete:
            origin.voters_reached.clear()
            origin.committed, origin.epoch = min(origin.committed, self._db.durable_zxid), min(origin.epoch, epoch)
            await origin.save()
        await self._members.record_joining(config)
        await self._epochs.set_current(epoch)
        await self._completeness.synchronized(self._db.durable_zxid)

    def _refuse(self, leader: int, reason: str, outcome: RoleOutcome, *, remedy: str = "") -> NoReturn:
        refusal = self._record_refusal(leader, reason, outcome)
        refusal = replace(refusal, remedy=remedy or refusal.remedy)
        after_s = 0 if len(outcome.refused_leaders) > 1 else REPORT_AFTER_S
        self._report(refusal, (leader, self._leader_id), after_s=after_s)
        raise RoleEnded(refusal.reason)

    def _record_refusal(self, leader: int, reason: str, outcome: RoleOutcome) -> HistoryKept:
        if self._is_outranked:
            outcome.refused_leaders.add(leader)
        reason = f"leader {leader} lacks what is committed here up to {self._committed:#x}: {reason}"
        return HistoryKept(leader=leader, committed=self._committed, reason=reason)

    def _report(self, refusal: Refusal, case: object, *, after_s: float = REPORT_AFTER_S) -> bool:
        """Emit a refusal once the same ``case`` has lasted for ``after_s``, then ever less often.

        Return whether it has lasted that long.
        """
        now = trio.current_time()
        self._episodes = {key: it for key, it in self._episodes.items() if now < it.last_at + FORGET_AFTER_S}
        episode = self._episodes.setdefault(case, _Episode(now))
        episode.last_at = now
        has_lasted = now >= episode.began_at + after_s
        if has_lasted and episode.rate_limiter.is_due():
            self._events.emit(refusal)
        return has_lasted

    # Serving

    def established(self, epoch: int, *, leads: bool) -> None:
        """Adopt the gaps of the established leader of ``epoch``. Call before any client is admitted."""
        self._origin.gaps = self._gaps_in(epoch) if leads else tuple(self._leader_gaps) or self._origin.gaps
        if term_of(self._origin.gaps, epoch_start_zxid(epoch)):  # Only trioquorum's leaders draw term ids.
            self._db.digests.utf8_epoch = epoch
        self._episodes.clear()

    async def record_progress(self, epoch: int, config: QuorumConfig | None) -> None:
        """Write the established term to ``origin``, then keep its committed zxid recent, until the role ends."""
        db, origin = self._db, self._origin
        self._completeness.cluster_id = origin.cluster_id  # It is written with the next change.
        try:
            await self._members.record_established(epoch, db.durable_zxid, config)
            seen, polls = db.durable_zxid, 0
            while True:
                await sleep_aligned(PROGRESS_POLL_S)
                quiet, seen, polls = db.durable_zxid == seen, db.durable_zxid, polls + 1
                if quiet or polls >= PROGRESS_POLLS_MAX:
                    polls = 0
                    origin.note_committed(seen)
                    self._note_witness()
                    with suppress(DiskFull):  # The older value is safe, and the log reports the full disk.
                        await origin.save()
        finally:
            origin.note_committed(db.durable_zxid)  # In memory only: a write would delay the next role.
            self._note_witness()

    def _note_witness(self) -> None:
        """Tie ``origin`` to the last applied transaction, which an established role knows to be committed."""
        for record in self._db.committed_log.records()[-1:]:
            self._origin.witness = fingerprint(record)


class _Episode:
    """A refusal that keeps recurring."""

    def __init__(self, now: float) -> None:
        self.began_at = self.last_at = now
        self.rate_limiter = LogRateLimiter(trio.current_time, pause_s_max=REPORT_PAUSE_S_MAX)
