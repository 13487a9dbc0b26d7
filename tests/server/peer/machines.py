"""An in-memory ensemble with default timeouts, whose machines fail without closing their connections."""

import random
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial, wraps

import trio

from trioquorum.config import Settings
from trioquorum.events import Established, StateChanged
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.ensemble import CLIENT_NODE
from trioquorum.testing.network import node_name
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

LINK_S = 0.001


def freezable(test):
    """Run an async test in virtual time, under the scheduler that can freeze a peer."""

    @wraps(test)
    def run(**arguments):
        seeded.run(1, partial(test, **arguments))

    return run


class Machines:
    """Injects faults. ``leader`` and ``followers`` are those of the first term, the likeliest successor first."""

    def __init__(self, ensemble, disks, voters):
        self.ensemble, self.network, self._disks = ensemble, ensemble.network, disks
        self.leader = ensemble.leader()
        self.followers = [peer for peer in range(voters, 0, -1) if peer != self.leader]
        self._began = len(ensemble.trace)

    def fail(self, peer, fault):
        """Only a dead or frozen peer fails its clients too. The others keep answering them, which is worse."""
        node = node_name(peer)
        if fault in ("dead", "frozen"):
            seeded.schedule().freeze(node)
        if fault == "dead":
            self.network.cut(node, CLIENT_NODE)
        self._disks[peer].hangs = fault == "hung disk"
        for other in (node_name(each) for each in self.ensemble.peers if each != peer):
            if fault in ("dead", "cut off", "mute"):
                self.network.cut_one_way(node, other)
            if fault in ("dead", "cut off", "deaf"):
                self.network.cut_one_way(other, node)

    def repair(self):
        self.network.heal_all()
        for peer, disk in self._disks.items():
            seeded.schedule().thaw(node_name(peer))
            disk.hangs = False

    async def disturb(self, peers, fault, seconds):
        for peer in peers:
            self.fail(peer, fault)
        await trio.sleep(seconds)
        self.repair()

    def events(self, kind):
        return [it for it in list(self.ensemble.trace)[self._began :] if isinstance(it.event, kind)]

    def new_terms(self):
        return [it for it in self.events(Established) if it.event.role == "leader"]

    def ended_roles(self):
        return [it for it in self.events(StateChanged) if it.event.new == "looking"]


@asynccontextmanager
async def open_machines(voters=3, *, observers=0, observer_masters=(), oracle=None, java=(), **settings):
    """Yield ``Machines`` just after a heartbeat. The async function ``oracle`` says whether a peer may lead alone."""
    network, disks = MemoryNetwork(), {peer: DiskFaults() for peer in range(1, voters + observers + 1)}
    for peer in disks:
        for other in (CLIENT_NODE, *map(node_name, range(1, peer))):
            network.delay(node_name(peer), other, LINK_S)
    async with open_ensemble(
        network,
        peers=voters,
        observers=observers,
        observer_masters=observer_masters,
        settings=Settings(**settings),
        disk=lambda peer: SimDisk(random.Random(peer), disks[peer], Counter()),
        start=False,
    ) as ensemble:
        if java:
            emulate_java(ensemble, java, 0)
        if oracle:
            for peer in ensemble.peers.values():
                peer.oracle = partial(oracle, peer.id)
        await ensemble.start()
        await ensemble.wait_serving()
        began = next(it.time_s for it in ensemble.trace if isinstance(it.event, Established))
        await trio.sleep_until(began + 2 + 10 * LINK_S)
        machines = Machines(ensemble, disks, voters)
        try:
            yield machines
        finally:
            machines.repair()
