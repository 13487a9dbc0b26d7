"""A client whose requests a test can observe, and a second client beside it."""

from contextlib import asynccontextmanager

import trio

from trioquorum.client.core import Request
from trioquorum.testing import open_ensemble
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

JOBS = 300
"""The length of a queue's backlog."""


class Traffic:
    """A client's observer. It records the length of each list of children, and the most requests in flight by type."""

    def __init__(self, network, server):
        self._network, self._server = network, server
        self._in_flight = set()
        self.list_lengths = []
        self.peaks = {}
        self.ops = []
        self.on_sent = lambda request: None

    def sent(self, core, request):
        self._in_flight.add(request)
        self.ops.append(request.op)
        count = sum(each.op == request.op for each in self._in_flight)
        self.peaks[request.op] = max(count, self.peaks.get(request.op, 0))
        self.on_sent(request)

    def saw(self, core, effect):
        if isinstance(effect, Request):
            self._in_flight.discard(effect)
            if effect.op == Op.GET_CHILDREN and effect.error is None:
                self.list_lengths.append(len(effect.result.children))

    def distrusted(self, error):
        pass

    def count_backlog_lists(self):
        return sum(length > JOBS // 2 for length in self.list_lengths)

    def disconnect(self):
        self._network.break_links("observed", self._server)


@asynccontextmanager
async def open_clients():
    """Yield a client, its traffic, and another client."""
    async with open_ensemble(network := MemoryNetwork(), peers=1) as ensemble:
        server = ensemble.peers[await ensemble.wait_serving()].node
        network.delay("observed", server, 0.001)
        traffic = Traffic(network, server)
        async with ensemble.client(node="observed", observer=traffic) as client, ensemble.client() as other:
            with trio.fail_after(600):
                yield client, traffic, other
