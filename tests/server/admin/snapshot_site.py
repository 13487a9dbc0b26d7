"""An ensemble whose admin ports take uploads and downloads of snapshots on memory streams."""

import tracemalloc
from contextlib import ExitStack, asynccontextmanager

import msgspec
import trio
from trio.testing import memory_stream_pair

from tests.server.admin.scene import HOST, answer_of
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.peer.run import serve
from trioquorum.server.process.memory import MemoryUsage
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

MIB = 1 << 20
LIMIT = 1024 * MIB
"""An eighth of this limit's reserve is 32 MiB."""


class Site:
    """An ensemble with admin ports on memory streams. Its memory is what ``tracemalloc`` counts, if that is running."""

    def __init__(self, ensemble):
        self.ensemble, self.admins, self.free_bytes = ensemble, {}, LIMIT
        for peer in ensemble.peers.values():
            peer.serve = self._serve

    async def _serve(self, config, events, env):
        measured = msgspec.structs.replace(env, measure_memory=self._measure)
        admin = self.admins[config.my_id] = Admin(config, events, AdminSettings(host="127.0.0.1", port=1), measured)
        with ExitStack() as stack:
            stack.callback(events.subscribe(admin.read))
            await serve(config, events, admin.watched(env))

    def _measure(self):
        return MemoryUsage(LIMIT - self.free_bytes + tracemalloc.get_traced_memory()[0], LIMIT, "the cgroup")

    async def upload(self, body, ending="complete"):
        """Send ``body`` to the leader. Return the status and the body of the response, unless it is ``cancelled``."""
        admin, (ours, theirs) = self.admins[await self.ensemble.wait_serving()], memory_stream_pair()
        length = len(body) + (ending != "complete")
        head = f"POST /commands/restore HTTP/1.1\r\nHost: {HOST}\r\nAuthorization: digest a:b\r\n"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(admin.port.serve_stream, theirs)
            await ours.send_all(f"{head}Content-Length: {length}\r\n\r\n".encode())
            for at in range(0, len(body), MIB // 16):
                await ours.send_all(body[at : at + MIB // 16])
                await trio.testing.wait_all_tasks_blocked()
            if ending == "disconnected":
                await ours.send_eof()
            status, _, reply = (0, "", b"") if ending == "cancelled" else await answer_of(ours)
            nursery.cancel_scope.cancel()
        return status, reply.decode()

    async def download(self, peer):
        """Return the status, the head and the body of the response to a request for a snapshot of ``peer``."""
        ours, theirs = memory_stream_pair()
        headers = f"Host: {HOST}\r\nAuthorization: digest a:b\r\nConnection: close\r\n"
        request = f"GET /commands/snapshot HTTP/1.1\r\n{headers}\r\n"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.admins[peer].port.serve_stream, theirs)
            await ours.send_all(request.encode())
            response = await answer_of(ours)
            nursery.cancel_scope.cancel()
        return response

    def is_restored(self):
        return any("/uploaded-0" in peer.database.tree.nodes for peer in self.ensemble.peers.values())


@asynccontextmanager
async def open_site(peers=1, **options):
    async with open_ensemble(MemoryNetwork(), peers=peers, start=False, **options) as ensemble:
        site = Site(ensemble)
        for peer in ensemble.peers:
            await ensemble.start(peer)
        await ensemble.wait_serving()
        yield site
