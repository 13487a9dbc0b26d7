"""Bugs with edited server lists and with lost, rolled-back and foreign disks (quorum-protocol §21)."""

from dataclasses import replace
from functools import partial

from tests.bugs.checkers import CustomModel, DirectedPlan, FailingTest, ModelChecker, Simulator
from tests.bugs.planting import Bug, edit, prepend
from tests.protocol.explorer.scenarios import SCENARIOS
from tests.simulator.directed_plans import directed_plan
from tests.simulator.leader_changes import fault
from tests.simulator.test_rollbacks import run_phase
from trioquorum.simulator.accidents import SURVIVAL
from trioquorum.simulator.plan import FAILED_WINNER
from trioquorum.zab.losses import LossKind

AGREEMENT = "zab.handshake:EpochAgreement"
SURVIVE = "acknowledged writes survive every leader"
LOST = (SURVIVE, "a leader has delivered all of earlier epochs", "one leader per epoch")
DIFFERS = "no member serves a tree that differs from its leader's"
NO_COPY = "no member's transactions are discarded without a copy"

FIVE = {"seeds": 4, "joiners": 2, "safety_s": 20.0}
ROLLBACKS = directed_plan(rolls_back=True, seed=4)
LOST_LOG = (
    fault("crash", 3.0, lasts_s=6.0, a=0.5),
    fault("crash", 8.0, lasts_s=8.0, a=0.9),
    fault("lost_file", 8.0, lasts_s=0.0, a=0.7, b=1.0),
)
"""Peer 1 is down while the others commit writes. Then peer 3 crashes, and peer 2 loses its log directory.

When peer 1 returns, only peer 3 has those writes, so peers 1 and 2 must not establish a leader without it.
"""


def founding_plan(wait_ms):
    return directed_plan(founding={"founding_wait_ms": wait_ms})


def accident(name, *rules):
    return DirectedPlan(directed_plan(accidents=(name,)), *rules, phases=["accidents"])


def run_rollback_phases(tree_digests):
    for seed in range(100):
        run_phase(seed, tree_digests=tree_digests)


def model_of_loss(kind):
    return replace(SCENARIOS["every-loss"], losses=(kind.value.replace("_", "-"),)).model()


new_list_decides_at_once = Bug(
    prepend("server.peer.membership.members:Members.written_under", "return (self.committed,)"),
    Simulator(*LOST, kinds=("new_list",), **FIVE),
)

voters_without_data_vouch_for_others = Bug(
    prepend("zab.handshake:EpochAgreement._knows_all", "return True"),
    Simulator(*LOST, kinds=("empty_disk", "crash", "vanish"), **FIVE),
    ModelChecker("lost-disk"),
    DirectedPlan(
        directed_plan(fault(FAILED_WINNER)), SURVIVE, "a sync never truncates a commit", phases=["link faults"]
    ),
)

founder_without_transactions_takes_the_ensemble_for_new = Bug(
    edit(f"{AGREEMENT}.set_leader_summary", "has_waited and current_epoch == 0", "(has_waited or current_epoch > 0)"),
    ModelChecker("idle-founder"),
    ModelChecker("five-idle-founders"),
    DirectedPlan(founding_plan(0), *LOST, phases=["founding"]),
)

empty_quorum_does_not_wait = Bug(
    edit(f"{AGREEMENT}.set_leader_summary", "untouched and has_waited", "untouched"),
    ModelChecker("founding-wait", "has a second leader"),
    DirectedPlan(founding_plan(30_000), *LOST, "an empty quorum waits", phases=["founding"]),
)

first_tick_ends_the_founding_wait = Bug(
    edit("zab.founding:Founding.on_tick", "Stage.WAITING if self._awaits_time else Stage.OVER", "Stage.OVER"),
    ModelChecker("founding-wait", "has a second leader"),
)

empty_leader_ignores_its_observers = Bug(
    prepend(f"{AGREEMENT}._missing_observers", "return frozenset()"), accident("emptied_voters", SURVIVAL)
)

running_server_ignores_deleted_files = Bug(
    prepend("server.storage.needed_files:NeededFiles.find_lost", "return []"),
    accident("deleted_files", SURVIVAL, "is gone"),
)

copied_directory_vouches_for_its_server = Bug(
    edit("zab.standing:is_proven", "not is_copy and", ""), accident("copied_directory", SURVIVAL)
)

old_volume_vouches_for_its_server = Bug(
    edit("zab.standing:is_proven", ">= reached", ">= 0"), accident("old_volume", SURVIVAL)
)

restored_quorum_ignores_other_lists = Bug(
    prepend("zab.restores:has_other_quorums", "return False"), accident("two_lists", "at most one leader")
)

corrupt_winner_keeps_its_tree = Bug(
    prepend("zab.standing:must_reload", "return False"), accident("corrupt_winner", SURVIVAL)
)

snapshot_transfer_has_no_checksum = Bug(
    prepend("server.storage.snapshot_format:with_checksum", "yield from chunks", "return"),
    accident("damaged_transfer", SURVIVAL),
)

download_is_fuzzy = Bug(
    prepend("server.storage.tree_copy:TreeCopy.apply", "return"), accident("upload", "the tree as of one transaction")
)

upload_keeps_the_epoch = Bug(
    edit(
        "server.peer.history_guard:HistoryGuard.restore",
        "max(epochs.accepted, self._epochs.accepted)",
        "self._epochs.accepted",
    ),
    accident("upload", "fencing tokens after an upload"),
)

lost_files_go_unnoticed = Bug(
    prepend("server.storage.verdict:assess", "return"),
    # With a recent snapshot, peer 2 would refuse a leader that is behind it.
    Simulator(*LOST, seeds=3, safety_s=16.0, faults=LOST_LOG, limits={"snap_count": 1000}),
)

verdict_overlooks_every_loss = Bug(
    edit("server.storage.verdict:decide", "worst_loss(_recorded_loss(evidence), *assess(evidence))", "None"),
    edit(
        "server.storage.verdict:decide",
        "_decide_on_failure(evidence, failure)",
        "msgspec.structs.replace(_decide_on_failure(evidence, failure), loss=None, damaged_up_to=None)",
    ),
    # A snapshot of unknown source loses nothing in this model, which has only one ensemble.
    *(
        CustomModel(partial(model_of_loss, kind), "after a restart of")
        for kind in LossKind
        if kind is not LossKind.UNKNOWN_SOURCE
    ),
)

learner_that_lost_data_skips_proposals = Bug(
    prepend("zab.leader:Leader.sync_barrier", "return zxid"), ModelChecker("lost-disk-rejoin")
)

incomplete_replica_reports_its_epoch = Bug(
    prepend("zab.standing:reported_epoch", "return current_epoch"), ModelChecker("lost-log")
)

replaced_machine_stays_without_a_vote = Bug(  # It has the leader's snapshot, but does not vote until its next start.
    edit("server.storage.database:Database._install", "self._trusted = True"),
    Simulator(
        "a peer that has served votes with its history",
        safety_s=1.0,
        settings={"tick_time_ms": 500, "trust_empty_data": False},
    ),
)

term_ids_are_ignored = Bug(
    prepend("zab.gaps:terms_differ", "return False"),
    FailingTest(DIFFERS, run_rollback_phases, tree_digests=False),
    ModelChecker("rollback", "serves a tree that differs"),
)

diverged_tree_is_not_repaired = Bug(
    prepend("server.peer.history_guard:HistoryGuard._needs_repair", "return False"),
    FailingTest(DIFFERS, run_rollback_phases, tree_digests=True),
    DirectedPlan(ROLLBACKS, DIFFERS, phases=["rollbacks"]),
)

digest_mismatch_is_ignored = Bug(
    prepend("server.storage.applier:DigestCheck._diverge", "return"),
    ModelChecker("foreign-disk", "serves a tree that differs"),
)

only_a_known_fork_is_quarantined = Bug(
    prepend("zab.standing:plan_quarantine", "return QuarantinePlan(fork_zxid(leader_gaps, standing.last_zxid))"),
    FailingTest(NO_COPY, run_rollback_phases, tree_digests=True),
    DirectedPlan(ROLLBACKS, NO_COPY, phases=["rollbacks"]),
    ModelChecker("foreign-disk", "discarded without a copy", marks=["long"]),
)

diverged_voter_vouches_for_any_leader = Bug(
    prepend("zab.standing:vouches_for", "standing = msgspec.structs.replace(standing, diverged=False)"),
    ModelChecker("false-alarm", "without the acknowledged writes"),
)
