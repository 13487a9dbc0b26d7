"""Failover while a firewall drops new connections to the replication port of the preferred successor.

Each round starts three servers in a new network namespace, which needs root and nftables. It blocks the follower with
the highest id, which wins among equal histories, and kills the leader. etcd prefers no follower, and its followers
already have connections to each other, which stay open.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import Final

from bench.scenarios.idle import PEERS, Samples
from bench.scenarios.lifecycle import time_failover
from bench.scenarios.silent_failover import ETCD_WRITE_TIMEOUT_S
from bench.servers.base import Servers, ZooKeepers
from bench.servers.etcd import Etcd
from tests.compatibility.interop.namespaces.network import CLIENTS, Network, inside_of

PAUSE: Final = "blocked_successor_s"
TIMEOUT_S: Final = 25.0
"""The figure of a round without a write. It exceeds initLimit, after which ZooKeeper holds its second election."""

ETCD_CONNECT_S: Final = 1.0
"""etcd serves as soon as it has a quorum, so its followers get this time to connect to each other."""


def run(kinds: Sequence[type[Servers]], rounds: int, folder: Path) -> Samples:
    """Measure the systems in turn, each round on a new ensemble."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for round_ in range(rounds):
        for kind in kinds:
            with (
                Network([]) as network,
                inside_of(network.namespace(CLIENTS)),
                kind(folder / f"{kind.name}-{round_}", PEERS) as servers,
            ):
                samples[PAUSE][kind.name].append(_measure(servers, network))
    return samples


def _measure(servers: Servers, network: Network) -> float:
    """Return the seconds from the kill of the leader to the next acknowledged write, at most ``TIMEOUT_S``."""
    servers.start()
    servers.wait_serving()
    time.sleep(ETCD_CONNECT_S if isinstance(servers, Etcd) else 0)
    leader = servers.leader()
    followers = [i for i in servers.ids if i != leader]
    network.block_new_connections(CLIENTS, servers.peers[max(followers)].quorum)
    if isinstance(servers, Etcd):
        return _time_etcd_failover(servers, leader, followers)
    assert isinstance(servers, ZooKeepers)
    try:
        return time_failover(servers, leader, "after", TIMEOUT_S)
    except TimeoutError:
        return TIMEOUT_S


def _time_etcd_failover(servers: Etcd, leader: int, followers: Sequence[int]) -> float:
    began, writers = time.perf_counter(), cycle(followers)
    servers.kill(leader)
    while time.perf_counter() < began + TIMEOUT_S:
        if servers.try_write(next(writers), ETCD_WRITE_TIMEOUT_S):
            return time.perf_counter() - began
    return TIMEOUT_S
