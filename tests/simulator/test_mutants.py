"""The checkers can fail: the simulator finds every planted bug within its budget of seeds.

CI plants a few that are quick to find; ``ops/nightly`` plants all.
"""

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.kit.samples import sample
from tests.simulator.mutants import MUTANTS, Mutant, parking
from trioquorum.simulator.simulation import Report, simulate

pytestmark = pytest.mark.timeout(300)  # hunts of several whole simulations

NAMES = [mutant.name for mutant in MUTANTS]
DIRECTED = [mutant.name for mutant in MUTANTS if mutant.plant.__module__ == parking.__name__]
"""Bugs that one short run finds, so CI plants them all."""
SEARCHED = [name for name in NAMES if name not in DIRECTED]
MANY_SEEDS = frozenset(
    (
        "current_epoch_before_the_history",
        "diff_taken_as_processed",
        "elected_by_one_vote",
        "leader_stays_without_its_quorum",
        "learner_counted_once_for_each_link",
        "newleader_overtakes_the_history",
        "observers_counted_in_the_agreement",
        "sync_leaves_a_transaction_out",
    )
)
"""Bugs that take more than five seconds to find."""

SOUND = 9
"""One mutant in this many has its first plan run without the bug; the other plans resemble ordinary seeds."""


def hunt(mutant: Mutant, seeds: int) -> Report | None:
    reports = (simulate(mutant.plan(seed)) for seed in range(seeds))
    return next((report for report in reports if report.failure is not None), None)


@pytest.mark.slow
@interpreted_only
@pytest.mark.parametrize("name", sample(NAMES, quick=set(SEARCHED[::24]) - MANY_SEEDS, long=DIRECTED))
def test_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant = MUTANTS[NAMES.index(name)]
    mutant.plant(monkeypatch)
    report = hunt(mutant, mutant.seeds)
    assert report is not None, f"{mutant.name} survives {mutant.seeds} seeds"
    assert report.failure is not None
    assert any(rule in report.failure.what for rule in mutant.found), report.failure


@pytest.mark.completeness
@interpreted_only
@pytest.mark.parametrize("mutant", MUTANTS, ids=NAMES)
def test_patch_still_applies(mutant: Mutant) -> None:
    check_patch(mutant.plant)


@pytest.mark.parametrize("mutant", sample(MUTANTS[::SOUND], long=1), ids=NAMES[::SOUND])
def test_unmutated_run_passes(mutant: Mutant) -> None:
    report = hunt(mutant, 1)
    assert report is None, report.failure


def test_mutant_names_are_unique() -> None:
    assert len(set(NAMES)) == len(NAMES)
    assert set(NAMES) > MANY_SEEDS
