"""Simulated ensembles heal without an operator while the middle of files is damaged on a minority of their disks."""

import random
from collections import Counter

import msgspec
import pytest

from tests.kit.samples import sample
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.plan import Fault
from trioquorum.simulator.simulation import simulate


def plan_of(seed, peers):
    """Damage two disks at nearly the same time, every two seconds."""
    rng = random.Random(seed)
    plan = Choice(peers=peers, safety_s=10.0, kinds=("flipped_bit",), workloads=("register",), plain=True).plan(seed)
    faults = tuple(
        Fault(at_s=at_s + delay_s, kind="flipped_bit", lasts_s=1.0, a=rng.random(), b=rng.random(), size=0.5)
        for at_s in (2, 4, 6, 8)
        for delay_s in (0.0, 0.01)
    )
    return msgspec.structs.replace(plan, faults=faults, groups=())


@pytest.mark.daily
@pytest.mark.parametrize("peers", sample([3, 5], long=[3]))
@pytest.mark.parametrize("batch", sample(range(20), long=[0]))
def test_damaged_minority_heals_without_wiping_a_disk(peers, batch):
    counts = Counter()
    for seed in range(3 * batch, 3 * batch + 3):
        report = simulate(plan_of(seed, peers))
        assert report.failure is None, f"seed {seed}: {report.failure}"
        counts.update(report.counts)
    assert counts["extent zeroed"]
    assert counts["bit flipped"]
    assert not counts["disks wiped"]
    assert not counts["peers stopped by their disks"]
