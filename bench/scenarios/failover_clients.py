"""The cost of a failover to clients: disconnects, failed calls, and the time until thousands of sessions are served.

Disconnects and failed calls are counts instead of times, so the JVMs are not warmed up again for them. etcd's writers
use its HTTP gateway.

The thousands of sessions are spread over all three servers, and each counts as served when it has completed a ``sync``.
Like Java's client, a disconnected session pauses for up to a second before it reconnects and sets its watches again.
"""

import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

from bench.harness import machine, wire
from bench.harness.loads import Ensemble
from bench.harness.warm_up import WarmUp
from bench.harness.workload import chosen
from bench.scenarios.idle import PEERS, Samples
from bench.scenarios.production.client import Load
from bench.scenarios.production.measure import open_watchers, wait_until_served
from bench.servers.base import HOST, Servers
from bench.servers.etcd import PUT_BODY, Etcd

SESSIONS: Final = 10_000
WRITERS_PER_PEER: Final = 4
LEAD_IN_S: Final = 0.5
CALL_TIMEOUT_S: Final = 30.0

Write = Callable[[], bool]
"""Sends one write on an open connection, and returns whether it succeeded. It raises if the connection is lost."""


def run(
    kinds: Sequence[type[Servers]], rounds: int, warm_up_s: float, folder: Path, sessions: int = SESSIONS
) -> Samples:
    """Measure the systems in turn. The timed figure comes first in each round, while ZooKeeper is still warm."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    with ExitStack() as stack:
        ensembles = []
        for kind in kinds:
            servers = stack.enter_context(kind(folder / kind.name, PEERS, many_clients=True))
            servers.start()
            ensembles.append((servers, partial(Ensemble(servers).run, chosen(["failover"])["failover"])))
        for round_ in range(rounds):
            for servers, load in ensembles[:: -1 if round_ % 2 else 1]:
                figures = WarmUp(servers.name, warm_up_s).warm_again(load) if servers.is_jvm else {}
                if not isinstance(servers, Etcd):
                    figures["all_served_s"] = time_sessions(servers, sessions)
                for event, end in (("stop", servers.stop), ("kill", servers.kill)):
                    figures[f"{event}_disconnects"], figures[f"{event}_failed_calls"] = count_failures(servers, end)
                figures["stop_disconnected_percent"] = 100 * figures["stop_disconnects"] / (PEERS * WRITERS_PER_PEER)
                for figure, value in figures.items():
                    samples[figure][servers.name].append(value)
    return samples


def time_sessions(servers: Servers, count: int) -> float:
    """Kill the leader under ``count`` sessions with watches, and return the seconds until all are served again."""
    leader = servers.leader()
    with closing(Load(list(servers.ports.values()), None)) as load:
        sessions = open_watchers(load, count)
        began = time.monotonic()
        servers.kill(leader)
        wait_until_served(load, sessions)
        seconds = time.monotonic() - began
        if any(session.expired for session in sessions):
            raise wire.ServerRefused("a session expired, so not all were served again")
    _restart(servers, leader)
    return seconds


def count_failures(servers: Servers, end: Callable[[int], object]) -> tuple[int, int]:
    """End the leader under writers at every server, and return their disconnects and failed calls."""
    leader, ended = servers.leader(), threading.Event()
    connect = _connect_etcd if isinstance(servers, Etcd) else _connect_zookeeper
    with ExitStack() as stack, ThreadPoolExecutor(PEERS * WRITERS_PER_PEER) as pool:
        writes = [connect(port, stack) for port in servers.ports.values() for _ in range(WRITERS_PER_PEER)]
        writers = [pool.submit(_write_through_failover, write, ended) for write in writes]
        try:
            time.sleep(LEAD_IN_S)
            end(leader)
        finally:
            ended.set()
        disconnects, failed_calls = zip(*(writer.result() for writer in writers), strict=True)
    _restart(servers, leader)
    return sum(disconnects), sum(failed_calls)


def _write_through_failover(write: Write, ended: threading.Event) -> tuple[int, int]:
    """Write until the next leader has answered or the connection is lost. Return the disconnects and failed calls."""
    failed_calls = 0
    while True:
        is_after_the_end = ended.is_set()
        try:
            if not write():
                failed_calls += 1
            elif is_after_the_end:
                return 0, failed_calls
        except ConnectionError, HTTPException, wire.ServerRefused:
            return 1, failed_calls + 1


def _connect_zookeeper(port: int, stack: ExitStack) -> Write:
    sock, xids = stack.enter_context(wire.open_session(port, timeout_s=CALL_TIMEOUT_S)[0]), itertools.count(1)
    return lambda: wire.call(sock, next(xids), wire.SET_DATA, wire.set_body("/", b"")) == 0


def _connect_etcd(port: int, stack: ExitStack) -> Write:
    connection = stack.enter_context(closing(HTTPConnection(HOST, port, timeout=CALL_TIMEOUT_S)))
    connection.connect()
    connection.auto_open = 0  # A silent reconnect would hide the disconnect.

    def write() -> bool:
        connection.request("POST", "/v3/kv/put", PUT_BODY)
        with connection.getresponse() as response:
            response.read()
            return response.status == HTTPStatus.OK

    return write


def _restart(servers: Servers, peer: int) -> None:
    servers.start(peer)
    servers.wait_serving()
    machine.wait_idle(servers.pids().values())
