"""The simulated operator updates a wiped peer's file exactly if the peer could reach no member with it."""

from collections import Counter
from itertools import product
from random import Random

import pytest
import trio

from tests.simulator.directed_plans import directed_plan
from trioquorum.config import Settings
from trioquorum.simulator.faults import lists
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.workloads import reconfig
from trioquorum.testing.ensemble import open_ensemble, server_line
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

PEERS = (1, 2, 3)
MOVED = {"quorum": 7001, "election": 7101}


async def replace_machine(nemesis, peer):
    await lists.replace_disk(nemesis, peer)
    await nemesis.ensemble.start(peer)


async def replace_damaged_disk(nemesis, peer):
    await nemesis.ensemble.crash(peer)
    nemesis.damaged.add(peer)
    nemesis.replace_disk(peer)
    nemesis.ensemble.safety.wiped(peer)
    await nemesis.revive(peer, 0.0)


async def move(ensemble, peers, ports):
    for peer in peers:
        async with ensemble.client() as client:
            await client.add_auth("digest", reconfig.PASSWORD)
            await client.reconfig([server_line(peer, ports=ports)])
        await trio.sleep(1)
        await ensemble.wait_serving()


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("wipe", [replace_machine, replace_damaged_disk])
@pytest.mark.parametrize(("wiped", "moved"), list(product((1, 3), ("12", "23", "123"))))
async def test_wiped_peer_rejoins_after_members_have_moved(autojump_clock, wipe, wiped, moved):
    def new_disk(peer):
        return SimDisk(Random(peer), faults[peer], Counter())

    faults, network = {peer: DiskFaults() for peer in PEERS}, MemoryNetwork()
    nemesis = Nemesis(directed_plan(), faults, Counter(), new_disk, network, {})
    async with open_ensemble(network, peers=3, settings=Settings(**reconfig.SETTINGS), disk=new_disk) as ensemble:
        nemesis.ensemble = ensemble
        await ensemble.wait_serving()
        moved = [int(peer) for peer in moved]
        for ports in (MOVED, {}):  # After the move back, an updated file is outdated again.
            await move(ensemble, moved, ports)
            before = ensemble.peers[wiped].config
            await wipe(nemesis, wiped)
            await ensemble.wait_serving()
            assert (ensemble.peers[wiped].config != before) == (set(moved) >= set(PEERS) - {wiped})
