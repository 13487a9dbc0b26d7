"""Measurements of running ensembles: a steady workload, a reconnect storm, or a follower that joins under load."""

import itertools
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from typing import Final

from bench.harness import machine
from bench.harness.loads import memory
from bench.scenarios.production.client import Load
from bench.scenarios.production.ensembles import JavaEnsemble
from bench.scenarios.production.workloads import MULTI, STEADY, VALUE, create, get, multi, set_data, succeeded, sync
from bench.servers.base import followers_first

Figures = dict[str, float]

WATCHES_PER_SESSION: Final = 10
JOIN_TIMEOUT_S: Final = 1200.0
_TURN_S: Final = 0.5
_WRITE_INTERVAL_S: Final = 0.01
_PER_PARENT: Final = 1000
_PARENTS_IN_FLIGHT: Final = 10
_SESSIONS_IN_FLIGHT: Final = 100
_roots = (f"/run-{n}" for n in itertools.count())


def steady(
    ensembles: Sequence[JavaEnsemble], name: str, rounds: int, seconds: float, warm_up_s: float
) -> Iterator[list[Figures]]:
    """Run a steady workload. For each round, yield each ensemble's CPU time per unit of work, and its rate.

    The ensembles take short turns, so that changes in the machine's speed affect all alike. The sessions stay open
    throughout, because opening new ones makes Java's JIT compile parts of the load again.
    """
    with ExitStack() as stack:
        loads: dict[JavaEnsemble, Load] = {}
        for ensemble in sorted(ensembles, key=lambda it: not it.heats_up):  # Sessions would expire during a warm-up.
            loads[ensemble] = load = stack.enter_context(closing(ensemble.new_load()))
            STEADY[name](load, next(_roots))
            load.run(warm_up_s if ensemble.heats_up else _TURN_S)
        turns = math.ceil(seconds / _TURN_S)
        order = list(ensembles)
        for _ in range(rounds):
            before = {it: (it.cpu_s(), loads[it].done) for it in ensembles}
            busy_s = dict.fromkeys(ensembles, 0.0)
            for _ in range(turns):
                for ensemble in order:
                    busy_s[ensemble] += _take_turn(loads[ensemble], seconds / turns)
                order.reverse()
            units = {it: loads[it].done - before[it][1] for it in ensembles}
            yield [
                {"CPU µs per unit": 1e6 * (it.cpu_s() - before[it][0]) / units[it], "units/s": units[it] / busy_s[it]}
                for it in ensembles
            ]


def _take_turn(load: Load, seconds: float) -> float:
    """Run a load for ``seconds``, and at least for one unit. Return the time that it took."""
    done, began = load.done, time.monotonic()
    load.run(seconds)
    load.wait(lambda: load.done > done)
    return time.monotonic() - began


def storm(ensemble: JavaEnsemble, count: int) -> Figures:
    """Kill the leader under ``count`` sessions with watches, and wait until each has reconnected or expired."""
    with closing(ensemble.new_load()) as load:
        root, sessions = next(_roots), load.open(count)
        paths = [f"{root}/{n}" for n in range(WATCHES_PER_SESSION)]
        sessions[0].call_all(map(create, [root, *paths]))
        for at in range(0, count, _SESSIONS_IN_FLIGHT):
            batch = sessions[at : at + _SESSIONS_IN_FLIGHT]
            for session in batch:
                session.watched = paths
                for request in (sync(root), *(get(path, watch=True) for path in paths)):
                    session.send(request)
            for session in batch:
                session.call_all([])
        leader = followers_first(ensemble.wait_serving())[-1]
        ensemble.kill(leader)
        cpu_s, began = ensemble.cpu_s(), time.monotonic()
        load.wait(lambda: all(session.expired or (session.reconnects and session.connected) for session in sessions))
        figures = {
            "s until all are back": time.monotonic() - began,
            "CPU s": ensemble.cpu_s() - cpu_s,
            "most reconnects in flight": load.reconnecting_max,
            "expired sessions": sum(session.expired for session in sessions),
        }
    ensemble.start(leader)
    return figures


def fill(ensemble: JavaEnsemble, znodes: int) -> Figures:
    """Create about ``znodes`` znodes of 100 bytes, a thousand per parent. Return the time and the growth in memory."""
    root = next(_roots)
    parents = [f"{root}-{n:06}" for n in range(max(znodes // _PER_PARENT, 1))]
    with closing(ensemble.new_load()) as load:
        [session] = load.open(1)
        template = multi(create(f"{parents[0]}/{n}", VALUE) for n in range(_PER_PARENT))[1]
        rss_mib, cpu_s, began = memory(ensemble)["rss_mib"], ensemble.cpu_s(), time.monotonic()
        for at in range(0, len(parents), _PARENTS_IN_FLIGHT):
            for parent in parents[at : at + _PARENTS_IN_FLIGHT]:
                session.send(create(parent))
                session.send((MULTI, template.replace(parents[0].encode(), parent.encode())), succeeded)
            session.call_all([])
        return {
            "s": time.monotonic() - began,
            "CPU s": ensemble.cpu_s() - cpu_s,
            "RSS growth of a peer, MiB": memory(ensemble)["rss_mib"] - rss_mib,
        }


def join(ensemble: JavaEnsemble, writes_per_s: float) -> Figures:
    """Replace a follower with an empty one while writes continue at a fixed rate, and wait until it serves."""
    follower = followers_first(ensemble.wait_serving())[0]
    ensemble.kill(follower)
    ensemble.wipe(follower)
    with closing(ensemble.new_load()) as load:
        root, [writer] = next(_roots), load.open(1)
        writer.call_all([create(root)])
        began, sent, attempts = time.monotonic(), 0, ensemble.count_synchronizations()

        def count(_: bytes) -> None:
            load.done += 1

        def write_due() -> None:
            nonlocal sent
            while sent < (time.monotonic() - began) * writes_per_s:
                writer.send(set_data(root), count)
                sent += 1
            load.call_later(_WRITE_INTERVAL_S, write_due)

        write_due()
        ensemble.start(follower)
        while ensemble.mode(follower) is None:
            ensemble.check_alive()
            if time.monotonic() > began + JOIN_TIMEOUT_S:
                raise TimeoutError(f"the follower did not join within {JOIN_TIMEOUT_S:.0f} s")
            load.run(0.1)
        took_s = time.monotonic() - began
        return {
            "s until it serves": took_s,
            "attempts": ensemble.count_synchronizations() - attempts,
            "writes/s meanwhile": load.done / took_s,
            "its RSS, MiB": machine.rss_kib(ensemble.pids()[follower]) / 1024,
        }
