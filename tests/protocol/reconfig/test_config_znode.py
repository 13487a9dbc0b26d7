"""The config znode of a peer that missed a reconfiguration and is synchronized by a snapshot (trap 10)."""

from msgspec.structs import replace

from tests.protocol.reconfig.kit import SETTINGS, operator, voters, wait_members
from tests.simulator.kit import events_of
from trioquorum.events import SyncReceived
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork


async def test_the_config_znode_is_current_after_a_snapshot(autojump_clock):
    settings = replace(SETTINGS, force_snapshot_sync=True)
    async with open_ensemble(MemoryNetwork(), peers=5, settings=settings) as ensemble:
        leader = await ensemble.wait_serving()
        away, removed, *others = sorted(ensemble.peers.keys() - {leader})
        await ensemble.stop(away)
        async with operator(ensemble, leader) as client:
            text, _ = await client.reconfig(leaving=[removed])
        await ensemble.start(away)
        await wait_members(ensemble, {leader, away, *others}, away)
        assert events_of(ensemble, SyncReceived, away)[-1].event.mode == "SNAP"
        assert voters(ensemble, away) == voters(ensemble, leader)
        async with ensemble.client(away) as client:
            assert (await client.get_config())[0] == text
