"""Leadership handovers while links are slow and peers lose power."""

import random
from typing import Final

import pytest
import trio

from tests.server.peer.leadership import leaderships
from trioquorum.errors import NotHandedOver, TrioquorumError
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

ROUNDS: Final = 4


async def _write(ensemble: MemoryEnsemble, name: str, acknowledged: list[str]) -> None:
    async with ensemble.client(request_timeout_ms=2000) as client:
        for number in range(100_000):
            try:
                acknowledged.append(await client.create(f"/{name}-{number}"))
            except TrioquorumError:
                await trio.sleep(0.01)
            await trio.sleep(0.02)


async def _hand_over(seed: int) -> int:
    """Run one seed under the safety checker, and return the number of handovers."""
    rng, network, made = random.Random(seed), MemoryNetwork(), 0
    acknowledged: list[str] = []
    async with open_ensemble(network, peers=3, observers=1, flush_latency_s=0.003, seed=seed, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_write, ensemble, "a", acknowledged)
            nursery.start_soon(_write, ensemble, "b", acknowledged)
            for _ in range(ROUNDS):
                leader = await ensemble.wait_serving()
                a, b = rng.sample(sorted(ensemble.peers), 2)
                network.delay_one_way(ensemble.peers[a].node, ensemble.peers[b].node, rng.random() / 5)
                victim = rng.choice([None, *ensemble.peers])
                nursery.start_soon(_cut_power, ensemble, victim, rng.random() / 20)
                try:
                    await held[leader].hand_over(rng.choice([None, 1, 2, 3]), leaves=rng.random() < 0.5)
                    made += 1
                except NotHandedOver:
                    pass
                await trio.sleep(0.3)
                if victim is not None:
                    await ensemble.start(victim)
            leader = await ensemble.wait_serving()
            nursery.cancel_scope.cancel()
        async with ensemble.client(leader) as client:
            assert {f"/{name}" for name in await client.get_children("/")} >= set(acknowledged)
    return made


async def _cut_power(ensemble: MemoryEnsemble, peer: int | None, after_s: float) -> None:
    await trio.sleep(after_s)
    if peer is not None:
        ensemble.power_off(peer)


@pytest.mark.daily
@pytest.mark.parametrize("first", [0, pytest.param(100, marks=pytest.mark.long)])
def test_handovers_under_faults_keep_invariants(first: int) -> None:
    made = [run(seed, _hand_over, seed) for seed in range(first, first + (5 if first else 1))]
    assert sum(made) >= len(made)
