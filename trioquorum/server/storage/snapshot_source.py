"""Decides at startup whether the newest snapshot belongs to this server's history (disk-format §5). Pure.

Another ensemble's snapshot may be newer than all local data, and would then replace the data of every member. Neither
its name nor the epoch files prove anything, since they are copied with it. ZooKeeper's format has no cluster id, and
ZooKeeper may legitimately have continued the history without updating ``origin``. So a snapshot needs one of two kinds
of evidence:

- **recorded**: ``origin``, or a ``complete`` file of the same cluster, shows that this server got that far, and the
  log does not contradict the snapshot. This is the normal case.
- **replayed**: a recorded older snapshot and the log lead to it, with matching digests. This costs a second replay,
  once after ZooKeeper has run or after a crash right at the end of a snapshot.

Without evidence the source is **unknown**: a member is then incomplete, and no command deletes older files. If neither
ZooKeeper nor a restore by copying files explains that, the data is damaged.
"""

from enum import Enum, auto

from trioquorum.server.storage.evidence import Evidence, SnapshotFacts, Trial
from trioquorum.server.storage.log_format import Continuity, judge_continuity
from trioquorum.wire.zxid import zxid_counter, zxid_epoch
from trioquorum.zab.losses import UNKNOWN_SOURCE_TEXT, LossKind
from trioquorum.zab.standing import is_foreign


class Source(Enum):
    """The history to which the newest snapshot belongs."""

    OWN = auto()
    UNKNOWN = auto()
    FOREIGN = auto()


def is_comparable(evidence: Evidence) -> bool:
    """Return True if the side files describe a complete replica, with which a snapshot can be compared."""
    marker = evidence.marker
    return evidence.origin.tracked and marker.exists and marker.loss is None and not marker.fuzzy


def judge_source(evidence: Evidence) -> Source:
    """Return the source of the newest snapshot. A replica that is incomplete already keeps its earlier verdict."""
    snapshot, loss = evidence.snapshot, evidence.marker.loss
    if snapshot is None:
        return Source.OWN
    if not is_comparable(evidence):
        return Source.UNKNOWN if loss is not None and loss.kind is LossKind.UNKNOWN_SOURCE else Source.OWN
    if not snapshot.contradicts_witness and (_is_recorded(evidence, snapshot) or _is_replayed(evidence, snapshot)):
        return Source.OWN
    if evidence.trust.copied_in or (not snapshot.contradicts_witness and _may_be_from_zookeeper(evidence, snapshot)):
        return Source.UNKNOWN
    return Source.FOREIGN


def explain_source(evidence: Evidence) -> str:
    """Return why the newest snapshot may be another ensemble's, or an empty string if it is this server's."""
    if evidence.snapshot is None or judge_source(evidence) is Source.OWN:
        return ""
    if evidence.marker.loss is not None:
        return evidence.marker.loss.reason
    return f"the snapshot of {evidence.snapshot.zxid:#x} {UNKNOWN_SOURCE_TEXT}, which reached {_reached(evidence):#x}"


def trial_start(evidence: Evidence, snapshot: SnapshotFacts) -> int | None:
    """Return the zxid of the newest snapshot from which a trial replay may start, or None if it would prove nothing."""
    if snapshot.contradicts_witness or (zxid_counter(snapshot.zxid) and evidence.last_logged < snapshot.zxid):
        return None
    return min(_reached(evidence), snapshot.zxid - 1)


def _has_own_marker(evidence: Evidence) -> bool:
    return not is_foreign(evidence.origin.cluster_id, evidence.marker.cluster_id, predates=False)


def _reached(evidence: Evidence) -> int:
    """Return the highest zxid that the side files show this server to have reached."""
    return max(evidence.origin.committed, evidence.marker.zxid if _has_own_marker(evidence) else 0)


def _is_recorded(evidence: Evidence, snapshot: SnapshotFacts) -> bool:
    zxid, last = snapshot.zxid, evidence.last_logged
    has_served = zxid_epoch(zxid) <= evidence.origin.epoch
    position = snapshot.end if has_served and not zxid_counter(zxid) else zxid
    recorded = max(_reached(evidence), evidence.marker.announced if _has_own_marker(evidence) else 0)
    if min(position, zxid) <= recorded:
        # The replay does not compare the digests of a snapshot and a log that end together.
        return not (snapshot.differs_from_last_record and (last == zxid or recorded == last < zxid))
    # Earlier versions do not announce the snapshot of a restore, which is in no log.
    is_next = zxid > last and judge_continuity(max(_reached(evidence), last), zxid) is not Continuity.GAP
    return has_served and not evidence.marker.cluster_id and is_next


def _is_replayed(evidence: Evidence, snapshot: SnapshotFacts) -> bool:
    # If transactions follow the snapshot, the normal replay compares their digests with it.
    is_followed = evidence.last_logged > snapshot.zxid
    return snapshot.trial is Trial.SAME_DIGEST or (snapshot.trial is Trial.OTHER_DIGEST and is_followed)


def _may_be_from_zookeeper(evidence: Evidence, snapshot: SnapshotFacts) -> bool:
    """Return True if ZooKeeper may have purged the evidence, or have received the snapshot from a leader."""
    reached = _reached(evidence)
    has_own_log = any(first <= reached for first in evidence.logs)
    if evidence.origin.is_sole_copy:
        # Its purge leaves one log from before the oldest snapshot, but that log leads to the snapshot.
        return evidence.snapshots[0] > reached and (not has_own_log or snapshot.is_in_log)
    has_later_epoch = evidence.current_epoch > evidence.origin.epoch
    return has_later_epoch or evidence.last_logged >= snapshot.zxid or not has_own_log
