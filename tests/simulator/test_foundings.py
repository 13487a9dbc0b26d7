"""The phase in which the simulator interrupts a first start."""

from collections import Counter

import pytest

from tests.kit.samples import sample
from tests.simulator.directed_plans import directed_plan
from trioquorum.simulator import foundings
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.plan import FOUNDING_WAITS_MS
from trioquorum.simulator.trace import Trace
from trioquorum.testing import seeded


def test_seeds_draw_every_wait_for_three_and_five_voters():
    plans = [plan for seed in range(400) if (plan := Choice().plan(seed)).founding]
    drawn = {(plan.peers, plan.founding["founding_wait_ms"]) for plan in plans}
    assert drawn >= {(voters, wait_ms) for voters in (3, 5) for wait_ms in FOUNDING_WAITS_MS}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("wait_ms", sorted(set(FOUNDING_WAITS_MS)))
@pytest.mark.parametrize("voters", [3, 4, 5])
@pytest.mark.parametrize("seed", sample(range(10), long=1))
def test_phase_passes(seed, voters, wait_ms):
    plan, counts = directed_plan(seed=seed, peers=voters, founding={"founding_wait_ms": wait_ms}), Counter()
    seeded.run(seed, foundings.check, plan, counts, Trace())
    assert counts["first starts interrupted"] == 1
    assert counts["disks emptied around a founding"] == 1 + (voters // 2 + 1 if wait_ms else 0)
