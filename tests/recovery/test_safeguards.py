"""The recovery tests can fail: each safeguard is removed in turn, and the case that covers it must then notice.

``tests/explorer/safeguards.py`` does the same for the rules in ``zab/`` that the model checker covers.
"""

import traceback
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest
import trio

from tests.explorer.safeguards import wrap
from tests.peer import test_linearizable_sync as confirmation
from tests.recovery import (
    test_interruptions as interruptions,
    test_matrix as matrix,
    test_rollbacks as rollbacks,
    test_stepping_down as stepping_down,
)
from tests.recovery.disks import disk_states
from tests.simulator import test_full_disk as full_disk
from trioquorum import __version__
from trioquorum.peer import history_guard, run as peer_run
from trioquorum.peer.history_guard import HistoryGuard
from trioquorum.peer.leading import Leading
from trioquorum.peer.members import Members
from trioquorum.peer.snapshot_scheduler import SnapshotScheduler
from trioquorum.pipeline import leader, service
from trioquorum.process.build import BUILD
from trioquorum.storage import database, quarantine
from trioquorum.storage.completeness import Completeness
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Op
from trioquorum.zab.handshake import EpochAgreement


class Safeguard(NamedTuple):
    """After ``remove``, ``case`` fails with ``failure`` in its traceback."""

    remove: Callable
    case: Callable
    failure: str


def stub(owner, name, result=None):
    return lambda patch: patch.setattr(owner, name, lambda *_, **__: result)


def async_stub(owner, name):
    async def do_nothing(*_, **__):
        await trio.lowlevel.checkpoint()

    return lambda patch: patch.setattr(owner, name, do_nothing)


def ignore_loss(text):
    def lose(real, self, reason):
        if text not in reason:
            real(self, reason)

    return lambda patch: wrap(patch, Completeness, "lose")(lose)


def forget_to_extend(patch):
    """The stored disk states depend on this safeguard, so the matrix gets new ones."""
    async_stub(Completeness, "extend")(patch)
    states = disk_states.__wrapped__()
    patch.setattr(matrix, "disk_states", lambda peers: states)


def trust_any_replica(patch):
    wrap(patch, EpochAgreement, "set_leader_summary")(lambda real, *args, usable, **options: real(*args, **options))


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
        ignore_loss("log directory"), third_late("behind", "log directory lost", "current"), FORGOT
    ),
    "a lost log file is noticed": Safeguard(
        ignore_loss("had logged"), third_late("behind", "newest log lost", "current"), FORGOT
    ),
    "epoch files without data are noticed": Safeguard(
        ignore_loss("are gone"), third_late("behind", "only epoch files", "current"), FORGOT
    ),
    "a torn snapshot is noticed": Safeguard(
        ignore_loss("newest snapshot needs"), needs_recover("torn snapshot"), "half of a multi"
    ),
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
    # Diverged histories
    "a foreign leader is refused": Safeguard(
        stub(HistoryGuard, "_is_foreign", False),
        third_late("another ensemble", "another ensemble", "current"),
        "tree.digest",
    ),
    "a forked leader is refused": Safeguard(
        stub(history_guard, "fork_zxid"),
        rollbacks.test_server_refuses_a_leader_whose_history_forked_in_an_earlier_epoch,
        "committed writes were discarded",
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
    "a deposed leader reports no expiry": Safeguard(
        revalidate_at_once,
        on_mock_clock(confirmation.test_a_deposed_leader_does_not_call_its_successors_session_expired, 3, "leader"),
        '== "no reply"',
    ),
    # Waiting
    "a waiting leader reports why": Safeguard(
        stub(HistoryGuard, "report_obstacle"), third_late("behind", "empty", "current"), "or self.refusals"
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
    "a leader with a low epoch steps down": Safeguard(
        stub(EpochAgreement, "highest_accepted", -1),
        partial(stepping_down.test_leader_steps_down_for_a_required_voter, "already accepted epoch 9"),
        "for another reason",
    ),
    "a refused leader stays out of elections": Safeguard(
        async_stub(Leading, "_hold_off_elections"),
        stepping_down.test_refused_leader_stays_out_of_elections_while_a_voter_may_be_dialling_it,
        "too early",
    ),
    # Full disks
    "a full disk is compacted": Safeguard(
        async_stub(SnapshotScheduler, "_reclaim"),
        on_mock_clock(full_disk.test_nearly_full_disk_is_freed_by_a_snapshot, True),
        "taken + 1",
    ),
    "a full disk accepts deletes": Safeguard(
        refuse_deletes, on_mock_clock(full_disk.test_deletes_are_accepted_on_nearly_full_disk), "SYSTEMERROR: /n0"
    ),
}


@pytest.mark.long
@pytest.mark.skipif(__version__ != BUILD, reason="not applicable: nothing can be removed from compiled modules")
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_case_fails_without_its_safeguard(name, monkeypatch):
    safeguard = SAFEGUARDS[name]
    # Fill the cache first: other tests must not get disks that were written without the safeguard.
    disk_states()
    disk_states(3)
    safeguard.remove(monkeypatch)
    with pytest.raises((Exception, BaseExceptionGroup, pytest.fail.Exception)) as raised:
        safeguard.case()
    assert safeguard.failure in "".join(traceback.format_exception(raised.value))
