"""A learner joins at the first attempt, however long its history takes and however much is written meanwhile."""

import weakref
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.config import Settings
from trioquorum.errors import PeerProtocolError, RoleEnded
from trioquorum.events import LearnerLeft, LearnerSyncing, LearnerSyncProgress, StateChanged, SyncProgress
from trioquorum.limits import Limits
from trioquorum.server.client_port.four_letter import NOT_SERVING
from trioquorum.server.peer.learner_master import history_sender
from trioquorum.server.storage import database
from trioquorum.simulator.faulty_links import LinkFaults, MtuBlackHole
from trioquorum.testing import open_ensemble
from trioquorum.tools.monitor.findings import judge_ensemble
from trioquorum.tools.monitor.replies import Replies, parse_replies
from trioquorum.tools.monitor.targets import Target
from trioquorum.transport import Address
from trioquorum.zab import learner
from trioquorum_transports.memory import MemoryNetwork

VALUE = bytes(2000)
LINK_BYTES_PER_S = 20_000
SMALL = {"committed_log_txns_max": 10, "snapshot_chunk_bytes": 4000, "snapshots_kept": 1}


def settings(mode):
    """initLimit is 1 s, and a history of 300 kB takes 15 s."""
    return Settings(tick_time_ms=100, init_limit_ticks=10, snapshot_size_factor=-1.0 if mode == "SNAP" else 0.0)


async def fall_behind(ensemble, network, joiner, client):
    await ensemble.stop(joiner)
    for number in range(150):
        await client.create(f"/{number}", VALUE)
    for peer in ensemble.peers:
        network.bandwidth(f"peer{peer}", f"peer{joiner}", LINK_BYTES_PER_S)
    ensemble.trace.clear()


async def write_until_cancelled(client, pause_s):
    while True:
        await client.set("/0", VALUE)
        await trio.sleep(pause_s)


async def first_event(ensemble, kind, within_s=10):
    with trio.fail_after(within_s):
        while not events_of(ensemble, kind):
            await trio.sleep(1)


@pytest.fixture(autouse=True)
def _small_frames(monkeypatch):
    monkeypatch.setattr("trioquorum.server.peer.learner_master.history_sender.SYNC_FRAME_BYTES", 4000)
    monkeypatch.setattr("trioquorum_transports.memory_pipes.BUFFER_BYTES_MAX", 10_000)
    monkeypatch.setattr(learner, "BACKLOG_BYTES_MAX", 20_000)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("joiner", "masters", "mode", "limits"),
    [
        (1, (), "SNAP", {"learner_queue_bytes_max": 30_000}),
        (1, (), "SNAP", {"learner_queue_packets_max": 40}),
        (1, (), "SNAP", {"learner_queue_bytes_max": 30_000, "snap_count": 10}),
        (1, (), "DIFF", {"learner_queue_bytes_max": 30_000}),
        (4, (), "SNAP", {"learner_queue_bytes_max": 30_000}),
        (4, (2,), "SNAP", {"observer_master_bytes_max": 10_000}),
    ],
    ids=["bytes", "frames", "purges meanwhile", "DIFF", "observer", "observer master"],
)
async def test_a_slow_transfer_under_writes_succeeds_at_once(autojump_clock, joiner, masters, mode, limits):
    network = MemoryNetwork()
    options = {"settings": settings(mode), "limits": Limits(**SMALL, **limits), "observer_masters": masters}
    async with open_ensemble(network, observers=int(joiner == 4), **options) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            await fall_behind(ensemble, network, joiner, client)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write_until_cancelled, client, 0.3)
                await ensemble.start(joiner)
                await ensemble.wait_serving(within_s=60)
                nursery.cancel_scope.cancel()
        await assert_all_equal(ensemble)
        assert [it.event.mode for it in events_of(ensemble, LearnerSyncing)] == [mode]
        assert not events_of(ensemble, LearnerLeft)
        assert {it.event.stage for it in events_of(ensemble, LearnerSyncProgress)} == {mode, "backlog"}
        received = [it.event.received_bytes for it in events_of(ensemble, SyncProgress, joiner)]
        assert len(received) >= 3
        assert received == sorted(received)


@pytest.mark.daily
async def test_a_learner_that_cannot_gain_on_the_writes_is_dropped_with_the_reason(autojump_clock):
    network, limits = MemoryNetwork(), Limits(**SMALL, learner_queue_bytes_max=30_000)
    async with open_ensemble(network, settings=settings("SNAP"), limits=limits) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client, trio.open_nursery() as nursery:
            await fall_behind(ensemble, network, 1, client)
            nursery.start_soon(write_until_cancelled, client, 0.09)
            await ensemble.start(1)
            await first_event(ensemble, LearnerLeft, 300)
            nursery.cancel_scope.cancel()
        assert "cannot catch up" in events_of(ensemble, LearnerLeft)[0].event.reason


@pytest.mark.slow
async def test_a_new_leader_waits_for_the_slow_snapshot_that_its_quorum_needs(autojump_clock):
    network = MemoryNetwork()
    async with open_ensemble(network, settings=settings("SNAP"), limits=Limits(**SMALL)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            await fall_behind(ensemble, network, 1, client)
        await ensemble.stop(2)
        await ensemble.wait_until(partial(events_of, ensemble, StateChanged, 3))
        await ensemble.start(1)
        await ensemble.wait_serving(1, 3, within_s=60)
        assert [it.event.mode for it in events_of(ensemble, LearnerSyncing)] == ["SNAP"]


@asynccontextmanager
async def open_crashed_ensemble(network, faults, *, peers, znodes):
    """Open an ensemble whose peers have equal data and have all crashed. Every follower will be sent a snapshot."""
    snapshots, limits = Settings(force_snapshot_sync=True), Limits(snapshot_chunk_bytes=4000)
    async with open_ensemble(network, peers=peers, settings=snapshots, limits=limits, start=False) as ensemble:
        faults.install(ensemble)
        await ensemble.start(*ensemble.peers)
        await ensemble.wait_serving()
        async with ensemble.client(peers) as client:
            for number in range(znodes):
                await client.create(f"/{number}", VALUE)
        await assert_all_equal(ensemble)
        for peer in ensemble.peers:
            await ensemble.crash(peer)
        ensemble.trace.clear()
        yield ensemble


def expect_load_time(monkeypatch, znodes, load_s):
    monkeypatch.setattr(history_sender, "LOAD_BYTES_PER_S", znodes * len(VALUE) / load_s)


def load_slowly(monkeypatch, load_s):
    install = database.Database._install

    async def install_slowly(*args, **kwargs):
        await trio.sleep(load_s)
        return await install(*args, **kwargs)

    monkeypatch.setattr(database.Database, "_install", install_slowly)


def assert_retry_in_one_term(ensemble):
    assert [it.event.new for it in events_of(ensemble, StateChanged, 3)].count("leading") == 1
    assert [it.event.learner for it in events_of(ensemble, LearnerSyncing)].count(2) == 2


@pytest.mark.daily
@pytest.mark.parametrize("reset_at_s", [5, 18.5, 25])
async def test_a_new_leader_keeps_its_term_if_slow_snapshots_are_interrupted(autojump_clock, reset_at_s):
    network = MemoryNetwork()
    async with open_crashed_ensemble(network, LinkFaults(), peers=3, znodes=300) as ensemble:
        for follower in ("peer1", "peer2"):
            network.bandwidth("peer3", follower, LINK_BYTES_PER_S)
        await ensemble.start(3, 2, 1)
        await trio.sleep(reset_at_s)
        for follower in ("peer1", "peer2"):
            network.break_links("peer3", follower)
            await trio.sleep(1)
        await ensemble.wait_serving(within_s=60)
        assert_retry_in_one_term(ensemble)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("restart_at_s", [2, 22, 40])
async def test_a_new_leader_keeps_its_term_if_followers_restart_while_they_load(
    autojump_clock, monkeypatch, restart_at_s
):
    async with open_crashed_ensemble(MemoryNetwork(), LinkFaults(), peers=3, znodes=20) as ensemble:
        expect_load_time(monkeypatch, znodes=20, load_s=45)
        load_slowly(monkeypatch, load_s=45)
        await ensemble.start(3, 2, 1)
        await trio.sleep(restart_at_s)
        for follower in (1, 2):
            await ensemble.crash(follower)
            await ensemble.start(follower)
            await trio.sleep(1)
        await ensemble.wait_serving(within_s=60)
        assert_retry_in_one_term(ensemble)


@pytest.mark.daily
@pytest.mark.parametrize("start_gap_s", [1.5, 5])
@pytest.mark.parametrize("slow_part", ["link", "load"])
async def test_a_new_leader_keeps_its_term_if_a_stalled_snapshot_arrives_on_its_retry(
    autojump_clock, monkeypatch, start_gap_s, slow_part
):
    """With the shorter gap, the leader's timeout expires during the first tick of the retry."""
    network, faults = MemoryNetwork(), LinkFaults()
    async with open_crashed_ensemble(network, faults, peers=3, znodes=300) as ensemble:
        if slow_part == "link":
            network.bandwidth("peer3", "peer2", LINK_BYTES_PER_S)
        else:
            expect_load_time(monkeypatch, znodes=300, load_s=6)
            load_slowly(monkeypatch, load_s=15)
        with faults.apply(MtuBlackHole(1, 1500)):
            with faults.apply(MtuBlackHole(2, 1500)):
                await ensemble.start(3, 2)
                await ensemble.wait_until(partial(events_of, ensemble, LearnerSyncing))
                await trio.sleep(start_gap_s)
                await ensemble.start(1)
                await ensemble.wait_until(partial(events_of, ensemble, LearnerLeft), 30)
            await ensemble.wait_serving(2, 3, within_s=60)
        assert_retry_in_one_term(ensemble)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 5])
@pytest.mark.parametrize("start_gap_s", [0, 3])
@pytest.mark.parametrize(("znodes", "load_s"), [(1, 0.1), (20, 0.1), (20, 10)])
async def test_a_new_leader_whose_snapshots_never_arrive_is_replaced(
    autojump_clock, monkeypatch, peers, start_gap_s, znodes, load_s
):
    """Each retry begins before the leader's timeout for the last one expires. One znode fits into the link's buffer."""
    faults = LinkFaults()
    async with open_crashed_ensemble(MemoryNetwork(), faults, peers=peers, znodes=znodes) as ensemble:
        expect_load_time(monkeypatch, znodes, load_s)
        with faults.apply(MtuBlackHole(peers, 1500)):
            for peer in sorted(ensemble.peers, reverse=True):
                await ensemble.start(peer)
                await trio.sleep(start_gap_s)
            # It can win a second term. In each, a follower may join after initLimit, and then has initLimit again.
            within_s = 2 * (2 * 20 + load_s)
            assert await ensemble.wait_serving(*range(1, peers), within_s=within_s) != peers


@pytest.mark.slow
async def test_a_transfer_that_stops_making_progress_is_given_up(autojump_clock):
    network = MemoryNetwork()
    async with open_ensemble(network, settings=settings("SNAP"), limits=Limits(**SMALL)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            await fall_behind(ensemble, network, 1, client)
        await ensemble.start(1)
        await first_event(ensemble, SyncProgress)
        network.cut("peer1", "peer3")
        await first_event(ensemble, LearnerLeft, 12)
        assert "made no progress for 10 s" in events_of(ensemble, LearnerLeft)[0].event.reason


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("breaks", [False, True])
async def test_a_large_tree_is_freed_before_its_replacement_is_built(autojump_clock, monkeypatch, breaks):
    monkeypatch.setattr("trioquorum.server.storage.database.LARGE_TREE_BYTES", 0)
    network = MemoryNetwork()
    async with open_ensemble(network, settings=settings("SNAP"), limits=Limits(**SMALL)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            await client.create("/old")
            await assert_all_equal(ensemble)
            await fall_behind(ensemble, network, 1, client)
        await ensemble.start(1)
        await first_event(ensemble, SyncProgress)
        db = ensemble.peers[1].database
        old_when_parsing, real = [], db._parse
        db.tree.sessions = marker = Sessions(db.tree.sessions)
        old = weakref.ref(marker)
        del marker

        async def parse(chunks):
            old_when_parsing.append(old())
            return await real(chunks)

        monkeypatch.setattr(db, "_parse", parse)
        if breaks:
            network.break_links("peer1", "peer3")
            await trio.sleep(1)
            assert "/old" in db.tree.nodes
        await ensemble.wait_serving(within_s=60)
        assert old_when_parsing == [None]
        assert not [name for name in await ensemble.peers[1].disk.list() if "incoming" in name]
        await assert_all_equal(ensemble)


class Sessions(dict):
    """A session table that supports weak references; it lives as long as its tree."""


@pytest.mark.slow
@pytest.mark.parametrize("refusal", ["corrupt snapshot", "impossible truncation"])
async def test_a_freed_tree_is_loaded_again_if_its_replacement_is_refused(autojump_clock, monkeypatch, refusal):
    monkeypatch.setattr("trioquorum.server.storage.database.LARGE_TREE_BYTES", 0)
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/kept", b"data")
        db = ensemble.peers[1].database
        before = db.tree.digest, db.last_zxid

        async def garbage():  # noqa: ASYNC900
            yield b"\xff" * 100

        with pytest.raises((PeerProtocolError, RoleEnded)):
            await (db.replace(garbage(), 1 << 40) if refusal == "corrupt snapshot" else db.truncate(-1))
        assert (db.tree.digest, db.last_zxid, db.untouched) == (*before, False)
        assert db.tree.nodes["/kept"].data == b"data"


@pytest.mark.slow
async def test_the_tree_of_a_failed_transfer_is_freed_without_the_garbage_collector(autojump_clock, monkeypatch):
    network, trees = MemoryNetwork(), []
    async with open_ensemble(network, settings=settings("SNAP"), limits=Limits(**SMALL)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(3) as client:
            await fall_behind(ensemble, network, 1, client)
        real = database.SnapshotParser
        monkeypatch.setattr(database, "SnapshotParser", lambda tree, **how: trees.append(tree) or real(tree, **how))
        await ensemble.start(1)
        await first_event(ensemble, SyncProgress)
        assert len(trees[0].nodes) > 20
        network.break_links("peer1", "peer3")
        await trio.sleep(0.1)
        assert len(trees[0].nodes) == 0


def test_status_shows_the_progress_of_a_peer_that_is_catching_up():
    target = Target(id=1, client=Address("tcp", "127.0.0.1", 1))
    replies = Replies(srvr=NOT_SERVING, mntr=f"{NOT_SERVING}zk_sync_received_bytes\t{1500 << 20}\n")
    (status,) = judge_ensemble([parse_replies(target, replies)], None, None).peers
    assert (status.role, status.problem) == ("not serving", "is catching up: has received 1,500.0 MiB so far")
