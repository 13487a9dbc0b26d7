"""Any sequence of the manual's procedures leaves one ensemble with the intended list, all data, and fault tolerance."""

import pytest

from tests.kit.samples import sample
from tests.protocol.reconfig.random_operator import run_seed


@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", sample(range(300), long=10))
def test_random_procedures(seed):
    run_seed(seed, [])
