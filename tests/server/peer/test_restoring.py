"""A restore replaces the tree on all peers or on none, whichever peer loses power during it."""

import random

import pytest
import trio
from trio.testing import MockClock

from tests.server.peer.leadership import leaderships
from trioquorum.client.transaction import OPEN_ACL
from trioquorum.errors import NotRestored
from trioquorum.testing import open_ensemble
from trioquorum.tree.data_tree import DataTree
from trioquorum_transports.memory import MemoryNetwork


def restored() -> DataTree:
    tree = DataTree()
    tree.create("/restored", b"x", OPEN_ACL, 0, -1, 1, 1)
    return tree


async def test_restore_replaces_tree_on_all_peers(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, observers=1, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/before")
        follower = next(peer for peer in (1, 2, 3) if peer != leader)
        with pytest.raises(NotRestored, match="does not lead"):
            await held[follower].restore(restored())
        await held[leader].restore(restored())
        assert await ensemble.wait_serving() == leader
        for peer in ensemble.peers:
            async with ensemble.client(peer) as client:
                await client.sync("/")
                assert set(await client.get_children("/")) == {"restored", "zookeeper"}
        async with ensemble.client() as client:
            await client.create("/after")


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_restore_is_atomic_across_power_loss(autojump_clock: MockClock, seed: int) -> None:
    rng = random.Random(seed)
    async with open_ensemble(MemoryNetwork(), peers=3, flush_latency_s=0.003, seed=seed, start=False) as ensemble:
        held = leaderships(ensemble)
        await ensemble.start()
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/before")
        victim = rng.choice([leader, *ensemble.peers])
        said = False

        async def restore() -> None:
            nonlocal said
            try:
                with trio.move_on_after(5):
                    await held[leader].restore(restored())
                    said = True
            except NotRestored:
                pass

        async with trio.open_nursery() as nursery:
            nursery.start_soon(restore)
            await trio.sleep(rng.random() / 20)
            ensemble.power_off(victim)
        await ensemble.wait_until(lambda: ensemble.leader() is not None)
        await ensemble.start(victim)
        await ensemble.wait_serving()
        seen = set()
        for peer in ensemble.peers:
            async with ensemble.client(peer) as client:
                await client.sync("/")
                seen.add(frozenset(await client.get_children("/")))
        assert seen in ({frozenset(("before", "zookeeper"))}, {frozenset(("restored", "zookeeper"))})
        assert not said or seen == {frozenset(("restored", "zookeeper"))}
