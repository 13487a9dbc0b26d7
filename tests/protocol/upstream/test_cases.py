"""Whole ensembles in the situations that ZooKeeper's own server tests were written for; see ``test_scenarios``."""

import random

import msgspec
import pytest
import trio
import trio.testing
from trio.testing import MockClock

from tests.kit.frame_client import others, session, slow_disks
from tests.kit.raw_clients import create, exists, get_data, request, set_data
from tests.simulator.kit import LOST, assert_all_equal, events_of
from trioquorum.client import Client
from trioquorum.config import Settings
from trioquorum.errors import Code, DiskFailed, RequestFailed
from trioquorum.events import (
    DigestMismatch,
    Elected,
    Event,
    LearnerSyncing,
    StateChanged,
    SyncReceived,
    VotersWithoutData,
)
from trioquorum.limits import Limits
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.simulator.convergence import recover_tree
from trioquorum.testing import open_ensemble
from trioquorum.testing.peer import Life
from trioquorum.wire.election import Hello, Notification, PeerState, encode_hello, encode_notification
from trioquorum.wire.records import MultiHeader, Op
from trioquorum_transports.memory import MemoryNetwork

SNAPSHOTS_ONLY = Settings(snapshot_size_factor=-1.0)


async def attempt(client: Client, path: str, data: bytes = b"") -> bool:
    """Create a znode; return False if the outcome is unknown."""
    try:
        await client.create(path, data)
    except RequestFailed as failure:
        if failure.code not in LOST:
            raise
        return False
    return True


async def test_leader_elected_by_forged_votes_steps_down(autojump_clock: MockClock) -> None:
    """Peer 1 cannot reach the others but receives forged votes from both; it gets no followers, and later follows."""
    async with open_ensemble(MemoryNetwork(), peers=3, start=False) as ensemble:
        ensemble.partition([1], [2, 3])
        await ensemble.start()
        leader = await ensemble.wait_serving(2, 3)
        election = ensemble.peers[1].config.me
        assert election is not None
        for sid in (2, 3):
            forger = ensemble.network.transport(f"forger{sid}")
            link = await forger.connect(election.election, frame_bytes_max=1 << 20)
            spec = ensemble.peers[sid].config.me
            assert spec is not None
            await link.send(encode_hello(Hello(protocol=1, sid=sid, address=str(spec.election))))
            note = Notification(state=PeerState.LOOKING, leader=1, zxid=0, round=1, peer_epoch=0)
            await link.send(encode_notification(note))
        await ensemble.wait_until(lambda: ensemble.peers[1].state == "leading")
        [elected] = events_of(ensemble, Elected, 1)
        assert elected.event.voters == (1, 2, 3)
        ensemble.heal()
        await ensemble.wait_serving()
        states = [it.event.new for it in events_of(ensemble, StateChanged, 1)]
        assert states[:3] == ["looking", "leading", "looking"]
        assert states[-1] == "following"
        assert ensemble.safety.leaders == {1: leader}


@pytest.mark.slow
@pytest.mark.parametrize("outdated", [2, 3])  # Peer 4 is the best candidate of its own list, so it could win itself.
async def test_leader_outside_peer_view_does_not_disrupt_quorum(outdated: int, autojump_clock: MockClock) -> None:
    """One peer's list lacks peer 5, which leads. The others keep serving, and that peer learns of the leader."""
    async with open_ensemble(MemoryNetwork(), peers=5, start=False) as ensemble:
        peer = ensemble.peers[outdated]
        whole = peer.config
        peer.config = msgspec.structs.replace(whole, peers=whole.peers[:-1])
        await ensemble.start()
        # A new ensemble waits one tick for a missing voter.
        assert await ensemble.wait_serving(*others(ensemble, outdated), within_s=1 + whole.tick_time_ms / 1000) == 5
        assert await ensemble.wait_serving() == 5
        await ensemble.stop()
        await ensemble.start()
        await ensemble.wait_serving()
        await ensemble.stop(outdated)
        peer.config = whole
        await ensemble.start(outdated)
        await ensemble.wait_serving()


@pytest.mark.slow
@pytest.mark.parametrize("number", [3, 20], ids=["DIFF", "SNAP"])
async def test_election_waits_for_data_after_newest_peer_is_wiped(number: int, autojump_clock: MockClock) -> None:
    """One peer is wiped and another lags: no leader is elected until the peer with all the data returns."""
    limits = Limits(committed_log_txns_max=5, snapshot_chunk_bytes=1000)
    async with open_ensemble(MemoryNetwork(), settings=SNAPSHOTS_ONLY, limits=limits) as ensemble:
        leader = await ensemble.wait_serving()
        behind, ahead = others(ensemble, leader)
        names = {f"/new-{each}" for each in range(number)}
        async with ensemble.client(leader) as client:
            await client.create("/old")
            await client.sync()
            await ensemble.crash(behind)
            for name in sorted(names):
                await client.create(name, bytes(1000))
        await ensemble.crash()
        ensemble.peers[leader].disk = MemoryDisk()
        ensemble.safety.wiped(leader)
        await ensemble.start(behind, leader)
        await trio.sleep(60)
        assert [ensemble.peers[peer].established for peer in (behind, leader)] == [None, None]
        assert events_of(ensemble, VotersWithoutData, behind)[0].event.missing == (ahead,)
        await ensemble.start(ahead)
        assert await ensemble.wait_serving() == ahead
        assert events_of(ensemble, SyncReceived, behind)[-1].event.mode == ("DIFF" if number == 3 else "SNAP")
        tree = await assert_all_equal(ensemble)
        assert names | {"/old"} <= set(tree.nodes)


@pytest.mark.slow
async def test_recovery_from_snapshots_without_logs(autojump_clock: MockClock) -> None:
    """All logs were deleted after a snapshot, and all data in the snapshots is recovered."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            for number in range(20):
                await client.create(f"/{number}")
            await client.sync()
        await assert_all_equal(ensemble)
        for peer in ensemble.peers.values():
            await peer.database.take_snapshot()
        await ensemble.crash()
        for peer in ensemble.peers.values():
            for name in [name for name in peer.disk.files if name.startswith("log.")]:
                del peer.disk.files[name]
        await ensemble.start()
        await ensemble.wait_serving()
        tree = await assert_all_equal(ensemble)
        assert {f"/{number}" for number in range(20)} <= set(tree.nodes)


@pytest.mark.parametrize("kind", ["create", "multi"])
async def test_write_on_old_connection_of_moved_session_is_rejected(kind: str, autojump_clock: MockClock) -> None:
    """After the session has moved to another peer, a write on its old connection has no effect and closes it."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        here, there = others(ensemble, leader)
        async with session(ensemble, here) as old, session(ensemble, there, old) as new:
            part = (
                MultiHeader(Op.CREATE, False, -1).encode()
                + create(0, "/late")[12:]
                + MultiHeader(-1, True, -1).encode()
            )
            await old.send(create(1, "/late") if kind == "create" else request(1, Op.MULTI, part))
            assert await old.receive() is None
            await new.send(exists(1, "/late"), create(2, "/mine"))
            assert [(await new.reply()).err for _ in range(2)] == [Code.NONODE, 0]
        tree = await assert_all_equal(ensemble)
        assert "/late" not in tree.nodes


@pytest.mark.slow
async def test_hierarchical_quorum_needs_majority_of_groups(autojump_clock: MockClock) -> None:
    """Of nine peers in three groups, the right four are a quorum and the wrong five are not."""
    async with open_ensemble(MemoryNetwork(), peers=9, groups=(1, 1, 1, 2, 2, 2, 3, 3, 3)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(2, 5) as client:
            await client.create("/nine")
            await ensemble.crash(3, 6, 7, 8, 9)
            await ensemble.wait_serving(1, 2, 4, 5)
            await client.create("/four")
            await ensemble.start(7, 8, 9)
            await ensemble.wait_serving()
        await ensemble.crash(1, 4)
        await ensemble.wait_until(lambda: all(ensemble.peers[peer].state == "looking" for peer in (2, 5, 7, 8, 9)))
        await ensemble.start(1)
        await ensemble.wait_serving()  # Most of the first group and of the third.
        tree = await assert_all_equal(ensemble)
        assert {"/nine", "/four"} <= set(tree.nodes)


@pytest.mark.slow
async def test_abandoned_leader_proposal_is_discarded(autojump_clock: MockClock) -> None:
    """The leader logged a write without a quorum; after a full restart the others continued, and it rejoins last."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        first = await ensemble.wait_serving()
        rest = others(ensemble, first)
        async with ensemble.client(first, session_timeout_ms=40_000) as old, ensemble.client(*rest) as new:
            await old.create("/a", b"kept")
            ensemble.partition([first], rest)
            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(attempt, old, f"/abandoned-{number}")
                await ensemble.wait_until(lambda: ensemble.peers[first].state == "looking")
            await ensemble.crash()
            ensemble.heal()
            assert "/abandoned-0" in (await recover_tree(ensemble.peers[first].disk)).nodes
            await ensemble.start(*rest)
            await ensemble.wait_serving()
            await new.create("/b", b"new")
            await ensemble.start(first)
            await ensemble.wait_serving()
            assert ensemble.leader() != first
            # The session that saw the first leader sees the common history, and no more.
            await old.sync()
            assert sorted(await old.get_children("/")) == ["a", "b", "zookeeper"]
        tree = await assert_all_equal(ensemble)
        assert not [path for path in tree.nodes if "abandoned" in path]


async def test_ephemeral_stays_deleted_after_interrupted_diff(
    autojump_clock: MockClock,
) -> None:
    """The follower missed the end of the session, and loses power during the DIFF that contains it."""
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.01) as ensemble:
        leader = await ensemble.wait_serving()
        away, _ = others(ensemble, leader)
        async with ensemble.client(leader) as client:
            await client.create("/mine", ephemeral=True)
            await client.sync()
            await ensemble.crash(away)
        assert "/mine" in (await recover_tree(ensemble.peers[away].disk)).nodes
        cuts: list[int] = []

        def cut(peer: int, event: Event) -> None:
            # The DIFF is on its way; it is neither whole nor on disk when the power goes.
            if isinstance(event, LearnerSyncing) and event.learner == away and len(cuts) < 3:
                cuts.append(peer)
                ensemble.power_off(away)

        ensemble.subscribe(cut)
        for _ in range(3):
            await ensemble.start(away)
            await ensemble.wait_until(lambda: away not in ensemble.running())
            await ensemble.wait_down(away)
        await ensemble.start(away)
        await ensemble.wait_serving()
        assert events_of(ensemble, SyncReceived, away)[-1].event.mode == "DIFF"
        tree = await assert_all_equal(ensemble)
        assert "/mine" not in tree.nodes
        assert tree.ephemerals == {} or not any(tree.ephemerals.values())


async def test_requests_are_ordered_only_within_session(autojump_clock: MockClock) -> None:
    """Reads wait for writes of their own session that came before; other sessions are answered at once."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        for peer in ensemble.peers:
            base = f"/{peer}"
            async with session(ensemble, peer) as mine, session(ensemble, peer) as other:
                await mine.send(create(1, base, b"0"))
                await mine.reply()
                slow_disks(ensemble, 1.0)
                steps: list[bytes] = []
                for turn in range(5):
                    steps += [set_data(10 + 2 * turn, base, b"turn %d" % turn), get_data(11 + 2 * turn, base)]
                await mine.send(*steps)
                began = trio.current_time()
                await other.send(get_data(1, base), exists(2, base))
                assert [(await other.reply()).xid for _ in range(2)] == [1, 2]
                assert trio.current_time() - began < 0.5
                slow_disks(ensemble, 0.0)
                answers = [await mine.reply() for _ in range(10)]
                assert [answer.xid for answer in answers] == list(range(10, 20))
                for turn in range(5):
                    assert b"turn %d" % turn in answers[2 * turn + 1].body
                zxids = [answer.zxid for answer in answers]
                assert zxids == sorted(zxids)
        assert ensemble.leader() == leader


@pytest.mark.slow
async def test_leader_loses_quorum_with_requests_in_flight(autojump_clock: MockClock) -> None:
    """The leader steps down anyway, every request completes or fails, and the ensemble keeps serving."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        rest = others(ensemble, leader)
        # The calls are held until the request timeout, which must end after the leadership and before the session.
        async with ensemble.client(leader, session_timeout_ms=40_000, request_timeout_ms=20_000) as client:
            outcomes: list[bool] = []

            async def write(number: int) -> None:
                outcomes.append(await attempt(client, f"/{number}", bytes(1000)))

            slow_disks(ensemble, 0.5)
            async with trio.open_nursery() as nursery:
                for number in range(500):
                    nursery.start_soon(write, number)
                await trio.sleep(0.2)
                ensemble.partition([leader], rest)
                await ensemble.wait_until(lambda: ensemble.peers[leader].state == "looking")
            assert len(outcomes) == 500
            assert False in outcomes
            slow_disks(ensemble, 0.0)
            ensemble.heal()
            await ensemble.wait_serving()
            await client.sync()
        await assert_all_equal(ensemble)


@pytest.mark.daily
async def test_queued_requests_complete_or_fail_when_leader_stops(autojump_clock: MockClock) -> None:
    """Each request ends in order, with its result or a connection loss; successful writes are present afterwards."""
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.01) as ensemble:
        leader = await ensemble.wait_serving()
        done: set[str] = set()
        lost = 0

        async def write(client: Client, name: str) -> None:
            nonlocal lost
            for number in range(50):
                if await attempt(client, f"/{name}-{number}"):
                    done.add(f"/{name}-{number}")
                else:
                    lost += 1

        async with ensemble.client(leader) as near, ensemble.client(*others(ensemble, leader)) as far:
            async with trio.open_nursery() as nursery:
                for task in range(20):
                    nursery.start_soon(write, near if task % 2 else far, str(task))
                await trio.sleep(0.1)
                await ensemble.stop(leader)
            await ensemble.start(leader)
            await ensemble.wait_serving()
        assert lost
        tree = await assert_all_equal(ensemble)
        assert done <= set(tree.nodes)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("way", ["written", "sent"])
async def test_multis_during_snapshot_sync_are_atomic(way: str, autojump_clock: MockClock) -> None:
    """Each multi, the parent's counters and the sessions are consistent as soon as the snapshot is loaded."""
    network = MemoryNetwork()
    limits = Limits(committed_log_txns_max=5, snapshot_chunk_bytes=500)
    async with open_ensemble(network, settings=SNAPSHOTS_ONLY, limits=limits) as ensemble:
        leader = await ensemble.wait_serving()
        away, third = others(ensemble, leader)
        async with ensemble.client(leader, third) as client:
            await client.create("/p")
            for number in range(100):
                await client.create(f"/p/old-{number}", bytes(100))
            halted = False

            async def multis() -> None:
                number = 0
                while not halted:
                    multi = client.transaction().create(f"/p/new-{number}", b"a")
                    multi.set(f"/p/old-{number % 100}", b"%d" % number).create(f"/p/mine-{number}", ephemeral=True)
                    try:
                        await multi.commit()
                    except RequestFailed as failure:
                        if failure.code not in LOST:
                            raise
                    number += 1
                    await trio.sleep(0.01)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(multis)
                await trio.sleep(0.1)
                if way == "written":
                    slow_disks(ensemble, 0.005, leader)
                    await ensemble.peers[leader].database.take_snapshot()
                    await ensemble.crash(leader)
                    await ensemble.start(leader)
                else:
                    await ensemble.crash(away)
                    await trio.sleep(0.5)
                    network.delay(f"peer{leader}", f"peer{away}", 0.05, jitter_s=0.3, random=random.Random(2))
                    await ensemble.start(away)
                await ensemble.wait_serving()
                halted = True
            if way == "sent":
                assert events_of(ensemble, SyncReceived, away)[-1].event.mode == "SNAP"
        tree = await assert_all_equal(ensemble)
        new = {path.partition("new-")[2] for path in tree.nodes if "new-" in path}
        assert len(new) > 10
        parent = tree.nodes["/p"]
        assert len(parent.children or ()) == 100 + len(new)
        newest = max(int.from_bytes(tree.nodes[f"/p/new-{number}"].stat[:8]) for number in new)
        # The ephemerals went with the session, behind every multi.
        assert int.from_bytes(parent.stat[-8:]) > newest


@pytest.mark.parametrize("mode", ["DIFF", "SNAP", "replay"])
async def test_digests_match_after_any_sync_mode(mode: str, autojump_clock: MockClock) -> None:
    settings = SNAPSHOTS_ONLY if mode == "SNAP" else Settings()
    limits = Limits(committed_log_txns_max=5) if mode == "SNAP" else Limits()
    async with open_ensemble(MemoryNetwork(), settings=settings, limits=limits) as ensemble:
        leader = await ensemble.wait_serving()
        away = others(ensemble, leader)[0]
        async with ensemble.client(leader) as client:
            if mode != "replay":
                await ensemble.stop(away)
            for number in range(20):
                await client.create(f"/{number}", b"x")
                await client.set("/0", b"%d" % number)
        if mode == "replay":
            await ensemble.stop(away)
        await ensemble.start(away)
        await ensemble.wait_serving()
        if mode != "replay":
            assert events_of(ensemble, SyncReceived, away)[-1].event.mode == mode
        tree = await assert_all_equal(ensemble)
        assert [peer.database.tree.digest for peer in ensemble.peers.values()] == [tree.digest] * 3
        assert (await recover_tree(ensemble.peers[away].disk)).digest == tree.digest
        assert events_of(ensemble, DigestMismatch) == []


class FailingDisk(MemoryDisk):
    """A disk whose logs cannot be written to any more once it is ``broken``."""

    broken = False

    async def flush(self, name: str, size: int) -> None:
        await super().flush(name, size)
        if self.broken and name.startswith("log."):
            raise DiskFailed(f"{name} cannot be written: no space left")


async def test_leader_stops_on_log_write_failure(autojump_clock: MockClock) -> None:
    """The leader stops itself, concurrent writes are either durable or unacknowledged, and the others keep serving."""
    failures: list[tuple[int, str]] = []

    def note(life: Life, error: Exception) -> bool:
        failures.append((life.peer.id, repr(error)))
        life.peer.end()
        return "no space left" in repr(error)

    async with open_ensemble(MemoryNetwork(), disk=lambda _: FailingDisk(), failed=note) as ensemble:
        first = await ensemble.wait_serving()
        async with ensemble.client(first, *others(ensemble, first)) as client:
            await client.create("/before")
            disk = ensemble.peers[first].disk
            assert isinstance(disk, FailingDisk)
            disk.broken = True
            # The leader cannot log it. It may be committed all the same, by the others.
            outcome = await attempt(client, "/meanwhile")
            await ensemble.wait_down(first)
            assert [peer for peer, _ in failures] == [first]
            second = await ensemble.wait_serving(*others(ensemble, first))
            assert second != first
            await client.create("/after")
            disk.broken = False
            await ensemble.start(first)
            await ensemble.wait_serving()
        tree = await assert_all_equal(ensemble)
        assert {"/before", "/after"} <= set(tree.nodes)
        assert not outcome or "/meanwhile" in tree.nodes
