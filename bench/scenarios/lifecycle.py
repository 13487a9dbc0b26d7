"""Lifecycle benchmarks: cold start, failover, and an empty follower joining.

Repeated failovers cannot warm up ZooKeeper, because each one replaces a JVM. So before each kill, the ensemble serves
writes until all three JVMs are warm. As in production, they have then compiled their request path, but not their
election code.

When an empty server joins, the two running servers are warm. The joining one is starting up, so it need not be warm.
There ZooKeeper gets a heap of 2,000 MB, because it ran out of memory with 1,000 MB.
"""

import itertools
import shutil
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness import machine, wire
from bench.harness.loads import Ensemble, Figures, Histogram, Round, memory
from bench.harness.race import Runner, first_write
from bench.harness.warm_up import JIT_SHARE, JitMeter, WarmUp
from bench.harness.workload import Workload
from bench.servers.base import ZooKeepers, followers_first

IDLE_S: Final = 5.0
JOIN_TIMEOUT_S: Final = 300.0
JOIN_POLL_S: Final = 0.005
JOIN_PATIENCE_S: Final = 0.1
"""The initial handshake timeout, which doubles each time it expires (see ``race.PATIENCE_S``)."""

Make = Callable[[Path, Workload], ZooKeepers]
"""Creates the servers for a workload in a directory, without starting them."""


@contextmanager
def start(make: Make, folder: Path, workload: Workload, warm_up: WarmUp) -> Iterator[Round]:
    """Yield a round that measures the time from starting empty servers to the first create, then their idle memory.

    These are start-up figures, which have no ``jit_share``. One start that is not counted fills the file caches.
    """

    def round_() -> tuple[Figures, Histogram]:
        with make(folder, workload) as servers:
            began = servers.start()
            runners = [Runner(ports.client, "first") for ports in servers.peers.values()]
            start_s = first_write(runners, servers.check_alive) - began
            servers.wait_serving()
            time.sleep(IDLE_S)
            figures = {"start_s": start_s, **memory(servers)}
        shutil.rmtree(folder)
        return figures, []

    yield warm_up.prepare(round_)


@contextmanager
def failover(make: Make, folder: Path, workload: Workload, warm_up: WarmUp) -> Iterator[Round]:
    """Yield a round that kills and restarts the leader ``times`` times, and reports the median failover time.

    Repeating failovers cannot warm up an ensemble, because each one replaces a JVM with a cold one. So before each
    kill, the workload's load runs until all JVMs are warm, and ``jit_share`` is that of the last load. As in
    production, the servers have then compiled their request path, but not their election code.
    """
    with make(folder, workload) as servers:
        servers.start()
        load = partial(Ensemble(servers).run, workload)
        names = (f"after{number}" for number in itertools.count())

        def round_() -> tuple[Figures, Histogram]:
            times, shares = [], []
            for _ in range(workload.times):
                shares += warm_up.warm_again(load).values()
                machine.wait_idle(servers.pids().values())
                leader = servers.leader()
                times.append(time_failover(servers, leader, next(names)))
                servers.start(leader)
                servers.wait_serving()
                machine.wait_idle(servers.pids().values())
            figures = {"failover_s": statistics.median(times)} | ({JIT_SHARE: max(shares)} if shares else {})
            return figures, [(seconds * 1e6, 1) for seconds in sorted(times)]

        yield round_


def time_failover(servers: ZooKeepers, leader: int, name: str, timeout_s: float = 60.0) -> float:
    """Kill the leader, and return the seconds until a survivor's client has a write acknowledged.

    The clients write immediately on their open connections. When a survivor closes one, its client retries with the
    same session every few milliseconds.

    Raises:
        TimeoutError: no write was acknowledged within ``timeout_s``.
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
    return first_write(runners, servers.check_alive, timeout_s) - began


@contextmanager
def join(make: Make, folder: Path, workload: Workload, warm_up: WarmUp) -> Iterator[Round]:
    """Yield a round that measures the time from starting an empty follower until a client reads a znode from it.

    The follower is starting up, so only the other servers are warm.
    """
    with make(folder, workload) as servers:
        servers.start()
        ensemble = Ensemble(servers)
        fill_per_s = ensemble.fill(workload)
        path = f"{ensemble.root}/0/n{workload.znodes // workload.clients - 1}"

        def round_() -> tuple[Figures, Histogram]:
            follower = remove_follower(servers)
            meter = JitMeter(servers.jvm_pids())
            began = servers.start(follower)
            join_s = until_served(servers, follower, path) - began
            return {"join_s": join_s, "fill_per_s": fill_per_s, **meter.read()}, []

        yield warm_up.prepare(round_)


def remove_follower(servers: ZooKeepers) -> int:
    """Kill the first follower and delete its data. Return its id when the other servers are idle."""
    follower = followers_first(servers.wait_serving())[0]
    servers.kill(follower)
    servers.wipe(follower)
    machine.wait_idle(servers.pids().values())
    return follower


def until_served(servers: ZooKeepers, i: int, path: str) -> float:
    """Return the ``time.perf_counter`` at which peer ``i`` first serves a read of ``path``.

    Raises:
        TimeoutError: the peer does not serve in time.
    """
    began = time.perf_counter()
    patience_s = JOIN_PATIENCE_S
    while time.perf_counter() < began + JOIN_TIMEOUT_S:
        servers.check_alive()
        try:
            sock, _ = wire.open_session(servers.peers[i].client, timeout_s=patience_s)
        except TimeoutError:
            patience_s *= 2
            continue
        except OSError, wire.ServerRefused:
            # Rejecting connections costs a starting server CPU time, so poll only often enough for an error of 1 %.
            time.sleep(max(JOIN_POLL_S, (time.perf_counter() - began) / 100))
            continue
        with sock:
            sock.settimeout(JOIN_TIMEOUT_S)
            wire.call(sock, 1, wire.GET_DATA, wire.get_body(path))
            return time.perf_counter()
    raise TimeoutError(f"peer {i} does not serve within {JOIN_TIMEOUT_S:.0f} s")
