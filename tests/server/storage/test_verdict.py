"""The verdict at startup, over enumerated evidence; and the kinds of loss in ``complete`` files of every version."""

import json
import pickle
from itertools import product

import pytest
from msgspec.structs import replace

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.server.storage.advice import Diagnosis, Remedy, adapt_remedies, diagnose
from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.evidence import Evidence, Failure, MarkerFacts, OriginFacts, SnapshotFacts, Trial, Trust
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_source import Source, judge_source
from trioquorum.server.storage.verdict import Action, Verdict, decide, find_failure, has_logs_from_before_restore
from trioquorum.zab.losses import DATA_REMOVED_TEXT, Loss, LossKind, truncation_loss

E1, E2 = 1 << 32, 2 << 32
ZXIDS = (0, E1 + 1, E1 + 5, E2 + 3)
BOTH = (False, True)

SERVED = OriginFacts(epoch=1, committed=E1 + 3, cluster_id=7, tracked=True)
SERVED_ALONE = OriginFacts(committed=3, tracked=True, is_standalone=True, is_sole_copy=True)
MARKER = MarkerFacts(exists=True, zxid=E1 + 1, cluster_id=7)
COPIED_IN, REPAIR = Trust(copied_in=True), Trust(repair=True)
DAMAGE = Failure(CorruptSnapshot, Diagnosis("the seal is wrong"))


def member(snapshot, logged, committed, marker, **facts):
    """Return the evidence of a member that has served in epoch 1, and whose side files are both there."""
    snapshots = () if snapshot is None else (snapshot.zxid,)
    return Evidence(
        origin=OriginFacts(epoch=1, committed=committed, cluster_id=7, tracked=True),
        marker=marker,
        current_epoch=1,
        snapshot=snapshot,
        snapshots=snapshots,
        logs=(E1 + 1,) if logged else (),
        last_logged=logged,
        last_zxid=max((logged, *snapshots)),
        **facts,
    )


def intact(**changes):
    """Return the evidence of a member with a snapshot of 1.2 and a log up to 1.5, after the given ``changes``."""
    return replace(member(SnapshotFacts(zxid=E1 + 2, end=E1 + 2), E1 + 5, SERVED.committed, MARKER), **changes)


def log_ending_at(zxid):
    return {"last_logged": zxid, "last_zxid": zxid}


def snapshot_at(zxid):
    return {"snapshot": SnapshotFacts(zxid=zxid, end=zxid), "snapshots": (zxid,)}


NO_SNAPSHOT = {"snapshot": None, "snapshots": ()}
NO_LOG = {"logs": (), "last_logged": 0, "last_zxid": E1 + 2}
NO_DATA = NO_SNAPSHOT | NO_LOG | {"last_zxid": 0}


def every_member():
    snapshots = [None, *(SnapshotFacts(zxid=zxid, end=end) for zxid, end in product(ZXIDS, ZXIDS) if zxid <= end)]
    losses = (None, *(Loss(kind, "earlier", usable=False) for kind in (LossKind.DATA_REMOVED, LossKind.SET_ASIDE)))
    markers = [MarkerFacts(exists=True, zxid=zxid, loss=loss, cluster_id=7) for zxid, loss in product(ZXIDS, losses)]
    for *files, copied_in, repair in product(snapshots, ZXIDS, ZXIDS, [MarkerFacts(), *markers], BOTH, BOTH):
        yield member(*files, trust=Trust(copied_in=copied_in, repair=repair))


def test_replica_is_complete_only_if_its_data_reaches_everything_that_a_file_records():
    complete = 0
    for evidence in every_member():
        verdict = decide(evidence)
        if verdict.action is Action.START and verdict.loss is None:
            complete += 1
            assert evidence.marker.exists
            assert evidence.marker.loss is None
            assert evidence.last_zxid >= max(evidence.origin.committed, evidence.marker.zxid, evidence.snapshot.end)
    assert complete


def test_data_that_lacks_a_committed_transaction_is_usable_only_after_an_operator_has_copied_it_in():
    for evidence in every_member():
        verdict = decide(evidence)
        is_short = evidence.last_zxid < evidence.origin.committed
        is_recorded = evidence.marker.loss is not None
        if verdict.failure is None and is_short and (is_recorded or not evidence.trust.copied_in):
            assert not verdict.loss.usable, evidence


def test_damaged_files_stop_only_a_server_that_cannot_repair_them():
    for evidence in every_member():
        verdict = decide(replace(evidence, failure=Failure(CorruptLog, Diagnosis("damaged"))))
        assert (verdict.action is Action.REFUSE) == (not evidence.trust.repair)
        if verdict.action is Action.START_DAMAGED:
            assert not verdict.loss.usable
            assert verdict.damaged_up_to >= max(evidence.last_zxid, evidence.origin.committed, evidence.marker.zxid)


@pytest.mark.parametrize("trial", Trial)
def test_snapshot_beyond_the_side_files_needs_a_replay_to_count_as_the_servers_own(trial):
    marker = MarkerFacts(exists=True, zxid=E1 + 1, cluster_id=7)
    for logged, witness, in_log, copied_in in product(ZXIDS, BOTH, BOTH, BOTH):
        snapshot = SnapshotFacts(zxid=E1 + 5, contradicts_witness=witness, is_in_log=in_log, trial=trial)
        evidence = member(snapshot, logged, E1 + 1, marker, trust=Trust(copied_in=copied_in))
        source, verdict = judge_source(evidence), decide(evidence)
        is_replayed = trial is Trial.SAME_DIGEST or (trial is Trial.OTHER_DIGEST and logged > snapshot.zxid)
        assert (source is Source.OWN) == (is_replayed and not witness)
        if source is Source.FOREIGN:
            assert (verdict.action, verdict.failure.error, copied_in) == (Action.REFUSE, CorruptSnapshot, False)
        else:
            assert (verdict.loss is not None) == bool(verdict.unknown_source) == (source is Source.UNKNOWN)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("the snapshot of 0x9 does not continue this server's history, which reached 0x4", LossKind.UNKNOWN_SOURCE),
        ("the log was truncated to 0x10000000a by an operator", LossKind.TRUNCATED),
        ("all snapshots and logs are gone, although currentEpoch shows that there were some", LossKind.DATA_REMOVED),
        ("the data was set aside by --resync", LossKind.UNSPECIFIED),
    ],
)
@pytest.mark.parametrize("fields", [{}, {"kind": "of a later version"}], ids=["earlier", "later"])
async def test_loss_that_another_version_stored_gets_its_kind_from_the_text(text, kind, fields):
    disk = MemoryDisk({"complete": json.dumps({"loss": text, "usable": False} | fields).encode()})
    assert (await Completeness.load(disk)).loss == Loss(kind, text, usable=False)


@pytest.mark.parametrize("kind", LossKind)
async def test_loss_is_stored_with_its_kind_and_with_the_text_that_earlier_versions_read(kind):
    disk, loss = MemoryDisk(), Loss(kind, "any wording", usable=False)
    completeness = await Completeness.load(disk)
    completeness.lose(loss)
    await completeness.persist_loss()
    assert (await Completeness.load(disk)).loss == loss
    assert json.loads(disk.files["complete"]) == {"loss": "any wording", "usable": False, "kind": kind}


def test_error_keeps_its_problem_and_remedy_apart():
    with pytest.raises(StorageError) as raised, adapt_remedies(is_sole_copy=True):
        raise CorruptLog(Diagnosis("/a; b/log.1 is damaged", Remedy.RESTORE_FILES, files="it"))
    error = pickle.loads(pickle.dumps(raised.value))
    assert str(error) == "/a; b/log.1 is damaged; restore it, or restore a backup"
    assert (diagnose(error).problem, diagnose(error).remedy) == ("/a; b/log.1 is damaged", Remedy.RESTORE_FILES)


async def test_temporary_complete_file_of_a_crash_is_removed():
    disk = MemoryDisk({"complete.tmp": b"{"})
    assert not (await Completeness.load(disk)).exists
    assert not disk.files


# Directories that load


@pytest.mark.parametrize(
    ("evidence", "action"),
    [
        pytest.param(intact(), Action.START, id="intact member"),
        pytest.param(Evidence(**snapshot_at(5), last_zxid=5), Action.START, id="snapshot from ZooKeeper"),
        pytest.param(
            Evidence(logs=(1,), **log_ending_at(5), trust=Trust(no_snapshot=True)),
            Action.START_FROM_LOG,
            id="trusted log from ZooKeeper 3.4",
        ),
        pytest.param(Evidence(), Action.START_EMPTY, id="empty"),
        pytest.param(Evidence(trust=Trust(empty=False)), Action.START_UNTRUSTED, id="empty and not trusted"),
        pytest.param(
            Evidence(trust=Trust(empty=False), has_initialize_marker=True), Action.START_EMPTY, id="initialized"
        ),
        pytest.param(
            Evidence(origin=OriginFacts(is_standalone=True)), Action.START_EMPTY, id="standalone that never wrote"
        ),
        pytest.param(intact(has_resync_marker=True), Action.START, id="files put back after --resync"),
        pytest.param(intact(current_epoch=0), Action.START, id="the log shows the epoch that currentEpoch lacks"),
        pytest.param(
            intact(origin=replace(SERVED, epoch=2), current_epoch=2), Action.START, id="epoch without transactions"
        ),
        pytest.param(intact(snapshot=SnapshotFacts(zxid=E1 + 2, end=E1 + 5)), Action.START, id="log covers snapshot"),
        pytest.param(
            intact(snapshot=SnapshotFacts(zxid=E1 + 2, end=E1 + 6), marker=replace(MARKER, fuzzy=True)),
            Action.START,
            id="interrupted synchronization, which acknowledged nothing",
        ),
    ],
)
def test_directory_without_a_sign_of_loss_starts_complete(evidence, action):
    assert decide(evidence) == Verdict(action)


TRUNCATED = MarkerFacts(exists=True, zxid=E1 + 2, truncated_to=E1 + 2, loss=truncation_loss(E1 + 2))
AFTER_TRUNCATION = snapshot_at(0) | {"marker": TRUNCATED}
UNRECORDED_SNAPSHOT = snapshot_at(E2 + 3) | {"last_zxid": E2 + 3, "trust": COPIED_IN}

LOSSES = {
    "--resync": (NO_DATA | {"has_resync_marker": True}, LossKind.SET_ASIDE, False),
    "data removed": (NO_DATA, LossKind.DATA_REMOVED, False),
    "data and origin removed": (NO_DATA | {"origin": OriginFacts()}, LossKind.DATA_REMOVED, True),
    "data of a standalone server removed": (
        NO_DATA | {"origin": SERVED_ALONE, "current_epoch": 0},
        LossKind.DATA_REMOVED,
        False,
    ),
    "only the complete file is left": (
        NO_DATA | {"origin": OriginFacts(), "current_epoch": 0},
        LossKind.SHORT_LOG,
        False,
    ),
    "log ends inside the snapshot": (
        {"snapshot": SnapshotFacts(zxid=E1 + 2, end=E1 + 6)},
        LossKind.TORN_SNAPSHOT,
        False,
    ),
    "log directory not mounted": (NO_LOG | {"marker": MarkerFacts()}, LossKind.LOG_DIRECTORY_LOST, False),
    "logs moved without the complete file": ({"marker": MarkerFacts()}, LossKind.LOG_DIRECTORY_LOST, True),
    "log ends before the commit in origin": (log_ending_at(E1 + 2), LossKind.SHORT_LOG, False),
    "log ends before the complete file": ({"marker": replace(MARKER, zxid=E1 + 6)}, LossKind.SHORT_LOG, False),
    "older files copied in": (log_ending_at(E1 + 2) | {"trust": COPIED_IN}, LossKind.SHORT_LOG, True),
    "truncated by an operator": (AFTER_TRUNCATION | log_ending_at(E1 + 2), LossKind.TRUNCATED, True),
    "more lost after a truncation": (AFTER_TRUNCATION | log_ending_at(E1 + 1), LossKind.SHORT_OF_TRUNCATION, False),
    "older files copied in after a truncation": (
        AFTER_TRUNCATION | log_ending_at(E1 + 1) | {"trust": COPIED_IN},
        LossKind.TRUNCATED,
        True,
    ),
    "data and currentEpoch from an earlier epoch": ({"origin": replace(SERVED, epoch=2)}, LossKind.OLD_EPOCH, True),
    "newer snapshot copied in": (UNRECORDED_SNAPSHOT, LossKind.UNKNOWN_SOURCE, True),
}


@pytest.mark.parametrize(("changes", "kind", "usable"), LOSSES.values(), ids=LOSSES)
def test_loss_is_named_and_is_usable_only_if_it_is_an_operators_choice(changes, kind, usable):
    loss = decide(intact(**changes)).loss
    assert (loss.kind, loss.usable) == (kind, usable)


def test_standalone_server_stays_complete_with_a_snapshot_that_was_copied_in():
    # No leader could ever make it complete again. The warning remains, and keeps commands from purging older files.
    verdict = decide(intact(**UNRECORDED_SNAPSHOT, origin=SERVED_ALONE))
    assert (verdict.action, verdict.loss) == (Action.START, None)
    assert verdict.unknown_source.startswith("the snapshot of 0x200000003 does not continue")


REMOVAL = replace(MARKER, loss=Loss(LossKind.DATA_REMOVED, DATA_REMOVED_TEXT, usable=False))
EMPTY_TREE = NO_DATA | snapshot_at(0)

AFTER_REMOVAL = {
    "restarted": (EMPTY_TREE, False),
    "restarted, and no file records a zxid": (
        EMPTY_TREE | {"origin": replace(SERVED, committed=0), "marker": replace(REMOVAL, zxid=0)},
        False,
    ),
    "standalone server restarted": (EMPTY_TREE | {"origin": SERVED_ALONE, "current_epoch": 0}, False),
    "origin removed too": (EMPTY_TREE | {"origin": OriginFacts()}, True),
    "all files put back": (log_ending_at(E1 + 3), True),
    "some files put back": (log_ending_at(E1 + 2), False),
    "files put back that end before the complete file": ({"marker": replace(REMOVAL, zxid=E1 + 6)}, False),
    "a leader's snapshot without its transactions": ({"marker": replace(REMOVAL, fuzzy=True)}, False),
}


@pytest.mark.parametrize(("changes", "usable"), AFTER_REMOVAL.values(), ids=AFTER_REMOVAL)
def test_recorded_removal_is_usable_once_the_files_are_back_or_origin_is_gone(changes, usable):
    loss = decide(intact(**{"marker": REMOVAL} | changes)).loss
    assert (loss.kind, loss.usable) == (LossKind.DATA_REMOVED, usable)


def test_other_recorded_losses_stay_unusable_although_the_data_reaches_the_side_files():
    loss = Loss(LossKind.LOG_DIRECTORY_LOST, "the log directory was replaced", usable=False)
    assert decide(intact(marker=replace(MARKER, loss=loss))).loss == loss


# Files that do not belong together


RESTORED = OriginFacts(rolled_back=True)


@pytest.mark.parametrize(("logged", "refused"), [(E1 + 4, False), (E1 + 5, False), (E1 + 6, True)])
def test_old_logs_undo_a_restore_only_if_they_continue_past_its_snapshot(logged, refused):
    evidence = member(SnapshotFacts(zxid=E1 + 5, end=E1 + 5), logged, 0, MarkerFacts(exists=True))
    assert has_logs_from_before_restore(replace(evidence, origin=RESTORED)) == refused


@pytest.mark.parametrize(("tracked", "error"), [(True, CorruptSnapshot), (False, StorageError)])
def test_log_without_a_snapshot_is_damage_unless_zookeeper_3_4_may_have_written_it(tracked, error):
    assert find_failure(member(None, E1 + 5, 0, MarkerFacts(exists=tracked))).error is error


@pytest.mark.parametrize(
    ("origin", "has_marker", "first_logged", "refused"),
    [
        pytest.param(RESTORED, False, E1 + 1, True, id="log begins before the snapshot"),
        pytest.param(RESTORED, False, E1 + 2, True, id="log begins with the snapshot's last transaction"),
        pytest.param(RESTORED, False, E1 + 3, False, id="ZooKeeper began the log after the restore"),
        pytest.param(RESTORED, True, E1 + 3, True, id="the complete file shows that ZooKeeper did not"),
        pytest.param(replace(SERVED, rolled_back=True), True, E1 + 3, False, id="restored server has run since"),
        pytest.param(OriginFacts(), False, E1 + 1, False, id="never restored"),
    ],
)
def test_restored_snapshot_is_refused_with_a_log_from_before_the_restore(origin, has_marker, first_logged, refused):
    # A member refuses too: with repair it would fetch the data that the operator wants to replace.
    marker = MarkerFacts(exists=has_marker)
    verdict = decide(intact(origin=origin, marker=marker, logs=(first_logged,), trust=REPAIR))
    assert verdict.action is (Action.REFUSE if refused else Action.START)
    if refused:
        assert verdict.failure.diagnosis.remedy is Remedy.MOVE_OLD_LOGS


@pytest.mark.parametrize("origin", [OriginFacts(), RESTORED], ids=["from ZooKeeper", "restored"])
@pytest.mark.parametrize(
    ("first_logged", "remedy"),
    [
        pytest.param(1, Remedy.TRUST_COMPLETE_LOG, id="first transaction of a standalone server"),
        pytest.param(E1 + 1, Remedy.RESTORE_SNAPSHOTS_OR_TRUST_LOG, id="first transaction of an epoch"),
        pytest.param(E1 + 2, Remedy.RESTORE_FILES, id="later transaction"),
    ],
)
def test_operator_is_advised_to_trust_a_log_without_a_snapshot_only_if_it_may_be_whole(origin, first_logged, remedy):
    verdict = decide(Evidence(origin=origin, logs=(first_logged,), last_logged=E1 + 5))
    assert (verdict.action, verdict.failure.diagnosis.remedy) == (Action.REFUSE, remedy)


# Damaged files


def test_member_reports_whether_its_files_are_damaged_or_foreign():
    damaged = decide(intact(failure=DAMAGE, trust=REPAIR))
    foreign = decide(intact(snapshot=SnapshotFacts(zxid=E1 + 2, contradicts_witness=True), trust=REPAIR))
    assert damaged.action is foreign.action is Action.START_DAMAGED
    assert damaged.loss == Loss(LossKind.DAMAGED, "the seal is wrong", usable=False)
    assert (foreign.loss.kind, foreign.loss.usable) == (LossKind.UNKNOWN_SOURCE, False)


@pytest.mark.parametrize(
    ("changes", "required", "up_to"),
    [
        pytest.param({}, E1 + 5, E1 + 5, id="the end of the log is readable"),
        pytest.param({"is_log_end_certain": False}, E1 + 5, E2 - 1, id="an unreadable tail may fill the epoch"),
        pytest.param({"snapshots": (E1 + 2, E1 + 9)}, E1 + 5, E1 + 9, id="a snapshot's name proves nothing"),
        pytest.param({"last_logged": 0}, E1 + 3, E1 + 3, id="only origin is readable"),
    ],
)
def test_range_in_which_damaged_files_end(changes, required, up_to):
    verdict = decide(intact(failure=DAMAGE, trust=REPAIR, **changes))
    assert (verdict.required_zxid, verdict.damaged_up_to) == (required, up_to)


@pytest.mark.parametrize(
    ("changes", "is_rewritten"),
    [
        pytest.param({}, True, id="first start"),
        pytest.param({"marker": MarkerFacts(exists=True), "current_epoch": 1}, True, id="served without a write"),
        pytest.param({"current_epoch": 1}, False, id="served, and the log directory may be lost"),
        pytest.param({"marker": MARKER}, False, id="logged a transaction"),
        pytest.param({"marker": MarkerFacts(exists=True, fuzzy=True)}, False, id="received a leader's snapshot"),
        pytest.param({"logs": (E1 + 1,)}, False, id="has a log"),
        pytest.param({"snapshots": (0, E1 + 2)}, False, id="has a later snapshot"),
    ],
)
def test_damaged_initial_snapshot_is_rewritten_only_if_the_member_never_had_data(changes, is_rewritten):
    verdict = decide(replace(Evidence(failure=DAMAGE, trust=REPAIR, snapshots=(0,)), **changes))
    assert verdict.action is (Action.REWRITE_INITIAL_SNAPSHOT if is_rewritten else Action.START_DAMAGED)
