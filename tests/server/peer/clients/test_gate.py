"""A peer always answers ``ruok`` within the grace period, in whichever way its role has ended."""

import random
from collections import Counter
from contextlib import suppress

import pytest
import trio

from trioquorum.config.settings import Settings
from trioquorum.errors import LinkClosed
from trioquorum.events import Established, PhaseChanged
from trioquorum.server.peer.clients.gate import CONNECTION_GRACE_S
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import node_name as node
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

FOLLOWER, OBSERVER = 1, 4


async def probe(ensemble, peer, seconds):
    """Send ``ruok`` again and again, as a liveness probe does. A change of role may close one connection."""
    _, _, address = ensemble.addresses(peer)
    with trio.move_on_after(seconds):
        while True:
            with trio.fail_after(CONNECTION_GRACE_S + 0.1):
                while not await is_ok(ensemble, address):
                    await trio.sleep(0.01)
            await trio.sleep(0.1)


async def is_ok(ensemble, address):
    link = await ensemble.network.transport("client").connect(address, frame_bytes_max=4096)
    try:
        with suppress(LinkClosed):
            await link.send(b"ruok")
            return await link.receive() == b"imok"
        return False
    finally:
        await link.aclose()


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("failed_roles", [0, 2])
@pytest.mark.parametrize("hangs_from", [None, PhaseChanged, Established, "a write"])
@pytest.mark.parametrize("victim", [FOLLOWER, OBSERVER])
async def test_ruok_is_answered_between_roles(autojump_clock, victim, hangs_from, failed_roles):
    """The victim's first roles fail before they serve, then its disk hangs, and then its leader crashes."""
    network, faults = MemoryNetwork(), DiskFaults()
    async with open_ensemble(
        network,
        observers=1,
        disk=lambda peer: SimDisk(random.Random(peer), faults if peer == victim else DiskFaults(), Counter()),
        settings=Settings(tick_time_ms=500, observer_election_delay_ms=3000),
    ) as ensemble:
        await ensemble.wait_serving()
        await ensemble.crash(victim)
        leader = await ensemble.wait_serving()

        def disturb(peer, event):
            nonlocal failed_roles
            if peer != victim:
                return
            if failed_roles and isinstance(event, PhaseChanged) and event.phase == "synchronization":
                failed_roles -= 1
                network.break_links(node(victim), node(leader))
            elif not failed_roles and type(event) is hangs_from:
                faults.hangs = True

        ensemble.subscribe(disturb)
        await ensemble.start(victim)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(probe, ensemble, victim, 15)
                await ensemble.wait_until(lambda: faults.hangs or ensemble.peers[victim].established is not None)
                if hangs_from == "a write":
                    faults.hangs = True
                    async with ensemble.client(leader) as client:
                        await client.set("/", b"written")
                await trio.sleep(0.1)
                await ensemble.crash(leader)
            assert not failed_roles
        finally:
            faults.hangs = False
