"""The recovery tests can fail: each safeguard is removed in turn, and the case that covers it must then notice.

``tests/protocol/explorer/safeguards.py`` does the same for the rules in ``zab/`` that the model checker covers, and
``test_command_safeguards.py`` for the operator's commands and for limited file systems.
"""

from functools import cache, partial

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.peer import test_linearizable_sync as confirmation
from tests.protocol.ensembles import test_full_disk as full_disk
from tests.protocol.explorer.safeguards import wrap
from tests.protocol.recovery import (
    simulated_operator,
    test_interruptions as interruptions,
    test_matrix as matrix,
    test_rollbacks as rollbacks,
    test_snapshots as snapshots,
    test_stepping_down as stepping_down,
)
from tests.protocol.recovery.disks import disk_states
from tests.protocol.recovery.removals import Safeguard, async_stub, both, edit, stub
from tests.simulator.mutants import Mutant
from trioquorum.client import State
from trioquorum.peer import run as peer_run
from trioquorum.peer.history_guard import HistoryGuard
from trioquorum.peer.leader.discovery import LeaderDiscovery
from trioquorum.peer.membership.members import Members
from trioquorum.peer.upkeep.snapshot_scheduler import SnapshotScheduler
from trioquorum.pipeline import leader, service
from trioquorum.simulator import simulation
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.plan import Fault
from trioquorum.simulator.simulation import simulate
from trioquorum.simulator.workloads import Workload
from trioquorum.storage import database, quarantine, snapshot_files, verdict
from trioquorum.storage.completeness import Completeness
from trioquorum.storage.database import Database
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Op
from trioquorum.zab import election, restores, standing
from trioquorum.zab.handshake import EpochAgreement
from trioquorum.zab.losses import LossKind
from trioquorum.zab.standing import Standing


def ignore_loss(kind):
    def assess(real, evidence):
        return [loss for loss in real(evidence) if loss.kind is not kind]

    return lambda patch: wrap(patch, verdict, "assess")(assess)


def without_ids_or_digests(patch):
    """Remove the protection that term ids and digests add, as if the terms were too old and digests were off."""
    stub(standing, "terms_differ", False)(patch)
    patch.setattr(HistoryGuard, "_needs_repair", False)


def ignore_torn_snapshot(patch):
    """The missing log is noticed too, unless an operator has copied the files in."""
    stub(peer_run, "were_copied_in", True)(patch)
    ignore_loss(LossKind.TORN_SNAPSHOT)(patch)


def forget_to_extend(patch):
    """The stored disk states depend on this safeguard, so the matrix gets new ones."""
    async_stub(Completeness, "extend")(patch)
    fresh_states = cache(disk_states.__wrapped__)
    for module in (matrix, simulated_operator):
        patch.setattr(module, "disk_states", fresh_states)


def trust_any_replica(patch):
    @wrap(patch, EpochAgreement, "set_leader_summary")
    def always_usable(real, *args, **options):
        return real(*args, **options | {"usable": True})


def refuse_deletes(patch):
    for module in (leader, service):
        patch.setattr(module, "needs_disk_space", lambda op, *_: op not in (Op.CREATE_SESSION, Op.CLOSE_SESSION))


def revalidate_at_once(patch):
    patch.setattr(leader.LeaderService, "schedule_revalidation", lambda self, session, answer: answer())


def third_late(*states):
    return partial(matrix.play, states, "late", (3,))


def on_mock_clock(test, *arguments):
    """Return a case that runs an async test whose first parameter is the ``autojump_clock`` fixture."""
    return partial(run, 0, test, None, *arguments)


def quarantine_is_bounded():
    with pytest.MonkeyPatch.context() as patch:
        on_mock_clock(rollbacks.test_quarantine_is_bounded, patch)()


def needs_recover(state):
    commands = ["trioquorum recover DATA_DIR"]
    return partial(matrix.test_commands_are_needed_only_where_the_runbook_says, 3 * (state,), "together", commands)


FORGOT = "] forgot acknowledged writes"

SAFEGUARDS = {
    # Completeness
    "a lost log directory is noticed": Safeguard(
        ignore_loss(LossKind.LOG_DIRECTORY_LOST), third_late("behind", "log directory lost", "current"), FORGOT
    ),
    "a lost log file is noticed": Safeguard(
        ignore_loss(LossKind.SHORT_LOG), third_late("behind", "newest log lost", "current"), FORGOT
    ),
    "epoch files without data are noticed": Safeguard(
        ignore_loss(LossKind.DATA_REMOVED), third_late("behind", "only epoch files", "current"), FORGOT
    ),
    "a torn snapshot is noticed": Safeguard(ignore_torn_snapshot, needs_recover("torn snapshot"), "half of a multi"),
    "a new log file is recorded": Safeguard(
        forget_to_extend, third_late("behind", "newest log lost", "current"), FORGOT
    ),
    "a loss is recorded before the data changes": Safeguard(
        async_stub(Completeness, "persist_loss"),
        partial(interruptions.test_synchronization_interrupted_at_each_step, "newest log lost", False, True),
        "complete without a finished synchronization",
    ),
    "a truncation is not a loss": Safeguard(
        async_stub(Completeness, "retract"),
        interruptions.test_replica_stays_complete_after_a_truncation,
        "incomplete after a truncation",
    ),
    "a received snapshot is fuzzy": Safeguard(
        async_stub(Completeness, "retract"),
        interruptions.test_replica_is_fuzzy_after_a_snapshot_without_the_following_transactions,
        "part of a transaction",
    ),
    "a synchronization completes a replica": Safeguard(
        async_stub(Completeness, "synchronized"), third_late("behind", "newest log lost", "current"), "still incomplete"
    ),
    "an unmounted log volume needs the operator": Safeguard(
        trust_any_replica, needs_recover("log directory lost"), "== commands"
    ),
    "an incomplete replica serves no reads": Safeguard(
        stub(HistoryGuard, "unreadable_reason", ""),
        partial(rollbacks.test_incomplete_replica_serves_no_read_only_client, "torn snapshot"),
        "DID NOT RAISE",
    ),
    "a loading server announces its data": Safeguard(
        async_stub(peer_run, "announce_loading"),
        partial(matrix.play, ("empty", "empty", "standalone"), "loading", (3,)),
        "database.untouched",
    ),
    "a loading server's announcement counts": Safeguard(
        stub(election, "shows_data", False),
        partial(matrix.play, ("empty", "empty", "standalone"), "loading", (3,)),
        "database.untouched",
    ),
    "a torn replica asks for a snapshot": Safeguard(
        both(edit(Standing.joinable_zxid.fget, "0 if self.loss and", "0 if False and"), without_ids_or_digests),
        partial(matrix.test_regression, "torn follower"),
        "tree.digest",
    ),
    "voters that were all rolled back serve": Safeguard(
        edit(standing.may_establish, "return own.usable and", "return False and"),
        partial(matrix.test_commands_are_needed_only_where_the_runbook_says, 3 * ("truncated",), "together", []),
        "COMMANDS_MAX",
    ),
    "older files void the committed zxid": Safeguard(
        edit(Standing.protected_zxid.fget, ", self.last_zxid)", ", 1 << 63)"),
        partial(
            matrix.test_commands_are_needed_only_where_the_runbook_says, 3 * ("older files copied in",), "together", []
        ),
        "== commands",
    ),
    # Snapshots
    "a snapshot is discarded when its term ends": Safeguard(
        edit(Database._snapshot_check, "raise _Superseded", "pass"),
        on_mock_clock(snapshots.test_snapshot_that_outlasts_a_term_has_no_uncommitted_transaction),
        "half of an uncommitted multi",
    ),
    "a snapshot waits for the log": Safeguard(
        edit(Database._snapshot_check, "await self.log_writer.drained()", "pass"),
        on_mock_clock(snapshots.test_snapshot_is_not_finished_before_the_log_has_its_transactions),
        "half of a multi that is not in the log",
    ),
    "a truncation skips a fuzzy snapshot": Safeguard(
        edit(snapshot_files.load_newest, "parser.end_zxid <= zxid_max", "True"),
        snapshots.test_truncation_skips_a_snapshot_that_has_later_transactions,
        "half of a truncated multi",
    ),
    # Diverged histories
    "a foreign leader is refused": Safeguard(
        both(stub(standing, "is_foreign", False), without_ids_or_digests),
        third_late("another ensemble", "another ensemble", "current"),
        "tree.digest",
    ),
    "a forked leader is refused": Safeguard(
        stub(standing, "fork_zxid"),
        rollbacks.test_server_refuses_a_leader_whose_history_forked_in_an_earlier_epoch,
        "committed writes were discarded",
    ),
    "a snapshot shows what was committed": Safeguard(
        edit(Standing.protected_zxid.fget, "max(self.committed, snapshot)", "self.committed"),
        partial(matrix.test_regression, "snapshot ahead of origin"),
        "== self.most",
    ),
    "a stopping server records its last commit": Safeguard(
        edit(HistoryGuard.record_progress, "origin.note_committed(db.durable_zxid)", "pass"),
        on_mock_clock(rollbacks.test_stopping_server_records_its_last_commit),
        "the last commit was not recorded",
    ),
    "discarded transactions are quarantined": Safeguard(
        async_stub(database, "quarantine"),
        on_mock_clock(rollbacks.test_discarded_transactions_are_quarantined, False),
        "DataQuarantined",
    ),
    "the quarantine is pruned": Safeguard(async_stub(quarantine, "_prune"), quarantine_is_bounded, '"notes"'),
    # Sessions
    "a client that saw undone writes is expired": Safeguard(
        stub(service, "undoes", False),
        partial(run, 0, rollbacks._roll_back, rollbacks.with_restore, 3, 0),
        "EXPIRED in holder_states",
    ),
    "a restore starts at an epoch far ahead": Safeguard(
        edit(restores.choose_epochs, "max(clock, lowest, used + EPOCHS_AHEAD)", "1"),
        partial(run, 0, rollbacks._roll_back, rollbacks.with_restore, 3, 2),
        "EXPIRED in holder_states",
    ),
    "a restore into a running ensemble leaves a gap": Safeguard(
        stub(database, "with_gap", ()),
        on_mock_clock(rollbacks.test_restore_into_a_running_ensemble_expires_a_client_that_has_seen_more, 3),
        "EXPIRED in states",
    ),
    "a standalone server remembers a client that was ahead": Safeguard(
        edit(service.Service._admit, "self._ahead_zxids[session] = seen", "pass"),
        partial(run, 0, rollbacks._roll_back, rollbacks.by_copying_the_directory, 1, 0),
        "EXPIRED in holder_states",
    ),
    "a client that is ahead is logged": Safeguard(
        edit(service.Service._admit, "if not lags and", "if False and"),
        on_mock_clock(rollbacks.test_client_ahead_of_an_emptied_server_is_logged),
        "events_of(ensemble, ClientAhead)",
    ),
    "a deposed leader reports no expiry": Safeguard(
        revalidate_at_once,
        on_mock_clock(confirmation.test_a_deposed_leader_does_not_call_its_successors_session_expired, 3, "leader"),
        '== "no reply"',
    ),
    # Waiting
    "a waiting leader reports why": Safeguard(
        stub(HistoryGuard, "report_obstacle"), third_late("behind", "empty", "current"), "or self.refusals"
    ),
    "each refusal has its own rate limit": Safeguard(
        edit(HistoryGuard._report, "setdefault(case,", "setdefault(None,"),
        partial(matrix.test_regression, "second refusal"),
        "timed out after 120 s",
    ),
    "missing former voters are reported": Safeguard(
        async_stub(Members, "report_missing_former_voters"),
        on_mock_clock(rollbacks.test_new_server_ids_wait_for_the_old_list_and_say_so),
        "FormerVotersMissing",
    ),
    "a refused leader steps down": Safeguard(
        stub(EpochAgreement, "deserters", frozenset()),
        partial(stepping_down.test_leader_steps_down_for_a_required_voter, "refused this leader"),
        "for another reason",
    ),
    "a refused leader steps down before it answers": Safeguard(
        edit(LeaderDiscovery.watch_missing_voters, "self._elections.end_role()", "pass"),
        stepping_down.test_voter_that_refused_a_leader_is_not_told_to_follow_it_again,
        "followed the refused leader again",
    ),
    "a leader with a low epoch steps down": Safeguard(
        stub(EpochAgreement, "highest_accepted", -1),
        partial(stepping_down.test_leader_steps_down_for_a_required_voter, "already accepted epoch 9"),
        "for another reason",
    ),
    "a refused leader stays out of elections": Safeguard(
        async_stub(LeaderDiscovery, "_hold_off_elections"),
        stepping_down.test_refused_leader_stays_out_of_elections_while_a_voter_may_be_dialling_it,
        "too early",
    ),
    # Full disks
    "a full disk is compacted": Safeguard(
        async_stub(SnapshotScheduler, "_reclaim"),
        on_mock_clock(full_disk.test_nearly_full_disk_is_freed_by_a_snapshot, True),
        "taken + 1",
    ),
    "a small volume gets earlier snapshots": Safeguard(
        edit(SnapshotScheduler._is_due, "or fills_volume ", ""),
        on_mock_clock(full_disk.test_small_volume_keeps_its_older_snapshots),
        "CONNECTIONLOSS: /state",
    ),
    "a disk that ran full is purged": Safeguard(
        async_stub(peer_run, "purge_full_disk"),
        on_mock_clock(full_disk.test_disk_that_ran_full_is_freed_by_a_purge),
        "TooSlowError",
    ),
    "a full disk accepts deletes": Safeguard(
        refuse_deletes, on_mock_clock(full_disk.test_deletes_are_accepted_on_nearly_full_disk), "SYSTEMERROR: /n0"
    ),
}


@interpreted_only
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_patch_still_applies(name):
    check_patch(SAFEGUARDS[name].remove)


@pytest.mark.nightly
@interpreted_only
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_case_fails_without_its_safeguard(name, monkeypatch):
    SAFEGUARDS[name].check(monkeypatch)


class SilentSessions(Workload):
    """Clients that reconnect before their first request.

    A deposed leader turns away any client that has seen a zxid of its successor, so only these can ask it for a session
    that it does not know. In the other workloads that is too rare for a few seeds.
    """

    name = "silent"
    paths = ()

    async def _client(self, name):
        await self.work(name, partial(self._reconnect_and_close, name), session_timeout_ms=1500)

    async def _reconnect_and_close(self, name, client):
        self.context.disconnect(name)
        await self.pause()
        while client.state is State.CONNECTING:
            await self.pause()
        await client.close()

    def check(self, truth):
        """Do nothing: the general checkers cover this workload."""


@pytest.mark.nightly
@interpreted_only
def test_seeds_find_an_expiry_that_a_deposed_leader_reports(monkeypatch):
    """A client has to reach the paused leader just before it resumes."""
    monkeypatch.setattr(simulation, "ALL_WORKLOADS", {SilentSessions.name: SilentSessions})
    settings = {"tick_time_ms": 200, "sync_limit_ticks": 2}
    pauses = tuple(Fault(at_s=at_s, kind="stand_still", lasts_s=3.0, a=0.5, b=0.5, size=0.5) for at_s in (1, 5, 9))
    world = {"groups": (), "observers": 0, "pause_s": 0.1, "delay_s": 0.005, "flush_s": 0.005}
    mutant = Mutant(
        name="expiry_without_confirmation",
        source="quorum-protocol §18",
        plant=revalidate_at_once,
        found=("a session survives a timely reconnect",),
        seeds=10,
        choice=Choice(peers=3, safety_s=13.0, kinds=(), workloads=(SilentSessions.name,), plain=True),
        world=world | {"settings": settings, "faults": pauses},
    )
    with pytest.MonkeyPatch.context() as patch:
        mutant.plant(patch)
        failures = ((plan, simulate(plan).failure) for plan in map(mutant.plan, range(mutant.seeds)))
        plan, failure = next((found for found in failures if found[1] is not None), (None, None))
    assert failure is not None, f"the removal survives {mutant.seeds} seeds"
    assert mutant.found[0] in failure.what
    assert simulate(plan).failure is None, "the seed also fails with the safeguard"
