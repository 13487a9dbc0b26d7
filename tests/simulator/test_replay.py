"""A seed determines a run, so that failures can be reproduced."""

import random

import pytest
import trio
from trio.testing import MockClock

from tests.simulator.kit import Writers
from trioquorum.testing import Happening, open_ensemble
from trioquorum.testing.seeded import scheduled_by
from trioquorum_transports.memory import MemoryNetwork


async def run(seed: int) -> list[Happening]:
    """Run elections, writes, a partition and crashes, and return the trace."""
    rng = random.Random(seed)
    network = MemoryNetwork()
    network.delay("peer1", "peer2", 0.01, jitter_s=0.01, random=rng)
    writers = Writers("/w")
    async with open_ensemble(network, flush_latency_s=0.001, seed=seed) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client, trio.open_nursery() as nursery:
            await client.create("/w")
            for task in range(5):
                nursery.start_soon(writers.write, client, str(task), 0.1)
            for _ in range(3):
                victim = rng.choice(ensemble.running())
                await ensemble.crash(victim, torn_bytes=rng.randrange(100))
                await trio.sleep(rng.random())
                await ensemble.start(victim)
                await ensemble.wait_serving()
            ensemble.partition([1], [2, 3])
            await trio.sleep(20 * rng.random())
            ensemble.heal()
            await ensemble.wait_serving()
            writers.halted = True
        return list(ensemble.trace)


def trace(seed: int) -> list[Happening]:
    with scheduled_by(random.Random(seed)):
        return trio.run(run, seed, clock=MockClock(autojump_threshold=0))


@pytest.mark.slow
def test_same_seed_reproduces_trace() -> None:
    first, second = trace(1), trace(1)
    assert len(first) > 200
    assert first == second
    assert first != trace(2)
