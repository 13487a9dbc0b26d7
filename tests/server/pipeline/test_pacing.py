"""The leader slows down writers while a learner is busy with watch events, and only then."""

from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import pytest
import trio

from tests.kit.frame_client import others, session, sync
from tests.kit.raw_clients import create, exists, request
from trioquorum.client.recipes import Lock
from trioquorum.config import Settings
from trioquorum.errors import Code
from trioquorum.events import WritesPaced
from trioquorum.limits import Limits, Throttles
from trioquorum.server.pipeline.pacing import (
    HELD_WRITE_BYTES,
    NO_LIMIT,
    PERIOD_S,
    WINDOW_SLICES,
    PaceMeter,
    WritePacer,
)
from trioquorum.testing import open_ensemble, seeded
from trioquorum.testing.network import node_name
from trioquorum.tree.prep import WriteRequest
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

WATCHERS = 100
LIMITS = Limits(slice_write_nodes=1)
"""With these limits, the events of one write fill a slice."""
WRITE_S = 0.05
"""The virtual time that the watchers' server needs for the events of one write."""
SETUPS = {
    "follower": {},
    "observer": {"observers": 1},
    "observer behind a follower": {"observers": 1, "observer_masters": (1, 2, 3)},
}


class Watcher:
    auth = ()
    events = 0

    def notify(self, event_type, path, zxid):
        self.events += 1

    def notify_all(self, frames, count):
        self.events += count


async def charge_for_events(peer, watcher):
    """Model computation in virtual time: freeze the peer for ``WRITE_S`` per event of one watcher.

    Unlike a real server, a frozen one sends no report, so the writes in flight must take less than ``PERIOD_S``.
    """
    while True:
        events, watcher.events = watcher.events, 0
        if events:
            seeded.schedule().freeze(node_name(peer))
            try:
                await trio.sleep(events * WRITE_S)
            finally:
                seeded.schedule().thaw(node_name(peer))
        await trio.sleep(0.01)


@asynccontextmanager
async def watched_ensemble(**options):
    """Yield an ensemble, its leader, a learner with many watchers of ``/a``, and a nursery for background tasks."""
    async with open_ensemble(MemoryNetwork(), limits=LIMITS, **options) as ensemble, trio.open_nursery() as nursery:
        leader = await ensemble.wait_serving()
        busy = max(others(ensemble, leader))
        async with ensemble.client(leader) as client:
            await client.create("/a")
            await client.create("/b")
        watchers = [Watcher() for _ in range(WATCHERS)]
        for watcher in watchers:
            ensemble.peers[busy].database.tree.watches.add_persistent("/a", watcher, recursive=True)
        nursery.start_soon(charge_for_events, busy, watchers[0])
        yield ensemble, leader, busy, nursery
        nursery.cancel_scope.cancel()


async def keep_writing(ensemble, peer, path, depth, times):
    """Write five times faster than the watchers' server can follow, and append the time of each reply to ``times``."""

    async def write():
        while True:
            await client.set(path, b"")
            times.append(trio.current_time())
            await trio.sleep(depth * WRITE_S / 5)

    async with ensemble.client(peer) as client, trio.open_nursery() as nursery:
        for _ in range(depth):
            nursery.start_soon(write)


def paced_for(ensemble):
    return {it.event.learner for it in ensemble.trace if isinstance(it.event, WritesPaced)}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("depth", [1, 10])
@pytest.mark.parametrize("writes_at_leader", [True, False])
def test_saturating_writer_costs_no_lock_on_another_server(setup, depth, writes_at_leader):
    async def main():
        async with watched_ensemble(**SETUPS[setup]) as (ensemble, leader, busy, nursery):
            times, peer = [], leader if writes_at_leader else others(ensemble, leader, busy)[0]
            async with ensemble.client(busy) as holder, Lock(holder, "/lock").held() as handle:
                nursery.start_soon(keep_writing, ensemble, peer, "/a", depth, times)
                await trio.sleep(20)
                assert not handle.lost
            assert paced_for(ensemble) == {busy}
            assert len(times) > 0.5 * 20 / WRITE_S

    seeded.run(1, main)


@pytest.mark.parametrize("fault", ["partition", "crash"])
def test_learner_that_fails_while_it_is_busy_delays_writes_briefly(fault):
    async def main():
        async with watched_ensemble() as (ensemble, leader, busy, nursery):
            times = []
            nursery.start_soon(keep_writing, ensemble, leader, "/a", 10, times)
            await trio.sleep(3)
            if fault == "crash":
                await ensemble.crash(busy)
            else:
                ensemble.partition([busy], others(ensemble, busy))
            await trio.sleep(2 * PERIOD_S)
            times.clear()
            await trio.sleep(1)
            assert len(times) >= 4 / WRITE_S

    seeded.run(1, main)


def test_limit_of_a_learner_ends_with_its_link():
    async def main():
        async with watched_ensemble() as (ensemble, leader, busy, _), ensemble.client(leader) as client:
            for _ in range(3):
                await client.set("/a", b"")
            await trio.sleep(PERIOD_S / 4)
            await ensemble.stop(busy)
            await trio.sleep(PERIOD_S / 4)
            for _ in range(50):
                await client.set("/b", b"")
            assert not paced_for(ensemble)

    seeded.run(1, main)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("setup", SETUPS)
def test_distant_learner_delays_no_write_that_it_does_not_watch(setup):
    async def main():
        async with watched_ensemble(**SETUPS[setup]) as (ensemble, leader, busy, nursery):
            for peer in others(ensemble, busy):
                ensemble.network.delay(node_name(peer), node_name(busy), 0.2)
            times = []
            nursery.start_soon(keep_writing, ensemble, leader, "/b", 20, times)
            await trio.sleep(3)
            assert len(times) >= 3 * 4 / WRITE_S
            assert not paced_for(ensemble)

    seeded.run(1, main)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("next_request", ["sync", "close", "reconnect"])
@pytest.mark.parametrize("local_sessions", [False, True])
@pytest.mark.parametrize("writes_at_leader", [True, False])
def test_held_writes_precede_the_next_request_of_their_session(next_request, local_sessions, writes_at_leader):
    async def main():
        settings = Settings(local_sessions=local_sessions)
        async with watched_ensemble(settings=settings) as (ensemble, leader, busy, nursery):
            peer = leader if writes_at_leader else others(ensemble, leader, busy)[0]
            nursery.start_soon(keep_writing, ensemble, leader, "/a", 10, [])
            await trio.sleep(1)
            async with session(ensemble, peer) as old:
                await old.send(*(create(xid, f"/a/{xid}") for xid in range(1, 21)))
                await trio.sleep(0.01)
                assert ensemble.peers[leader].database.tree.nodes.get("/a/20") is None
                if next_request != "reconnect":
                    await old.send(sync(21, "/") if next_request == "sync" else request(21, Op.CLOSE_SESSION, b""))
                    replies = [await old.reply() for _ in range(21)]
                    assert [(it.xid, it.err) for it in replies] == [(xid, Code.OK) for xid in range(1, 22)]
                    return
            async with session(ensemble, peer, old) as new:
                await new.send(exists(1, "/a/20"))
                assert (await new.reply()).err == Code.OK

    seeded.run(1, main)


def test_sync_does_not_wait_for_the_held_writes_of_another_session():
    async def main():
        async with watched_ensemble() as (ensemble, leader, busy, nursery):
            (peer,) = others(ensemble, leader, busy)
            nursery.start_soon(keep_writing, ensemble, leader, "/a", 10, [])
            await trio.sleep(1)
            async with session(ensemble, peer) as writer, session(ensemble, peer) as reader:
                await writer.send(*(create(xid, f"/a/{xid}") for xid in range(1, 21)))
                await trio.sleep(0.01)
                await reader.send(sync(1, "/"), exists(2, "/a/20"))
                assert [(await reader.reply()).err for _ in range(2)] == [Code.OK, Code.NONODE]
                assert [(await writer.reply()).err for _ in range(20)] == [Code.OK] * 20

    seeded.run(1, main)


def test_read_does_not_wait_for_paced_writes_in_the_request_throttle():
    async def main():
        async with watched_ensemble(throttles=Throttles(request_max=2)) as (ensemble, leader, _, nursery):
            nursery.start_soon(keep_writing, ensemble, leader, "/a", 10, [])
            async with ensemble.client(leader) as reader:
                for _ in range(20):
                    await trio.sleep(0.1)
                    with trio.fail_after(WRITE_S):
                        await reader.get("/b")

    seeded.run(1, main)


# The meter


def test_window_follows_the_events_per_transaction():
    meter = PaceMeter(slice_events=1000)
    assert meter.measure(10, 1000, now=5.0) is None  # One sample has no duration.
    assert meter.measure(20, 2000, now=5.1) == 20 + 10 * WINDOW_SLICES
    assert meter.measure(22, 3000, now=5.2) == 22 + 2 * WINDOW_SLICES
    assert meter.measure(122, 4000, now=5.3) == 122 + 4 * WINDOW_SLICES


def test_limit_is_withdrawn_once_the_transactions_trigger_no_events():
    meter = PaceMeter(slice_events=1000)
    meter.measure(0, 0, now=5.0)
    limits = [meter.measure(1, 1000, now=5.0)]
    while limits[-1] != NO_LIMIT:
        limit = meter.measure(limits[-1], 1000, now=5.0)
        assert limit > limits[-1]
        limits.append(limit)
    assert len(limits) < 15
    assert not meter.window


def test_occasional_writes_with_many_watchers_set_no_limit():
    meter = PaceMeter(slice_events=1000)
    assert [meter.measure(zxid, 5000 * zxid, now=zxid * PERIOD_S) for zxid in range(1, 10)] == [None] * 9


# The pacer


def write(session, xid):
    return WriteRequest(session, xid, Op.SET_DATA, b"", (), None)


def test_occasional_writer_does_not_wait_behind_a_backlog():
    pacer = WritePacer(1 << 20)
    pacer.set_limit(2, 0, now=5.0)
    assert [pacer.hold(write(1, xid), 0) for xid in range(3)] == [False, True, True]
    assert [pacer.hold(write(2, xid), 0) for xid in range(2)] == [False, True]
    assert pacer.take_next(0) is None
    pacer.set_limit(2, 2, now=5.1)
    assert [pacer.take_next(zxid) for zxid in range(3)] == [write(1, 1), write(2, 1), None]


@pytest.mark.parametrize("seed", range(20))
def test_pacer_keeps_order_and_bounds_time_and_memory(seed):
    rng, pacer, xids = Random(seed), WritePacer(50 * HELD_WRITE_BYTES), count()
    submitted, proposed, progress_at = defaultdict(list), defaultdict(list), {}
    now, zxid = 5.0, 0

    def propose(each):
        nonlocal zxid
        zxid += 1
        proposed[each.session].append(each)
        progress_at[each.session] = now

    for _ in range(300):
        now += rng.uniform(0, 0.1)
        if rng.random() < 0.3:
            pacer.set_limit(rng.randrange(2), zxid + rng.randrange(-50, 3), now)
        for _ in range(rng.randrange(4)):
            each = write(rng.randrange(5), next(xids))
            if submitted[each.session] == proposed[each.session]:
                progress_at[each.session] = now
            submitted[each.session].append(each)
            if not pacer.is_active or not pacer.hold(each, zxid):
                propose(each)
        for each in pacer.take_session(rng.randrange(100)):
            propose(each)
        pacer.advance(now)
        while (each := pacer.take_next(zxid)) is not None:
            propose(each)
        held = {it: len(submitted[it]) - len(proposed[it]) for it in submitted}
        assert sum(held.values()) <= 50
        assert all(now - progress_at[it] <= PERIOD_S + 0.1 for it in held if held[it])
    pacer.advance(now + PERIOD_S)
    while (each := pacer.take_next(zxid)) is not None:
        propose(each)
    pacer.advance(now + PERIOD_S)
    assert proposed == submitted
    assert not pacer.is_active
