"""Writes continue while a quorum is healthy, whichever links are cut and whichever disks hang."""

import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import combinations, pairwise

import pytest
import trio
from trio.testing import MockClock

from tests.kit.samples import sample
from trioquorum.client import connect
from trioquorum.config.settings import Settings
from trioquorum.errors import TrioquorumError
from trioquorum.events import (
    Established,
    Event,
    LeaderIsSlow,
    LearnerSyncing,
    LinksSlow,
    OwnLogHangs,
    RoundStarted,
    SlowFlush,
    SnapshotTaken,
    StandsStill,
    StateChanged,
    SyncReceived,
    VotersUnreached,
)
from trioquorum.limits import Limits
from trioquorum.server.peer.election.link_monitor import PROBE_INTERVAL_TICKS, LinkMonitor
from trioquorum.server.peer.leadership import Leadership
from trioquorum.server.peer.learner.history_transfer import CONNECT_TIMEOUT_S
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE
from trioquorum.testing import MemoryEnsemble, open_ensemble, seeded
from trioquorum.testing.network import dial_over, node_name as node
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# While one server reaches a quorum, writes go on, whichever links are cut.

TICK_S = 0.5
GOAL_S = 6 * TICK_S
SETTINGS = Settings(tick_time_ms=int(1000 * TICK_S))


async def longest_pause(ensemble: MemoryEnsemble, lasts_s: float) -> float:
    """Write continuously through every peer, reconnecting as needed; return the longest gap between replies."""
    began = trio.current_time()
    answered = [began]

    async def write(peer: int) -> None:
        while True:
            with suppress(TrioquorumError, ExceptionGroup, trio.TooSlowError), trio.move_on_after(5):
                async with ensemble.client(peer) as client:
                    while True:
                        with trio.fail_after(4):
                            await client.set("/", b"written")
                        answered.append(trio.current_time())
                        await trio.sleep(0.1)
            await trio.sleep(0.2)

    async with trio.open_nursery() as nursery:
        for peer in ensemble.peers:
            nursery.start_soon(write, peer)
        await trio.sleep(lasts_s)
        nursery.cancel_scope.cancel()
    return max(later - earlier for earlier, later in pairwise([*answered, began + lasts_s]))


def only_one_reaches_all(network: MemoryNetwork, peers: int, leader: int) -> None:
    one = 1 if leader != 1 else 2
    for a, b in combinations(range(1, peers + 1), 2):
        if one not in (a, b):
            network.cut(node(a), node(b))


def the_leader_hears_nobody(network: MemoryNetwork, peers: int, leader: int) -> None:
    for peer in range(1, peers + 1):
        if peer != leader:
            network.cut_one_way(node(peer), node(leader))


def nobody_hears_the_leader(network: MemoryNetwork, peers: int, leader: int) -> None:
    for peer in range(1, peers + 1):
        if peer != leader:
            network.cut_one_way(node(leader), node(peer))


@pytest.mark.sampled(2)
@pytest.mark.long
@pytest.mark.parametrize("peers", sample([3, 5], long=[3]))
@pytest.mark.parametrize("fault", [only_one_reaches_all, the_leader_hears_nobody, nobody_hears_the_leader])
async def test_writes_continue_under_partial_partition(
    autojump_clock: MockClock, peers: int, fault: Callable[[MemoryNetwork, int, int], None]
) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=peers, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        fault(network, peers, leader)
        assert await longest_pause(ensemble, 10) <= GOAL_S
        # It stays so, and all are together again when the links are well.
        assert await longest_pause(ensemble, 20) < TICK_S
        network.heal_all()
        await ensemble.wait_serving()


@pytest.mark.long
async def test_leader_with_slow_links_hands_over(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        for peer in ensemble.peers:
            if peer != leader:
                network.delay(node(leader), node(peer), 0.5)
        assert await longest_pause(ensemble, 15) <= GOAL_S
        successor = ensemble.leader()
        assert successor != leader
        assert await longest_pause(ensemble, 10) < TICK_S
        # It stays there, also when the links of the first one are quick again.
        network.heal_all()
        for peer in ensemble.peers:
            network.delay(node(leader), node(peer), 0.0)
        await trio.sleep(60)
        assert ensemble.leader() == successor


@pytest.mark.slow
async def test_leader_stays_when_all_links_are_slow(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        for a, b in combinations(ensemble.peers, 2):
            network.delay(node(a), node(b), 0.2)
        ended: list[Event] = []
        ensemble.subscribe(lambda _, event: ended.append(event) if isinstance(event, StateChanged) else None)
        await trio.sleep(300)
        assert ended == []
        assert ensemble.leader() == leader


@pytest.mark.slow
async def test_cut_link_is_reported_until_healed(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        one, other = (peer for peer in ensemble.peers if peer != leader)
        named: list[tuple[int, tuple[int, ...]]] = []
        ensemble.subscribe(
            lambda peer, event: named.append((peer, event.peers)) if isinstance(event, VotersUnreached) else None
        )
        await trio.sleep(60)
        assert named == []
        network.cut(node(one), node(other))
        await trio.sleep(30)
        assert sorted(named) == sorted([(one, (other,)), (other, (one,))])
        network.heal_all()
        await trio.sleep(30)
        assert sorted(named[2:]) == sorted([(one, ()), (other, ())])


@pytest.fixture
def all_stats(monkeypatch):
    """The statistics of every peer that starts during the test."""
    found = []
    watch_links = LinkMonitor.run

    async def record_stats(self, stats, tick_s):
        found.append(stats)
        await watch_links(self, stats, tick_s)

    monkeypatch.setattr(LinkMonitor, "run", record_stats)
    return found


@pytest.mark.parametrize("ticks", [27, 33, 39, 47])
async def test_unreached_report_ends_when_a_link_resumes_without_reconnecting(ticks, autojump_clock, all_stats):
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        await trio.sleep(TICK_S)
        network.cut(*(node(peer) for peer in ensemble.peers if peer != leader))
        await trio.sleep(ticks * TICK_S)
        assert any(stats.unreached for stats in all_stats)
        network.heal_all()
        await trio.sleep(TICK_S)
        assert not any(stats.unreached for stats in all_stats)


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("down_s", sample([30 + ticks * TICK_S for ticks in range(21)], quick=7, long=0))
async def test_restarted_voter_is_not_reported_as_unreached(down_s, autojump_clock, all_stats) -> None:
    """The report ends when the voter reconnects, at any point of the probe interval."""
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        other = next(peer for peer in ensemble.peers if peer != leader)
        await trio.sleep(1)
        await ensemble.crash(other)
        await trio.sleep(down_s)
        assert (other,) in {stats.unreached for stats in all_stats}
        await ensemble.start(other)
        await ensemble.wait_serving()
        for _ in range(25):
            assert {stats.unreached for stats in all_stats} == {()}
            await trio.sleep(TICK_S)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("offset_ms", sample(range(-120, 60, 10), quick=[-40, 10], long=0))
@pytest.mark.parametrize("restarts", [True, False], ids=["restart", "lost leader"])
async def test_voter_that_is_briefly_looking_during_a_probe_causes_no_report(restarts, offset_ms, autojump_clock):
    """A LOOKING peer ignores both probes and replies, so a missing reply says nothing about the link."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        one, other = (peer for peer in ensemble.peers if peer != leader)
        for peer in (leader, other):
            network.delay(node(one), node(peer), 0.02)
        await trio.sleep_until(PROBE_INTERVAL_TICKS * Settings().tick_time_ms / 1000 + offset_ms / 1000)
        if restarts:
            await ensemble.crash(one)
            await ensemble.start(one)
        else:
            network.break_links(node(one), node(leader))
        await trio.sleep(12)
        assert [it for it in ensemble.trace if isinstance(it.event, VotersUnreached)] == []


@pytest.mark.slow
async def test_slow_link_is_not_reported_as_cut(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        one, other = (peer for peer in ensemble.peers if peer != leader)
        named: list[Event] = []
        kinds = (LinksSlow, VotersUnreached)
        ensemble.subscribe(lambda peer, event: named.append(event) if peer == one and type(event) in kinds else None)
        for delay_s in (0.5, 0.0):
            network.delay(node(one), node(other), delay_s)
            await trio.sleep(40)
        assert named == [LinksSlow(peers=(other,), round_trip_ms=1000), LinksSlow(peers=(), round_trip_ms=0)]


async def set_apart(ensemble: MemoryEnsemble, network: MemoryNetwork, one: int, leader: int, writes: int) -> None:
    """Make ``one`` miss some writes, leave it as the only voter that reaches the others, and crash the leader."""
    others = [peer for peer in ensemble.peers if peer != one]
    for peer in others:
        network.cut(node(one), node(peer))
    if one == leader:
        # What it still proposes is on no other disk, and is never committed.
        with trio.move_on_after(1):
            async with ensemble.client(one) as client:
                while True:
                    await client.set("/x", b"never")
        leader = await ensemble.wait_serving(*others)
    async with ensemble.client(leader) as client:
        for _ in range(writes):
            await client.set("/x", b"later")
    for peer in others:
        network.break_links(node(one), node(peer))
        network.heal(node(one), node(peer))
    for a, b in combinations(others, 2):
        network.cut(node(a), node(b))
    await ensemble.crash(leader)


@pytest.mark.long
@pytest.mark.parametrize("led", sample([False, True], long=[True]), ids=["followed", "led"])
@pytest.mark.parametrize("writes", sample([5, 700], long=[700]))
async def test_lagging_quorum_connected_peer_copies_history_and_leads(
    autojump_clock: MockClock, led: bool, writes: int
) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/x", b"")
        one = leader if led else 1
        lent: list[str] = []
        ensemble.subscribe(lambda _, event: lent.append(event.mode) if isinstance(event, LearnerSyncing) else None)
        await set_apart(ensemble, network, one, leader, writes)
        del lent[:]
        assert await longest_pause(ensemble, 8) <= GOAL_S
        assert ensemble.leader() == one
        assert lent[0] == ("SNAP" if led or writes > 500 else "DIFF")
        async with ensemble.client(one) as client:
            assert (await client.get("/x"))[1].version == writes


@pytest.mark.parametrize("stall_s", [0, 1.5 * CONNECT_TIMEOUT_S])
async def test_history_source_returns_to_the_election_when_the_transfer_ends(autojump_clock, stall_s):
    """The timeout for the receiver to connect neither prolongs a quick transfer nor interrupts a slow one."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/x", b"")
        await set_apart(ensemble, network, 1, leader, 5)
        sources, rounds_at = [], []

        def stall_transfer(peer: int, event: Event) -> None:
            if isinstance(event, LearnerSyncing) and not sources:
                sources.append(peer)
                network.cut(node(peer), node(1))
            elif isinstance(event, RoundStarted) and peer in sources:
                rounds_at.append(trio.current_time())

        ensemble.subscribe(stall_transfer)
        await ensemble.wait_until(lambda: bool(sources))
        await trio.sleep(stall_s)
        network.heal(node(sources[0]), node(1))
        healed_at = trio.current_time()
        await ensemble.wait_until(lambda: ensemble.leader() == 1)
        assert healed_at <= rounds_at[0] < healed_at + CONNECT_TIMEOUT_S / 2


@pytest.mark.parametrize("moment", [LearnerSyncing, SyncReceived, StateChanged])
@pytest.mark.slow
async def test_crash_during_history_transfer_loses_nothing(autojump_clock: MockClock, moment: type[Event]) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, settings=SETTINGS) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await client.create("/x", b"")
        await set_apart(ensemble, network, 1, leader, 20)
        crashed = trio.Event()

        def crash(peer: int, event: Event) -> None:
            begins = not isinstance(event, StateChanged) or (peer == 1 and event.new == "following")
            if isinstance(event, moment) and begins and not crashed.is_set():
                crashed.set()
                ensemble.power_off(1)

        ensemble.subscribe(crash)
        await crashed.wait()
        await ensemble.wait_down(1)
        await ensemble.start(1)
        await ensemble.wait_until(lambda: ensemble.leader() == 1)
        async with ensemble.client(1) as client:
            assert (await client.get("/x"))[1].version == 20


async def storm(seed: int, steps: int) -> int:
    """Cut random links and crash peers under the safety checker; return the number of history transfers."""
    rng = random.Random(seed)
    network, peers = MemoryNetwork(), rng.choice((3, 5, 5))
    lent = 0
    written: dict[int, int] = {}

    def note(_: int, event: Event) -> None:
        nonlocal lent
        lent += isinstance(event, StateChanged) and "lacks the history" in event.reason

    async def write(peer: int) -> None:
        number = 0
        while True:
            with suppress(TrioquorumError, ExceptionGroup, trio.TooSlowError), trio.move_on_after(5):
                async with ensemble.client(peer) as client:
                    while True:
                        number += 1
                        with trio.fail_after(2):
                            await client.set(f"/{peer}", b"%d" % number)
                        written[peer] = number
                        await trio.sleep(0.3)
            await trio.sleep(0.1)

    async with open_ensemble(network, peers=peers, settings=SETTINGS, seed=seed, flush_latency_s=0.002) as ensemble:
        ensemble.subscribe(note)
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            for peer in ensemble.peers:
                await client.create(f"/{peer}", b"0")
        async with trio.open_nursery() as nursery:
            for peer in ensemble.peers:
                nursery.start_soon(write, peer)
            for _ in range(steps):
                one = rng.randint(1, peers)
                network.heal_all()
                for a, b in combinations(range(1, peers + 1), 2):
                    if rng.random() < (0.2 if one in (a, b) else 0.7):
                        rng.choice((network.cut, network.cut, network.cut_one_way))(node(a), node(b))
                        if rng.random() < 0.5:
                            network.break_links(node(a), node(b))
                down = [peer for peer in ensemble.peers if peer not in ensemble.running()]
                if down:
                    await ensemble.start(*down)
                elif rng.random() < 0.6:
                    await ensemble.crash(ensemble.leader() or one)
                await trio.sleep(rng.uniform(0.2, 6))
            nursery.cancel_scope.cancel()
        network.heal_all()
        down = [peer for peer in ensemble.peers if peer not in ensemble.running()]
        if down:
            await ensemble.start(*down)
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            for peer, number in written.items():
                assert int((await client.get(f"/{peer}"))[0] or b"") >= number
    return lent


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample([1, 2], quick=[1], long=0))
async def test_random_partial_partitions_lose_no_writes(autojump_clock: MockClock, seed: int) -> None:
    assert await storm(seed, 12) >= 0


async def stand_still(*peers: int) -> None:
    """Pause these peers for one second in every three, until cancelled."""
    while True:
        try:
            for peer in peers:
                seeded.schedule().freeze(node(peer))
            await trio.sleep(1)
        finally:
            for peer in peers:
                seeded.schedule().thaw(node(peer))
        await trio.sleep(2)


def events_of(ensemble: MemoryEnsemble, kind: type[Event]) -> list[tuple[int, Event]]:
    return [(it.peer, it.event) for it in ensemble.trace if isinstance(it.event, kind)]


@pytest.mark.long
@pytest.mark.parametrize(("peers", "tick_ms"), sample([(3, 500), (5, 500), (3, 2000)], long=[(3, 500)]))
def test_repeatedly_stalling_leader_hands_over(peers: int, tick_ms: int) -> None:
    async def main() -> None:
        settings = Settings(tick_time_ms=tick_ms)
        async with open_ensemble(MemoryNetwork(), peers=peers, settings=settings) as ensemble:
            leader = await ensemble.wait_serving()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stand_still, leader)
                assert await longest_pause(ensemble, 14) <= GOAL_S
                successor = ensemble.leader()
                assert successor not in (None, leader)
                assert await longest_pause(ensemble, 15) < TICK_S
                assert ensemble.leader() == successor
                nursery.cancel_scope.cancel()
            ((who, event),) = events_of(ensemble, LeaderIsSlow)
            assert (who, event.successor, event.flush_ms) == (leader, successor, 0)
            assert 500 <= event.standstill_ms <= 1000
            assert [peer for peer, _ in events_of(ensemble, StandsStill)] == [leader]

    seeded.run(1, main)


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", [0.01, 0.25, 0.49, 0.75])
def test_idle_leader_notices_regular_pauses_at_any_phase_of_its_timers(phase_s: float) -> None:
    async def main() -> None:
        async with open_ensemble(MemoryNetwork(), peers=3, settings=Settings()) as ensemble:
            leader = await ensemble.wait_serving()
            await trio.sleep(5 - trio.current_time() % 1 + phase_s)
            with trio.move_on_after(20):
                await stand_still(leader)
            assert [peer for peer, _ in events_of(ensemble, LeaderIsSlow)] == [leader]

    seeded.run(1, main)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("still", [(1, 2, 3), (1, 3), (1,)], ids=["all", "leader and one", "a follower"])
@pytest.mark.slow
def test_leadership_is_not_handed_to_stalling_peer(still: tuple[int, ...]) -> None:
    async def main() -> None:
        async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
            assert await ensemble.wait_serving() == 3
            with trio.move_on_after(120):
                await stand_still(*still)
            assert await ensemble.wait_serving() == (2 if still == (1, 3) else 3)
            assert len(events_of(ensemble, LeaderIsSlow)) == (still == (1, 3))
            assert {peer for peer, _ in events_of(ensemble, StandsStill)} == set(still)

    seeded.run(1, main)


@pytest.mark.slow
def test_rare_stalls_do_not_trigger_handover() -> None:
    async def main() -> None:
        async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS) as ensemble:
            leader = await ensemble.wait_serving()
            for _ in range(5):
                with trio.move_on_after(2):
                    await stand_still(leader)
                await trio.sleep(30)
            assert ensemble.leader() == leader
            assert events_of(ensemble, StandsStill) == []

    seeded.run(1, main)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "slow",
    [(3,), pytest.param((2, 3), marks=pytest.mark.nightly), (1, 2, 3), pytest.param((1,), marks=pytest.mark.nightly)],
    ids=["leader", "two", "all", "follower"],
)
async def test_leader_hands_over_if_only_its_disk_is_slow(autojump_clock: MockClock, slow: tuple[int, ...]) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, settings=SETTINGS, flush_latency_s=0.002) as ensemble:
        assert await ensemble.wait_serving() == 3
        for peer in slow:
            ensemble.peers[peer].disk.flush_latency_s = 0.4
        assert await longest_pause(ensemble, 30) <= GOAL_S
        assert (ensemble.leader() in (1, 2)) == (slow == (3,))
        reported = [(event.standstill_ms, event.flush_ms) for _, event in events_of(ensemble, LeaderIsSlow)]
        assert reported == ([(0, 400)] if slow == (3,) else [])


async def time_replacement_of_slow_leader(ensemble: MemoryEnsemble) -> float:
    """Slow the leader's links until it hands over, and return how long that took."""
    leader, began = await ensemble.wait_serving(), trio.current_time()
    others = [node(peer) for peer in ensemble.peers if peer != leader]
    for other in others:
        ensemble.network.delay(node(leader), other, 0.3)
    await ensemble.wait_until(lambda: ensemble.leader() not in (None, leader), within_s=300)
    took_s = trio.current_time() - began
    for other in others:
        ensemble.network.delay(node(leader), other, 0.0)
    await trio.sleep(5)
    return took_s


@pytest.mark.slow
@pytest.mark.parametrize("routine", ["drill", "restarts"])
async def test_routine_handovers_do_not_delay_the_replacement_of_a_slow_leader(autojump_clock, routine):
    async with open_ensemble(MemoryNetwork(), settings=SETTINGS) as ensemble:
        for successor in (1, 2, 3, 1, 2, 1):
            leader = await ensemble.wait_serving()
            await ensemble.peers[leader].leadership.hand_over(successor, leaves=routine == "restarts")
            await trio.sleep(5)
        assert await time_replacement_of_slow_leader(ensemble) < 15 * TICK_S


@pytest.mark.slow
async def test_each_replaced_slow_leader_lengthens_the_wait_of_the_next(autojump_clock):
    async with open_ensemble(MemoryNetwork(), settings=SETTINGS) as ensemble:
        times_s = [await time_replacement_of_slow_leader(ensemble) for _ in range(3)]
        assert times_s[0] < times_s[1] < 30 * TICK_S < times_s[2]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("cause", ["disk", "links"])
@pytest.mark.parametrize("weights", [(1, 1, 0, 1), pytest.param((3, 0, 0, 1), marks=pytest.mark.nightly)], ids=str)
async def test_slow_leader_skips_successors_of_weight_zero(autojump_clock, weights, cause):
    network = MemoryNetwork()
    async with open_ensemble(network, peers=4, settings=SETTINGS, groups=(1, 1, 1, 1), weights=weights) as ensemble:
        assert await ensemble.wait_serving() == 4
        if cause == "disk":
            ensemble.peers[4].disk.flush_latency_s = 0.4
        else:
            for peer in (1, 2, 3):
                network.delay(node(peer), node(4), 0.2)
        await longest_pause(ensemble, 10)
        assert ensemble.leader() != 4
        assert weights[ensemble.leader() - 1] > 0


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("weights", [(3, 1), (1, 3), (3, 1, 1), (3, 0, 0, 1)], ids=str)
async def test_voter_that_is_a_quorum_alone_leads_when_all_links_are_slow(autojump_clock, weights):
    network, peers = MemoryNetwork(), len(weights)
    async with open_ensemble(network, peers=peers, settings=SETTINGS, groups=(1,) * peers, weights=weights) as ensemble:
        assert await ensemble.wait_serving() == peers
        for a, b in combinations(ensemble.peers, 2):
            network.delay(node(a), node(b), 0.2)
        await trio.sleep(20)
        assert weights[ensemble.leader() - 1] == 3


@pytest.mark.slow
async def test_writes_recover_from_partition_right_after_election(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=5, settings=SETTINGS) as ensemble:
        for a, b in combinations(ensemble.peers, 2):
            network.delay(node(a), node(b), 0.005)
        await ensemble.crash(await ensemble.wait_serving())
        await ensemble.wait_until(lambda: all(ensemble.peers[peer].state == "following" for peer in (2, 3)))
        only_one_reaches_all(network, 5, 4)
        assert await longest_pause(ensemble, 10) <= GOAL_S + 2 * TICK_S
        assert ensemble.leader() == 1


async def ordinary_load(hours: float) -> int:
    """Run light writes over jittery links and disks, with occasional pauses and slow flushes; return the number of
    terms.
    """
    rng, network, terms = random.Random(1), MemoryNetwork(), set()
    faults = {peer: DiskFaults(flush_extra_s=0.005, stall_rate=0.002, stall_s=2.0) for peer in (1, 2, 3)}
    async with open_ensemble(
        network, disk=lambda peer: SimDisk(random.Random(peer), faults[peer], Counter())
    ) as ensemble:
        for a, b in combinations(ensemble.peers, 2):
            network.delay(node(a), node(b), 0.001, jitter_s=0.02, random=rng)
        ensemble.subscribe(lambda _, event: terms.add(event.epoch) if isinstance(event, Established) else None)
        await ensemble.wait_serving()
        async with ensemble.client(session_timeout_ms=30_000) as client:
            while trio.current_time() < 3600 * hours:
                await client.set("/", b"written")
                await trio.sleep(rng.expovariate(1 / 3))
                if rng.random() < 0.01:
                    with trio.move_on_after(1.5):
                        await stand_still(rng.randint(1, 3))
    return len(terms)


@pytest.mark.nightly
def test_leader_is_stable_under_normal_load() -> None:
    assert seeded.run(1, ordinary_load, 1.0) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("peers", [4, 5])
@pytest.mark.slow
async def test_empty_epoch_does_not_make_peers_look_stale(autojump_clock: MockClock, peers: int) -> None:
    """The leader votes with the epoch's start and the others with the last write before it; these are equivalent."""
    network = MemoryNetwork()
    async with open_ensemble(network, peers=peers, settings=SETTINGS) as ensemble:
        for a, b in combinations(ensemble.peers, 2):
            network.delay(node(a), node(b), 0.005)
        async with ensemble.client(await ensemble.wait_serving()) as client:
            await client.create("/x")
        await ensemble.peers[peers].leadership.hand_over(2)
        await trio.sleep(2)
        assert await ensemble.wait_serving() == 2
        only_one_reaches_all(network, peers, 2)
        await ensemble.crash(peers)
        await ensemble.wait_until(lambda: ensemble.leader() == 1, within_s=GOAL_S + TICK_S)
        assert not [it for _, it in events_of(ensemble, StateChanged) if "lacks the history" in it.reason]
        assert await longest_pause(ensemble, 5) <= GOAL_S


# ----------------------------------------------------------------------------------------------------------------------
# A disk that hangs stops nobody, wherever it is, while a quorum of disks is well.

TICK_MS = 500
SYNC_LIMIT_S = 5 * TICK_MS / 1000


class Case:
    """An ensemble with its disk faults and its peers' events."""

    def __init__(self, ensemble: MemoryEnsemble, faults: dict[int, DiskFaults]) -> None:
        self.ensemble = ensemble
        self.faults = faults
        self.timed_events: list[tuple[float, int, Event]] = []
        ensemble.subscribe(lambda peer, event: self.timed_events.append((trio.current_time(), peer, event)))

    def of(self, kind: type[Event], peer: int) -> list[tuple[float, Event]]:
        return [(at, event) for at, sid, event in self.timed_events if sid == peer and isinstance(event, kind)]

    def leadership(self, peer: int) -> Leadership:
        return self.ensemble.peers[peer].leadership

    async def write(self, *peers: int) -> float:
        """Open a session on one of these peers and write; return the elapsed time."""
        began = trio.current_time()
        async with self.ensemble.client(*peers) as client:
            await client.set("/", b"written")
        return trio.current_time() - began


@asynccontextmanager
async def case(peers: int = 3, limits: Limits | None = None) -> AsyncIterator[Case]:
    faults = {peer: DiskFaults() for peer in range(1, peers + 1)}
    counts: Counter[str] = Counter()
    async with open_ensemble(
        MemoryNetwork(),
        peers=peers,
        disk=lambda peer: SimDisk(random.Random(peer), faults[peer], counts),
        settings=Settings(tick_time_ms=TICK_MS),
        limits=limits,
    ) as ensemble:
        try:
            yield Case(ensemble, faults)
        finally:
            for each in faults.values():
                each.hangs = False


async def test_writes_continue_while_leader_disk_hangs(autojump_clock: MockClock) -> None:
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        follower = next(peer for peer in (1, 2, 3) if peer != leader)
        await it.write(follower)
        it.faults[leader].hangs = True
        for _ in range(10):
            assert await it.write(follower) < 0.1
        assert it.ensemble.leader() == leader


async def test_leader_steps_down_after_prolonged_disk_hang(autojump_clock: MockClock) -> None:
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        others = [peer for peer in (1, 2, 3) if peer != leader]
        await it.write(*others)
        it.faults[leader].hangs = True
        began = trio.current_time()
        await it.write(*others)
        new = await it.ensemble.wait_serving(*others)
        assert SYNC_LIMIT_S <= trio.current_time() - began < SYNC_LIMIT_S + 2 * TICK_MS / 1000
        assert new != leader
        assert len(it.of(OwnLogHangs, leader)) == 1
        assert await it.write(*others) < 0.1
        # It was reported while it lasted, and is again when it has lasted twice as long.
        await trio.sleep(2)
        reported = [event.duration_ms for _, event in it.of(SlowFlush, leader) if not event.done]  # type: ignore[attr-defined]
        assert len(reported) == 2
        assert 1000 < reported[0] <= 1500
        it.faults[leader].hangs = False
        assert await it.ensemble.wait_serving(within_s=2) == new


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("all_disks", [False, True], ids=["leader", "all"])
@pytest.mark.parametrize("queue_ratio", [1.5, 0.9], ids=["half full", "full"])
@pytest.mark.parametrize(
    ("size", "flush_s", "is_hung"),
    [(100_000, 0.2, False), (100_000, 0.8, True), (10_000_000, 0.8, False), (10_000_000, 2.0, True)],
)
async def test_flush_timeout_allows_for_its_size(size, flush_s, is_hung, queue_ratio, all_disks, autojump_clock):
    limits = Limits(client_frame_bytes_max=11_000_000, log_queue_bytes_max=int(size * queue_ratio))
    async with case(limits=limits) as it:
        leader = await it.ensemble.wait_serving()
        slow = list(it.faults.values()) if all_disks else [it.faults[leader]]

        async def finish_flush():
            await trio.sleep(flush_s)
            for each in slow:
                each.hangs = False

        dial = dial_over(it.ensemble.network.transport("client"), it.ensemble.addresses(leader % 3 + 1)[-1])
        async with (
            connect(dial, request_bytes_max=limits.client_frame_bytes_max) as client,
            trio.open_nursery() as nursery,
        ):
            await trio.sleep(1)
            for each in slow:
                each.hangs = True
            nursery.start_soon(finish_flush)
            await client.retry(client.set, "/", bytes(size))
        assert bool(it.of(OwnLogHangs, leader)) == is_hung
        assert is_hung or it.ensemble.leader() == leader


async def test_leader_with_hung_disk_stays_if_required_for_quorum(autojump_clock: MockClock) -> None:
    async with case(2) as it:
        leader = await it.ensemble.wait_serving()
        it.faults[leader].hangs = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(it.write, 3 - leader)
            await trio.sleep(3 * SYNC_LIMIT_S)
            assert it.ensemble.leader() == leader
            assert it.of(OwnLogHangs, leader) == []
            it.faults[leader].hangs = False


async def test_leader_with_hung_disk_releases_follower_to_healthy_quorum(autojump_clock: MockClock) -> None:
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        one, other = (peer for peer in (1, 2, 3) if peer != leader)
        it.ensemble.partition([leader], [one])
        await trio.sleep(3 * SYNC_LIMIT_S)
        assert it.ensemble.leader() == leader
        it.faults[leader].hangs = True
        with trio.move_on_after(1):
            await it.write(other)
        assert await it.ensemble.wait_serving(one, other, within_s=SYNC_LIMIT_S + 1) != leader
        assert await it.write(one) < 0.1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("killed", [True, False], ids=["killed", "cut off"])
async def test_voter_with_hung_disk_does_not_block_new_leader(killed: bool, autojump_clock: MockClock) -> None:
    """Peer 4 is elected by 1 and 2, and the disk of 2 hangs. Only 1 has a quorum of good disks."""
    async with case(5) as it:
        assert await it.ensemble.wait_serving() == 5
        await trio.sleep(1)
        it.ensemble.partition([2, 4], [3])
        it.faults[2].hangs = True
        if killed:
            await it.ensemble.crash(5)
        else:
            it.ensemble.partition([5], [1, 2, 3, 4])
            await it.ensemble.wait_until(lambda: it.ensemble.peers[1].state == "looking")
        # After a crash, the wait for the promise, the pause and the next election take up to a second each.
        assert await it.ensemble.wait_serving(1, 3, 4, within_s=3.5 if killed else 1) == 1


@pytest.mark.slow
@pytest.mark.parametrize("writes", [True, False])
async def test_handover_skips_peer_with_hung_disk(writes: bool, autojump_clock: MockClock) -> None:
    """Without a write, no peer has noticed that the disk hangs."""
    async with case(5) as it:
        for _ in range(3):
            leader = await it.ensemble.wait_serving()
            hung = max({1, 2, 3, 4, 5} - {leader})
            others = {1, 2, 3, 4, 5} - {leader, hung}
            it.faults[hung].hangs = True
            if writes:
                await it.write(*others)
            successor = await it.leadership(leader).hand_over()
            assert successor in others
            it.faults[hung].hangs = False
            await it.ensemble.wait_until(lambda successor=successor: it.ensemble.leader() == successor)


async def test_healthy_peers_replace_elected_leader_with_hung_disk(autojump_clock: MockClock) -> None:
    async with case() as it:
        for hung in (3, 2):
            leader = await it.ensemble.wait_serving()
            if leader == hung:
                leader = await it.leadership(hung).hand_over()
                await it.ensemble.wait_serving()
            good = [peer for peer in (1, 2, 3) if peer != hung]
            it.faults[hung].hangs = True
            await it.ensemble.crash(leader)
            await trio.sleep(1)
            await it.ensemble.start(leader)
            began = trio.current_time()
            assert await it.ensemble.wait_serving(*good) in good
            assert trio.current_time() - began < 3
            it.faults[hung].hangs = False


async def test_leader_is_established_when_all_disks_are_slow(autojump_clock: MockClock) -> None:
    """No leader can persist its epoch within the initial timeout."""
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        for peer in it.ensemble.peers.values():
            peer.disk.flush_latency_s = 1.3
            peer.life.disk.flush_latency_s = 1.3
        await it.ensemble.crash(leader)
        await it.ensemble.start(leader)
        await it.ensemble.wait_serving(within_s=60)


@pytest.mark.slow
async def test_deposed_leader_releases_followers_during_snapshot(autojump_clock: MockClock) -> None:
    """The leader's role lasts until the snapshot is written, which cannot be cancelled."""
    async with case(5, limits=Limits(snap_count=4)) as it:
        leader = await it.ensemble.wait_serving()
        loyal, *others = (peer for peer in range(1, 6) if peer != leader)
        for _ in range(5):
            await it.write(leader)
        it.faults[leader].hangs = True
        await trio.sleep(1.5)
        assert it.of(SnapshotTaken, loyal) != []
        it.ensemble.partition([leader, loyal], others)
        await it.ensemble.wait_serving(*others)
        await trio.sleep(TICK_MS / 1000)
        it.ensemble.heal()
        began = trio.current_time()
        assert await it.ensemble.wait_serving(loyal, *others) != leader
        assert trio.current_time() - began < 1
        assert it.of(SnapshotTaken, leader) == []


async def test_leaderless_follower_answers_ruok_during_disk_write(autojump_clock: MockClock) -> None:
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        follower = next(peer for peer in (1, 2, 3) if peer != leader)
        await it.ensemble.crash(follower)

        def hang(peer: int, event: Event) -> None:
            if peer == follower and isinstance(event, Established):
                it.faults[follower].hangs = True  # It notes under which leader it serves.

        it.ensemble.subscribe(hang)
        await it.ensemble.start(follower)
        await it.ensemble.wait_until(lambda: it.faults[follower].hangs)
        await trio.sleep(0.1)
        await it.ensemble.crash(leader)
        await trio.sleep(1)
        assert it.ensemble.peers[follower].state == "following"
        _, _, address = it.ensemble.addresses(follower)
        link = await it.ensemble.network.transport("client").connect(address, frame_bytes_max=4096)
        await link.send(b"ruok")
        with trio.fail_after(1):
            assert await link.receive() == b"imok"
        await link.aclose()


async def test_leader_is_established_with_short_init_limit(autojump_clock: MockClock) -> None:
    settings = Settings(tick_time_ms=200, init_limit_ticks=2, sync_limit_ticks=2)
    async with open_ensemble(MemoryNetwork(), peers=3, settings=settings) as ensemble:
        leader = await ensemble.wait_serving(within_s=1)
        assert ensemble.peers[leader].established.epoch == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("ahead", [1, 3])
async def test_peer_with_abandoned_higher_accepted_epoch_rejoins(ahead: int, autojump_clock: MockClock) -> None:
    """This happens when a leader's disk writes the epoch after its timeout, while the others establish a lower one."""
    async with case() as it:
        await it.ensemble.wait_serving()
        await it.write(1)
        await it.ensemble.stop(1)
        it.ensemble.peers[1].disk.files[ACCEPTED_EPOCH_FILE] = bytearray(b"%d" % (1 + ahead))
        await it.ensemble.start(1)
        await it.ensemble.wait_serving(within_s=5)
        assert await it.write(1) < 0.1
        epoch = it.ensemble.peers[1].established.epoch
        await trio.sleep(30)
        assert {peer.established.epoch for peer in it.ensemble.peers.values()} == {epoch}
