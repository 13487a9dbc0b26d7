"""The verdict at startup, over enumerated evidence; and the kinds of loss in ``complete`` files of every version."""

import json
import pickle
from itertools import product

import pytest
from msgspec.structs import replace

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.storage.advice import Diagnosis, Remedy, adapt_remedies, diagnose
from trioquorum.storage.completeness import Completeness
from trioquorum.storage.evidence import Evidence, Failure, MarkerFacts, OriginFacts, SnapshotFacts, Trial, Trust
from trioquorum.storage.memory_disk import MemoryDisk
from trioquorum.storage.snapshot_source import Source, judge_source
from trioquorum.storage.verdict import Action, decide, find_failure, has_logs_from_before_restore
from trioquorum.zab.losses import Loss, LossKind

E1, E2 = 1 << 32, 2 << 32
ZXIDS = (0, E1 + 1, E1 + 5, E2 + 3)
BOTH = (False, True)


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


@pytest.mark.parametrize(("logged", "refused"), [(E1 + 4, False), (E1 + 5, False), (E1 + 6, True)])
def test_old_logs_undo_a_restore_only_if_they_continue_past_its_snapshot(logged, refused):
    evidence = member(SnapshotFacts(zxid=E1 + 5, end=E1 + 5), logged, 0, MarkerFacts(exists=True))
    assert has_logs_from_before_restore(replace(evidence, origin=OriginFacts(rolled_back=True))) == refused


@pytest.mark.parametrize(("tracked", "error"), [(True, CorruptSnapshot), (False, StorageError)])
def test_log_without_a_snapshot_is_damage_unless_zookeeper_3_4_may_have_written_it(tracked, error):
    assert find_failure(member(None, E1 + 5, 0, MarkerFacts(exists=tracked))).error is error


async def test_temporary_complete_file_of_a_crash_is_removed():
    disk = MemoryDisk({"complete.tmp": b"{"})
    assert not (await Completeness.load(disk)).exists
    assert not disk.files
