"""A live restore needs no election, however long the leader waits for its most distant follower."""

import pytest
import trio

from trioquorum.config import Settings
from trioquorum.events import Elected
from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.quiescent_checks import restores
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("retry_ms", [10, 100])
@pytest.mark.parametrize("delay_s", [0.1, 0.45])
@pytest.mark.parametrize(("peers", "distant"), [(3, 1), (3, 2), (5, 1), (5, 3)])
async def test_restore_with_distant_followers(peers, distant, delay_s, retry_ms, autojump_clock):
    network, settings = MemoryNetwork(), Settings(election_settle_ms=20, learner_connect_retry_ms=retry_ms)
    async with open_ensemble(network, peers=peers, settings=settings) as ensemble:
        leader = await ensemble.wait_serving()
        for far in [sid for sid in ensemble.peers if sid != leader][-distant:]:
            for other in ensemble.peers.keys() - {far}:
                network.delay(f"peer{far}", f"peer{other}", delay_s)
        await trio.sleep(1)
        events = []
        ensemble.subscribe(lambda peer, event: events.append(event))
        await restores(ensemble)
        assert ensemble.leader() == leader
        assert not any(isinstance(event, Elected) for event in events)


async def test_restore_check_allows_the_sweep_that_begins_the_next_term(autojump_clock):
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/emptied", container=True)
            await client.delete(await client.create("/emptied/last"))
        network.delay(f"peer{leader}", f"peer{leader % 3 + 1}", 0.45)  # The sweep commits before this peer serves.
        await restores(ensemble)
        assert "/emptied" not in ensemble.peers[leader].database.tree.nodes


@pytest.mark.slow
@pytest.mark.parametrize("kind", [{}, {"ttl_ms": 86_400_000}, {"container": True}], ids=str)
async def test_restore_check_reports_any_other_missing_znode(kind, autojump_clock):
    async def delete_meanwhile():
        await ensemble.wait_until(lambda: ensemble.peers[leader].database.last_zxid >> 32 > epoch)
        async with ensemble.client(leader) as client:
            await client.delete("/kept")

    network, settings = MemoryNetwork(), Settings(extended_types_enabled=True)
    async with open_ensemble(network, peers=3, settings=settings) as ensemble, trio.open_nursery() as nursery:
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/kept", **kind)
        epoch = ensemble.peers[leader].database.last_zxid >> 32
        network.delay(f"peer{leader}", f"peer{leader % 3 + 1}", 0.45)
        nursery.start_soon(delete_meanwhile)
        with pytest.raises(InvariantViolation, match="all peers have the restored tree"):
            await restores(ensemble)
