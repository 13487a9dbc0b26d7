"""The simulator's phase of rolled-back and swapped disks."""

from collections import Counter

import pytest
from msgspec.structs import replace

from tests.kit.samples import sample
from trioquorum.simulator import rollbacks
from trioquorum.simulator.plan import draw
from trioquorum.simulator.trace import Trace
from trioquorum.testing import seeded

pytestmark = pytest.mark.slow


def run_phase(seed, java=(), voters=None, **settings):
    plan, counts = draw(seed, ["register"]), Counter()
    plan = replace(plan, peers=5 if plan.peers >= 5 else 3, groups=(), weights=(), alone=False)
    plan = replace(plan, java=java, settings=plan.settings | settings, **(voters or {}))
    seeded.run(seed, rollbacks.check, plan, counts, Trace())
    return counts


# With seed 75, a refused member joins just after the write that brings its leader to the same zxid.
@pytest.mark.parametrize("seed", sample(range(200), quick=range(4), long=[75]))
def test_both_rules_hold(seed):
    counts = run_phase(seed, java=((), (), (1,), (2, 3))[seed % 4])
    assert counts["disks rolled back"] + counts["disks swapped"] >= rollbacks.ROUNDS


VOTERS = {
    "standalone": {"peers": 1, "observers": 0, "alone": True},
    "one": {"peers": 1, "observers": 1},
    "two": {"peers": 2},
    "weighted": {"peers": 3, "groups": (1, 1, 1), "weights": (3, 1, 0)},
}


@pytest.mark.sampled(8)
@pytest.mark.parametrize("seed", sample(range(10), quick=[0]))
@pytest.mark.parametrize("voters", VOTERS)
def test_both_rules_hold_with_other_quorums(voters, seed):
    counts = run_phase(seed, voters=VOTERS[voters])
    assert counts["disks rolled back"] + counts["disks swapped"] >= rollbacks.ROUNDS
