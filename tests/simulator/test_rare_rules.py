"""The rules that few seeds reach. Each has a directed plan that passes, and that breaks the rule with a planted bug."""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.simulator.directed_plans import directed_plan, first_failure
from tests.simulator.leader_changes import fault
from tests.simulator.mutants import gray_failures, memberships, rollbacks, sessions
from trioquorum.client import lease
from trioquorum.pipeline.audit import Audit
from trioquorum.simulator.gray_failures import RULE as PROGRESS
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import simulate
from trioquorum.tree.sessions import SessionTracker


class Case(NamedTuple):
    """After ``plant`` has installed its bug, ``plan`` must break ``rule`` in ``phase``."""

    rule: str
    phase: str
    plant: Callable
    plan: Plan
    prepare: Callable = lambda patch: None
    """Fixes the choices that a plan leaves to the simulator."""


def leader_counts_its_own_pause(patch):
    patch.setattr(SessionTracker, "postpone", lambda self, by_ms, now_ms: None)


def lease_lasts_three_session_timeouts(patch):
    patch.setattr(lease, "LEASE_SHARE", 3.0)


def writes_are_not_audited(patch):
    patch.setattr(Audit, "log_outcome", lambda self, txn: None)


CASES = {
    "timely reconnect": Case(
        "a session survives a timely reconnect",
        "checks",
        leader_counts_its_own_pause,
        directed_plan(
            fault("stand_still", 2.0, lasts_s=7.0), peers=1, safety_s=10.0, settings={"max_session_timeout_ms": 5000}
        ),
    ),
    "client gives up": Case(
        "a client gives up its session before it expires",
        "safety",
        lease_lasts_three_session_timeouts,
        directed_plan(fault("cut_client", 2.0, lasts_s=13.0), workloads=("holding",), safety_s=16.0),
    ),
    "slow leader": Case(
        gray_failures.GIVES_WAY, "lasting faults", gray_failures.slow_links_go_unnoticed, directed_plan()
    ),
    "reconfiguration": Case(
        memberships.BOTH,
        "safety",
        memberships.proposed_membership_in_force_at_learners,
        directed_plan(workloads=("storm",), joiners=2, safety_s=6.0, pause_s=0.3),
    ),
    "audit log": Case(
        "every committed change is audited",
        "checks",
        writes_are_not_audited,
        directed_plan(
            fault("crash_all", 2.0, lasts_s=0.5), safety_s=4.0, pause_s=0.3, settings={"audit_enabled": True}
        ),
    ),
    "lease renewal": Case(
        sessions.RENEWS,
        "safety",
        sessions.renewal_without_a_session_refresh,
        directed_plan(workloads=("holding",), safety_s=10.0, seed=1),
    ),
    "rollback, trees": Case(
        "no member serves a tree that differs from its leader's",
        "rollbacks",
        rollbacks.without_acting_on_digests,
        directed_plan(rolls_back=True, seed=4),
    ),
    "rollback, copies": Case(
        "no member's transactions are discarded without a copy",
        "rollbacks",
        rollbacks.without_copies,
        directed_plan(rolls_back=True, seed=4),
    ),
    "recovery time, tight bound": Case(
        PROGRESS,
        "gray failure",
        gray_failures.a_leader_whose_disk_hangs_keeps_its_followers,
        directed_plan(),
        lambda patch: gray_failures.shape(patch, [(0, 2), (2, 0)], hung=(0,)),
    ),
    # The fault outlasts the bound of ``ProgressMonitor``, which most drawn fault phases do not.
    "recovery time, under load": Case(
        PROGRESS,
        "safety",
        gray_failures.a_leader_that_hears_nobody_stays,
        directed_plan(
            fault("one_way", 2.0, lasts_s=15.0, size=1.0),
            fault("one_way", 2.0, lasts_s=15.0, b=1.0, size=1.0),
            safety_s=18.0,
        ),
    ),
}


@pytest.mark.long
@interpreted_only
@pytest.mark.parametrize("name", CASES)
def test_plan_breaks_its_rule_only_with_the_planted_bug(name, monkeypatch):
    case = CASES[name]
    case.prepare(monkeypatch)
    with monkeypatch.context() as patch:
        case.plant(patch)
        report = first_failure(case.plan)
    assert case.rule in report.failure.what
    assert report.failure.phase == case.phase
    assert simulate(report.plan).failure is None


@pytest.mark.completeness
@interpreted_only
@pytest.mark.parametrize("name", CASES)
def test_patch_still_applies(name):
    check_patch(CASES[name].plant)
