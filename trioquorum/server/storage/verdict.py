"""Decides from the evidence in a data directory how a server starts (disk-format §5, quorum-protocol §21.1). Pure.

``decide`` is the only rule. The server, the offline commands and the model checker all get their answer from it:

1. Files that cannot be loaded, or that do not belong together, are refused. A member starts without them instead,
   and leaves them in place until a leader sends its snapshot.
2. Otherwise the data is compared with its side files. Any sign of a loss makes the replica incomplete.
3. An empty directory may belong to a new server or to one whose disk was lost. It votes only if it is trusted.

``zab/standing.py`` says what the resulting replica may do in an ensemble.
"""

from collections.abc import Iterator
from enum import Enum, auto

import msgspec

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.evidence import Evidence, Failure
from trioquorum.server.storage.snapshot_source import Source, explain_source, judge_source
from trioquorum.wire.zxid import COUNTER_MAX, zxid_counter, zxid_epoch
from trioquorum.zab.losses import DATA_REMOVED_TEXT, Loss, LossKind, worst_loss


class Action(Enum):
    """The way in which a server starts."""

    START = auto()  # with the loaded tree
    START_FROM_LOG = auto()  # with the tree of a log that has no snapshot, which it then writes
    START_EMPTY = auto()  # with an empty tree, whose snapshot it writes
    START_UNTRUSTED = auto()  # with an empty tree, but without a vote
    START_DAMAGED = auto()  # with an empty tree, and without touching the damaged files
    REWRITE_INITIAL_SNAPSHOT = auto()  # again, after it has replaced the damaged snapshot of the empty tree
    REFUSE = auto()  # not at all


class Verdict(msgspec.Struct, frozen=True):
    """The ``action`` to take at startup, and the state of the resulting replica.

    ``loss`` says why it is incomplete, and ``unknown_source`` why its snapshot may be another ensemble's. ``failure``
    says why the files cannot be loaded. Such files are known to reach ``required_zxid``, and may hold transactions up
    to ``damaged_up_to``.
    """

    action: Action
    loss: Loss | None = None
    unknown_source: str = ""
    failure: Failure | None = None
    required_zxid: int = 0
    damaged_up_to: int | None = None


def decide(evidence: Evidence) -> Verdict:
    """Return the verdict on a replica's directories."""
    if (failure := find_failure(evidence)) is not None:
        return _decide_on_failure(evidence, failure)
    if evidence.has_data:
        action = Action.START_FROM_LOG if evidence.snapshot is None else Action.START
    else:
        is_trusted = evidence.trust.empty or evidence.has_initialize_marker
        action = Action.START_EMPTY if is_trusted else Action.START_UNTRUSTED
    return Verdict(action, worst_loss(_recorded_loss(evidence), *assess(evidence)), explain_source(evidence))


# Files that cannot be loaded


def find_failure(evidence: Evidence) -> Failure | None:
    """Return why the files cannot be loaded, or None. Only a failure of the replay itself needs the replay."""
    if evidence.failure is not None:
        return evidence.failure
    if has_logs_from_before_restore(evidence):
        problem = (
            "the data directory was restored, but the log directory still has the old logs, which would undo the "
            "restore"
        )
        return Failure(StorageError, Diagnosis(problem, Remedy.MOVE_OLD_LOGS))
    if judge_source(evidence) is Source.FOREIGN:
        return Failure(CorruptSnapshot, Diagnosis(explain_source(evidence), Remedy.REMOVE_FOREIGN_FILES))
    if evidence.snapshot is None and evidence.last_logged and not evidence.trust.no_snapshot:
        # Only ZooKeeper 3.4 writes a log without a snapshot, and it writes no ``complete`` file.
        error = CorruptSnapshot if evidence.marker.exists else StorageError
        return Failure(error, _diagnose_missing_snapshot(evidence.logs[0]))
    return None


def has_logs_from_before_restore(evidence: Evidence) -> bool:
    """Return True if the log continues past a restored snapshot, but was not begun on top of it by ZooKeeper."""
    origin, snapshot = evidence.origin, evidence.snapshot
    if snapshot is None or not origin.rolled_back or origin.tracked:
        return False
    return evidence.last_logged > snapshot.zxid and (evidence.marker.exists or evidence.logs[0] <= snapshot.zxid)


def _diagnose_missing_snapshot(first_logged: int) -> Diagnosis:
    if first_logged == 1:
        return Diagnosis("there is a log but no snapshot, as in a small ZooKeeper 3.4", Remedy.TRUST_COMPLETE_LOG)
    problem = "there is a log but no snapshot, so the beginning of the data is lost"
    if zxid_counter(first_logged) == 1:
        return Diagnosis(problem, Remedy.RESTORE_SNAPSHOTS_OR_TRUST_LOG)
    return Diagnosis(problem, Remedy.RESTORE_FILES, files="the snapshots")


def is_repairable(evidence: Evidence, failure: Failure) -> bool:
    """Return True if ``failure`` is damage to the data, of which other servers have a copy."""
    return evidence.trust.repair and issubclass(failure.error, CorruptLog | CorruptSnapshot)


def _decide_on_failure(evidence: Evidence, failure: Failure) -> Verdict:
    marker = evidence.marker
    if not is_repairable(evidence, failure):
        return Verdict(Action.REFUSE, failure=failure)
    has_written = marker.zxid or marker.fuzzy if marker.exists else evidence.current_epoch
    if evidence.snapshots == (0,) and not evidence.logs and not has_written:
        # This needs no leader, which a new ensemble could not elect while one member may have lost data.
        return Verdict(Action.REWRITE_INITIAL_SNAPSHOT, failure=failure)
    required = max(evidence.last_logged, marker.zxid, evidence.origin.committed)
    # An unreadable tail may hold any number of transactions of the newest epoch.
    highest = max((required, *evidence.snapshots)) | (0 if evidence.is_log_end_certain else COUNTER_MAX)
    loss = worst_loss(marker.loss, damage_loss(failure.diagnosis))
    return Verdict(Action.START_DAMAGED, loss, failure=failure, required_zxid=required, damaged_up_to=highest)


def damage_loss(diagnosis: Diagnosis) -> Loss:
    """Return the loss of a replica whose files cannot be loaded because of ``diagnosis``."""
    kind = LossKind.UNKNOWN_SOURCE if diagnosis.remedy is Remedy.REMOVE_FOREIGN_FILES else LossKind.DAMAGED
    return Loss(kind, diagnosis.problem, usable=False)


# Files that can be loaded


def assess(evidence: Evidence) -> Iterator[Loss]:
    """Yield the signs that a loaded replica has lost something, the most telling one first."""
    last, origin, marker, copied_in = evidence.last_zxid, evidence.origin, evidence.marker, evidence.trust.copied_in
    if evidence.has_resync_marker and not evidence.has_data:
        yield Loss(LossKind.SET_ASIDE, "the data was set aside by --resync", usable=False)
        return
    logged = max(marker.zxid, origin.committed)
    if not evidence.has_data and (evidence.current_epoch or (origin.is_standalone and logged)):
        yield Loss(LossKind.DATA_REMOVED, DATA_REMOVED_TEXT, usable=_is_removal_resolved(evidence))
        return
    if evidence.snapshot is not None and last < evidence.snapshot.end and not marker.fuzzy:
        yield torn_snapshot_loss(last, evidence.snapshot.end)
    if origin.tracked and not marker.exists:
        reason = "the log directory was replaced or is not mounted: the file complete is missing"
        yield Loss(LossKind.LOG_DIRECTORY_LOST, reason, usable=bool(evidence.last_logged))
    if last < marker.truncated_to:
        reason = f"the data ends at {last:#x}, but the truncation kept it up to {marker.truncated_to:#x}"
        yield Loss(LossKind.SHORT_OF_TRUNCATION, reason, usable=copied_in)
    if last < logged:
        reason = f"the data ends at {last:#x}, but this server had logged {logged:#x}"
        yield Loss(LossKind.SHORT_LOG, reason, usable=copied_in or marker.loss is not None)
    if max(evidence.current_epoch, zxid_epoch(last)) < origin.epoch:
        reason = f"currentEpoch is {evidence.current_epoch}, but this server has served in epoch {origin.epoch}"
        yield Loss(LossKind.OLD_EPOCH, reason)
    if not origin.is_standalone and (reason := explain_source(evidence)):
        yield Loss(LossKind.UNKNOWN_SOURCE, reason)


def _recorded_loss(evidence: Evidence) -> Loss | None:
    """Return the loss that the ``complete`` file records. An operator may have resolved a removal since."""
    loss = evidence.marker.loss
    if loss is not None and loss.kind is LossKind.DATA_REMOVED and _is_removal_resolved(evidence):
        return msgspec.structs.replace(loss, usable=True)
    return loss


def _is_removal_resolved(evidence: Evidence) -> bool:
    """Return True if the removed snapshots and logs are back, or if ``origin`` is gone too, which gives them up."""
    origin, marker = evidence.origin, evidence.marker
    if not (origin.epoch or origin.is_standalone):
        return True
    return not marker.fuzzy and evidence.last_zxid >= max(origin.committed, marker.zxid, 1)


def torn_snapshot_loss(last_zxid: int, snapshot_end: int) -> Loss:
    """Return the loss of a replica whose log ends before the last transaction that its fuzzy snapshot reflects."""
    reason = f"the log ends at {last_zxid:#x}, but the newest snapshot needs it up to {snapshot_end:#x}"
    return Loss(LossKind.TORN_SNAPSHOT, reason, usable=False)
