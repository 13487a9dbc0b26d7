"""The leader's batching while its own log is busy: latency in virtual time, and the size of the batches."""

import random
from collections import Counter
from contextlib import asynccontextmanager
from itertools import combinations

import pytest
import trio

from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

FLUSH_S, SLOW_FLUSH_S = 0.0003, 0.02
WRITES = 30


@asynccontextmanager
async def open_client(role, round_trip_s, flush_s=FLUSH_S):
    """Yield a client of a server with ``role``, and the leader's disk."""
    network = MemoryNetwork()
    for a, b in combinations((1, 2, 3), 2):
        network.delay(f"peer{a}", f"peer{b}", round_trip_s / 2)

    def create_disk(peer):
        return SimDisk(random.Random(peer), DiskFaults(), Counter(), flush_latency_s=flush_s)

    async with open_ensemble(network, peers=3, disk=create_disk) as ensemble:
        await ensemble.wait_serving()
        roles = {server.established.role: peer for peer, server in ensemble.peers.items()}
        async with ensemble.client(roles[role]) as client:
            await client.create("/a")
            yield client, ensemble.peers[roles["leader"]].disk


async def measure_slowest_write(client):
    slowest = 0.0
    for _ in range(WRITES):
        began = trio.current_time()
        await client.set("/a", b"x")
        slowest = max(slowest, trio.current_time() - began)
    return slowest


@pytest.mark.sampled(3)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("round_trip_s", [0.0001, 0.0005, 0.002])
def test_single_writer_does_not_wait_for_the_leaders_flush(role, round_trip_s):
    async def measure():
        async with open_client(role, round_trip_s) as (client, disk):
            disk.flush_latency_s = SLOW_FLUSH_S
            return await measure_slowest_write(client)

    round_trips = 1 if role == "leader" else 2
    assert run(1, measure) == pytest.approx(round_trips * round_trip_s + FLUSH_S, abs=1e-5)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("writers", [2, 8])
def test_writers_share_one_flush_if_the_leaders_disk_is_only_slightly_slower(role, writers):
    """Separate batches would take turns at the followers' disks, so that each write would wait for two flushes."""
    leader_flush_s, pauses = 0.005, random.Random(1)

    async def write(client):
        for _ in range(WRITES):
            await trio.sleep(pauses.uniform(0, 0.0005))
            await client.set("/a", b"x")

    async def measure():
        async with open_client(role, 0.0002, flush_s=0.004) as (client, disk):
            disk.flush_latency_s, began = leader_flush_s, trio.current_time()
            async with trio.open_nursery() as nursery:
                for _ in range(writers):
                    nursery.start_soon(write, client)
            return trio.current_time() - began

    assert run(1, measure) < 1.15 * WRITES * leader_flush_s
