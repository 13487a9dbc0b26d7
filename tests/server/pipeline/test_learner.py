"""A learner's replies to its clients and their order, in whole ensembles. Each section is a regression test."""

import pytest
import trio
from trio.testing import MockClock

from tests.kit.frame_client import Raw, others, session, set_version, slow_disks, sync
from tests.kit.raw_clients import create, get_data, set_data
from trioquorum.errors import Code
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# A commit answered a request of the session's next connection, because its xid was the same.
#
# A client's connection breaks while its write is under way. It comes back, to the same peer or another one, with the
# same session, and counts its xids from 1 again, as some clients do. The commit of the old write was taken for that of
# the new request.

MOVES = pytest.mark.parametrize(
    "move", [(0, 0), (1, 1), (1, 2), (1, 0), (0, 1)], ids=lambda move: "{}-{}".format(*move)
)
"""The peers that a session moves from and to: 0 is the leader, 1 and 2 are the followers."""


@pytest.mark.slow
@pytest.mark.sampled(5)
@MOVES
@pytest.mark.parametrize("old_path", ["/old", "/there"], ids=["done", "failed"])
async def test_reused_xid_with_different_op_gets_its_own_reply(
    move: tuple[int, int], old_path: str, autojump_clock: MockClock
) -> None:
    """Whether the old write succeeds or fails, the new one must fail with its own error and no reply body."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        peers = [leader, *others(ensemble, leader)]
        here, there = (peers[n] for n in move)
        async with session(ensemble, here) as first:
            await first.send(create(1, "/there", b"precious"))
            await first.reply()
            slow_disks(ensemble, 0.5)
            await first.send(create(2, old_path))
            await trio.sleep(0.05)
        async with session(ensemble, there, first) as second:
            await second.send(set_version(2, "/there", b"new", 7), get_data(3, "/there"))
            answer, later = await second.reply(), await second.reply()
            assert (answer.xid, answer.err, answer.body) == (2, Code.BADVERSION, b"")
            assert (later.xid, later.err) == (3, 0)
            assert b"precious" in later.body


@pytest.mark.slow
@MOVES
async def test_reused_xid_with_same_op_gets_its_own_reply(move: tuple[int, int], autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        peers = [leader, *others(ensemble, leader)]
        here, there = (peers[n] for n in move)
        async with session(ensemble, here) as first:
            slow_disks(ensemble, 0.5)
            await first.send(create(1, "/old-1"), create(2, "/old-2"))
            await trio.sleep(0.05)
        async with session(ensemble, there, first) as second:
            await second.send(create(1, "/new-1"), create(2, "/new-2"))
            answers = [await second.reply() for _ in range(2)]
            assert [answer.body[4:] for answer in answers] == [b"/new-1", b"/new-2"]
        slow_disks(ensemble, 0.0)
        assert {"/old-1", "/old-2", "/new-1", "/new-2"} <= set(ensemble.peers[leader].database.tree.nodes)


# ----------------------------------------------------------------------------------------------------------------------
# A sync whose answer was overtaken by a later COMMIT hung the connection that asked.
#
# One acknowledgement may commit what a learner's sync waited for together with that client's next write. The leader
# told of the commit first and of the sync behind it; the learner looks only at the oldest request of a client, which
# was still the sync, so nobody took the write's commit and neither it nor anything behind it was ever answered.

ROUNDS = 10


async def test_sync_and_following_write_in_one_batch_are_both_answered(autojump_clock: MockClock) -> None:
    """During a flush of 10 ms, another client's writes, the sync and the write are collected into one batch."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        follower = others(ensemble, leader)[0]
        async with session(ensemble, follower) as mine, session(ensemble, leader) as other:
            await mine.send(create(1, "/a"))
            await mine.reply()
            slow_disks(ensemble, 0.01)
            for number in range(ROUNDS):
                xid = 10 + 3 * number
                await other.send(set_data(2 * number + 1, "/a", b"first"))
                await trio.sleep(0.002)
                await other.send(set_data(2 * number + 2, "/a", b"second"))
                await mine.send(sync(xid, "/a"), set_data(xid + 1, "/a", b"mine"), get_data(xid + 2, "/a"))
                answers = [await mine.reply() for _ in range(3)]
                assert [(answer.xid, answer.err) for answer in answers] == [(xid, 0), (xid + 1, 0), (xid + 2, 0)]
                assert answers[0].zxid < answers[1].zxid
                assert b"mine" in answers[2].body


# ----------------------------------------------------------------------------------------------------------------------
# A connection whose session had moved got the answer to a sync, but none to the write before it.
#
# The write failed as the session was served elsewhere, which closes the connection without an answer. The leader's
# answer to the sync came behind that and was still passed on, so the client found a reply out of turn.


async def test_no_replies_after_write_on_moved_session(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        here, there = others(ensemble, leader)
        async with session(ensemble, here) as old:
            await old.send(create(1, "/a"))
            await old.reply()
            async with session(ensemble, there, old):
                await old.send(set_data(2, "/a", b"late"), sync(3, "/a"))
                assert await old.receive() is None


# ----------------------------------------------------------------------------------------------------------------------
# Of two connections that asked for one session before the leader had answered, the first was forgotten.
#
# The second took its place in the follower's table; nothing would ever answer or close the first.


@pytest.mark.parametrize("pause_s", [0.0, 0.1, 0.7])
async def test_concurrent_revalidation_keeps_newer_connection(pause_s: float, autojump_clock: MockClock) -> None:
    """The leader is 0.5 s away, so the second connection arrives before its reply; in the last case, just before."""
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble:
        leader = await ensemble.wait_serving()
        follower = others(ensemble, leader)[0]
        async with session(ensemble, follower) as before:
            pass
        network.delay(f"peer{leader}", f"peer{follower}", 0.5)
        first = await Raw.dial(ensemble, follower)
        await first.ask_session(before)
        await trio.sleep(pause_s)
        second = await Raw.dial(ensemble, follower)
        await second.ask_session(before)
        asked_at = trio.current_time()
        assert await first.receive() is None
        assert trio.current_time() - asked_at < 0.1
        await second.session_granted()
        assert second.session == before.session
        await second.send(create(1, "/a"))
        assert (await second.reply()).err == 0
        await first.aclose()
        await second.aclose()


# ----------------------------------------------------------------------------------------------------------------------
# A learner took the time of a commit from the last request it had read: a lone client's writes took 0 ms.


async def test_learner_reports_update_latency(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        learner = others(ensemble, await ensemble.wait_serving())[0]
        async with session(ensemble, learner) as client:
            slow_disks(ensemble, 0.25)
            await client.send(create(1, "/a"))
            await client.reply()
            asks = await Raw.dial(ensemble, learner, "asks")
            await asks.send(b"mntr")
            lines = (await asks.receive() or b"").decode().splitlines()
            figures = dict(line.split("\t", 1) for line in lines)
            assert 250 <= float(figures["zk_min_updatelatency"]) < 1000
