"""Every kind of ensemble × every kind of leader change, with default timeouts and four kinds of client at each server.

The clients are trioquorum's own. Each knows all servers, so it continues elsewhere if its connection is closed.
"""

from contextlib import asynccontextmanager
from itertools import count, product

import pytest
import trio

from tests.kit.samples import sample
from tests.protocol.reconfig.kit import PASSWORD, SETTINGS
from tests.server.peer.machines import LINK_S, freezable, open_machines
from trioquorum.client import State
from trioquorum.client.recipes import Lock
from trioquorum.errors import Code, RequestFailed, TrioquorumError
from trioquorum.events import ConnectionsKept, Established, LearnerSyncing
from trioquorum.tree.data_tree import DataTree
from trioquorum.zab.parking import Reason

TICK_S = 2.0
WRITE_PAUSE_S = 1.0
BURST = 8
"""The number of writes that each writer pipelines around a leader change, one per link latency."""
LEADS_S = (0.0015, 0.0045)
"""The times from the first write of the burst to the change: no write is proposed yet, or some are at every stage."""

ENSEMBLES = {
    "three": {"voters": 3},
    "five": {"voters": 5},
    "three and an observer": {"voters": 3, "observers": 1},
    "five and an observer": {"voters": 5, "observers": 1},
    "three observer masters": {"voters": 3, "observers": 1, "observer_masters": range(1, 4)},
    "five observer masters": {"voters": 5, "observers": 1, "observer_masters": range(1, 6)},
    "three with local sessions": {"voters": 3, "local_sessions": True, "local_sessions_upgrading": True},
    "five with local sessions": {"voters": 5, "local_sessions": True, "local_sessions_upgrading": True},
    "two and an oracle": {"voters": 2, "oracle_path": "oracle"},
}


# The clients


class Actor:
    """A client whose first connection is to ``peer``. ``disconnects`` has the times at which it lost a connection."""

    def __init__(self, peer):
        self.peer, self.client, self.disconnects = peer, None, []

    def __repr__(self):
        return f"{type(self).__name__} at peer {self.peer}"

    async def run(self, ensemble, task_status):
        others = [peer for peer in ensemble.peers if peer != self.peer]
        async with ensemble.client(self.peer, *others, on_state=self._record_state) as self.client:
            task_status.started()
            try:
                await self.act()
            except TrioquorumError:
                if not self.disconnects:
                    raise
            await trio.sleep_forever()

    def _record_state(self, state):
        if state is State.CONNECTING:
            self.disconnects.append(trio.current_time())


class Idler(Actor):
    """Sends only heartbeats, and has a persistent watch on all writes."""

    async def act(self):
        self.events = []
        await self.client.add_watch("/log", self.events.append, recursive=True)

    def check(self, log):
        seen = [event.path for event in self.events if event.type is not None]
        assert set(seen) <= set(log), f"{self} saw a write that did not commit"
        # ``add_watch`` promises neither all events nor unique ones across a reconnect.
        assert self.disconnects or seen == log, self


class Reader(Actor):
    """Lists the writes again whenever its one-time watch fires."""

    async def act(self):
        self.listings = []
        while True:
            changed = trio.Event()
            names = await self.client.retry(self.client.get_children, "/log", lambda _, changed=changed: changed.set())
            self.listings.append(in_commit_order(names))
            await changed.wait()

    def check(self, log):
        sizes = [len(listing) for listing in self.listings]
        assert self.listings == [log[:size] for size in sizes], f"{self} read a write that did not commit"
        assert sizes == sorted(sizes), f"{self} read older data"
        assert self.disconnects or len(set(sizes)) == len(sizes), f"{self} got an event without a change"
        assert self.client.state.ended or sizes[-1] == len(log), f"{self} missed an event"


class Writer(Actor):
    """Creates sequential znodes, so that a repeated write would succeed again. Every fourth write must be refused."""

    async def act(self):
        self.results, self._serials, self._sent_at_once = {}, count(), set()

    async def write(self):
        serial = next(self._serials)
        prefix = f"/{'missing' if serial % 4 == 3 else 'log'}/{self.peer}.{serial:03}-"
        if self.client.state.connected:  # Concurrent calls that wait for a connection are sent in any order.
            self._sent_at_once.add(prefix)
        try:
            self.results[prefix] = await self.client.create(prefix, sequence=True)
        except RequestFailed as failure:
            self.results[prefix] = failure.code

    def check(self, log):
        own = [path for path in log if path.startswith(f"/log/{self.peer}.")]
        created = {path.rstrip("0123456789"): path for path in own}
        assert len(created) == len(own), f"a write of {self} took effect twice"
        ordered = [prefix for prefix in created if prefix in self._sent_at_once]
        assert ordered == sorted(ordered), f"the writes of {self} were reordered"
        unknown = (Code.CONNECTIONLOSS, Code.REQUESTTIMEOUT, Code.SESSIONEXPIRED) if self.disconnects else ()
        for prefix, result in self.results.items():
            if result not in unknown:
                assert result == (created.get(prefix) if prefix.startswith("/log") else Code.NONODE), self


class Holder(Actor):
    """Holds a lock."""

    async def act(self):
        async with Lock(self.client, f"/lock-{self.peer}") as self.handle:
            await trio.sleep_forever()

    def check(self, log):
        assert self.disconnects or not self.handle.lost, self


KINDS = (Idler, Reader, Writer, Holder)


def in_commit_order(names):
    return [f"/log/{name}" for name in sorted(names, key=lambda name: name.rpartition("-")[2])]


@asynccontextmanager
async def writing(actors, lead_s):
    """Let the writers write during the block, beginning with a burst ``lead_s`` before it. Wait for all results."""

    async def start_writes():
        for number in count(1):
            for actor in actors:
                if isinstance(actor, Writer):
                    writes.start_soon(actor.write)
            await trio.sleep(LINK_S if number < BURST else WRITE_PAUSE_S)

    async with trio.open_nursery() as writes, trio.open_nursery() as nursery:
        nursery.start_soon(start_writes)
        await trio.sleep(lead_s)
        yield
        nursery.cancel_scope.cancel()


# The leader changes


async def stop(it, _):
    if len(it.followers) > 1:  # A single follower is no quorum, so it cannot take over.
        await it.ensemble.peers[it.leader].leadership.hand_over(leaves=True)
    await it.ensemble.stop(it.leader)


async def crash(it, _):
    await it.ensemble.crash(it.leader)


async def freeze(it, _):
    it.fail(it.leader, "frozen")
    while not it.new_terms():  # noqa: ASYNC110 - polling lets the successor serve for a while
        await trio.sleep(TICK_S)
    it.repair()


async def hand_over(it, _):
    await it.ensemble.peers[it.leader].leadership.hand_over()


async def reconfigure(it, operator):
    await operator.reconfig(leaving=[it.leader])


async def restore(it, _):
    await it.ensemble.peers[it.leader].leadership.restore(DataTree())


async def lose_quorum(it, _):
    await it.ensemble.crash(it.leader, *it.followers[: len(it.followers) // 2])
    await trio.sleep(1.5 * TICK_S)
    await it.ensemble.start()


async def elect_twice(it, _):
    """Crash the successor as soon as all servers serve under it, while resubmitted writes are in flight."""
    successor = await it.ensemble.peers[it.leader].leadership.hand_over()
    await it.ensemble.wait_until(lambda: len(it.events(Established)) == len(it.ensemble.peers))
    await trio.sleep(LINK_S / 2)
    await it.ensemble.crash(successor)


async def skip_epoch(it, _):
    """Crash the successor after a quorum has accepted its epoch, and before any other server serves in it."""
    successor = await it.ensemble.peers[it.leader].leadership.hand_over()
    await it.ensemble.wait_until(lambda: it.events(LearnerSyncing))
    await it.ensemble.crash(successor)


CHANGES = (stop, crash, freeze, hand_over, reconfigure, restore, lose_quorum, elect_twice, skip_epoch)


# The expected outcomes

REASONS = {
    reconfigure: Reason.MEMBERSHIP,
    restore: Reason.TREE_REPLACED,
    lose_quorum: Reason.DEADLINE,
    skip_epoch: Reason.OTHER_EPOCH,
}


def reason_to_close(it, options, change, peer):
    """Return why a surviving server must close its connections, or None if it must keep them."""
    if "oracle_path" in options:
        return Reason.ORACLE
    if "observer_masters" in options and peer > options["voters"]:
        return Reason.UNSUPPORTED
    if change is freeze and peer == it.leader:
        return Reason.DEPOSED
    if "local_sessions" in options and change not in (reconfigure, restore):
        return Reason.LOCAL_SESSION
    return REASONS.get(change)


def check_server(it, options, change, peer, actors):
    """Check that a surviving server has kept the connections of ``actors``, or closed them in time, and reported it."""
    reports = [each for each in it.events(ConnectionsKept) if each.peer == peer]
    assert len(reports) == (2 if change is elect_twice else 1)
    first, ended_at = reports[0], next(each.time_s for each in it.ended_roles() if each.peer == peer)
    assert first.time_s <= ended_at + TICK_S
    if change is freeze and (peer not in it.followers or "oracle_path" in options):
        # Only followers that are a quorum leave a silent leader early. Elsewhere, a client may give up first.
        actors = [actor for actor in actors if not actor.disconnects or actor.disconnects[0] >= first.time_s]
    if reason := reason_to_close(it, options, change, peer):
        assert (first.event.kept, first.event.resubmitted) == (0, 0)
        assert first.event.closed.get(reason, 0) >= len(actors), first
        for actor in actors:
            assert actor.disconnects[:1] == [pytest.approx(first.time_s, abs=2 * LINK_S)], actor
    else:
        assert (first.event.kept, first.event.closed) == (len(actors), {})
        assert first.event.resubmitted
        assert not [actor for actor in actors if actor.disconnects]


async def check_clients(it, options, change, actors):
    async with it.ensemble.client(it.ensemble.leader()) as client:
        if change is restore:
            assert await client.get_children("/") == ["zookeeper"]
            assert {actor.client.state for actor in actors} == {State.EXPIRED}
            return
        log = in_commit_order(await client.get_children("/log"))
    for actor in actors:
        actor.check(log)
    if change is freeze and "oracle_path" in options:
        return  # The only follower waits for syncLimit, which is as long as the session timeout.
    assert not [actor for actor in actors if isinstance(actor, Holder) and actor.handle.lost]
    assert "local_sessions" in options or all(actor.client.state.connected for actor in actors)


@asynccontextmanager
async def open_cell(options, change):
    """Yield ``Machines`` that allow ``change``. An oracle lets the survivor lead, unless the quorum must be lost."""
    survivor = None

    async def oracle(peer):
        await trio.lowlevel.checkpoint()
        return peer == survivor

    if "oracle_path" in options:
        options = options | {"oracle": oracle}
    if change is reconfigure:
        options = options | {"reconfig_enabled": True, "super_digest": SETTINGS.super_digest, "voters_min": 1}
    async with open_machines(**options) as it:
        if change is not lose_quorum:
            survivor = it.leader if change in (elect_twice, skip_epoch) else it.followers[0]
        yield it


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("name", "change", "lead_s"),
    sample(product(ENSEMBLES, CHANGES, LEADS_S), quick=[("three", crash, LEADS_S[1])], long=12),
)
@freezable
async def test_clients_across_a_leader_change(name, change, lead_s):
    options = ENSEMBLES[name]
    async with open_cell(options, change) as it, trio.open_nursery() as nursery:
        async with it.ensemble.client() as client:
            await client.create("/log")
        actors = [kind(peer) for peer, kind in product(it.ensemble.peers, KINDS)]
        for actor in actors:
            await nursery.start(actor.run, it.ensemble)
        lives = {peer: peer.life for peer in it.ensemble.peers.values()}
        operator = actors[0].client
        await operator.add_auth("digest", PASSWORD)
        await trio.sleep(0.5)

        async with writing(actors, lead_s):
            await change(it, operator)
            await trio.sleep(2 * TICK_S)
        await trio.sleep(0.5)

        for peer, life in lives.items():
            own = [actor for actor in actors if actor.peer == peer.id]
            if life.ended.is_set():
                assert all(actor.disconnects for actor in own)
            else:
                check_server(it, options, change, peer.id, own)
        await check_clients(it, options, change, actors)
        nursery.cancel_scope.cancel()
