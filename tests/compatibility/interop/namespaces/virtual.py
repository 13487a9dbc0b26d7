"""The cases and clients of ``write_pauses.py`` with in-memory peers in virtual time, free of machine noise."""

import itertools
import random
from collections import Counter
from collections.abc import Iterable

import trio

from tests.compatibility.interop.namespaces import write_pauses
from tests.compatibility.interop.namespaces.alike_peers import INIT_LIMIT_TICKS, SYNC_LIMIT_TICKS, TICK_TIME_MS
from trioquorum.config import Settings
from trioquorum.testing import MemoryEnsemble, open_ensemble, seeded
from trioquorum.testing.ensemble import CLIENT_NODE
from trioquorum.testing.network import dial_over, node_name as node
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

SETTINGS = Settings(tick_time_ms=TICK_TIME_MS, init_limit_ticks=INIT_LIMIT_TICKS, sync_limit_ticks=SYNC_LIMIT_TICKS)


def measure(case: str, seconds: float, peers: int = 5) -> write_pauses.Outcome:
    """Run a case without healing it, and look for lost writes on the final leader."""
    return seeded.run(1, _measure, case, seconds, peers)


async def _measure(case: str, seconds: float, peers: int) -> write_pauses.Outcome:
    network, acknowledged = MemoryNetwork(), dict[str, float]()
    faults = {peer: DiskFaults() for peer in range(1, peers + 1)}

    def disk(peer: int) -> SimDisk:
        return SimDisk(random.Random(peer), faults[peer], Counter())

    async with open_ensemble(network, peers=peers, settings=SETTINGS, disk=disk) as ensemble:
        leader = await ensemble.wait_serving()
        follower = min(faults.keys() - {leader})
        async with ensemble.client(leader) as client:
            await client.create(write_pauses.ROOT)
        async with trio.open_nursery() as nursery:
            for peer in faults:
                dial = dial_over(network.transport(CLIENT_NODE), ensemble.addresses(peer)[-1])
                nursery.start_soon(write_pauses.write, dial, peer, acknowledged)
            await trio.sleep(write_pauses.WARM_UP_S)
            if case.endswith("still"):
                nursery.start_soon(_stand_still, leader if case == "leader-still" else follower)
            faults[leader].hangs = case == "leader-disk"
            await _strike(case, ensemble, network, leader, follower)
            start = trio.current_time()
            await trio.sleep(seconds)
            nursery.cancel_scope.cancel()
        async with ensemble.client() as client:
            await client.sync(write_pauses.ROOT)
            written = set(await client.get_children(write_pauses.ROOT))
        faults[leader].hangs = False
    return write_pauses.outcome(acknowledged, written, start, seconds)


async def _strike(case: str, ensemble: MemoryEnsemble, network: MemoryNetwork, leader: int, hub: int) -> None:
    """Inject the link faults and the kill of ``case``."""

    def others(one: int) -> Iterable[str]:
        return [node(peer) for peer in ensemble.peers if peer != one]

    if "behind" in case:
        for other in others(hub):
            network.cut(node(hub), other)
        await trio.sleep(write_pauses.BEHIND_S)
    if case.startswith("hub"):
        for a, b in itertools.combinations(others(hub), 2):
            network.cut(a, b)
    if case.endswith("killed"):
        await ensemble.crash(leader)
    for other in others(hub):
        network.heal(node(hub), other)
    for other in others(leader):
        if case == "leader-deaf":
            network.cut_one_way(other, node(leader))
        elif case == "leader-mute":
            network.cut_one_way(node(leader), other)
        elif case == "leader-far":
            network.delay(node(leader), other, write_pauses.ONE_WAY_S)


async def _stand_still(peer: int) -> None:
    while True:
        seeded.schedule().freeze(node(peer))
        try:
            await trio.sleep(write_pauses.STILL_S)
        finally:
            seeded.schedule().thaw(node(peer))
        await trio.sleep(write_pauses.RUNS_S)
