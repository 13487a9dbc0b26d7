"""A leader is elected although the best history is on a peer that votes only in the pending configuration."""

from contextlib import suppress

import pytest
import trio

from tests.protocol.reconfig.kit import SETTINGS, operator, voters
from trioquorum.errors import RequestFailed
from trioquorum.testing import open_ensemble, server_line
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

node = "peer{}".format


async def ignoring_failure(call, *arguments, **options):
    with suppress(RequestFailed):
        await call(*arguments, **options)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_the_candidate_fetches_the_history_of_a_pending_voter(seed):
    """The order of the votes decides whether the other voter learns of the pending configuration first."""
    run(seed, crash_the_leader_during_a_reconfiguration)


async def crash_the_leader_during_a_reconfiguration():
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, joiners=1, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        stays, leaves = sorted({1, 2, 3} - {leader})
        await ensemble.start(4)
        await ensemble.wait_serving()
        async with operator(ensemble, leader) as client, trio.open_nursery() as nursery:
            await trio.sleep(0.1)
            network.cut(node(leader), node(leaves))
            network.delay_one_way(node(stays), node(leader), 0.5)
            nursery.start_soon(lambda: ignoring_failure(client.reconfig, [server_line(4)], leaving=[leaves]))
            await trio.sleep(0.1)
            network.cut(node(leader), node(stays))
            nursery.start_soon(ignoring_failure, client.create, "/only-on-4")
            await trio.sleep(0.1)
            await ensemble.crash(leader)
            nursery.cancel_scope.cancel()
            assert ensemble.peers[4].disk.logged_zxid() > ensemble.peers[stays].disk.logged_zxid()
        await ensemble.wait_until(
            lambda: all(ensemble.peers[it].established for it in (stays, 4)) and ensemble.leader(), 60
        )
        await ensemble.wait_serving(stays, 4)
        assert voters(ensemble, stays) == {leader, stays, 4}
        async with ensemble.client(stays) as client:
            assert await client.exists("/only-on-4")
