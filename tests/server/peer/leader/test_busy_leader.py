"""A leader with a busy event loop replies late, but its links are not slow, and a handover would only move the load."""

import random
from contextlib import AsyncExitStack, suppress

import pytest
import trio
from msgspec.structs import replace

from tests.kit.frame_client import others
from trioquorum.config.settings import Settings
from trioquorum.errors import RequestFailed
from trioquorum.events import Established, LeaderIsFar, LeaderIsSlow
from trioquorum.limits import Limits
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import node_name
from trioquorum.testing.peer import MemoryPeer
from trioquorum_transports.memory import MemoryNetwork

LINK_S = 0.001


class Cpu:
    """Models computation in virtual time: a busy peer is frozen while its CPU clock advances."""

    def __init__(self, monkeypatch):
        self._spans = {1: [], 2: [], 3: []}
        surroundings = MemoryPeer.surroundings
        monkeypatch.setattr(
            MemoryPeer,
            "surroundings",
            lambda peer, life: replace(surroundings(peer, life), cpu_s=lambda: self._used_s(peer.id)),
        )

    def _used_s(self, peer):
        return sum(min(end, trio.current_time()) - start for start, end in self._spans[peer])

    async def keep_busy(self, peer, turn_s, seconds):
        """Make the peer compute for about ``turn_s`` between its turns of the event loop."""
        rng, deadline = random.Random(1), trio.current_time() + seconds
        while (now := trio.current_time()) < deadline:
            length_s = rng.uniform(0.5, 1.5) * turn_s
            self._spans[peer].append((now, now + length_s))
            seeded.schedule().freeze(node_name(peer))
            await trio.sleep(length_s)
            seeded.schedule().thaw(node_name(peer))
            await trio.sleep(LINK_S / 2)


def set_link_delay(network, leader, delay_s):
    for peer in {1, 2, 3} - {leader}:
        network.delay(node_name(leader), node_name(peer), delay_s)


def handovers(ensemble):
    return [type(it.event) for it in ensemble.trace if isinstance(it.event, LeaderIsFar | LeaderIsSlow)]


@pytest.mark.slow
@pytest.mark.parametrize(("tick_ms", "turn_s"), [(2000, 0.6), (2000, 0.9), (500, 0.3), (500, 0.6)])
def test_busy_leader_is_not_mistaken_for_a_slow_link(tick_ms, turn_s, monkeypatch):
    async def main():
        cpu, network = Cpu(monkeypatch), MemoryNetwork()
        async with open_ensemble(network, peers=3, settings=Settings(tick_time_ms=tick_ms)) as ensemble:
            leader = await ensemble.wait_serving()
            set_link_delay(network, leader, LINK_S)
            await cpu.keep_busy(leader, turn_s, 15 * tick_ms / 1000)
            await trio.sleep(10)
            assert handovers(ensemble) == []
            assert ensemble.leader() == leader

    seeded.run(1, main)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("turn_s", [1.5, 3])
def test_load_that_stalls_each_leader_for_seconds_replaces_only_the_first(turn_s, monkeypatch):
    """The first stall cannot be told from a dead machine (failover.md, A silent leader)."""

    async def main():
        cpu, network = Cpu(monkeypatch), MemoryNetwork()
        async with open_ensemble(network, peers=3) as ensemble:
            for _ in range(4):
                set_link_delay(network, leader := await ensemble.wait_serving(), LINK_S)
                await trio.sleep(5 * LINK_S)  # The first exchange of clocks would interrupt the first silence.
                await cpu.keep_busy(leader, turn_s, 30)
            await trio.sleep(10)
            assert handovers(ensemble) == []
            assert len({it.event.epoch for it in ensemble.trace if isinstance(it.event, Established)}) == 2

    seeded.run(1, main)


@pytest.mark.parametrize(("turn_s", "idle_s"), [(0.02, 0), (0.6, 15)], ids=["short turns", "no longer busy"])
def test_slow_links_of_a_busy_leader_are_still_detected(turn_s, idle_s, monkeypatch):
    async def main():
        cpu, network = Cpu(monkeypatch), MemoryNetwork()
        async with open_ensemble(network, peers=3, settings=Settings(tick_time_ms=500)) as ensemble:
            leader = await ensemble.wait_serving()
            set_link_delay(network, leader, 0.4)
            await cpu.keep_busy(leader, turn_s, 10)
            await trio.sleep(idle_s)
            assert handovers(ensemble) == [LeaderIsFar]
            assert await ensemble.wait_serving() != leader

    seeded.run(1, main)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("flush_s", "link_s", "blamed"), [(0.4, LINK_S, LeaderIsSlow), (0.002, 0.6, LeaderIsFar)])
def test_handover_under_large_writes_names_its_cause(flush_s, link_s, blamed):
    """A full log queue stops the reads from learners, which delays their ping replies as a slow link does."""

    async def write(client):
        with suppress(RequestFailed):
            while True:
                await client.set("/a", bytes(300_000))

    async def main():
        network = MemoryNetwork()
        async with open_ensemble(network, peers=3, limits=Limits(log_queue_bytes_max=500_000)) as ensemble:
            leader = await ensemble.wait_serving()
            set_link_delay(network, leader, link_s)
            ensemble.peers[leader].disk.flush_latency_s = flush_s
            async with AsyncExitStack() as stack:
                clients = [await stack.enter_async_context(ensemble.client(peer)) for peer in others(ensemble, leader)]
                await clients[0].create("/a")
                async with trio.open_nursery() as nursery:
                    for client in clients * 8:
                        nursery.start_soon(write, client)
                        await trio.sleep(3 * LINK_S)
                    await ensemble.wait_until(lambda: handovers(ensemble))
                    nursery.cancel_scope.cancel()
            assert handovers(ensemble) == [blamed]

    seeded.run(1, main)
