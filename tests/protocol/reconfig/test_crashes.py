"""Reconfigurations that are in progress when a peer crashes, starts or synchronizes."""

from collections.abc import Callable

import pytest
import trio
from trio.testing import MockClock

from tests.protocol.reconfig.kit import SETTINGS, leave_pending, operator, stored, voters, wait_led, wait_members
from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.errors import RequestFailed
from trioquorum.events import (
    Established,
    Event,
    LearnerSynced,
    LearnerSyncing,
    MembershipChanged,
    MembershipProposed,
    StateChanged,
    SyncReceived,
)
from trioquorum.server.storage.epochs import NEXT_MEMBERSHIP_FILE
from trioquorum.testing import MemoryEnsemble, open_ensemble, server_line
from trioquorum.testing.network import CLIENT_PORT
from trioquorum.transport import Address
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# Reconfigurations that a crash leaves half done, and quorums that are not there (upstream's ReconfigRecoveryTest).


def crash_at(ensemble: MemoryEnsemble, kind: type[Event], at: int, *victims: int) -> Callable[[], bool]:
    """Cut the power of ``victims`` at the next ``kind`` event of peer ``at``; return a function that tells if
    it fired.
    """
    done: list[int] = []

    def look(peer: int, event: Event) -> None:
        if isinstance(event, kind) and peer == at and not done:
            done.append(peer)
            ensemble.power_off(*victims)

    ensemble.subscribe(look)
    return lambda: bool(done)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", [MembershipProposed, MembershipChanged])
@pytest.mark.parametrize("witness", ["leader", "follower"])
@pytest.mark.slow
async def test_leader_crash_during_reconfig(kind: type[Event], witness: str, autojump_clock: MockClock) -> None:
    """After a crash between PROPOSAL and COMMIT, or during activation, all peers agree on one configuration.

    A peer that saw the commit keeps it, and the next leader completes a proposal that a quorum logged.
    """
    async with open_ensemble(MemoryNetwork(), peers=5, settings=SETTINGS, flush_latency_s=0.01) as ensemble:
        leader = await ensemble.wait_serving()
        leaving = next(peer for peer in (1, 2, 3, 4, 5) if peer != leader)
        seen_by = leader if witness == "leader" else next(it for it in (5, 4) if it not in (leader, leaving))
        crashed = crash_at(ensemble, kind, seen_by, leader)
        async with operator(ensemble, *({1, 2, 3, 4, 5} - {leader}), request_timeout_ms=5000) as client:
            try:
                await client.reconfig(leaving=[leaving])
            except RequestFailed:
                answered = False
            else:
                answered = True
            await ensemble.wait_until(crashed)
            await ensemble.wait_down(leader)
            await ensemble.wait_serving()
            await client.create("/a")
            await ensemble.start(leader)
            await ensemble.wait_serving()
            everybody, fewer = {1, 2, 3, 4, 5}, {1, 2, 3, 4, 5} - {leaving}
            now = voters(ensemble, leader)
            assert now in (everybody, fewer)
            if answered or kind is MembershipChanged:
                assert now == fewer
            assert [stored(ensemble, peer) for peer in (1, 2, 3, 4, 5)] == [(now, None)] * 5
        await assert_all_equal(ensemble)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [MembershipProposed, MembershipChanged])
async def test_power_loss_of_all_peers_during_reconfig(kind: type[Event], autojump_clock: MockClock) -> None:
    """Whichever configuration files each peer has, all start and agree, and none keeps a pending configuration."""
    async with open_ensemble(MemoryNetwork(), peers=3, joiners=2, settings=SETTINGS, flush_latency_s=0.01) as ensemble:
        leader = await ensemble.wait_serving()
        await ensemble.start(4, 5)
        await ensemble.wait_serving()
        crashed = crash_at(ensemble, kind, leader)
        async with operator(ensemble, request_timeout_ms=5000) as client:
            with pytest.raises(RequestFailed):
                await client.reconfig(new_members=[server_line(peer) for peer in (3, 4, 5)])
            assert crashed()
            await ensemble.wait_down(1, 2, 3, 4, 5)
            await ensemble.start()
            await ensemble.wait_serving()
            await client.create("/a")
            expected = {1, 2, 3} if voters(ensemble, 3) == {1, 2, 3} else {3, 4, 5}
            await wait_members(ensemble, expected)
            assert kind is MembershipProposed or expected == {3, 4, 5}
        await assert_all_equal(ensemble)


async def test_pending_config_is_committed_after_restart(autojump_clock: MockClock) -> None:
    """All peers stopped with an uncommitted proposal, which the next leader completes (ZOOKEEPER-1324)."""
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        async with operator(ensemble) as client:
            text, _ = await client.get_config()
        await ensemble.stop()
        removed = min({1, 2, 3} - {leader})
        lines = [line for line in text.splitlines() if line.startswith("server") and f"server.{removed}=" not in line]
        await leave_pending(ensemble, lines, 1, 2, 3)
        await ensemble.start()
        await ensemble.wait_serving()
        await wait_members(ensemble, {1, 2, 3} - {removed})
        assert {stored(ensemble, peer)[1] for peer in ensemble.running()} == {None}
        assert len(events_of(ensemble, MembershipChanged)) >= 2


async def test_unlogged_pending_config_is_discarded(autojump_clock: MockClock) -> None:
    """The configuration was stored just before a crash but never logged or acknowledged, so it needs no quorum."""
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        await ensemble.stop()
        for peer in (1, 2, 3):
            ensemble.peers[peer].disk.files[NEXT_MEMBERSHIP_FILE] = bytearray(
                f"{server_line(9)}\nversion=100000777".encode()
            )
        await ensemble.start()
        await ensemble.wait_serving()
        assert {NEXT_MEMBERSHIP_FILE in ensemble.peers[peer].disk.files for peer in (1, 2, 3)} == {False}
        assert voters(ensemble, 1) == {1, 2, 3}


async def test_stale_pending_config_is_removed(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        await ensemble.stop()
        stale = f"{server_line(1)}\nversion=7".encode()
        for peer in (1, 2, 3):
            ensemble.peers[peer].disk.files[NEXT_MEMBERSHIP_FILE] = bytearray(stale)
        await ensemble.start()
        await ensemble.wait_serving()
        assert {NEXT_MEMBERSHIP_FILE in ensemble.peers[peer].disk.files for peer in (1, 2, 3)} == {False}
        assert voters(ensemble, 1) == {1, 2, 3}


@pytest.mark.slow
async def test_no_progress_without_quorum_of_new_config(autojump_clock: MockClock) -> None:
    """The new members are down when their configuration is proposed, and the old ones alone cannot commit."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, joiners=2, settings=SETTINGS, flush_latency_s=0.05) as ensemble:
        leader = await ensemble.wait_serving()
        await ensemble.start(4, 5)
        await ensemble.wait_serving()
        kept = max({1, 2, 3} - {leader})
        async with operator(ensemble, leader, request_timeout_ms=4000) as client:
            ensemble.partition([1, 2, 3], [4, 5])
            with pytest.raises(RequestFailed):
                await client.reconfig(new_members=[server_line(peer) for peer in (kept, 4, 5)])
        assert events_of(ensemble, MembershipProposed, leader)
        ensemble.trace.clear()
        await trio.sleep(60)
        assert [it for it in events_of(ensemble, MembershipChanged) if it.event.voters == (kept, 4, 5)] == []
        assert ensemble.leader() is None
        ensemble.heal()
        await ensemble.wait_serving()
        await wait_members(ensemble, {kept, 4, 5}, kept, 4, 5)


async def test_offline_joiner_counts_toward_quorum_size(autojump_clock: MockClock) -> None:
    """Three of four are still a quorum; with one more down, nothing commits until the joiner starts."""
    async with open_ensemble(MemoryNetwork(), peers=3, joiners=1, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        async with operator(ensemble, leader) as client:
            await client.reconfig([server_line(4)])
            await wait_members(ensemble, {1, 2, 3, 4})
            away = min({1, 2, 3} - {leader})
            await ensemble.crash(away)
            await ensemble.wait_until(lambda: ensemble.leader() is None)
            await ensemble.start(4)
            await ensemble.wait_serving()
            await client.create("/a")
            assert voters(ensemble, 4) == {1, 2, 3, 4}


@pytest.mark.slow
async def test_crashed_designated_leader_is_replaced(autojump_clock: MockClock) -> None:
    """The designated leader loses power before it starts to lead."""
    async with open_ensemble(MemoryNetwork(), peers=5, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        rest = {1, 2, 3, 4, 5} - {leader}
        victims: list[int] = []

        def look(peer: int, event: Event) -> None:
            if isinstance(event, StateChanged) and event.new == "leading" and not victims:
                victims.append(peer)
                ensemble.power_off(peer)

        ensemble.subscribe(look)
        async with operator(ensemble, leader) as client:
            await client.reconfig(leaving=[leader])
        await ensemble.wait_until(lambda: bool(victims))
        await wait_led(ensemble, *(rest - set(victims)))
        await wait_members(ensemble, rest)
        await ensemble.wait_down(*victims)
        await ensemble.start(*victims)
        await ensemble.wait_serving()
        await assert_all_equal(ensemble)


# ----------------------------------------------------------------------------------------------------------------------
# Peers that start with a proposed membership, or are brought up to date while one is made.
#
# Upstream's ReconfigRecoveryTest and ReconfigDuringLeaderSyncTest.


@pytest.mark.slow
async def test_election_requires_quorum_of_pending_config(autojump_clock: MockClock) -> None:
    """All old members start, but two of the three new ones do not, so no leader is elected."""
    async with open_ensemble(MemoryNetwork(), peers=3, joiners=2, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        await ensemble.stop()
        await leave_pending(ensemble, [server_line(peer) for peer in (3, 4, 5)], 1, 2, 3)
        ensemble.trace.clear()
        await ensemble.start(1, 2, 3)
        await trio.sleep(120)
        assert events_of(ensemble, Established) == []
        await ensemble.start(4)
        await ensemble.wait_serving()
        await wait_members(ensemble, {3, 4, 5})
        await ensemble.start(5)
        await ensemble.wait_serving()
        await assert_all_equal(ensemble)


@pytest.mark.slow
@pytest.mark.parametrize("stays", [True, False])
async def test_peer_with_pending_config_rejoins_after_commit(stays: bool, autojump_clock: MockClock) -> None:
    """The peer loses power right after storing the configuration, which the others then commit without it."""
    async with open_ensemble(MemoryNetwork(), peers=5, settings=SETTINGS, flush_latency_s=0.01) as ensemble:
        leader = await ensemble.wait_serving()
        late, other = sorted({1, 2, 3, 4, 5} - {leader})[:2]
        leaving = other if stays else late
        crashed = crash_at(ensemble, MembershipProposed, late, late)
        async with operator(ensemble, leader) as client:
            await client.reconfig(leaving=[leaving])
            assert crashed()
            await ensemble.wait_down(late)
            expected = {1, 2, 3, 4, 5} - {leaving}
            assert stored(ensemble, late) == (None, expected)
            await ensemble.start(late)
            await ensemble.wait_serving()
            assert ensemble.leader() == leader
            assert stored(ensemble, late) == (expected, None)
        await assert_all_equal(ensemble)


@pytest.mark.slow
async def test_pending_config_promotes_observers_at_election(autojump_clock: MockClock) -> None:
    """All peers start with a pending configuration in which the observers vote; they take part in committing it."""
    async with open_ensemble(MemoryNetwork(), peers=2, observers=2, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        await ensemble.stop()
        await leave_pending(ensemble, [server_line(peer) for peer in (1, 2, 3, 4)], 1, 2, 3, 4)
        await ensemble.start()
        await ensemble.wait_serving()
        await wait_members(ensemble, {1, 2, 3, 4})
        await ensemble.wait_until(lambda: {ensemble.peers[peer].state for peer in (3, 4)} <= {"following", "leading"})
        leader = await ensemble.wait_serving()
        await ensemble.crash(next(peer for peer in (1, 2) if peer != leader))
        async with operator(ensemble, leader) as client:
            await client.create("/a")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("stage", [LearnerSyncing, SyncReceived, LearnerSynced])
@pytest.mark.slow
async def test_reconfig_during_learner_sync(stage: type[Event], autojump_clock: MockClock) -> None:
    """A returning member synchronizes while a second one leaves and a third one joins."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, joiners=1, settings=SETTINGS, flush_latency_s=0.02) as ensemble:
        leader = await ensemble.wait_serving()
        late, leaving = sorted({1, 2, 3, 4, 5} - {leader})[:2]
        expected = {1, 2, 3, 4, 5, 6} - {leaving}
        await ensemble.crash(late)
        await ensemble.start(6)
        await ensemble.wait_serving()
        async with operator(ensemble, leader) as client, trio.open_nursery() as nursery:
            for number in range(20):
                await client.create(f"/{number}")

            async def reconfigure() -> None:
                await client.reconfig([server_line(6)], leaving=[leaving])

            begun: list[Event] = []

            def heard(peer: int, event: Event) -> None:
                if isinstance(event, stage) and late in (peer, getattr(event, "learner", None)) and not begun:
                    begun.append(event)
                    nursery.start_soon(reconfigure)

            ensemble.subscribe(heard)
            network.delay(f"peer{leader}", f"peer{late}", 0.1)
            await ensemble.start(late)
            await wait_members(ensemble, expected)
            await ensemble.wait_serving()
            assert begun
        assert {tuple(it.event.voters) for it in events_of(ensemble, MembershipChanged, late)} <= {
            (1, 2, 3, 4, 5),
            tuple(sorted(expected)),
        }
        assert voters(ensemble, late) == expected
        assert stored(ensemble, late) == (expected, None)
        await assert_all_equal(ensemble)


async def test_syncing_learner_keeps_uncommitted_config_pending(autojump_clock: MockClock) -> None:
    """The learner synchronizes while a reconfiguration waits for a quorum that never forms."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, observers=1, joiners=2, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        await ensemble.start(5, 6)
        await ensemble.wait_serving()
        await ensemble.crash(4)
        async with operator(ensemble, leader, request_timeout_ms=1000) as client:
            ensemble.partition([1, 2, 3, 4], [5, 6])
            with pytest.raises(RequestFailed):
                await client.reconfig(new_members=[server_line(peer) for peer in (leader, 5, 6)])
            assert ensemble.leader() == leader
            await ensemble.start(4)
            await ensemble.wait_serving(4, leader)
            assert stored(ensemble, 4) == (None, {leader, 5, 6})
            assert voters(ensemble, 4) == {1, 2, 3}


async def test_conf_reports_unlisted_learner(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, joiners=1, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()

        async def configuration() -> str:
            client = Address("memory", f"peer{leader}", CLIENT_PORT)
            link = await ensemble.network.transport("operator").connect(client, frame_bytes_max=1 << 20)
            await link.send(b"conf")
            answer = await link.receive()
            await link.aclose()
            return answer.decode()

        assert "unlistedLearners" not in await configuration()
        await ensemble.start(4)
        await ensemble.wait_serving()
        assert "\nunlistedLearners=4\n" in await configuration()
