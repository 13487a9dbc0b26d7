"""Replays every plan that ever failed. The plans are in ``failures``, each named after what went wrong.

``trioquorum simulate --seed N --shrink --save tests/simulator/failures/what_broke.json`` adds one. The fault may have
been in the product, in a checker or in the simulator. A saved plan stays the same when seeds begin to draw other plans.
"""

from pathlib import Path

import msgspec
import pytest

from tests.kit.samples import sample
from trioquorum.simulator.faults import disks
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import simulate

PLANS = {
    file.stem: msgspec.json.decode(file.read_bytes(), type=Plan)
    for file in sorted((Path(__file__).parent / "failures").glob("*.json"))
}

KNOWN_BUGS: frozenset[str] = frozenset()
"""The plans whose bug is not fixed yet. They must fail, and the manual must list them."""

EXPECTED_FAILURE = pytest.mark.xfail(reason="a known issue", raises=AssertionError, strict=True)
IN_CI = [
    "an_observer_back_from_an_epoch_without_transactions",
    "role-ends-during-snap",
    "the_only_voter_was_wiped",
    "two_leaders_promised_one_epoch_by_two_configurations",
]
CASES = [
    *sample([name for name in PLANS if name not in KNOWN_BUGS], long=IN_CI),
    *(pytest.param(name, marks=[pytest.mark.long, EXPECTED_FAILURE]) for name in sorted(KNOWN_BUGS)),
]


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_regression_plan_passes(name):
    report = simulate(PLANS[name])
    assert report.failure is None, report.failure


@pytest.mark.nightly
def test_voter_that_is_a_quorum_alone_is_spared_only_because_of_the_documented_assumption(monkeypatch):
    """If it does lose its data, the others keep theirs and wait for an operator (guarantees.md, Lost disks)."""
    monkeypatch.setattr(disks, "_loses_data", lambda *_: False)
    lines = []
    report = simulate(PLANS["only-weighted-voter-loses-its-data"], tell=lines.append)
    assert "a healed ensemble serves" in report.failure.what
    assert any("history_kept" in line for line in lines)


def test_manual_lists_exactly_the_known_bugs():
    page = (Path(__file__).parents[2] / "ops/docs/known-issues.md").read_text()
    assert {name for name in PLANS if f"{name}.json" in page} == KNOWN_BUGS
