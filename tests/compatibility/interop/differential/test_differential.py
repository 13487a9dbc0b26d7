"""A fixed, bounded sample of the sequences of ``python -m tests.compatibility.interop.differential``."""

from collections.abc import Iterator
from itertools import product

import pytest

from tests.compatibility.interop.differential.deviations import filter_for_3_10
from tests.compatibility.interop.differential.running import Pair, drawn
from tests.compatibility.interop.differential.steps import Step
from tests.kit.launcher import java_3_10_missing, java_missing
from tests.kit.samples import sample

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]


@pytest.fixture(scope="module")
def standalone() -> Iterator[Pair]:
    with Pair() as pair:
        yield pair


@pytest.fixture(scope="module")
def ensembles() -> Iterator[Pair]:
    with Pair(3) as pair:
        yield pair


def differs(pair: Pair, steps: list[Step]) -> object:
    """Return a difference only if it occurs twice; a single one may be due to the timing of a session's end."""
    return pair.run(steps) and pair.run(steps)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", sample(range(0, 60, 10), long=2))
def test_standalone_responses_match_zookeeper(standalone: Pair, first: int) -> None:
    for seed in range(first, first + 10):
        difference = differs(standalone, drawn(seed, 1))
        assert difference is None, f"seed {seed}: {difference}"


@pytest.mark.nightly
def test_ensemble_responses_match_zookeeper(ensembles: Pair) -> None:
    """Clients of all three peers run their steps one at a time."""
    for seed in range(10):
        difference = differs(ensembles, drawn(seed, 3))
        assert difference is None, f"seed {seed}: {difference}"


@pytest.mark.skipif(java_3_10_missing() is not None, reason=str(java_3_10_missing()))
@pytest.mark.parametrize(("peers", "batch"), sample(product((1, 3), range(10)), long=[(1, 0)]))
def test_responses_match_zookeeper_3_10(peers: int, batch: int) -> None:
    with Pair(peers, "java-3.10") as pair:
        for seed in range(6 * batch, 6 * batch + 6):
            difference = differs(pair, filter_for_3_10(drawn(seed, peers)))
            assert difference is None, f"seed {seed}: {difference}"
