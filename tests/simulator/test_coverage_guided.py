"""Plans that reach new coverage are mutated into different plans that can run."""

import random

import msgspec
import pytest

from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.coverage_guided import PlanPool, child
from trioquorum.simulator.simulation import simulate

DRAWN = Choice(peers=3, safety_s=3.0, workloads=("register",))


def test_only_plans_with_new_coverage_are_mutated() -> None:
    herd = PlanPool(5, 60, DRAWN.plan)
    plans = iter(herd)
    first = next(plans)
    assert first == DRAWN.plan(5)
    assert herd.learn(first, frozenset({"a", "b"}))
    assert not herd.learn(DRAWN.plan(99), frozenset({"a"}))
    assert herd.parents == [first]
    others = list(plans)
    assert [plan.seed for plan in others] == list(range(6, 65))
    bred = [plan for plan in others if plan != DRAWN.plan(plan.seed)]
    assert 20 < len(bred) < 50


@pytest.mark.nightly
@pytest.mark.slow
def test_mutated_plan_runs_deterministically() -> None:
    bred = child(DRAWN.plan(1), DRAWN.plan(2), random.Random(3))
    assert msgspec.json.decode(msgspec.json.encode(bred), type=type(bred)) == bred
    report = simulate(bred)
    assert report.failure is None, report.failure
    assert "StateChanged then PhaseChanged while leading" in report.reached
    assert simulate(bred).reached == report.reached
