"""A disk that hangs stops nobody, wherever it is, while a quorum of disks is well."""

import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from trioquorum.config.settings import Settings
from trioquorum.events import Established, Event, OwnLogHangs, SlowFlush, SnapshotTaken
from trioquorum.limits import Limits
from trioquorum.peer.context import Leadership
from trioquorum.storage.epochs import ACCEPTED
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

TICK_MS = 500
SYNC_LIMIT_S = 5 * TICK_MS / 1000


class Case:
    """An ensemble, the faults of its disks, and what its peers told."""

    def __init__(self, ensemble: MemoryEnsemble, faults: dict[int, DiskFaults]) -> None:
        self.ensemble = ensemble
        self.faults = faults
        self.told: list[tuple[float, int, Event]] = []
        ensemble.subscribe(lambda peer, event: self.told.append((trio.current_time(), peer, event)))

    def of(self, kind: type[Event], peer: int) -> list[tuple[float, Event]]:
        return [(at, event) for at, sid, event in self.told if sid == peer and isinstance(event, kind)]

    def leadership(self, peer: int) -> Leadership:
        return self.ensemble.peers[peer].leadership

    async def write(self, *peers: int) -> float:
        """How long a session with a write takes at one of these peers."""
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


async def test_writes_go_on_while_the_leaders_disk_hangs(autojump_clock: MockClock) -> None:
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        follower = next(peer for peer in (1, 2, 3) if peer != leader)
        await it.write(follower)
        it.faults[leader].hangs = True
        for _ in range(10):
            assert await it.write(follower) < 0.1
        assert it.ensemble.leader() == leader


async def test_a_leader_whose_disk_goes_on_hanging_lets_another_one_lead(autojump_clock: MockClock) -> None:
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


async def test_it_stays_where_every_quorum_needs_its_disk(autojump_clock: MockClock) -> None:
    async with case(2) as it:
        leader = await it.ensemble.wait_serving()
        it.faults[leader].hangs = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(it.write, 3 - leader)
            await trio.sleep(3 * SYNC_LIMIT_S)
            assert it.ensemble.leader() == leader
            assert it.of(OwnLogHangs, leader) == []
            it.faults[leader].hangs = False


async def test_it_lets_a_follower_go_that_reaches_another_good_disk(autojump_clock: MockClock) -> None:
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


@pytest.mark.parametrize("killed", [True, False], ids=["killed", "cut off"])
async def test_a_voter_whose_disk_hangs_unnoticed_does_not_hold_a_new_leader(
    killed: bool, autojump_clock: MockClock
) -> None:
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
        assert await it.ensemble.wait_serving(1, 3, 4, within_s=3 if killed else 1) == 1


@pytest.mark.parametrize("writes", [True, False])
async def test_a_peer_whose_disk_hangs_is_not_handed_the_leadership(writes: bool, autojump_clock: MockClock) -> None:
    """Without a write nobody has noticed that it hangs."""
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


async def test_good_peers_find_a_leader_though_one_that_hangs_was_elected(autojump_clock: MockClock) -> None:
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


async def test_where_all_disks_are_slow_somebody_gets_through(autojump_clock: MockClock) -> None:
    """No leader of these notes its epoch within the patience that each begins with."""
    async with case() as it:
        leader = await it.ensemble.wait_serving()
        for peer in it.ensemble.peers.values():
            peer.disk.flush_latency_s = 1.3
            peer.life.disk.flush_latency_s = 1.3
        await it.ensemble.crash(leader)
        await it.ensemble.start(leader)
        await it.ensemble.wait_serving(within_s=60)


async def test_a_leader_that_has_given_up_lets_its_followers_go(autojump_clock: MockClock) -> None:
    """Its role lasts until a snapshot is written, which cannot be cancelled."""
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


async def test_a_follower_that_lost_its_leader_answers_while_its_disk_ends_a_write(autojump_clock: MockClock) -> None:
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


async def test_a_leader_begins_where_init_limit_is_as_short_as_its_patience(autojump_clock: MockClock) -> None:
    settings = Settings(tick_time_ms=200, init_limit_ticks=2, sync_limit_ticks=2)
    async with open_ensemble(MemoryNetwork(), peers=3, settings=settings) as ensemble:
        leader = await ensemble.wait_serving(within_s=1)
        assert ensemble.peers[leader].established.epoch == 1


@pytest.mark.parametrize("ahead", [1, 3])
async def test_a_peer_that_promised_an_epoch_which_came_to_nothing_gets_in_again(
    ahead: int, autojump_clock: MockClock
) -> None:
    """As a leader whose disk wrote the epoch after it had given up, while the others began a lower one."""
    async with case() as it:
        await it.ensemble.wait_serving()
        await it.write(1)
        await it.ensemble.stop(1)
        it.ensemble.peers[1].disk.files[ACCEPTED] = bytearray(b"%d" % (1 + ahead))
        await it.ensemble.start(1)
        await it.ensemble.wait_serving(within_s=5)
        assert await it.write(1) < 0.1
        epoch = it.ensemble.peers[1].established.epoch
        await trio.sleep(30)
        assert {peer.established.epoch for peer in it.ensemble.peers.values()} == {epoch}
