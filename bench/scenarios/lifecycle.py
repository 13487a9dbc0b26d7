"""Lifecycle benchmarks: cold start, failover, and an empty follower joining."""

import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.harness import wire
from bench.harness.loads import Ensemble, Figures, memory
from bench.harness.race import Runner, first_write
from bench.harness.workload import Workload
from bench.servers.base import ZooKeepers

IDLE_S: Final = 5.0
JOIN_TIMEOUT_S: Final = 300.0
JOIN_POLL_S: Final = 0.005
JOIN_PATIENCE_S: Final = 0.1
"""The initial handshake timeout, which doubles each time it expires (see ``race.PATIENCE_S``)."""

Make = Callable[[Path, Workload], ZooKeepers]
"""Creates the servers for a workload in a directory, without starting them."""


def start(make: Make, folder: Path, workload: Workload) -> Figures:
    """Measure the time from starting empty servers to the first acknowledged create, then their idle memory."""
    with make(folder, workload) as servers:
        began = servers.start()
        runners = [Runner(ports.client, "first") for ports in servers.peers.values()]
        start_s = first_write(runners, servers.check_alive) - began
        servers.wait_serving()
        time.sleep(IDLE_S)
        return {"start_s": start_s, **memory(servers)}


def failover(make: Make, folder: Path, workload: Workload) -> tuple[Figures, list[float]]:
    """Kill and restart the leader ``times`` times; return the median failover time and each time, in seconds."""
    with make(folder, workload) as servers:
        servers.start()
        times = []
        for number in range(workload.times):
            modes = servers.wait_serving()
            leader = next(i for i, mode in modes.items() if mode == "leader")
            times.append(_kill(servers, leader, f"after{number}"))
            servers.start(leader)
        return {"failover_s": statistics.median(times)}, times


def _kill(servers: ZooKeepers, leader: int, name: str) -> float:
    """Kill the leader, and return the seconds until a survivor's client has a write acknowledged.

    The clients write immediately on their open connections. When a survivor closes one, its client retries with the
    same session every few milliseconds.
    """
    runners, sockets = [], []
    for i in list(servers.processes):
        if i != leader:
            sock, session = wire.open_session(servers.peers[i].client)
            runners.append(Runner(servers.peers[i].client, name, session))
            sockets.append(sock)
    began = time.perf_counter()
    servers.kill(leader)
    for runner, sock in zip(runners, sockets, strict=True):
        runner.adopt(sock)
    return first_write(runners, servers.check_alive) - began


def join(make: Make, folder: Path, workload: Workload) -> Figures:
    """Measure the time from starting an empty follower until a client reads an existing znode from it."""
    with make(folder, workload) as servers:
        servers.start()
        servers.wait_serving()
        ensemble = Ensemble(servers)
        fill_per_s = ensemble.fill(workload)
        time.sleep(IDLE_S)
        follower = next(i for i, mode in servers.wait_serving().items() if mode == "follower")
        servers.kill(follower)
        servers.wipe(follower)
        path = f"{ensemble.root}/0/n{workload.znodes // workload.clients - 1}"
        began = servers.start(follower)
        join_s = until_served(servers, follower, path) - began
        return {"join_s": join_s, "fill_per_s": fill_per_s}


def until_served(servers: ZooKeepers, i: int, path: str) -> float:
    """Return the ``time.perf_counter`` at which peer ``i`` first serves a read of ``path``.

    Raises:
        TimeoutError: the peer does not serve in time.
    """
    deadline = time.perf_counter() + JOIN_TIMEOUT_S
    patience_s = JOIN_PATIENCE_S
    while time.perf_counter() < deadline:
        servers.check_alive()
        try:
            sock, _ = wire.open_session(servers.peers[i].client, timeout_s=patience_s)
        except TimeoutError:
            patience_s *= 2
            continue
        except (OSError, wire.ServerRefused):
            time.sleep(JOIN_POLL_S)
            continue
        with sock:
            sock.settimeout(JOIN_TIMEOUT_S)
            wire.call(sock, 1, wire.GET_DATA, wire.get_body(path))
            return time.perf_counter()
    raise TimeoutError(f"peer {i} does not serve within {JOIN_TIMEOUT_S:.0f} s")
