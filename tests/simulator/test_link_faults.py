"""The simulator's faults of single ports and frames: the servers survive them, but not without their safeguards."""

from itertools import product

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.kit.samples import sample
from tests.simulator.directed_plans import directed_plan, first_failure
from tests.simulator.leader_changes import fault
from tests.simulator.mutants import lists
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.faults.links import PATHS, RULE
from trioquorum.simulator.faulty_links import Response
from trioquorum.simulator.plan import DATA_LOSSES, DEFAULT_TIMEOUTS, FAILED_WINNER, LINK_FAULTS, parse_fault_kinds
from trioquorum.simulator.simulation import simulate
from trioquorum.wire import quorum
from trioquorum.zab.retry_policy import RetryPolicy


def blocked_port_plan(response, path):
    b, size = (PATHS.index(path) + 0.5) / len(PATHS), (list(Response).index(response) + 0.5) / len(Response)
    return directed_plan(fault("blocked_port", b=b, size=size), settings=DEFAULT_TIMEOUTS)


PLANS = {
    "-".join((response.name.lower(), direction, *ports)): blocked_port_plan(response, (direction, ports))
    for response, (direction, ports) in product(Response, PATHS)
} | {
    "mtu": directed_plan(fault("mtu_black_hole", size=1.0), settings=DEFAULT_TIMEOUTS),
    "byte": directed_plan(fault("changed_byte", lasts_s=5.0, size=0.5), safety_s=6.0, pause_s=0.1),
}


@pytest.mark.parametrize("name", sample(PLANS, long=["drop-in-quorum", "silence-out-quorum-election", "mtu", "byte"]))
def test_run_survives_link_fault(name):
    report = simulate(PLANS[name])
    assert report.failure is None, report.failure
    assert bool(report.counts["frames changed"]) == (name == "byte")


def without_withdrawals(patch):
    patch.setattr(RetryPolicy, "take_withdrawal", lambda self, now: None)


def without_checksums(patch):
    patch.setattr(quorum, "crc32", lambda frame: quorum._INTACT_CRC)


@pytest.mark.completeness
@interpreted_only
@pytest.mark.parametrize("remove", [without_withdrawals, without_checksums])
def test_patch_still_applies(remove):
    check_patch(remove)


@interpreted_only
@pytest.mark.parametrize("name", sample(["drop-in-quorum", "silence-in-quorum", "mtu"], long=["drop-in-quorum"]))
def test_writes_stop_without_withdrawals(name, monkeypatch):
    without_withdrawals(monkeypatch)
    assert RULE in first_failure(PLANS[name]).failure.what


@pytest.mark.long
@interpreted_only
def test_changed_byte_breaks_a_rule_without_checksums(monkeypatch):
    without_checksums(monkeypatch)
    report = first_failure(PLANS["byte"])
    assert report.counts["frames changed"]
    assert report.failure.phase in ("safety", "liveness", "checks")


@pytest.mark.long
def test_winners_withdraw_after_lost_and_rolled_back_disks():
    faults = fault("empty_disk", lasts_s=0.0, a=0.5), fault(FAILED_WINNER, 1.001, lasts_s=8.0)
    lines = []
    report = simulate(directed_plan(*faults, safety_s=10.0, rolls_back=True), tell=lines.append)
    assert report.failure is None, report.failure
    under_load, rest = "\n".join(lines).split("all faults end")
    last_copy, rollbacks = rest.split("has an empty disk")[1].split("the links are repaired")
    assert ["candidacy_withdrawn" in trace for trace in (under_load, last_copy, rollbacks)] == [True] * 3


@pytest.mark.long
@interpreted_only
def test_withdrawal_loses_the_last_copy_if_empty_voters_vouch(monkeypatch):
    lists.voters_without_data_vouch_for_others(monkeypatch)
    failure = first_failure(directed_plan(fault(FAILED_WINNER))).failure
    assert failure.phase == "link faults"
    assert lists.OUTLIVES in failure.what or "a sync never truncates a commit" in failure.what


def test_seeds_combine_failed_winners_with_each_loss_of_data():
    plans = [plan for plan in map(Choice().plan, range(300)) if plan.has_fault(FAILED_WINNER)]
    assert {it.kind for plan in plans for it in plan.faults} >= set(DATA_LOSSES)
    assert any(plan.rolls_back for plan in plans)


def test_network_group_draws_every_link_fault():
    plans = map(Choice(kinds=parse_fault_kinds("network")).plan, range(300))
    assert {it.kind for plan in plans for it in plan.faults} >= set(LINK_FAULTS)
