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
async def open_client(role, round_trip_s):
    """Yield a client of a server with ``role``, and the leader's disk."""
    network = MemoryNetwork()
    for a, b in combinations((1, 2, 3), 2):
        network.delay(f"peer{a}", f"peer{b}", round_trip_s / 2)

    def create_disk(peer):
        return SimDisk(random.Random(peer), DiskFaults(), Counter(), flush_latency_s=FLUSH_S)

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


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("round_trip_s", [0.0001, 0.0005, 0.002])
def test_single_writer_does_not_wait_for_the_leaders_flush(role, round_trip_s):
    async def measure():
        async with open_client(role, round_trip_s) as (client, disk):
            disk.flush_latency_s = SLOW_FLUSH_S
            return await measure_slowest_write(client)

    round_trips = 1 if role == "leader" else 2
    assert run(1, measure) == pytest.approx(round_trips * round_trip_s + FLUSH_S, abs=1e-5)
