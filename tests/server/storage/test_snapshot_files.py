"""Snapshot files over time: when a snapshot is due, and which files may be purged."""

from collections import Counter
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from tests.server.storage.kit import LOGS, Heard, content, create, creates, directory_with_snapshots, load
from trioquorum.config import ServerConfig, standalone
from trioquorum.events import FilesPurged, SnapshotFailed, SnapshotTaken
from trioquorum.limits import Limits
from trioquorum.server.peer.upkeep import snapshot_scheduler
from trioquorum.server.peer.upkeep.snapshot_scheduler import SnapshotScheduler
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.log_writer import DiskSpaceMonitor
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.retention import HistoryRetention, purge
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.wire.txn import decode_txn

# ----------------------------------------------------------------------------------------------------------------------
# When a snapshot is due.


def config(*, snap_count: int | None, log_bytes: int) -> ServerConfig:
    given = standalone(Path("unused"))
    return ServerConfig(
        my_id=given.my_id,
        peers=given.peers,
        client_addresses=given.client_addresses,
        data_dir=given.data_dir,
        data_log_dir=given.data_log_dir,
        limits=Limits(snap_count=snap_count),
        snapshot_log_bytes=log_bytes,
    )


@pytest.mark.parametrize(
    ("snap_count", "log_bytes", "taken"),
    [(100_000, 10_000, True), (100_000, 0, False), (100_000, 1 << 30, False), (10, 0, True)],
)
async def test_snapshot_is_triggered_by_txn_count_or_log_size(
    autojump_clock: trio.testing.MockClock, snap_count: int, log_bytes: int, taken: bool
) -> None:
    del autojump_clock
    heard = Heard()
    disk = MemoryDisk()
    db = await load(disk, heard=heard)
    before = len(heard.of(SnapshotTaken))
    room = DiskSpaceMonitor((disk,), 0, heard.events)
    keeper = SnapshotScheduler(
        db, config(snap_count=snap_count, log_bytes=log_bytes), Random(1), room, heard.events, lambda: 0
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        nursery.start_soon(keeper.run)
        for zxid in range(1, 12):
            payload = create(zxid, f"/n{zxid}", bytes(1000))
            db.append([(zxid, payload)])
            db.apply(decode_txn(payload))
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert len(heard.of(SnapshotTaken)) - before == taken


@pytest.mark.parametrize(("snap_count", "taken"), [(None, 5), (20, 13)])
async def test_snapshot_interval_scales_with_tree_size(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, snap_count: int | None, taken: int
) -> None:
    del autojump_clock
    monkeypatch.setattr(snapshot_scheduler, "SNAP_COUNT", 20)
    heard = Heard()
    disk = MemoryDisk()
    db = await load(disk, heard=heard)
    room = DiskSpaceMonitor((disk,), 0, heard.events)
    before = len(heard.of(SnapshotTaken))
    keeper = SnapshotScheduler(db, config(snap_count=snap_count, log_bytes=0), Random(1), room, heard.events, lambda: 0)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        nursery.start_soon(keeper.run)
        for zxid, payload in creates(range(1, 200)):
            db.append([(zxid, payload)])
            db.apply(decode_txn(payload))
            await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert len(heard.of(SnapshotTaken)) - before == taken


async def test_log_volume_smaller_than_the_tree_is_kept_free(autojump_clock) -> None:
    heard, data = Heard(), MemoryDisk()
    logs = SimDisk(Random(1), DiskFaults(capacity_bytes=200_000), Counter())
    data.volume, logs.volume = 1, 2
    db = await load(data, logs, heard=heard)
    space = DiskSpaceMonitor((data, logs), 50_000, heard.events)
    scheduler = SnapshotScheduler(db, config(snap_count=None, log_bytes=0), Random(1), space, heard.events, lambda: 0)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        nursery.start_soon(space.watch, db.log_writer)
        nursery.start_soon(scheduler.run)
        for zxid in range(1, 60):
            payload = create(zxid, f"/n{zxid}", bytes(10_000))
            db.append([(zxid, payload)])
            db.apply(decode_txn(payload))
            await trio.sleep(0.3)
            assert not space.nearly_full
        nursery.cancel_scope.cancel()
    assert content((await load(data, logs)).tree) == content(db.tree)


@pytest.mark.parametrize("nearly_full", [False, True])
async def test_snapshot_is_deferred_without_free_space(
    autojump_clock: trio.testing.MockClock, nearly_full: bool
) -> None:
    """Whether the shortage is known in advance or not, no partial file remains, logging continues, and a
    retry follows.
    """
    del autojump_clock
    heard = Heard()
    disk = SimDisk(Random(1), DiskFaults(), Counter())
    db = await load(disk, heard=heard)
    room = DiskSpaceMonitor((disk,), 100_000, heard.events)
    keeper = SnapshotScheduler(db, config(snap_count=10, log_bytes=0), Random(1), room, heard.events, lambda: 0)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)

        async def write(first: int, last: int) -> None:
            for zxid, payload in creates(range(first, last)):
                db.append([(zxid, payload)])
                db.apply(decode_txn(payload))
            await db.log_writer.drained()

        await write(1, 12)
        before = len(heard.of(SnapshotTaken))
        disk.faults.capacity_bytes = disk.used_bytes() + 60
        if nearly_full:
            await room.measure()
        nursery.start_soon(keeper.run)
        await trio.sleep(5)
        assert len(heard.of(SnapshotTaken)) == before
        assert len(heard.of(SnapshotFailed)) == (0 if nearly_full else 1)
        assert await disk.list() == sorted(name for name in disk.files if not name.startswith("tmp."))
        disk.faults.capacity_bytes = 1 << 30
        await room.measure()
        await write(12, 24)
        await trio.sleep(2)
        assert len(heard.of(SnapshotTaken)) == before + 1
        nursery.cancel_scope.cancel()


# ----------------------------------------------------------------------------------------------------------------------
# What may be removed, and what recovery still needs (disk-format §6).


@pytest.mark.parametrize(
    ("snapshots", "keep", "left"),
    [
        ((0, 3, 6, 8), 3, "log.1 log.6 log.7 log.d snapshot.3 snapshot.6 snapshot.8"),
        ((0, 3, 6, 8), 2, "log.6 log.7 log.d snapshot.6 snapshot.8"),
        ((0, 3, 6, 8), 1, "log.7 log.d snapshot.8"),
        ((0, 5, 14), 1, "log.d snapshot.e"),
        ((0, 5, 14), 2, "log.1 log.6 log.7 log.d snapshot.5 snapshot.e"),
        ((0,), 3, "log.1 log.6 log.7 log.d snapshot.0"),
        ((), 3, "log.1 log.6 log.7 log.d"),
    ],
)
async def test_purge(snapshots: tuple[int, ...], keep: int, left: str) -> None:
    disk = directory_with_snapshots(*snapshots)
    before = set(disk.files)
    heard = Heard()
    await purge(disk, disk, keep, heard.events)
    assert " ".join(sorted(disk.files)) == left
    gone = {file for event in heard.of(FilesPurged) for file in event.files}
    assert gone == before - set(disk.files)
    if snapshots:
        db = await load(disk)
        assert content(db.tree) == content((await load(directory_with_snapshots(0))).tree)


@pytest.mark.parametrize("damaged", [b"", b"ZKSN" + bytes(100), b"XXXX" + bytes(100) + b"\0\0\0\1/"])
async def test_corrupt_snapshots_do_not_count_toward_retention(damaged: bytes) -> None:
    disk = directory_with_snapshots(3, 6)
    disk.files["snapshot.8"] = bytearray(damaged)
    disk.files["snapshot.9"] = bytearray(damaged)
    await purge(disk, disk, 1, Heard().events)
    assert "snapshot.6" in disk.files
    assert "snapshot.3" not in disk.files
    assert (await load(disk)).last_zxid == 14


async def test_purge_with_separate_log_dir() -> None:
    both = directory_with_snapshots(0, 6, 8)
    snapshots = MemoryDisk({name: bytes(data) for name, data in both.files.items() if name.startswith("snap")})
    logs = MemoryDisk({name: bytes(data) for name, data in both.files.items() if name.startswith("log")})
    db = await load(snapshots, logs, limits=Limits())
    await db.purge(1)
    assert list(snapshots.files) == ["snapshot.8"]
    assert list(logs.files) == ["log.7", "log.d"]


HOUR_MS = 3_600_000


def aged(*snapshots: int) -> MemoryDisk:
    """Like ``directory_with_snapshots``, with transactions one hour apart, the first at hour 1."""
    disk = directory_with_snapshots(*snapshots)
    for start, (first, last) in LOGS.items():
        payloads = []
        for _, payload in creates(range(first, last + 1)):
            txn = decode_txn(payload)
            txn.header.time_ms = txn.header.zxid * HOUR_MS
            payloads.append(txn.encode())
        disk.files[f"log.{start:x}"] = bytearray(HEADER + encode_records(payloads))
    return disk


@pytest.mark.parametrize(
    ("since_h", "bytes_max", "left"),
    [
        (13, 0, "log.7 log.d snapshot.c"),  # what came after the snapshot of 12 was made at hour 13
        (12, 0, "log.6 log.7 log.d snapshot.6 snapshot.c"),
        (7, 0, "log.6 log.7 log.d snapshot.6 snapshot.c"),
        (6, 0, "log.1 log.6 log.7 log.d snapshot.5 snapshot.6 snapshot.c"),
        (0, 0, "log.1 log.6 log.7 log.d snapshot.0 snapshot.5 snapshot.6 snapshot.c"),
        (0, 1, "log.7 log.d snapshot.c"),
        (0, 1700, "log.6 log.7 log.d snapshot.6 snapshot.c"),
    ],
)
async def test_purge_honors_history_retention(since_h: int, bytes_max: int, left: str) -> None:
    disk = aged(0, 5, 6, 12)
    await purge(disk, disk, 1, Heard().events, HistoryRetention(since_h * HOUR_MS, bytes_max))
    assert " ".join(sorted(disk.files)) == left
    await purge(disk, disk, 1, Heard().events)
    assert " ".join(sorted(disk.files)) == "log.7 log.d snapshot.c"
