"""In-process ensembles of real peers: crashes, partitions and pauses, as their clients experience them."""

import random
import time
from collections.abc import Iterator
from functools import partial

import pytest
import trio
from kazoo.client import KazooClient
from trio.testing import MockClock

from tests.simulator.kit import Writers, assert_all_equal, events_of
from trioquorum.client import WatchEvent
from trioquorum.config import Settings
from trioquorum.errors import Code, ConnectFailed, RequestFailed, TransactionFailed
from trioquorum.events import Elected, Established, Event, LearnerLeft, LearnerSyncing, StateChanged, SyncReceived
from trioquorum.limits import Limits
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.simulator.checkers.requests import count_interrupted_writes
from trioquorum.simulator.checkers.trees import contents
from trioquorum.simulator.convergence import recover_tree
from trioquorum.simulator.history import ClientHistory
from trioquorum.testing import MemoryEnsemble, ServerFailed, ZooKeeper, open_ensemble
from trioquorum.testing.peer import MemoryPeer
from trioquorum.wire.records import EventType, Op
from trioquorum.wire.txn import Txn, decode_txn
from trioquorum_transports.memory import MemoryNetwork


@pytest.fixture
def ensemble() -> Iterator[ZooKeeper]:
    with ZooKeeper(3) as started:
        yield started


@pytest.fixture
def client(ensemble: ZooKeeper) -> Iterator[KazooClient]:
    client = KazooClient(ensemble.hosts)
    client.start()
    yield client
    client.stop()
    client.close()


@pytest.mark.realtime
def test_writes_continue_after_leader_crash(ensemble: ZooKeeper, client: KazooClient) -> None:
    client.create("/a", b"1")
    leader = ensemble.leader
    ensemble.crash(leader)
    client.retry(client.set, "/a", b"2")
    assert ensemble.leader != leader
    ensemble.start(leader)
    assert ensemble.running == ensemble.peers
    assert ensemble.tree() == {"/a": b"2"}


@pytest.mark.slow
@pytest.mark.realtime
def test_partitioned_leader_is_replaced(ensemble: ZooKeeper, client: KazooClient, is_timed: bool) -> None:
    client.create("/a", b"1")
    leader = ensemble.leader
    began = time.monotonic()
    ensemble.partition([leader])
    client.retry(client.set, "/a", b"2")
    assert ensemble.leader != leader
    if is_timed:
        assert time.monotonic() - began < 10, "too slow"  # about a second on an idle machine
    ensemble.heal()
    alone = KazooClient(ensemble.address(leader))
    alone.start()
    assert alone.get("/a")[0] == b"2"
    alone.stop()
    alone.close()


@pytest.mark.realtime
def test_no_leader_without_quorum(ensemble: ZooKeeper) -> None:
    ensemble.partition([1], [2], [3])
    with pytest.raises(ServerFailed, match="there can be no leader"):
        ensemble.leader  # noqa: B018
    ensemble.heal()
    ensemble.stop(1, 2)
    with pytest.raises(ServerFailed, match="peer1 is not running, peer2 is not running, peer3"):
        ensemble.tree()
    ensemble.start(1)
    assert ensemble.leader in (1, 3)


@pytest.mark.slow
@pytest.mark.realtime
def test_paused_leader_is_replaced_and_rejoins(ensemble: ZooKeeper) -> None:
    leader = ensemble.leader
    ensemble.pause(leader)
    assert ensemble.leader != leader
    ensemble.load({"/a": b"1"})
    ensemble.resume(leader)
    ensemble.heal()  # waits until all follow one leader
    assert ensemble.tree() == {"/a": b"1"}


@pytest.mark.slow
@pytest.mark.realtime
def test_pausing_all_peers_triggers_no_election(ensemble: ZooKeeper) -> None:
    """This happens when a test holds the GIL for a long time, or a laptop sleeps."""
    terms = [server.established for server in ensemble._servers.values()]
    ensemble.pause()
    time.sleep(1.5)
    ensemble.resume()
    time.sleep(1.5)
    assert [server.established for server in ensemble._servers.values()] == terms


@pytest.mark.realtime
def test_observer_serves_and_does_not_vote() -> None:
    with ZooKeeper(1, observers=1) as zookeeper:
        assert zookeeper.leader == 1
        client = KazooClient(zookeeper.address(2))
        client.start()
        client.create("/a", b"1")
        client.stop()
        client.close()
        zookeeper.stop(2)
        assert zookeeper.tree() == {"/a": b"1"}


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("act", "message"),
    [
        (lambda it: it.stop(4), "there is no peer 4; choose from 1, 2, 3"),
        (lambda it: it.start(1), "peer1 is already running"),
        (lambda it: it.partition([1], [1, 2]), "in two groups"),
        (lambda it: it.wipe(1), "peer1 is running; stop it first"),
    ],
)
def test_invalid_arguments_are_rejected(ensemble: ZooKeeper, act: object, message: str) -> None:
    assert callable(act)
    with pytest.raises(ValueError, match=message):
        act(ensemble)
    assert ensemble.running == (1, 2, 3)


# Whole ensembles in virtual time: elections, failover, partitions, syncs, reads and watches.


TICK_S = 2.0
SYNC_LIMIT_S = 5 * TICK_S
SNAPSHOTS_ONLY = Settings(snapshot_size_factor=-1.0)
SMALL_HISTORY = Limits(committed_log_txns_max=10, snapshot_chunk_bytes=1000)


def others(ensemble: MemoryEnsemble, *these: int) -> list[int]:
    return [peer for peer in ensemble.peers if peer not in these]


@pytest.mark.slow
async def test_five_peers_survive_leader_crash(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=5) as ensemble:
        first = await ensemble.wait_serving()
        async with ensemble.client() as client:
            session = client.session
            await client.create("/a", b"1")
            await client.create("/mine", ephemeral=True)
            await ensemble.crash(first)
            second = await ensemble.wait_serving()
            assert second != first
            # Longer than the session's timeout: it lives on because its client goes on.
            await trio.sleep(30)
            data, _ = await client.get("/a")
            stat = await client.exists("/mine")
            assert data == b"1"
            assert stat is not None
            assert stat.ephemeral_owner == client.session == session
            await ensemble.start(first)
            await ensemble.wait_serving()
        tree = await assert_all_equal(ensemble)
        assert "/mine" not in tree.nodes
        assert "/a" in tree.nodes


async def test_initial_election_picks_highest_id_promptly(autojump_clock: MockClock) -> None:
    """The highest id wins one settle time after the votes arrive; a missing link would add a second."""
    async with open_ensemble(MemoryNetwork(), peers=5) as ensemble:
        assert await ensemble.wait_serving() == 5
        assert trio.current_time() < 1.0
        assert {it.event.leader for it in events_of(ensemble, Elected)} == {5}


@pytest.mark.slow
async def test_minority_steps_down_and_majority_serves(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=5) as ensemble:
        leader = await ensemble.wait_serving()
        minority = [leader, others(ensemble, leader)[0]]
        majority = others(ensemble, *minority)
        async with ensemble.client(*majority) as client:
            await client.create("/before")
            ensemble.partition(minority, majority)
            new = await ensemble.wait_serving(*majority)
            assert new in majority
            await client.create("/during")
            await ensemble.wait_until(lambda: all(not ensemble.peers[peer].established for peer in minority))
            with pytest.raises(ConnectFailed):
                async with ensemble.client(*minority, connect_timeout_ms=1000):
                    pass
            ensemble.heal()
            await ensemble.wait_serving()
            assert ensemble.leader() == new, "who comes back joins; nobody has to step down for that"
            async with ensemble.client(minority[0]) as other:
                await other.sync()
                assert sorted(await other.get_children("/")) == ["before", "during", "zookeeper"]
        await assert_all_equal(ensemble)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("way", ["both", "to the leader", "from the leader"])
async def test_leader_without_quorum_steps_down_in_time(way: str, autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        followers = others(ensemble, leader)
        async with ensemble.client(leader, session_timeout_ms=40_000) as client:
            await client.create("/kept")
            cut_at = trio.current_time()
            for peer in followers:
                if way != "from the leader":
                    network.cut_one_way(f"peer{peer}", f"peer{leader}")
                if way != "to the leader":
                    network.cut_one_way(f"peer{leader}", f"peer{peer}")
            with pytest.raises(RequestFailed) as refused:
                await client.create("/unknown")
            assert refused.value.code == Code.CONNECTIONLOSS
            await ensemble.wait_until(lambda: ensemble.peers[leader].state == "looking")
            changes = [it for it in events_of(ensemble, StateChanged, leader) if it.event.old == "leading"]
            # The last sign of life came up to half a tick before the cut. Only a tick that is later than that by more
            # than syncLimit counts, and the leader acts at its next tick at the latest.
            assert changes[-1].time_s - cut_at <= SYNC_LIMIT_S + 2 * TICK_S
            ensemble.heal()
            await ensemble.wait_serving()
            await client.sync()
            unknown = await client.exists("/unknown") is not None
            assert await client.exists("/kept") is not None
            assert "/unknown" not in ensemble.peers[leader].database.tree.nodes or unknown
        tree = await assert_all_equal(ensemble)
        assert ("/unknown" in tree.nodes) == unknown
        assert "/kept" in tree.nodes


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["TRUNC", "SNAP"])
async def test_uncommitted_write_is_discarded_on_rejoin(mode: str, autojump_clock: MockClock) -> None:
    """The old leader logged the write, and the others continued without it.

    It is truncated from the old leader's log when that rejoins. If the others have written since, their history of that
    epoch ends before the write, so the point of divergence is unknown and the old leader gets a snapshot.
    """
    async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        followers = others(ensemble, leader)
        async with ensemble.client(leader) as client, ensemble.client(*followers) as other:
            await client.create("/before")
            ensemble.partition([leader], followers)
            with pytest.raises(RequestFailed):
                await client.create("/lost")
            assert "/lost" in (await recover_tree(ensemble.peers[leader].disk)).nodes
            await ensemble.wait_serving(*followers)
            if mode == "SNAP":
                await other.create("/after")
            ensemble.heal()
            await ensemble.wait_serving()
            assert events_of(ensemble, SyncReceived, leader)[-1].event.mode == mode
        tree = await assert_all_equal(ensemble)
        assert "/before" in tree.nodes
        assert ("/after" in tree.nodes) == (mode == "SNAP")
        assert "/lost" not in tree.nodes


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("torn_bytes", [0, 1, 100, 10_000])
async def test_acknowledged_writes_survive_total_power_loss(torn_bytes: int, autojump_clock: MockClock) -> None:
    writers, history = Writers("/w"), ClientHistory()
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.002) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(observer=history.session("client")) as client, trio.open_nursery() as nursery:
            await client.create("/w")
            for task in range(50):
                nursery.start_soon(writers.write, client, str(task))
            for _ in range(3):
                goal = len(writers.acked) + 100
                await ensemble.wait_until(partial(writers.reached, goal))
                await ensemble.crash(torn_bytes=torn_bytes)
                assert ensemble.running() == ()
                await ensemble.start()
                await ensemble.wait_serving()
            writers.halted = True
        writers.check(await assert_all_equal(ensemble))
        assert len(writers.acked) >= 300
        assert count_interrupted_writes(history).total() > 0


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["learner", "leader"])
async def test_crash_during_snapshot_sync(victim: str, autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network, settings=SNAPSHOTS_ONLY, limits=SMALL_HISTORY) as ensemble:
        leader = await ensemble.wait_serving()
        behind, bystander = others(ensemble, leader)
        await ensemble.crash(behind)
        async with ensemble.client(leader, bystander) as client:
            for number in range(100):
                await client.create(f"/{number}", bytes(1000))
        network.delay(f"peer{leader}", f"peer{behind}", 0.1, jitter_s=1.0, random=random.Random(1))
        ensemble.trace.clear()
        await ensemble.start(behind)
        await ensemble.wait_until(lambda: bool(events_of(ensemble, LearnerSyncing)))
        assert events_of(ensemble, LearnerSyncing)[-1].event.mode == "SNAP"
        await trio.sleep(0.6)  # Pieces of it have arrived, others are on their way.
        down = leader if victim == "leader" else behind
        await ensemble.crash(down)
        assert events_of(ensemble, SyncReceived, behind) == []
        assert len((await recover_tree(ensemble.peers[behind].disk)).nodes) < 100, (
            "nothing of a part of a snapshot is used"
        )
        await ensemble.wait_serving()
        await ensemble.start(down)
        await ensemble.wait_serving()
        tree = await assert_all_equal(ensemble)
        assert {f"/{number}" for number in range(100)} <= set(tree.nodes)
        assert events_of(ensemble, SyncReceived, behind)[-1].event.mode == "SNAP"


async def test_follower_persists_history_before_new_leader_commits(autojump_clock: MockClock) -> None:
    """A write that only the leader had logged commits once a quorum has synchronized, and must survive any crash."""
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.05) as ensemble:
        leader = await ensemble.wait_serving()
        follower, other = others(ensemble, leader)
        async with ensemble.client(leader, session_timeout_ms=4000, request_timeout_ms=2000) as client:
            ensemble.partition([leader], [follower, other])
            with pytest.raises(RequestFailed):
                await client.create("/only-here")
            await ensemble.crash(follower, other)
        await ensemble.wait_until(lambda: ensemble.peers[leader].state == "looking")
        assert "/only-here" not in (await recover_tree(ensemble.peers[follower].disk)).nodes

        def crash_both(peer: int, event: Event) -> None:
            if isinstance(event, Established) and event.role == "leader":
                ensemble.power_off()

        ensemble.subscribe(crash_both)
        ensemble.heal()
        await ensemble.start(follower)
        await ensemble.wait_until(lambda: not ensemble.running())
        assert ensemble.safety.leaders == {1: leader, 2: leader}
        assert "/only-here" in (await recover_tree(ensemble.peers[follower].disk)).nodes


async def test_epochs_are_persisted_before_serving(autojump_clock: MockClock) -> None:
    """This applies to leaders, followers and observers, because the epochs decide the next election."""
    noted: list[tuple[int, bytes, bytes]] = []
    async with open_ensemble(MemoryNetwork(), observers=1, flush_latency_s=0.05, start=False) as ensemble:

        def look(peer: int, event: Event) -> None:
            if isinstance(event, Established):
                files = ensemble.peers[peer].disk.files
                noted.append((event.epoch, bytes(files["acceptedEpoch"]), bytes(files["currentEpoch"])))

        ensemble.subscribe(look)
        for _ in range(3):
            await ensemble.start()
            await ensemble.wait_serving()
            await ensemble.crash()
    assert sorted(noted) == [(epoch, b"%d" % epoch, b"%d" % epoch) for epoch in (1, 2, 3) for _ in range(4)]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["DIFF", "SNAP"])
async def test_learners_sync_under_write_load(mode: str, autojump_clock: MockClock) -> None:
    """Transactions that are proposed, committed or acknowledged during the synchronization arrive exactly once."""
    settings, limits = (SNAPSHOTS_ONLY, SMALL_HISTORY) if mode == "SNAP" else (Settings(), Limits())
    network = MemoryNetwork()
    writers = Writers("/w")
    async with open_ensemble(network, observers=1, settings=settings, limits=limits, flush_latency_s=0.003) as ensemble:
        leader = await ensemble.wait_serving()
        follower, _, observer = others(ensemble, leader)
        for peer in others(ensemble, leader):
            network.delay(f"peer{peer}", f"peer{leader}", 0.001, jitter_s=0.005, random=random.Random(peer))
        async with ensemble.client(leader) as client, trio.open_nursery() as nursery:
            await client.create("/w")
            for task in range(20):
                nursery.start_soon(writers.write, client, str(task), 0.005)
            for _ in range(4):
                await ensemble.crash(follower, observer)
                await ensemble.wait_until(partial(writers.reached, len(writers.acked) + 50))
                ensemble.trace.clear()
                await ensemble.start(follower, observer)
                await ensemble.wait_serving()
                for peer, role in ((follower, "following"), (observer, "observing")):
                    states = [it.event.new for it in events_of(ensemble, StateChanged, peer)]
                    assert states == ["looking", role]
                    assert [it.event.mode for it in events_of(ensemble, SyncReceived, peer)] == [mode]
                await ensemble.wait_until(partial(writers.reached, len(writers.acked) + 50))
                assert events_of(ensemble, LearnerLeft) == []
            writers.halted = True
        writers.check(await assert_all_equal(ensemble))


@pytest.mark.slow
async def test_in_memory_observers_serve_and_do_not_vote(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3, observers=2) as ensemble:
        leader = await ensemble.wait_serving()
        assert leader <= 3
        assert [ensemble.peers[peer].state for peer in (4, 5)] == ["observing", "observing"]
        async with ensemble.client(4) as client:
            await client.create("/a", b"1", ephemeral=True)
            assert (await client.get("/a"))[0] == b"1"
            await ensemble.crash(leader)
            voters = others(ensemble, leader, 4, 5)
            await ensemble.wait_serving(*ensemble.running())
            await client.set("/a", b"2")
            await assert_all_equal(ensemble)
            # One voter and two observers are more than half of five, and still no quorum.
            await ensemble.crash(voters[0])
            await ensemble.wait_until(lambda: all(not peer.established for peer in ensemble.peers.values()))
            await trio.sleep(60)
            assert ensemble.leader() is None
        assert {it.peer for it in events_of(ensemble, Established) if it.event.role == "observer"} == {4, 5}


async def test_single_peer_of_three_does_not_serve(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        await ensemble.start(2)
        await trio.sleep(60)
        assert ensemble.leader() is None
        with pytest.raises(ConnectFailed):
            async with ensemble.client(connect_timeout_ms=5000):
                pass
        await ensemble.start(1)
        assert await ensemble.wait_serving() == 2


async def test_reads_may_be_stale_until_sync(autojump_clock: MockClock) -> None:
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble:
        leader = await ensemble.wait_serving()
        slow, fast = others(ensemble, leader)
        async with ensemble.client(fast) as writer, ensemble.client(slow) as reader:
            await writer.create("/a", b"old")
            await reader.sync("/a")
            assert (await reader.get("/a"))[0] == b"old"
            network.delay(f"peer{leader}", f"peer{slow}", 1.0)
            await writer.set("/a", b"new")
            assert (await reader.get("/a"))[0] == b"old"
            asked_at = trio.current_time()
            await reader.sync("/a")
            assert trio.current_time() - asked_at == pytest.approx(2.0)
            assert (await reader.get("/a"))[0] == b"new"


async def test_sync_waits_for_earlier_proposals(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.5) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as writer, ensemble.client(others(ensemble, leader)[0]) as reader:
            await writer.create("/a", b"old")
            await reader.sync("/a")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(writer.set, "/a", b"new")
                await trio.sleep(0.1)
                assert (await reader.get("/a"))[0] == b"old"
                await reader.sync("/a")
                assert (await reader.get("/a"))[0] == b"new"


async def test_read_your_writes_on_slow_peer(autojump_clock: MockClock) -> None:
    """A session's requests are also answered in order, although reads do not go through the leader."""
    network = MemoryNetwork()
    async with open_ensemble(network) as ensemble:
        leader = await ensemble.wait_serving()
        slow, _ = others(ensemble, leader)
        network.delay(f"peer{leader}", f"peer{slow}", 0.5)
        read: dict[int, bytes | None] = {}

        async def get(turn: int) -> None:
            read[turn] = (await client.get("/a"))[0]

        async with ensemble.client(slow) as client:
            await client.create("/a", b"1")
            async with trio.open_nursery() as nursery:
                for turn in range(4):
                    nursery.start_soon(client.set, "/a", b"%d" % turn)
                    await trio.testing.wait_all_tasks_blocked()
                    nursery.start_soon(get, turn)
                    await trio.testing.wait_all_tasks_blocked()
                assert read == {}
        assert read == {0: b"0", 1: b"1", 2: b"2", 3: b"3"}


async def test_multi_is_atomic_on_all_peers(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(others(ensemble, leader)[0]) as client:
            await client.transaction().create("/a", b"1").create("/a/b", b"2").set("/a", b"3").commit()
            with pytest.raises(TransactionFailed) as failed:
                await client.transaction().create("/c").delete("/nobody").commit()
            assert (failed.value.at, failed.value.code) == (1, Code.NONODE)
        tree = await assert_all_equal(ensemble)
        assert "/c" not in tree.nodes
        assert tree.nodes["/a"].data == b"3"
        # All of it under one zxid.
        assert tree.nodes["/a"].stat[:16] == tree.nodes["/a/b"].stat[:8] * 2


async def test_watches_fire_for_writes_through_other_peer(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        here, there = others(ensemble, leader)
        notifications: list[tuple[EventType | None, str]] = []

        def tell(event: WatchEvent) -> None:
            notifications.append((event.type, event.path))

        async with ensemble.client(here) as watcher, ensemble.client(there) as writer:
            await watcher.exists("/a", watch=tell)
            await watcher.get_children("/", watch=tell)
            await writer.create("/a")
            await watcher.sync()
            assert set(notifications) == {(EventType.NODE_CREATED, "/a"), (EventType.NODE_CHILDREN_CHANGED, "/")}
            notifications.clear()
            await watcher.get("/a", watch=tell)
            await writer.set("/a", b"1")
            await writer.set("/a", b"2")
            await watcher.sync()
            assert notifications == [(EventType.NODE_DATA_CHANGED, "/a")]


async def test_watch_survives_failover_without_missing_event(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        here, there = others(ensemble, leader)
        notifications: list[tuple[EventType | None, str]] = []
        async with ensemble.client(here, there) as watcher, ensemble.client(leader) as writer:
            await writer.create("/a")
            await watcher.sync()
            await watcher.get("/a", watch=lambda event: notifications.append((event.type, event.path)))
            await ensemble.crash(here)
            await writer.set("/a", b"meanwhile")
            await watcher.sync()
            assert notifications == [(EventType.NODE_DATA_CHANGED, "/a")]


async def test_restarted_learner_catches_up_by_diff(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        leader = await ensemble.wait_serving()
        away = others(ensemble, leader)[0]
        async with ensemble.client(leader) as client:
            await client.create("/before")
            await client.sync()
            await ensemble.stop(away)
            for number in range(20):
                await client.create(f"/{number}")
        await ensemble.start(away)
        await ensemble.wait_serving()
        received = events_of(ensemble, SyncReceived, away)[-1].event
        assert (received.mode, received.proposals) == ("DIFF", 21), "twenty nodes and the end of a session"
        await assert_all_equal(ensemble)


async def test_large_replies_over_memory_link(autojump_clock: MockClock) -> None:
    """The replies of one wake-up together exceed the link's frame size."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a", bytes(900_000))
            sizes: list[int] = []

            async def get() -> None:
                sizes.append(len((await client.get("/a"))[0] or b""))

            async with trio.open_nursery() as nursery:
                for _ in range(5):
                    nursery.start_soon(get)
            assert sizes == [900_000] * 5
        await assert_all_equal(ensemble)


@pytest.mark.slow
async def test_restarted_ensemble_keeps_data(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            for number in range(50):
                await client.create(f"/{number}")
        before = contents(await assert_all_equal(ensemble))
        await ensemble.stop()
        assert [contents(await recover_tree(peer.disk))["nodes"] for peer in ensemble.peers.values()] == [
            before["nodes"]
        ] * 3
        await ensemble.start()
        await ensemble.wait_serving()
        assert contents(await assert_all_equal(ensemble))["nodes"] == before["nodes"]


@pytest.mark.parametrize("purges", [True, False])
async def test_old_snapshots_are_purged_only_if_enabled(purges: bool, autojump_clock: MockClock) -> None:
    kept = 2
    limits = Limits(snap_count=4, snapshots_kept=kept)
    async with open_ensemble(
        MemoryNetwork(), peers=1, limits=limits, settings=Settings(purge_enabled=purges)
    ) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            for number in range(30):
                await client.create(f"/{number}")
                await trio.sleep(0.5)
        await trio.sleep(2)
        snapshots = [name for name in ensemble.peers[1].disk.files if name.startswith("snapshot.")]
        assert len(snapshots) == kept if purges else len(snapshots) > kept


def logged(peer: MemoryPeer) -> list[Txn]:
    """Return the transactions in the peer's only log file."""
    (log,) = (data for name, data in peer.disk.files.items() if name.startswith("log."))
    return [decode_txn(payload) for _, payload in parse_records(bytes(log), len(HEADER), whole=True).records]


@pytest.mark.parametrize("kept", [True, False])
async def test_all_peers_log_leader_digests(autojump_clock: MockClock, kept: bool) -> None:
    """With sequential writes, every successful transaction carries the digest of the tree after it, unless disabled."""
    async with open_ensemble(MemoryNetwork(), settings=Settings(tree_digests=kept)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a", b"1")
            for number in range(20):
                await client.create("/a/n-", b"x", ephemeral=number % 2 == 0, sequence=True)
                await client.set("/a", b"%d" % number)
            with pytest.raises(RequestFailed):
                await client.create("/a")
        await trio.sleep(5)
        if kept:
            await assert_all_equal(ensemble)
        for peer in ensemble.peers.values():
            txns = logged(peer)
            assert len(txns) > 40
            failed = [txn for txn in txns if txn.header.type == Op.ERROR]
            assert len(failed) == 1
            assert all((txn.digest is not None) == (kept and txn not in failed) for txn in txns)


@pytest.mark.slow
async def test_digests_are_sparse_under_load(autojump_clock: MockClock) -> None:
    """All peers still verify the digests that are present."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a")
            async with trio.open_nursery() as nursery:
                for number in range(1000):
                    nursery.start_soon(client.create, f"/a/{number}", b"x")
        await trio.sleep(5)
        await assert_all_equal(ensemble)
        for peer in ensemble.peers.values():
            stamped = [txn for txn in logged(peer) if txn.digest is not None]
            assert 3 < len(stamped) < 200
            assert peer.database.digests.mismatches == 0
