"""A reconnected client waits for a quorum and for its own writes, and for nothing else (quorum-protocol §29)."""

import pytest
import trio

from tests.kit.frame_client import Raw, slow_disks, sync
from tests.kit.raw_clients import PING, create, exists
from tests.server.peer.parking import LINK_S, call, open_stage
from trioquorum.errors import Code
from trioquorum.events import LearnerLeft
from trioquorum.server.peer.learner.following import Following
from trioquorum.server.peer.learner_master import reconnects
from trioquorum.zab.parking import Reason

HOMES = {
    "the leader": (5, {}),
    "a follower": (1, {}),
    "an observer": (6, {"observers": 1}),
    "an observer behind a follower": (6, {"observers": 1, "observer_masters": [1]}),
}
OTHER_HOMES = {
    "a follower with the setting off": (1, {"off": [1]}),
    "a follower in ZooKeeper's dialect": (1, {"java": [1]}),
    "an observer whose master has it off": (6, {"observers": 1, "observer_masters": [1], "off": [1]}),
}
BEHIND_A_FOLLOWER = {
    "an observer with the setting off": (6, {"observers": 1, "observer_masters": [1], "off": [6]}),
}


def at_each(homes):
    return pytest.mark.parametrize(("home", "options"), homes.values(), ids=homes)


@pytest.mark.slow
@pytest.mark.sampled(3)
@at_each(HOMES | OTHER_HOMES | BEHIND_A_FOLLOWER)
async def test_first_read_sees_the_write_of_the_previous_connection(autojump_clock, home, options):
    async with open_stage(5, **options) as it:
        previous = await it.connect(2)
        slow_disks(it.ensemble, 3)
        await previous.send(create(1, "/lock"))
        await trio.sleep(2 * LINK_S)
        assert (await call(await it.connect(home, previous), exists(1, "/lock"))).err == 0


@pytest.mark.sampled(2)
@at_each(HOMES | BEHIND_A_FOLLOWER)
async def test_first_read_waits_for_a_quorum(autojump_clock, home, options):
    async def read():
        replies.append(await call(await it.connect(home, previous), exists(1)))

    async with open_stage(5, **options) as it:
        previous, replies = await it.connect(2), []
        it.ensemble.partition([2, 3, 4])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(1)
            assert not replies
            it.ensemble.heal()
        assert replies[0].err == 0


@pytest.mark.slow
@pytest.mark.sampled(3)
@at_each(OTHER_HOMES)
@pytest.mark.parametrize("fault", ["partition", "crash"])
async def test_learner_that_keeps_no_connections_needs_no_quorum_and_none_are_kept(
    autojump_clock, home, options, fault, monkeypatch
):
    # A peer in ZooKeeper's dialect stands for a ZooKeeper server here, which does not confirm its leader.
    monkeypatch.setattr(Following, "_may_have_successor", lambda _: False)
    async with open_stage(5, **options) as it:
        abandoned = await it.connect(2)
        it.ensemble.partition([2, 3, 4])
        with trio.fail_after(5 * LINK_S):
            assert (await call(await it.connect(home, abandoned), exists(1, "/old"))).err == Code.NONODE
        await abandoned.send(create(1, "/old"))
        if fault == "crash":
            await it.crash_leader()
        assert await abandoned.receive() is None
        assert (await it.outcome(2)).closed == {Reason.MISSED_MOVE: 1}


@pytest.mark.sampled(2)
@at_each(HOMES)
async def test_handshake_and_pings_need_no_quorum_but_a_write_does(autojump_clock, home, options):
    async with open_stage(5, **options) as it:
        previous = await it.connect(2)
        it.ensemble.partition([2, 3, 4])
        with trio.fail_after(5 * LINK_S):
            await call(client := await it.connect(home, previous), PING)
        logged = it.ensemble.peers[5].database.last_logged
        await client.send(create(1, "/a"))
        await trio.sleep(0.5)
        assert it.ensemble.peers[5].database.last_logged == logged
        it.ensemble.heal()
        assert (await client.reply()).err == 0


@pytest.mark.slow
@at_each(HOMES)
async def test_reconnect_does_not_wait_for_the_write_of_another_session(autojump_clock, home, options):
    async with open_stage(5, **options) as it:
        writer, other = await it.connect(2), await it.connect(2)
        slow_disks(it.ensemble, 3)
        await writer.send(create(1, "/a"))
        await trio.sleep(2 * LINK_S)
        with trio.fail_after(1):
            await it.connect(home, writer)
            assert (await call(await it.connect(home, other), exists(1, "/a"))).err == Code.NONODE


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("voters", "home"), [(3, 1), (3, 3), (5, 1), (5, 5)])
async def test_first_sync_takes_no_longer_than_with_the_setting_off(autojump_clock, voters, home):
    """A lock holder renews its lease with a sync, and may have little of it left."""
    durations = []
    for off in ((), range(1, 6)):
        async with open_stage(voters, off=off) as it:
            previous, began = await it.connect(2), trio.current_time()
            await call(await it.connect(home, previous), sync(1, "/"))
            durations.append(trio.current_time() - began)
    assert durations[0] == pytest.approx(durations[1], abs=0.001)


async def test_delayed_replies_are_bounded(autojump_clock, monkeypatch):
    monkeypatch.setattr(reconnects, "DELAYED_PACKETS_MAX", 2)
    async with open_stage(5, off=[1]) as it:
        previous = await it.connect(2)
        slow_disks(it.ensemble, 3)
        await previous.send(create(1, "/a"))
        await trio.sleep(2 * LINK_S)
        for _ in range(3):
            assert not it.events[5, LearnerLeft]
            await (await Raw.dial(it.ensemble, 1)).ask_session(previous)
            await trio.sleep(2 * LINK_S)
        assert it.events[5, LearnerLeft] == [LearnerLeft(learner=1, reason="too many of its clients wait to reconnect")]
