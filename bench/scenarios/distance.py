"""Count the round trips between peers, and the flushes, that a write waits for, in virtual time.

Real servers run in one process on a simulated network and simulated disks. Computation takes no time there, so the
result is exact and the same on every machine. On real machines a single write takes these network delays and flushes,
plus the CPU time that ``run set-1x1`` measures.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
import trio
from trio.testing import MockClock

from bench.harness.report import table
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

ROUND_TRIP_MS: Final = 200
FLUSH_MS: Final = 1
"""Far smaller than the network delay, so that a total latency can be split into round trips and flushes."""

ENSEMBLES: Final = (3, 5)
ZOOKEEPER: Final[Mapping[str, float]] = {"leader": 1.0, "follower": 2.0, "observer": 2.0}
"""ZooKeeper's round trips by role, which has no LOGGED packet: request, proposal, acknowledgement, commit."""

PLACES: Final[Mapping[str, float]] = {"zones, 1 ms": 1.0, "regions, 40 ms": 40.0}
"""Round trips in ms between peers in three zones of a region, and in three regions."""


class Distance(msgspec.Struct, frozen=True):
    """The round trips and flushes that a client of a peer in this role waits for."""

    peers: int
    role: str
    round_trips: float
    flushes: int


async def measure(peers: int) -> list[Distance]:
    """Measure a single write at each peer of an ensemble of ``peers`` voters and an observer, with equal link
    delays.
    """
    network = MemoryNetwork()
    for a in range(1, peers + 2):
        for b in range(a + 1, peers + 2):
            network.delay(f"peer{a}", f"peer{b}", ROUND_TRIP_MS / 2000)
    found: dict[str, Distance] = {}
    async with open_ensemble(network, peers=peers, observers=1, flush_latency_s=FLUSH_MS / 1000) as ensemble:
        await ensemble.wait_serving()
        for peer, server in ensemble.peers.items():
            assert server.established is not None
            async with ensemble.client(peer) as client:
                await client.create(f"/{peer}", b"")
                await trio.sleep(1)
                began = trio.current_time()
                await client.set(f"/{peer}", b"x")
                waited_ms = round(1000 * (trio.current_time() - began))
            flushes = waited_ms % (ROUND_TRIP_MS // 2) // FLUSH_MS
            role = server.established.role
            distance = Distance(peers, role, (waited_ms - flushes * FLUSH_MS) / ROUND_TRIP_MS, flushes)
            assert found.setdefault(role, distance) == distance, "all peers of a role are equally far"
    return [found[role] for role in ZOOKEEPER]


def run() -> list[Distance]:
    return [it for peers in ENSEMBLES for it in trio.run(measure, peers, clock=MockClock(autojump_threshold=0))]


def summary(found: list[Distance]) -> str:
    """Return a table of the results, with the network latency across zones and regions, excluding flushes."""
    head = ["voters", "client of", "round trips", "flushes", "ZooKeeper's round trips"]
    head += [f"{place}: ours, ZooKeeper's" for place in PLACES]
    rows = []
    for it in found:
        theirs = ZOOKEEPER[it.role]
        waits = [f"{ms * it.round_trips:g} ms, {ms * theirs:g} ms" for ms in PLACES.values()]
        rows.append([str(it.peers), f"the {it.role}", f"{it.round_trips:g}", str(it.flushes), f"{theirs:g}", *waits])
    return table(head, rows)
