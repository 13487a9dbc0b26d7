"""A session expires only if its client was silent for the whole timeout. Each section is a regression test."""

import pytest
import trio
from trio.testing import MockClock

from tests.kit.frame_client import others, session, slow_disks
from tests.kit.raw_clients import PING, create
from tests.simulator.kit import events_of
from trioquorum.client import State
from trioquorum.config import Settings
from trioquorum.events import Established, SessionExpired
from trioquorum.limits import Limits
from trioquorum.testing import open_ensemble, seeded
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# A leader did not count what learners forward as a sign of life of its session, only their answers to its pings.
#
# A learner that the leader's packets do not reach answers no ping, but its clients' writes arrive: a session could
# expire sooner after its last write than it was granted. Found with real peers and a one-way cut.

TIMEOUT_S = 4.0
SETTINGS = Settings(tick_time_ms=500, sync_limit_ticks=40)


async def test_forwarded_write_keeps_session_alive(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        learner, other = others(ensemble, leader)
        ensemble.partition([learner], [other])  # Without a quorum's answer, the learner stays with its silent leader.
        async with session(ensemble, learner, timeout_ms=int(TIMEOUT_S * 1000)) as client:
            await client.send(create(1, "/a"))
            await client.reply()
            network.cut_one_way(ensemble.peers[leader].node, ensemble.peers[learner].node)
            await trio.sleep(3)
            written_at = trio.current_time()
            await client.send(create(2, "/b"))
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
            (expired,) = events_of(ensemble, SessionExpired)
            assert expired.event.session == client.session
            assert "/b" in ensemble.peers[leader].database.tree.nodes
            assert expired.time_s - written_at > TIMEOUT_S
            ensemble.heal()


# ----------------------------------------------------------------------------------------------------------------------
# Clients that the server did not read from, having too much under way, lost their sessions for being silent.
#
# They pinged all the time. A disk that stood still for as long as their timeout was enough.

STALLED_S = 9.0
PINGS = 9


@pytest.mark.sampled(2)
@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("at", ["leader", "follower"])
async def test_backpressured_client_session_does_not_expire(at: str, local: bool, autojump_clock: MockClock) -> None:
    limits, settings = Limits(client_requests_inflight_max=1), Settings(local_sessions=local)
    async with open_ensemble(MemoryNetwork(), limits=limits, settings=settings) as ensemble:
        leader = await ensemble.wait_serving()
        peer = leader if at == "leader" else others(ensemble, leader)[0]
        async with session(ensemble, peer, timeout_ms=int(TIMEOUT_S * 1000)) as client:
            slow_disks(ensemble, STALLED_S)
            for xid in (1, 2, 3):
                await client.send(create(xid, f"/{xid}"))
            await trio.sleep(0.5)
            slow_disks(ensemble, 0.0)  # What is being flushed takes its time.
            for _ in range(PINGS):
                await client.send(PING)
                await trio.sleep(1.0)
            replies = [await client.reply() for _ in range(3 + PINGS)]
            assert [(it.xid, it.err) for it in replies if it.xid > 0] == [(1, 0), (2, 0), (3, 0)]
        assert not events_of(ensemble, SessionExpired)
        # Who is gone is not waited for.
        await ensemble.wait_until(lambda: not ensemble.peers[peer].database.tree.sessions, within_s=3 * TIMEOUT_S)


# ----------------------------------------------------------------------------------------------------------------------
# A leader that stood still expired every session at once, though what clients had sent meanwhile was not read yet.

TIMEOUT_MS = 6000
PAUSE_S = 15.0


async def _pause_the_only_peer() -> tuple[list[object], State]:
    async with (
        open_ensemble(MemoryNetwork(), peers=1) as ensemble,
        ensemble.client(session_timeout_ms=TIMEOUT_MS) as client,
    ):
        await client.create("/a")
        await trio.sleep(1)
        seeded.schedule().freeze("peer1")
        await trio.sleep(PAUSE_S)
        seeded.schedule().thaw("peer1")
        await trio.sleep(3)
        await client.exists("/a")
        return events_of(ensemble, SessionExpired), client.state


def test_sessions_survive_server_pause_longer_than_timeout() -> None:
    for seed in range(8):  # The schedule decides whether the ticker or a connection steps first.
        expired, state = seeded.run(seed, _pause_the_only_peer)
        assert expired == [], seed
        assert state is State.CONNECTED


async def _silent_after_a_pause() -> tuple[float, float]:
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        async with ensemble.client(node="gone", session_timeout_ms=TIMEOUT_MS) as client:
            await client.create("/a")
            seeded.schedule().freeze("peer1")
            await trio.sleep(PAUSE_S)
            seeded.schedule().thaw("peer1")
            ensemble.network.cut("gone", "peer1")
            cut_at = trio.current_time()
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
            ensemble.heal()
        return events_of(ensemble, SessionExpired)[0].time_s, cut_at


def test_silent_session_expires_after_server_pause() -> None:
    expired_at, cut_at = seeded.run(1, _silent_after_a_pause)
    assert TIMEOUT_MS / 1000 - 2 < expired_at - cut_at < TIMEOUT_MS / 1000 + 6


# ----------------------------------------------------------------------------------------------------------------------
# A new leader started the timers of sessions when it began to form its quorum, not when it began to serve.
#
# No client can be heard of before that, so a quorum that took longer to form than a session's timeout expired sessions
# whose clients had not been let in once.

TICK_S = 2.0
FULL_TIMEOUT_S = 6.0
FORMING_S = 9.0


async def test_session_timeouts_restart_when_leader_starts_serving(autojump_clock: MockClock) -> None:
    """The epoch is agreed at once, but the history reaches a quorum's disks only seconds later."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        first = await ensemble.wait_serving()
        second = others(ensemble, first)[0]
        async with session(ensemble, second, timeout_ms=int(FULL_TIMEOUT_S * 1000)) as client:
            await client.send(create(1, "/a"))
            await client.reply()
            await trio.sleep(1)
            crashed_at = trio.current_time()
            await ensemble.crash(first)
            slow_disks(ensemble, FORMING_S, second)
            new = await ensemble.wait_serving()
            led_since = events_of(ensemble, Established, new)[-1].time_s
            assert led_since - crashed_at > FULL_TIMEOUT_S + TICK_S, (
                "the quorum must form later than sessions could expire"
            )
            await ensemble.wait_until(lambda: bool(events_of(ensemble, SessionExpired)))
        (expired,) = events_of(ensemble, SessionExpired)
        assert expired.event.session == client.session
        assert FULL_TIMEOUT_S < expired.time_s - led_since <= FULL_TIMEOUT_S + 2 * TICK_S


# ----------------------------------------------------------------------------------------------------------------------
# A client that only sends pings is known to the leader only through its server's replies to heartbeats.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peer", "masters"), [(1, []), (4, []), (4, [1])], ids=["follower", "observer", "via a master"]
)
async def test_pings_at_a_learner_keep_the_session_alive(peer, masters, autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), observers=1, observer_masters=masters, settings=SETTINGS) as ensemble:
        assert await ensemble.wait_serving() != peer
        async with session(ensemble, peer, timeout_ms=int(TIMEOUT_S * 1000)) as client:
            for _ in range(4):
                await trio.sleep(TIMEOUT_S / 2)
                await client.send(PING)
                await client.reply()
            assert not events_of(ensemble, SessionExpired)
