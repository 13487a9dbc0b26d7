"""A consumer that is further from the server than its rival gets entries too, and in the queue's order."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.kit.samples import sample
from trioquorum.client import TimedOut
from trioquorum.client.recipes import Queue, queue_index
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

ENTRIES = 140
"""Enough that the rival, at three round trips for each, is still working after the slow client has reconnected."""
FAST_S, SLOW_S = 0.001, 0.008


@pytest.fixture(params=["listed", "indexed"])
def _backlog(request, monkeypatch):
    monkeypatch.setattr(queue_index, "BACKLOG_MIN", 10 * ENTRIES if request.param == "listed" else 10)


class Scene:
    """A slow client with a fast rival. As that client's observer, it notices its first attempt on several entries."""

    def __init__(self, network, server):
        self.network, self.server = network, server
        self.started = []
        self.tries_several = trio.Event()
        self._has_ticket = False

    def sent(self, core, request):
        self._has_ticket |= request.op == Op.CREATE
        if request.op == Op.MULTI and self._has_ticket:
            self.tries_several.set()

    def saw(self, core, effect):
        pass

    async def work(self, data):
        self.started.append(int(data))
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def contended():
    """Yield the scene and the slow client's queue; afterwards check that nothing is claimed, lost or repeated."""
    async with open_ensemble(network := MemoryNetwork(), peers=1) as ensemble:
        scene = Scene(network, ensemble.peers[await ensemble.wait_serving()].node)
        network.delay("fast", scene.server, FAST_S)
        network.delay("slow", scene.server, SLOW_S)
        async with ensemble.client(node="fast") as fast, ensemble.client(node="slow", observer=scene) as slow:
            rival = Queue(fast, "/q")
            await rival.put_all([b"%d" % number for number in range(ENTRIES)])
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(rival.run, scene.work)
                    await trio.sleep(4 * SLOW_S)
                    yield scene, Queue(slow, "/q")
                    rival.stop()
            await trio.sleep(10)
            assert scene.tries_several.is_set()
            assert await fast.get_children("/q/taken") == []
            assert len(set(scene.started)) == len(scene.started) == ENTRIES - await rival.size()


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.usefixtures("_backlog")
@pytest.mark.parametrize("timeout", [None, 0, 10 * SLOW_S])
def test_slow_consumer_gets_the_first_unclaimed_entry(timeout):
    async def main():
        async with contended() as (scene, queue), queue.taken(timeout=timeout) as data:
            await scene.work(data)
            assert set(range(int(data))) <= set(scene.started)
            assert len(scene.started) < ENTRIES

    run(0, main)


@pytest.mark.sampled(2)
@pytest.mark.long
@pytest.mark.usefixtures("_backlog")
@pytest.mark.parametrize("delays", sample([0.5, 1.5, 2.5, 4.5], long=[0.5, 2.5]))
@pytest.mark.parametrize("fault", ["cancel", "disconnect"])
def test_interrupted_attempt_leaves_no_claim_and_repeats_no_entry(fault, delays):
    async def main():
        async def take():
            async with queue.taken() as data:
                await scene.work(data)

        async with contended() as (scene, queue), trio.open_nursery() as nursery:
            nursery.start_soon(take)
            await scene.tries_several.wait()
            await trio.sleep(delays * SLOW_S)
            if fault == "cancel":
                nursery.cancel_scope.cancel()
            else:
                scene.network.break_links("slow", scene.server)

    run(0, main)


@pytest.mark.slow
def test_timeout_expires_while_the_server_is_silent_during_a_claim():
    async def main():
        async def stall():
            await scene.tries_several.wait()
            scene.network.stall_links("slow", scene.server)

        async with contended() as (scene, queue), trio.open_nursery() as nursery:
            nursery.start_soon(stall)
            with trio.fail_after(3), pytest.raises(TimedOut):
                async with queue.taken(timeout=0.1):
                    pytest.fail("no claim was confirmed")

    run(0, main)
