"""The servers survive the simulator's faults of single ports and frames."""

from pathlib import Path

import msgspec
import pytest

from tests.kit.samples import sample
from tests.simulator.directed_plans import LINK_FAULT_PLANS as PLANS, directed_plan
from tests.simulator.leader_changes import fault
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.faults.links import DOCUMENTED_LIMIT, RULE, SLOW_RECOVERIES
from trioquorum.simulator.plan import DATA_LOSSES, FAILED_WINNER, LINK_FAULTS, Plan, parse_fault_kinds
from trioquorum.simulator.simulation import simulate


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", sample(PLANS, long=["drop-in-quorum", "silence-out-quorum-election", "mtu", "byte"]))
def test_run_survives_link_fault(name):
    report = simulate(PLANS[name])
    assert report.failure is None, report.failure
    assert bool(report.counts["frames changed"]) == (name == "byte")


def simulate_saved(name):
    return simulate(msgspec.json.decode((Path(__file__).parent / f"failures/{name}.json").read_bytes(), type=Plan))


@pytest.mark.daily
def test_report_names_the_limit_of_a_leader_that_stays_behind_a_black_hole():
    report = simulate_saved("followers-stall-in-turn-behind-a-black-hole")
    assert f"{RULE} ({DOCUMENTED_LIMIT})" in report.failure.what


@pytest.mark.daily
def test_report_counts_a_recovery_that_stalled_snapshots_have_delayed():
    report = simulate_saved("snapshots-stall-in-two-terms-behind-a-black-hole")
    assert report.failure is None, report.failure
    assert report.counts[SLOW_RECOVERIES]


@pytest.mark.daily
def test_winner_that_never_withdraws_is_not_reported_as_a_documented_limit(monkeypatch):
    monkeypatch.setattr("trioquorum.zab.retry_policy.RetryPolicy.take_withdrawal", lambda *_: None)
    what = simulate_saved("snapshots-stall-in-two-terms-behind-a-black-hole").failure.what
    assert RULE in what
    assert DOCUMENTED_LIMIT not in what


@pytest.mark.daily
def test_winners_withdraw_after_lost_and_rolled_back_disks():
    faults = fault("empty_disk", lasts_s=0.0, a=0.5), fault(FAILED_WINNER, 1.001, lasts_s=8.0)
    lines = []
    report = simulate(directed_plan(*faults, safety_s=10.0, rolls_back=True), tell=lines.append)
    assert report.failure is None, report.failure
    under_load, rest = "\n".join(lines).split("all faults end")
    last_copy, rollbacks = rest.split("has an empty disk")[1].split("the links are repaired")
    assert ["candidacy_withdrawn" in trace for trace in (under_load, last_copy, rollbacks)] == [True] * 3


def test_seeds_combine_failed_winners_with_each_loss_of_data():
    plans = [plan for plan in map(Choice().plan, range(300)) if plan.has_fault(FAILED_WINNER)]
    assert {it.kind for plan in plans for it in plan.faults} >= set(DATA_LOSSES)
    assert any(plan.rolls_back for plan in plans)


def test_network_group_draws_every_link_fault():
    plans = map(Choice(kinds=parse_fault_kinds("network")).plan, range(300))
    assert {it.kind for plan in plans for it in plan.faults} >= set(LINK_FAULTS)
