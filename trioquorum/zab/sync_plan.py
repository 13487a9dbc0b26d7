"""Plans the synchronization of a learner: DIFF, TRUNC or SNAP (quorum-protocol §9).

A joining learner reports its last logged zxid. The position of that zxid in the leader's history selects the mode:

=====  ==============================================================================================
DIFF   the learner has a prefix of this history: send the transactions after it
TRUNC  it has transactions that were never committed: truncate them, then send what it lacks
SNAP   the position is unknown, or another ``SnapshotReason`` applies: send the whole tree
=====  ==============================================================================================

The newest transactions are in memory, in the committed log; older ones are read from the log on disk if that is cheaper
than a snapshot.

``peer/learner_master/sync.py`` calls this for the leader and for observer masters. ``plan_sync`` is one synchronous
step, because writes continue meanwhile. The driver first reads the log on disk if ``should_read_log`` says so, which
may be slow. Then, without yielding, it takes a fresh view, plans, and registers the learner for all later transactions.
If it yielded, a transaction committed in between would be neither planned nor forwarded, leaving an undetected gap.
Transactions committed since the disk read are in the fresh view's committed log; if the two do not overlap, the plan is
SNAP.
"""

from bisect import bisect_left
from collections.abc import Sequence
from enum import Enum
from typing import Literal

import msgspec

from trioquorum.wire.zxid import zxid_counter, zxid_epoch

Record = tuple[int, bytes]
"""zxid and payload of a transaction."""


class SnapshotReason(Enum):
    """Why a learner is sent a snapshot. The values are logged, and §9 lists them."""

    FORCED = "force_snapshot_sync is set"
    NO_DATA = "the learner has no history to continue from"
    UNKNOWN_ZXID = "the learner's last zxid is not in the log"
    LOG_TOO_LARGE = "the log exceeds snapshot_size_factor"
    LOG_UNAVAILABLE = "the available log does not reach back to the learner's last zxid"
    GAP = "there is a gap before the transactions in memory"
    FRAME_LIMIT = "a transaction exceeds the learner's frame limit"


class SyncView(msgspec.Struct, frozen=True, kw_only=True):
    """The leader's committed history at one moment. ``committed`` is the in-memory committed log, oldest first."""

    last_processed: int
    committed: Sequence[Record]
    force_snapshot: bool = False

    @property
    def bounds(self) -> tuple[int, int]:
        """First and last zxid of the committed log; both are the last processed zxid if it is empty."""
        if not self.committed:
            return self.last_processed, self.last_processed
        return self.committed[0][0], self.committed[-1][0]


class DiskRecords(msgspec.Struct, frozen=True):
    """Log records from disk, oldest first, from the start of the file that may hold the learner's last zxid."""

    records: Sequence[Record]


class SyncPlan(msgspec.Struct, kw_only=True):
    """A synchronization: the ``mode`` packet with ``zxid``, then each of ``proposals`` as PROPOSAL and COMMIT.

    ``current`` is the learner's last zxid afterwards; forwarding starts after it. For SNAP, ``zxid`` and ``current``
    are the view's last processed zxid, there are no proposals, and ``reason`` is set.
    """

    mode: Literal["DIFF", "TRUNC", "SNAP"]
    zxid: int
    current: int
    proposals: list[Record] = msgspec.field(default_factory=list)
    reason: SnapshotReason | None = None


def log_size_usable(log_bytes: int, snapshot_bytes: int, size_factor: float) -> bool:
    """Return whether reading the log is cheaper than sending a snapshot.

    ``log_bytes`` is the size of the log file that may hold the learner's last zxid plus all later files, and
    ``snapshot_bytes`` that of the newest snapshot. ``size_factor`` is snapshotSizeFactor: a negative value disables the
    log, and a resulting limit of 0 means unlimited.
    """
    if size_factor < 0:
        return False
    limit = int(snapshot_bytes * size_factor)
    return limit == 0 or log_bytes <= limit


def should_read_log(peer_zxid: int, view: SyncView) -> bool:
    """Return whether reading the log on disk could avoid a snapshot for a learner at ``peer_zxid``."""
    # A learner with untrusted data (−1) or without data (0) is sent a snapshot, whatever the log holds.
    return not view.force_snapshot and peer_zxid not in (-1, 0, view.last_processed) and peer_zxid < view.bounds[0]


def plan_sync(peer_zxid: int, view: SyncView, disk: DiskRecords | SnapshotReason | None = None) -> SyncPlan:
    """Plan the synchronization of a learner whose last logged zxid is ``peer_zxid``.

    ``disk`` is the log on disk, or the reason why it is unusable, or None if it was not read.
    """
    start, end = view.bounds
    if view.force_snapshot:
        return plan_snapshot(view, SnapshotReason.FORCED)
    if peer_zxid == view.last_processed:
        return SyncPlan(mode="DIFF", zxid=peer_zxid, current=peer_zxid)
    if peer_zxid in (-1, 0):
        return plan_snapshot(view, SnapshotReason.NO_DATA)
    if peer_zxid > end:
        if _is_epoch_start(peer_zxid):
            return plan_snapshot(view, SnapshotReason.UNKNOWN_ZXID)
        return SyncPlan(mode="TRUNC", zxid=end, current=end)
    if peer_zxid >= start:
        return _plan_catch_up(peer_zxid, view, view.committed)
    if isinstance(disk, DiskRecords):
        return _plan_catch_up(peer_zxid, view, disk.records)
    return plan_snapshot(view, disk or SnapshotReason.GAP)


def plan_snapshot(view: SyncView, reason: SnapshotReason) -> SyncPlan:
    """Return the plan that sends the whole tree."""
    return SyncPlan(mode="SNAP", zxid=view.last_processed, current=view.last_processed, reason=reason)


def _is_epoch_start(zxid: int) -> bool:
    """Return whether ``zxid`` marks the start of an epoch; such a zxid is in no log."""
    return zxid_counter(zxid) == 0


def _index_after(records: Sequence[Record], zxid: int) -> int:
    """Return the index of the first record after ``zxid``."""
    return bisect_left(records, (zxid + 1, b""))


def _plan_catch_up(peer_zxid: int, view: SyncView, records: Sequence[Record]) -> SyncPlan:
    """Plan for a learner that is not ahead of the view, by looking up its position in ``records``."""
    start, end = view.bounds
    if not (split := _index_after(records, peer_zxid)):
        return plan_snapshot(view, SnapshotReason.LOG_UNAVAILABLE)
    shared_zxid, _ = records[split - 1]
    # The disk may hold uncommitted proposals, so everything after ``start`` comes from memory.
    stop = _index_after(records, start)
    reached_zxid, _ = records[stop - 1]
    if reached_zxid < peer_zxid < start:  # The learner is between the disk and memory.
        return plan_snapshot(view, SnapshotReason.UNKNOWN_ZXID)
    is_prefix = shared_zxid == peer_zxid or _is_epoch_start(peer_zxid)
    if not is_prefix and zxid_epoch(records[split][0]) != zxid_epoch(peer_zxid):
        # The learner's log need not contain ``shared_zxid``, so a truncation could leave it incomplete.
        return plan_snapshot(view, SnapshotReason.UNKNOWN_ZXID)
    if reached_zxid != start:
        return plan_snapshot(view, SnapshotReason.GAP)
    missing = [*records[split:stop], *view.committed[_index_after(view.committed, max(start, peer_zxid)) :]]
    if is_prefix:
        return SyncPlan(mode="DIFF", zxid=end, current=end, proposals=missing)
    return SyncPlan(mode="TRUNC", zxid=shared_zxid, current=end, proposals=missing)


class SyncThrottle:
    """Limits concurrent learner synchronizations to ``limit`` (quorum-protocol §8; LearnerSyncThrottler).

    An essential sync, which a quorum may need, counts towards the limit but is never refused.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.in_progress = 0

    def begin(self, *, essential: bool) -> bool:
        """Try to start a sync; if this returns true, the caller must call ``end``."""
        if self.in_progress >= self.limit and not essential:
            return False
        self.in_progress += 1
        return True

    def end(self) -> None:
        """Release the slot of a finished sync."""
        self.in_progress -= 1
