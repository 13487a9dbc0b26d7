"""An in-memory ensemble with default timeouts and raw clients, for the tests of kept connections."""

from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import combinations
from random import Random

import msgspec
import trio

from tests.kit.frame_client import Raw
from trioquorum.config import Settings
from trioquorum.events import ConnectionsKept
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.simulator.sim_sockets import with_sockets
from trioquorum.testing import open_ensemble
from trioquorum.testing.network import node_name
from trioquorum_transports.memory import MemoryNetwork

LINK_S = 0.05


class Stage:
    """An ensemble whose first ``leader`` is its last voter."""

    def __init__(self, ensemble):
        self.ensemble, self.network, self.leader = ensemble, ensemble.network, ensemble.leader()
        self.events = defaultdict(list)
        ensemble.subscribe(lambda peer, event: self.events[peer, type(event)].append(event))

    async def connect(self, peer, again=None, timeout_ms=20_000):
        client = await Raw.dial(self.ensemble, peer)
        await client.ask_session(again, timeout_ms)
        await client.session_granted()
        return client

    async def crash_leader(self, after_s=LINK_S / 2):
        """Crash the leader, by default while the latest request is on its way there."""
        await trio.sleep(after_s)
        await self.ensemble.crash(self.leader)

    async def outcome(self, peer=1):
        """Return the only ``ConnectionsKept`` event of a peer, once everything has settled."""
        await trio.sleep(3)
        (event,) = self.events[peer, ConnectionsKept]
        return event

    def has_znode(self, path):
        return path in self.ensemble.peers[1].database.tree.nodes


async def call(client, frame):
    await client.send(frame)
    return await client.reply()


@asynccontextmanager
async def open_stage(voters=3, *, settings=(), off=(), java=(), sockets=False, **options):
    """Yield a ``Stage``. The peers in ``off`` keep no connections, and those in ``java`` speak ZooKeeper's dialect."""
    settings = Settings(keep_connections=True, **dict(settings))
    async with open_ensemble(MemoryNetwork(), peers=voters, settings=settings, start=False, **options) as ensemble:
        for number, peer in ensemble.peers.items():
            peer.config = msgspec.structs.replace(peer.config, keep_connections=number not in off)
            if sockets:
                peer.reaches = with_sockets(peer.reaches, Random(number))
        if java:
            emulate_java(ensemble, java, 0)
        await ensemble.start()
        assert await ensemble.wait_serving() == voters
        for one, other in combinations(ensemble.peers, 2):
            ensemble.network.delay(node_name(one), node_name(other), LINK_S)
        await trio.sleep(2.5)
        yield Stage(ensemble)
