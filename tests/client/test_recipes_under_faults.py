"""The recipes keep their guarantees under faults."""

from itertools import product

import pytest

from tests.client.fault_scenarios import SCENES, play
from tests.kit.samples import sample

SEEDS = 4


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", sample(SCENES, quick=["lock"]))
def test_recipe_invariants_hold_under_faults(name):
    play(0, SCENES[name])


@pytest.mark.daily
@pytest.mark.parametrize(("name", "seed"), sample(product(SCENES, range(1, SEEDS)), long=1))
def test_recipe_invariants_hold_across_seeds(name, seed):
    play(seed, SCENES[name])
