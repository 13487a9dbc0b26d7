"""As a disk fills up, writes are refused before it is full, reads and sessions continue, and writes resume later."""

from contextlib import AsyncExitStack, suppress

import msgspec
import pytest
import trio
from trio.testing import MockClock

from tests.protocol.ensembles.free_space import RESERVE, SETTINGS, Disks, ensemble_of_disks
from tests.simulator.kit import assert_all_equal, events_of
from trioquorum.client import Client
from trioquorum.config import Settings
from trioquorum.errors import Code, RequestFailed
from trioquorum.events import (
    DataUntrusted,
    DiskHasRoom,
    DiskIsFull,
    DiskNearlyFull,
    Events,
    FilesPurged,
    PeerStarted,
    SnapshotTaken,
    VotersLackRoom,
)
from trioquorum.limits import Limits
from trioquorum.server.storage.retention import compact
from trioquorum.testing import MemoryEnsemble


async def assert_refused(client: Client) -> None:
    """Every kind of write except a delete fails with SYSTEMERROR."""
    several = client.transaction()
    several.create("/refused/a")
    several.set("/kept", b"2")
    for write in (
        client.create("/refused"),
        client.create("/refused", ephemeral=True),
        client.set("/kept", b"2"),
        several.commit(),
    ):
        with pytest.raises(RequestFailed) as failure:
            await write
        assert failure.value.code is Code.SYSTEMERROR


async def full_at(ensemble: MemoryEnsemble, disks: Disks, peer: int) -> None:
    """Reduce the free space of ``peer`` below the reserve, and wait until the peer reports that."""
    disks.leave(peer, RESERVE - 1)
    await ensemble.wait_until(lambda: bool(events_of(ensemble, DiskNearlyFull, peer)))


@pytest.mark.parametrize("observers", [0, 1])
async def test_writes_are_rejected_while_leader_disk_is_nearly_full(autojump_clock: MockClock, observers: int) -> None:
    async with ensemble_of_disks(observers=observers) as (ensemble, disks), AsyncExitStack() as stack:
        leader = await ensemble.wait_serving()
        clients = {peer: await stack.enter_async_context(ensemble.client(peer)) for peer in ensemble.peers}
        await clients[leader].create("/kept", b"1")
        await full_at(ensemble, disks, leader % 3 + 1)  # Otherwise the leader would hand over.
        await full_at(ensemble, disks, leader)
        # Before they hear of it the others forward their clients' writes, which fail as well.
        with pytest.raises(RequestFailed, match="SYSTEMERROR"):
            await clients[next(peer for peer in clients if peer != leader)].set("/kept", b"2")
        await trio.sleep(3)
        zxid = ensemble.peers[leader].database.last_zxid
        for client in clients.values():
            await assert_refused(client)
            await client.sync("/")
            assert (await client.get("/kept"))[0] == b"1"
        assert ensemble.peers[leader].database.last_zxid == zxid
        # A little more than the reserve is not enough: it would be used up in a moment.
        disks.leave(leader, RESERVE + RESERVE // 5)
        await trio.sleep(5)
        await assert_refused(clients[leader])
        disks.leave(leader, 2 * RESERVE)
        await ensemble.wait_until(lambda: bool(events_of(ensemble, DiskHasRoom, leader)))
        await trio.sleep(3)
        for peer, client in clients.items():
            await client.create(f"/again-{peer}")
        assert len(events_of(ensemble, DiskNearlyFull, leader)) == len(events_of(ensemble, DiskHasRoom)) == 1
        tree = await assert_all_equal(ensemble)
        assert {"/kept", *(f"/again-{peer}" for peer in clients)} <= set(tree.nodes)


async def test_sessions_open_and_close_while_leader_disk_is_nearly_full(autojump_clock: MockClock) -> None:
    async with ensemble_of_disks() as (ensemble, disks):
        leader = await ensemble.wait_serving()
        async with ensemble.client() as watcher:
            async with ensemble.client() as client:
                await client.create("/mine", ephemeral=True)
                await full_at(ensemble, disks, leader % 3 + 1)  # Otherwise the leader would hand over.
                await full_at(ensemble, disks, leader)
                await trio.sleep(3)
                for peer in ensemble.peers:
                    async with ensemble.client(peer) as late:
                        assert await late.exists("/mine")
                assert await watcher.exists("/mine")
            await watcher.sync("/")
            assert not await watcher.exists("/mine")


async def test_new_leader_with_nearly_full_disk_rejects_writes(autojump_clock: MockClock) -> None:
    async with ensemble_of_disks() as (ensemble, disks):
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/kept", b"1")
            for peer in ensemble.peers:
                if peer != leader:
                    disks.leave(peer, RESERVE // 2)
            await trio.sleep(2)
            await ensemble.stop(leader)
            await ensemble.wait_serving()
            await trio.sleep(3)
            await assert_refused(client)
            await ensemble.start(leader)
            for peer in ensemble.peers:
                disks.clear(peer)
            await ensemble.wait_serving(1, 2, 3)
            await trio.sleep(5)
            await client.create("/again")
        await assert_all_equal(ensemble)


async def test_writes_require_quorum_with_free_space(autojump_clock: MockClock) -> None:
    async with ensemble_of_disks() as (ensemble, disks):
        leader = await ensemble.wait_serving()
        one, other = (peer for peer in ensemble.peers if peer != leader)
        async with ensemble.client(leader) as client:
            await client.create("/kept", b"1")
            await full_at(ensemble, disks, one)
            await trio.sleep(3)
            await client.create("/two-have-room")
            await full_at(ensemble, disks, other)
            await ensemble.wait_until(lambda: bool(events_of(ensemble, VotersLackRoom, leader)))
            await assert_refused(client)
            disks.clear(one)
            await ensemble.wait_until(lambda: len(events_of(ensemble, VotersLackRoom, leader)) == 2)
            await client.create("/two-have-room-again")
        reports = [(it.event.peers, it.event.refuses_writes) for it in events_of(ensemble, VotersLackRoom)]
        assert reports == [((one, other), True), ((), False)]
        assert not events_of(ensemble, DiskIsFull)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_peer_with_full_disk_rejoins_when_space_is_freed(role: str, autojump_clock: MockClock) -> None:
    async with ensemble_of_disks(settings=Settings(disk_reserve_bytes=0)) as (ensemble, disks):
        leader = await ensemble.wait_serving()
        victim = leader if role == "leader" else next(peer for peer in ensemble.peers if peer != leader)
        async with ensemble.client(*(peer for peer in ensemble.peers if peer != victim)) as client:
            await client.create("/kept", b"1")
            disks.leave(victim, 300)
            for number in range(10):
                with suppress(RequestFailed):  # the client's peer may lose its leader
                    await client.create(f"/n-{number}", b"x" * 100)
            await ensemble.wait_until(lambda: bool(events_of(ensemble, DiskIsFull, victim)))
            assert disks.counts["disk full"] >= 1
            assert ensemble.peers[victim].state == "starting"
            # It waits: however long nobody makes room, it does not come back and fail again, again and again.
            await trio.sleep(300)
            starts = len(events_of(ensemble, PeerStarted, victim))
            assert starts <= 8
            others = [peer for peer in ensemble.peers if peer != victim]
            await ensemble.wait_serving(*others)
            await client.create("/without")
            disks.clear(victim)
            await ensemble.wait_serving(1, 2, 3)
        tree = await assert_all_equal(ensemble)
        assert {"/kept", "/without"} <= set(tree.nodes)
        assert ensemble.peers[victim].running


async def test_standalone_server_recovers_when_space_is_freed(autojump_clock: MockClock) -> None:
    async with ensemble_of_disks(peers=1) as (ensemble, disks):
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/kept")
            disks.leave(1, 10)
            with pytest.raises(RequestFailed):
                await client.create("/does-not-fit", b"x" * 1000)
            await ensemble.wait_until(lambda: bool(events_of(ensemble, DiskIsFull)))
            disks.leave(1, RESERVE // 2)  # enough to serve, but not to write
            await ensemble.wait_serving()
            assert await client.exists("/kept")
            await assert_refused(client)
            disks.clear(1)
            await trio.sleep(3)
            await client.create("/again")


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("tree_share", [0.01, 0.2])
async def test_log_never_fills_small_volume(autojump_clock, peers, tree_share):
    """Three times the volume is written to one znode, next to a tree of some size, and no write is refused."""
    volume, value = 20 * RESERVE, bytes(RESERVE // 5)
    async with ensemble_of_disks(peers=peers) as (ensemble, disks):
        await ensemble.wait_serving()
        for peer in ensemble.peers:
            disks.leave(peer, volume)
        async with ensemble.client() as client:
            for number in range(int(tree_share * volume / len(value))):
                await client.create(f"/n{number}", value)
            await client.create("/state")
            for _ in range(300):
                await client.set("/state", value)
                await trio.sleep(0.1)
        assert not events_of(ensemble, DiskNearlyFull)
        await ensemble.crash()
        await ensemble.start()
        await ensemble.wait_serving()
        assert (await assert_all_equal(ensemble)).nodes["/state"].data == value
        assert not events_of(ensemble, DataUntrusted)


@pytest.mark.slow
async def test_small_volume_keeps_its_older_snapshots(autojump_clock):
    """Snapshots come early enough for the regular purge: the disk does not run full, and nothing is compacted."""
    async with ensemble_of_disks(peers=1) as (ensemble, disks):
        await ensemble.wait_serving()
        disks.leave(1, 8 << 20)
        async with ensemble.client() as client:
            await client.create("/state")
            for _ in range(100):
                await client.set("/state", bytes(128 << 10))
                await trio.sleep(0.2)
        assert {it.event.low_space for it in events_of(ensemble, FilesPurged)} == {False}
        assert sum(name.startswith("snapshot.") for name in ensemble.peers[1].disk.files) >= Limits().snapshots_kept


async def test_disk_that_ran_full_is_freed_by_a_purge(autojump_clock):
    """The disk fills between two measurements, so a write fails before any is refused."""
    async with ensemble_of_disks(peers=1) as (ensemble, disks):
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/state", bytes(2 * RESERVE))
            await client.set("/state", b"")
            await ensemble.peers[1].database.take_snapshot()
            await client.set("/state", b"kept")
            disks.leave(1, 10)
            await client.create("/fits-after-the-purge", bytes(1000))
            assert len(events_of(ensemble, PeerStarted)) == 2
        assert ensemble.peers[1].database.tree.nodes["/state"].data == b"kept"


@pytest.mark.slow
@pytest.mark.parametrize("purges", [True, False])
async def test_nearly_full_disk_is_freed_by_a_snapshot(autojump_clock, purges):
    """The server frees the space itself or, if it must not delete files, an operator's purge does."""
    settings = msgspec.structs.replace(SETTINGS, purge_enabled=purges)
    async with ensemble_of_disks(peers=1, settings=settings) as (ensemble, disks):
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/state")
            for _ in range(100):
                await client.set("/state", bytes(RESERVE // 50))
            taken = len(events_of(ensemble, SnapshotTaken))
            await full_at(ensemble, disks, 1)
            await trio.sleep(20)
            assert len(events_of(ensemble, SnapshotTaken)) == taken + 1
            if not purges:
                assert not events_of(ensemble, FilesPurged)
                await compact(ensemble.peers[1].disk, ensemble.peers[1].disk, Events())
                await trio.sleep(3)
            await client.set("/state", b"again")
        await ensemble.crash()
        await ensemble.start()
        await ensemble.wait_serving()
        assert ensemble.peers[1].database.tree.nodes["/state"].data == b"again"


async def test_deletes_are_accepted_on_nearly_full_disk(autojump_clock):
    async with ensemble_of_disks() as (ensemble, disks):
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader % 3 + 1) as client:
            await client.create("/kept")
            for number in range(20):
                await client.create(f"/n{number}", bytes(RESERVE // 10))
            await full_at(ensemble, disks, leader % 3 + 1)  # Otherwise the leader would hand over.
            await full_at(ensemble, disks, leader)
            await trio.sleep(5)
            await assert_refused(client)
            await client.delete("/n0")
            several = client.transaction()
            for number in range(1, 20):
                several.delete(f"/n{number}")
            await several.commit()
            await trio.sleep(5)
            await client.create("/again")
