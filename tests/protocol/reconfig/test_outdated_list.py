"""A server that runs by an outdated list gives it up when a peer shows a newer one (quorum-protocol §19.9)."""

import pytest
import trio
from msgspec import structs

from tests.protocol.reconfig.kit import SETTINGS, operator, stored, wait_members
from trioquorum.events import HistoryKept
from trioquorum.testing import open_ensemble, server_line
from trioquorum_transports.memory import MemoryNetwork


def disable_safety_checker(ensemble):
    """The checker assumes that configuration files never contradict the data, which these tests make them do."""
    ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None


async def grow_then_lose_first_disk(ensemble):
    """Grow from one voter to three. Server 1 then restarts without data, cut off, and leads by its old list."""
    await ensemble.wait_serving()
    async with operator(ensemble, 1) as client:
        await client.create("/before")
        for joiner in (2, 3):
            await ensemble.start(joiner)
            await ensemble.wait_serving()
            await client.reconfig([server_line(joiner)])
    await wait_members(ensemble, (1, 2, 3))
    await ensemble.stop(1)
    await ensemble.wait_serving()
    disable_safety_checker(ensemble)
    ensemble.peers[1].disk.files.clear()
    ensemble.partition([1], [2, 3])
    await ensemble.start(1)
    await ensemble.wait_serving(1)


@pytest.mark.parametrize("restarts", [0, 1, 3])
async def test_second_leader_steps_down_and_rejoins(restarts, autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=1, joiners=2, settings=SETTINGS) as ensemble:
        await grow_then_lose_first_disk(ensemble)
        for _ in range(restarts):
            await ensemble.stop(1)
            await ensemble.start(1)
            await ensemble.wait_serving(1)
        ensemble.heal()
        await ensemble.wait_serving()
        assert stored(ensemble, 1) == ({1, 2, 3}, None)
        async with ensemble.client(1) as client:
            assert await client.exists("/before")


@pytest.mark.slow
async def test_second_leader_with_writes_stops_serving_and_keeps_them(autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=1, joiners=2, settings=SETTINGS) as ensemble:
        await grow_then_lose_first_disk(ensemble)
        async with ensemble.client(1) as client:
            await client.create("/acknowledged")
        ensemble.heal()
        await trio.sleep(60)
        assert ensemble.peers[1].established is None
        assert any(isinstance(it.event, HistoryKept) for it in ensemble.trace if it.peer == 1)
        assert "/acknowledged" in ensemble.peers[1].database.tree.nodes
        async with ensemble.client(2) as client:
            assert await client.exists("/before")


@pytest.mark.slow
async def test_follower_of_an_outdated_leader_gives_up_its_list(autojump_clock):
    """The outdated leader was removed, so no member of the newer configuration dials it."""
    async with open_ensemble(MemoryNetwork(), peers=2, joiners=2, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        await ensemble.start(3, 4)
        await ensemble.wait_serving()
        async with operator(ensemble, 1) as client:
            await client.reconfig([server_line(3), server_line(4)], [2])
        await wait_members(ensemble, (1, 3, 4))
        await ensemble.stop(1, 2)
        await ensemble.wait_serving()
        disable_safety_checker(ensemble)
        for peer in (1, 2):
            ensemble.peers[peer].disk.files.clear()
        ensemble.partition([1, 2], [3, 4])
        await ensemble.start(1, 2)
        assert await ensemble.wait_serving(1, 2) == 2
        ensemble.heal()
        await wait_members(ensemble, (1, 3, 4))
        assert await ensemble.wait_serving() != 2


async def test_reconfiguration_works_after_all_data_was_removed(autojump_clock):
    """The configuration files keep the version of an epoch that the new ensemble has not reached."""
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS, start=False) as ensemble:
        for peer in ensemble.peers.values():
            peer.config = structs.replace(peer.config, config_version=0x500000007)
        disable_safety_checker(ensemble)
        await ensemble.start()
        await ensemble.wait_serving()
        async with operator(ensemble, 3) as client:
            await client.reconfig(leaving=[1])
        await wait_members(ensemble, (2, 3))
        assert stored(ensemble, 2) == ({2, 3}, None)
