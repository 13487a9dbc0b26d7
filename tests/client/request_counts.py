"""An in-memory server whose clients record their requests."""

from contextlib import asynccontextmanager

import trio

from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

ONE_WAY_S = 0.001
SESSION_TIMEOUT_MS = 4000


class Scene:
    """Opens clients, and observes them. ``requests`` has their requests, except for the heartbeats of holders."""

    def __init__(self, ensemble, network, server):
        self._ensemble, self._network, self._server = ensemble, network, server
        self.requests = []
        self.on_sent = lambda request: None

    def sent(self, core, request):
        if request.op != Op.SYNC:
            self.requests.append(request)
            self.on_sent(request)

    def saw(self, core, effect):
        pass

    def distrusted(self, error):
        pass

    def client(self, node="client", **options):
        self._network.delay(node, self._server, ONE_WAY_S)
        return self._ensemble.client(node=node, observer=self, session_timeout_ms=SESSION_TIMEOUT_MS, **options)

    def cut(self, node):
        self._network.cut(node, self._server)

    def heal(self, node):
        self._network.heal(node, self._server)

    def disconnect(self, node):
        self._network.break_links(node, self._server)

    def lose_reply(self, node, number):
        """Break the connection of ``node`` after the server has received the request ``number``, counted from now."""
        countdown = iter(range(number, -10_000, -1))

        async def disconnect():
            await trio.sleep(1.5 * ONE_WAY_S)
            self._network.break_links(node, self._server)

        self.on_sent = lambda _: next(countdown) == 1 and self.tasks.start_soon(disconnect)

    @asynccontextmanager
    async def counting(self):
        """Yield a list that receives the requests of the block, and of the cleanup that follows it."""
        await trio.sleep(1)
        start, requests = len(self.requests), []
        yield requests
        await trio.sleep(1)
        requests += self.requests[start:]


def play(scenario):
    """Run ``scenario(scene)`` in virtual time. Tasks that it starts in ``scene.tasks`` are cancelled at its end."""

    async def main():
        async with open_ensemble(network := MemoryNetwork(), peers=1) as ensemble, trio.open_nursery() as tasks:
            scene = Scene(ensemble, network, ensemble.peers[await ensemble.wait_serving()].node)
            scene.tasks = tasks
            with trio.fail_after(600):
                await scenario(scene)
            tasks.cancel_scope.cancel()

    run(0, main)
