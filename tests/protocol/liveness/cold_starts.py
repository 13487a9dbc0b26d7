"""Random cold starts in which only a minority still has an acknowledged write, and is slow to lead.

A bare quorum has stored the write. Some of its disks are then rolled back, wiped, or replaced with a copy of an
outdated server's. All voters start together, beside slow quorum ports, slow disks and a second fault. A run ends when
the first leader is established, because that decides whether the write survives.

This module uses only interfaces that the previous release has too, so that both can run the same seeds.
"""

import random
from enum import StrEnum
from functools import cache
from itertools import combinations
from typing import NamedTuple

import trio

from tests.protocol.liveness.firewall import LATENCY_S, Firewall
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import QUORUM_PORT, node_name

WRITE = "/acknowledged"
TIMEOUT_S = 120.0
FATES = ("rolled back", "rolled back", "rolled back", "wiped", "copied")
CONNECT_TIMES_S = (1.0, 2.5, 5.0, 9.0, 12.0, 18.0)
FLUSH_TIMES_S = (0.5, 1.5, 2.5, 4.0, 12.0)


class Result(StrEnum):
    KEPT = "kept"
    LOST = "lost"
    NO_LEADER = "no leader"


class ColdStart(NamedTuple):
    """The ``holders`` still have the write. ``fates`` says what has happened to the other disks of its quorum.

    If the write is ``recorded``, its quorum ran long enough to record it as committed. ``connect_s`` and ``flush_s``
    give the delays of slow servers. ``restart`` is the time at which a server restarts, and its id.
    """

    voters: int
    holders: tuple
    fates: dict
    recorded: bool = False
    connect_s: dict = {}  # noqa: RUF012 - never changed
    flush_s: dict = {}  # noqa: RUF012
    restart: tuple = ()


def draw_cold_start(seed):
    rng = random.Random(f"cold start/{seed}")
    sids = range(1, rng.choice((3, 3, 4, 5, 5)) + 1)
    quorum = rng.sample(sids, len(sids) // 2 + 1)
    holders = sorted(quorum[: rng.randrange(1, len(quorum))])

    def draw_delays(times_s, share):
        return {sid: rng.choice(times_s) for sid in sids if rng.random() < (share if sid in holders else share / 3)}

    return ColdStart(
        voters=len(sids),
        holders=tuple(holders),
        fates={sid: rng.choice(FATES) for sid in sorted(quorum) if sid not in holders},
        recorded=rng.random() < 0.5,
        connect_s=draw_delays(CONNECT_TIMES_S, 0.7),
        flush_s=draw_delays(FLUSH_TIMES_S, 0.4),
        restart=(round(rng.uniform(0.1, 8), 2), rng.choice(sids)) if rng.random() < 0.25 else (),
    )


def may_lose_write(start):
    """Return whether ``start`` is one of the limits in the manual (limits.md, Restores).

    A restart can hide a holder, or make the other voters time out before it. Without a restart, only an unrecorded
    write may be lost, and only if a holder's connections or its two epoch writes take longer than syncLimit.
    """
    is_too_slow = any(max(start.connect_s.get(sid, 0), 2 * start.flush_s.get(sid, 0)) > 10 for sid in start.holders)
    return bool(start.restart) or (is_too_slow and not start.recorded)


def run_cold_start(start, seed=0, *, traces=False):
    """Return the ``Result`` of a cold start. With ``traces``, print its events."""
    before, after = _prepare_disks(start.voters, frozenset((*start.holders, *start.fates)), start.recorded)
    outdated = min(before.keys() - start.holders - start.fates.keys())
    replaced = {sid: {"rolled back": before[sid], "wiped": {}, "copied": after[outdated]} for sid in start.fates}
    files = after | {sid: replaced[sid][fate] for sid, fate in start.fates.items()}
    return seeded.run(seed, _start, start, files, seed, traces)


@cache
def _prepare_disks(voters, quorum, recorded):
    """Return the files of all servers before the write, and after ``quorum`` has stored it and lost power."""

    async def prepare():
        async with open_ensemble(Firewall(), peers=voters) as ensemble:
            await ensemble.wait_serving()
            async with ensemble.client() as client:
                await client.create("/earlier")
            await trio.sleep(1)
            before = copy_files(ensemble)
            await ensemble.stop(*ensemble.peers.keys() - quorum)
            async with ensemble.client(await ensemble.wait_serving()) as client:
                await client.create(WRITE)
            await trio.sleep(3 if recorded else 0)
            await ensemble.crash()
            return before, copy_files(ensemble)

    def copy_files(ensemble):
        return {sid: MemoryDisk(peer.disk.files).files for sid, peer in ensemble.peers.items()}

    return seeded.run(0, prepare)


async def _start(start, files, seed, traces):
    network = Firewall()
    options = {"peers": start.voters, "disk": lambda sid: MemoryDisk(files[sid]), "seed": seed, "start": False}
    async with open_ensemble(network, **options) as ensemble, trio.open_nursery() as nursery:
        ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None  # The checker forbids rollbacks.
        if traces:
            ensemble.subscribe(lambda sid, event: print(f"{trio.current_time():8.3f} {sid} {event}"))
        for a, b in combinations(ensemble.peers.values(), 2):
            network.delay(a.node, b.node, LATENCY_S)
        for sid, delay_s in start.connect_s.items():
            network.rules |= {(peer.node, node_name(sid), QUORUM_PORT): delay_s for peer in ensemble.peers.values()}
        await _start_with_slow_disks(start, ensemble, *ensemble.peers)
        if start.restart:
            nursery.start_soon(_restart, start, ensemble)
        result = Result.NO_LEADER
        with trio.move_on_after(TIMEOUT_S):
            await ensemble.wait_until(ensemble.leader, within_s=2 * TIMEOUT_S)
            result = Result.KEPT if WRITE in ensemble.peers[ensemble.leader()].database.tree.nodes else Result.LOST
        nursery.cancel_scope.cancel()
    return result


async def _start_with_slow_disks(start, ensemble, *sids):
    """Slow the disks down only after the start, so that no server is too late to vote."""
    await ensemble.start(*sids)
    for sid in sids:
        ensemble.peers[sid].disk.flush_latency_s = start.flush_s.get(sid, 0.0)


async def _restart(start, ensemble):
    at_s, sid = start.restart
    await trio.sleep(at_s)
    await ensemble.crash(sid)
    ensemble.peers[sid].disk.flush_latency_s = 0.0
    await trio.sleep(0.1)
    await _start_with_slow_disks(start, ensemble, sid)
