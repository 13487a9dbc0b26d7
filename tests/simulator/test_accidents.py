"""The phase in which the simulator deletes files, copies directories, corrupts trees and restores."""

from collections import Counter

import pytest

from tests.kit.samples import sample
from tests.simulator.directed_plans import directed_plan
from trioquorum.simulator import accidents
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.trace import Trace
from trioquorum.testing import seeded


def test_seeds_draw_every_accident():
    drawn = {name for seed in range(200) for name in Choice().plan(seed).accidents}
    assert drawn == accidents.ACCIDENTS.keys()


def run_accident(seed, name):
    counts = Counter()
    seeded.run(seed, accidents.check, directed_plan(seed=seed, accidents=(name,)), counts, Trace())
    return counts["accidents"]


@pytest.mark.sampled(8)
@pytest.mark.slow
@pytest.mark.parametrize("name", accidents.ACCIDENTS)
@pytest.mark.parametrize("seed", sample(range(40), long=3))
def test_no_accident_loses_a_write(seed, name):
    assert run_accident(seed, name) == 1


@pytest.mark.sampled(7)
@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(40, 200), long=20))
def test_no_deletion_under_a_running_server_loses_a_write(seed):
    assert run_accident(seed, "deleted_files") == 1
