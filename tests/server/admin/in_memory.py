"""Admin ports for the peers of an in-memory ensemble, which a test reads as Prometheus and ``explain`` do."""

import random

import trio
from trio.testing import memory_stream_pair

from tests.server.admin.scene import HOST, answer_of
from trioquorum.server.admin.feed import EventFrame, convert_event, convert_frame, decode_frames, pack_frames
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminLimits, AdminSettings
from trioquorum.server.peer.run import serve
from trioquorum.tools.backup.create import FRAME_BYTES_MAX, copy_tree
from trioquorum.tools.monitor.explaining import PeerEvent, group_elections
from trioquorum.transport import Transports


class AdminPorts:
    """Gives each peer an admin port at each start. Create it before the peers start."""

    def __init__(self, ensemble, limits=None):
        self.admins = {}
        self._settings = AdminSettings(host="127.0.0.1", port=8081, limits=limits or AdminLimits())
        self._ensemble = ensemble
        for peer in ensemble.peers.values():
            peer.serve = self._serve

    async def _serve(self, config, events, env):
        admin = self.admins[config.my_id] = Admin(config, events, self._settings, env)
        events.subscribe(admin.read)
        await serve(admin.with_bridge_address(config), events, admin.watched(env))

    async def get(self, peer, path):
        ours, theirs = memory_stream_pair()
        async with trio.open_nursery() as nursery, ours:
            nursery.start_soon(self.admins[peer].port.serve_stream, theirs)
            await ours.send_all(f"GET {path} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n".encode())
            status, _, body = await answer_of(ours)
        assert status == 200, body
        return body.decode()

    async def scrape(self, peer):
        """Return the value of each series."""
        lines = (await self.get(peer, "/metrics")).splitlines()
        return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if not line.startswith("#")}

    def read_events(self):
        """Return the events that the running peers retain for pages and for ``explain``."""
        return [
            PeerEvent(wall_ms=frame.wall_ms, peer=peer, event=convert_event(frame.fact))
            for peer in self._ensemble.running()
            for chunk in decode_frames(pack_frames(list(self.admins[peer].hub.history(0))))
            for frame in map(convert_frame, chunk.events)
            if isinstance(frame, EventFrame)
        ]

    def read_elections(self):
        return group_elections(self.read_events())


async def back_up(ensemble, seed=0):
    """Copy the tree through the quorum port, as ``trioquorum backup`` does, from the network node "backup"."""
    addresses = [ensemble.addresses(peer)[0] for peer in ensemble.peers]
    transports = Transports(memory=ensemble.network.transport("backup"))
    rng = random.Random(seed)
    return await copy_tree(addresses, transports, rng, frame_bytes_max=FRAME_BYTES_MAX, patience_s=60, silence_s=60)
