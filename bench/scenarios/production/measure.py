"""Measurements of running ensembles: a steady workload, a reconnect storm, or a follower that joins under load."""

import itertools
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

from bench.harness import machine
from bench.harness.loads import memory
from bench.harness.warm_up import JitMeter, WarmUp
from bench.scenarios.lifecycle import remove_follower
from bench.scenarios.production.client import Load, Session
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
    ensembles: Sequence[JavaEnsemble], name: str, rounds: int, seconds: float, warm_up_s: float, parent: str = ""
) -> Iterator[list[Figures]]:
    """Run a steady workload. For each round, yield each ensemble's CPU time per unit of work, and its rate.

    The sessions stay open throughout, because opening new ones makes Java's JIT compile parts of the load again. A
    round in which ZooKeeper is cold is repeated for all ensembles. The workload's znodes are created below ``parent``.
    """
    warm_up = WarmUp(f"{JavaEnsemble.name}, {name}", warm_up_s)
    with ExitStack() as stack:
        loads: dict[JavaEnsemble, Load] = {}
        for ensemble in sorted(ensembles, key=lambda it: not it.is_jvm):  # Sessions would expire during a warm-up.
            loads[ensemble] = load = stack.enter_context(closing(ensemble.new_load()))
            STEADY[name](load, parent + next(_roots))
            if ensemble.is_jvm:
                warm_up.run(partial(_steady_round, {ensemble: load}, seconds))
            else:
                load.run(_TURN_S)
        for number in range(rounds):
            in_order = {it: loads[it] for it in ensembles[:: -1 if number % 2 else 1]}
            _, measured = warm_up.measure(partial(_steady_round, in_order, seconds))
            yield [measured[it] for it in ensembles]


def _steady_round(loads: Mapping[JavaEnsemble, Load], seconds: float) -> tuple[Figures, dict[JavaEnsemble, Figures]]:
    """Return the ``jit_share`` of the JVMs, and the figures of each ensemble.

    The ensembles take short turns, so that changes in the machine's speed affect all alike.
    """
    meter = JitMeter(pid for ensemble in loads for pid in ensemble.jvm_pids())
    before = {ensemble: (ensemble.cpu_s(), load.done) for ensemble, load in loads.items()}
    busy_s = dict.fromkeys(loads, 0.0)
    turns = math.ceil(seconds / _TURN_S)
    for turn in range(turns):
        for ensemble in list(loads)[:: -1 if turn % 2 else 1]:
            busy_s[ensemble] += _take_turn(loads[ensemble], seconds / turns)
    jit_share = meter.read()
    found = {}
    for ensemble, (cpu_s, done) in before.items():
        units = loads[ensemble].done - done
        found[ensemble] = {
            "CPU µs per unit": 1e6 * (ensemble.cpu_s() - cpu_s) / units,
            "units/s": units / busy_s[ensemble],
        }
        found[ensemble] |= jit_share if ensemble.is_jvm else {}
    return jit_share, found


def _take_turn(load: Load, seconds: float) -> float:
    """Run a load for ``seconds``, and at least for one unit. Return the time that it took."""
    done, began = load.done, time.monotonic()
    load.run(seconds)
    load.wait(lambda: load.done > done)
    return time.monotonic() - began


def storm(ensemble: JavaEnsemble, count: int, seconds: float, warm_up: WarmUp) -> tuple[Figures, None]:
    """Kill the leader under ``count`` sessions with watches, and wait until each is served or has expired.

    Each storm replaces a JVM with a cold one, so the ensemble first warms up with ``set``, in rounds of ``seconds``.
    """
    with closing(ensemble.new_load()) as load:
        STEADY["set"](load, next(_roots))
        jit_share = warm_up.warm_again(partial(_steady_round, {ensemble: load}, seconds))
    with closing(ensemble.new_load()) as load:
        sessions = open_watchers(load, count)
        leader = followers_first(ensemble.wait_serving())[-1]
        ensemble.kill(leader)
        cpu_s, began = ensemble.cpu_s(), time.monotonic()
        wait_until_served(load, sessions)
        figures = {
            "s until all are back": time.monotonic() - began,
            "CPU s": ensemble.cpu_s() - cpu_s,
            "most reconnects in flight": load.reconnecting_max,
            "expired sessions": sum(session.expired for session in sessions),
        }
    ensemble.start(leader)
    return figures | jit_share, None


def open_watchers(load: Load, count: int) -> list[Session]:
    """Open ``count`` sessions, spread over all servers, with ``WATCHES_PER_SESSION`` watches each."""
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
    return sessions


def wait_until_served(load: Load, sessions: list[Session]) -> None:
    """Wait until each session has expired or has completed a sync, which needs a leader, on any connection."""
    for session in sessions:
        session.send_until_answered(sync("/"))
    for session in sessions:
        load.wait(session.is_answered)


def fill(ensemble: JavaEnsemble, znodes: int) -> Figures:
    """Create about ``znodes`` znodes of 100 bytes, a thousand per parent. Return the time and the growth in memory.

    This prepares ``join``. It runs once and without a warm-up, so its figures are not published.
    """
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


def join(ensemble: JavaEnsemble, writes_per_s: float) -> tuple[Figures, None]:
    """Replace a follower with an empty one while writes continue at a fixed rate, and wait until it serves.

    The follower is starting up, so ``jit_share`` is that of the other servers.
    """
    follower = remove_follower(ensemble)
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

        meter = JitMeter(ensemble.jvm_pids())
        write_due()
        ensemble.start(follower)
        while ensemble.mode(follower) is None:
            ensemble.check_alive()
            if time.monotonic() > began + JOIN_TIMEOUT_S:
                raise TimeoutError(f"the follower did not join within {JOIN_TIMEOUT_S:.0f} s")
            load.run(0.1)
        took_s = time.monotonic() - began
        figures = {
            "s until it serves": took_s,
            "attempts": ensemble.count_synchronizations() - attempts,
            "writes/s meanwhile": load.done / took_s,
            "its RSS, MiB": machine.rss_kib(ensemble.pids()[follower]) / 1024,
            **meter.read(),
        }
    machine.wait_idle(ensemble.pids().values())
    return figures, None
