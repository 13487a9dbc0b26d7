"""A voter that takes part in election after election, but never takes a role."""

import random
from functools import partial

import trio

from trioquorum.events import Events
from trioquorum.limits import Limits
from trioquorum.server.peer.election.driver import ElectionDriver
from trioquorum.server.peer.election.mesh import ElectionMesh
from trioquorum.testing import MemoryEnsemble, MemoryPeer
from trioquorum.transport import Transports
from trioquorum.zab.election import Election

PAUSE_S = 0.3


async def run_disloyal_voter(ensemble: MemoryEnsemble, peer: MemoryPeer) -> None:
    """Act as the stopped ``peer`` until cancelled."""
    config = peer.config
    transports = Transports(memory=ensemble.network.transport(peer.node))
    addresses = {spec.id: spec.election for spec in config.peers}
    own = addresses.pop(peer.id)
    silent = Events()
    rng = random.Random(peer.id)
    mesh = partial(ElectionMesh, peer.id, addresses, own, transports, Limits(), silent, 5000, rng)
    elections = ElectionDriver(Election(peer.id, config.quorum_config()), mesh, silent)
    async with trio.open_nursery() as nursery:
        await nursery.start(elections.mesh.run)
        await nursery.start(elections.run)
        while True:
            await elections.look_for_leader(zxid=0, peer_epoch=0)
            await trio.sleep(PAUSE_S)
