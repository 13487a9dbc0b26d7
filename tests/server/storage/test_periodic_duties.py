"""Snapshots, purges and scrubs also happen on a server that restarts every hour."""

from pathlib import Path
from random import Random

import pytest
import trio
from msgspec.structs import replace

from tests.kit.launcher import free_ports, wait_until
from tests.server.storage.kit import TIME_MS, Heard, content, load, set_data
from trioquorum import cluster
from trioquorum.config import standalone
from trioquorum.events import DamageRepaired, DatabaseLoaded, SnapshotTaken
from trioquorum.limits import Limits
from trioquorum.server.peer.upkeep.snapshot_scheduler import SnapshotScheduler
from trioquorum.server.storage.log_writer import DiskSpaceMonitor
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.wire.txn import decode_txn

HOUR_S = 3600
VALUE_BYTES = 10_000


class SmallVolume(MemoryDisk):
    async def free_bytes(self):
        await trio.lowlevel.checkpoint()
        return 4 << 20


class HourlyServer:
    """The storage of a server, and its scheduler."""

    def __init__(self, disk=None, **settings):
        self.disk = disk or MemoryDisk()
        self.heard = Heard()
        self.config = replace(standalone(Path("unused")), **settings)
        self._rng = Random(1)
        self._hours = 0

    async def run_for_an_hour(self, writes):
        """Start, log ``writes`` transactions, and stop an hour later. Return the contents of the tree."""
        db = await load(self.disk, heard=self.heard)
        space = _RarelyPolledSpace((self.disk,), 0, self.heard.events)
        await space.measure()
        self._hours += 1
        now_ms = TIME_MS + self._hours * HOUR_S * 1000
        scheduler = SnapshotScheduler(db, self.config, self._rng, space, self.heard.events, lambda: now_ms)
        async with trio.open_nursery() as nursery:
            await nursery.start(db.log_writer.run)
            nursery.start_soon(scheduler.run)
            for zxid in range(db.last_zxid + 1, db.last_zxid + 1 + writes):
                payload = set_data(zxid, "/", bytes(VALUE_BYTES), zxid)
                db.append([(zxid, payload)])
                db.apply(decode_txn(payload))
            await trio.sleep(HOUR_S)
            nursery.cancel_scope.cancel()
        return content(db.tree)

    def names(self, prefix):
        return [name for _, name in sorted_by_zxid(self.disk.files, prefix)]


class _RarelyPolledSpace(DiskSpaceMonitor):
    intervals_s = (60.0, 300.0)  # Polling every second would take most of the tests' time.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disk", "snap_count", "log_bytes"),
    [(MemoryDisk, 110, 0), (MemoryDisk, None, 110 * VALUE_BYTES), (SmallVolume, None, 0)],
    ids=["transactions", "log size", "volume size"],
)
async def test_snapshots_and_purges_count_from_the_newest_snapshot(autojump_clock, disk, snap_count, log_bytes):
    """Each threshold is at 55 to 110 transactions, and the server logs 30 between two restarts."""
    limits = Limits(snap_count=snap_count, scrub_bytes_per_s=0)
    server = HourlyServer(disk(), limits=limits, snapshot_log_bytes=log_bytes)
    for _ in range(24):
        await server.run_for_an_hour(30)
    assert max(event.log_txns for event in server.heard.of(DatabaseLoaded)) < 110
    assert 24 // 4 <= len(server.heard.of(SnapshotTaken)) - 1 <= 24 // 2
    assert len(server.names(SNAPSHOT)) == 3
    assert server.disk.used_bytes() < 4 * 120 * VALUE_BYTES


async def test_restart_alone_causes_no_snapshot(autojump_clock):
    server = HourlyServer(limits=Limits(snap_count=10, scrub_bytes_per_s=0))
    for writes in (10, 0, 0, 0):
        await server.run_for_an_hour(writes)
    assert [event.zxid for event in server.heard.of(SnapshotTaken)] == [0, 10]


async def test_files_are_purged_after_a_start_without_any_write(autojump_clock):
    server = HourlyServer(limits=Limits(snap_count=2, scrub_bytes_per_s=0), purge_enabled=False)
    for _ in range(5):
        await server.run_for_an_hour(2)
    assert len(server.names(SNAPSHOT)) == 6
    server.config = replace(server.config, purge_enabled=True)
    await server.run_for_an_hour(0)
    assert len(server.names(SNAPSHOT)) == 3


@pytest.mark.parametrize("prefix", [SNAPSHOT, LOG])
@pytest.mark.parametrize("position", [0, 2, -3])
async def test_scrub_that_takes_longer_than_an_hour_repairs_every_file(autojump_clock, prefix, position):
    """A start reads only the newest snapshot and the last logs, and one pass over all files takes three hours."""
    server = HourlyServer(limits=Limits(snap_count=2, scrub_bytes_per_s=0), purge_enabled=False)
    for _ in range(6):
        tree = await server.run_for_an_hour(2)
    name = server.names(prefix)[position]
    server.disk.files[name][len(server.disk.files[name]) // 2] ^= 1
    server.config = replace(server.config, limits=Limits(scrub_bytes_per_s=server.disk.used_bytes() // (3 * HOUR_S)))
    for _ in range(24):
        assert await server.run_for_an_hour(0) == tree
        if server.heard.of(DamageRepaired):
            break
    assert name not in server.disk.files


@pytest.mark.realtime
@pytest.mark.slow
def test_cluster_takes_a_snapshot_of_the_writes_of_earlier_deployments(tmp_path):
    me = f"127.0.0.1:{free_ports(1)[0]}"
    with cluster(me, [me], tmp_path) as zk:
        for number in range(100):
            zk.create(f"/{number}")
    before = set(tmp_path.rglob("snapshot.*"))
    with cluster(me, [me], tmp_path, settings={"limits": {"snap_count": 100}}):
        wait_until("a new snapshot", lambda: set(tmp_path.rglob("snapshot.*")) - before, 30)
