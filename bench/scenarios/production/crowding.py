"""Build the crowd on a running ensemble, and keep its sessions alive during the workloads."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Final

from bench.harness import wire
from bench.scenarios.production import crowd
from bench.scenarios.production.client import Load
from bench.scenarios.production.ensembles import JavaEnsemble
from bench.scenarios.production.workloads import MULTI, succeeded, sync

_SESSIONS_IN_FLIGHT: Final = 50
_CHECK_INTERVAL_S: Final = 0.1


@contextmanager
def crowded(ensemble: JavaEnsemble, size: int) -> Iterator[None]:
    """Keep a crowd of ``size`` sessions on ``ensemble`` during the block. A thread sends their pings.

    Raises:
        ServerRefused: a request of the crowd failed, or one of its sessions was disconnected or got an event.
    """
    stop = threading.Event()
    with closing(ensemble.new_load()) as load, ThreadPoolExecutor(1) as thread:
        _build(load, size)
        pinging = thread.submit(_ping, load, stop)
        try:
            yield
        finally:
            stop.set()
        pinging.result()


def _build(load: Load, size: int) -> None:
    builder = load.prepare(crowd.create_top())
    for kind in crowd.KINDS.values():
        for request in kind.prepare(size):
            builder.send(request, succeeded if request[0] == MULTI else None)
        builder.call_all([])
    joins = [kind.join for kind in crowd.KINDS.values() if kind.join is not None]
    for first in range(0, size, _SESSIONS_IN_FLIGHT):
        sessions = load.open(min(_SESSIONS_IN_FLIGHT, size - first))
        for number, session in enumerate(sessions, first):
            session.on_event = _reject_event
            for request in (sync("/"), *(request for join in joins for request in join(number, size))):
                session.send(request)
        for session in sessions:
            session.call_all([])


def _reject_event() -> None:
    raise wire.ServerRefused("a workload triggered a watch of the crowd")


def _ping(load: Load, stop: threading.Event) -> None:
    while not stop.is_set():
        load.run(_CHECK_INTERVAL_S)
        if load.disconnects:
            raise wire.ServerRefused("a session of the crowd was disconnected, so its watches are gone")
