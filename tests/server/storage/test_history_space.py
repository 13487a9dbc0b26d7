"""A history that does not fit on its disk shrinks gradually, and the server warns once."""

from contextlib import asynccontextmanager, suppress
from itertools import product
from pathlib import Path
from random import Random

import pytest
import trio
from msgspec.structs import replace

from tests.protocol.ensembles import free_space
from tests.server.storage.kit import TIME_MS, Heard, load, set_data
from tests.simulator.kit import events_of
from trioquorum.config import standalone
from trioquorum.errors import RequestFailed
from trioquorum.events import DiskIsFull, DiskNearlyFull, FilesPurged, HistoryShortened
from trioquorum.limits import Limits
from trioquorum.server.peer.upkeep import snapshot_scheduler
from trioquorum.server.peer.upkeep.snapshot_scheduler import SnapshotScheduler
from trioquorum.server.storage.log_writer import DiskSpaceMonitor
from trioquorum.server.storage.memory_disk import FREE_BYTES, MemoryDisk
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.testing.sim_disk import SimDisk
from trioquorum.wire.txn import decode_txn

VALUE_BYTES = 10_000
RESERVE_BYTES = 8 * VALUE_BYTES
CAPACITY = 300
"""The usable space of a volume, in values. A snapshot takes one value, and so does a write."""
LAYOUTS = ["one volume", "small log volume", "small snapshot volume"]
SETTINGS = [{"history_hours": 48}, {"history_bytes_max": 1 << 40}]


class Volume(MemoryDisk):
    """A disk on which other files occupy ``others`` of the ``capacity``, both in values."""

    def __init__(self, capacity):
        super().__init__()
        self.volume, self.capacity, self.others = object(), capacity, 0

    async def free_bytes(self):
        await trio.lowlevel.checkpoint()
        return max(0, 2 * RESERVE_BYTES + (self.capacity - self.others) * VALUE_BYTES - self.used_bytes())


class RarelyPolledSpace(DiskSpaceMonitor):
    intervals_s = (1800.0, 1800.0)  # Polling every second would take most of the tests' time.


class Server:
    """The storage of a server whose snapshots are one or two writes apart if it has a small snapshot volume."""

    def __init__(self, layout):
        self.small, large = Volume(CAPACITY // 3 if layout == LAYOUTS[2] else CAPACITY), Volume(1 << 20)
        self.disks = dict(zip(LAYOUTS, [(self.small,) * 2, (large, self.small), (self.small, large)], strict=True))[
            layout
        ]
        self.limits = Limits(snap_count=3 if layout == LAYOUTS[2] else 10, scrub_bytes_per_s=0)
        self.heard = Heard()

    @asynccontextmanager
    async def run(self, **settings):
        config = replace(standalone(Path("unused")), limits=self.limits, **settings)
        self.db = await load(*self.disks, heard=self.heard)
        self.space = RarelyPolledSpace(self.disks, RESERVE_BYTES, self.heard.events)
        scheduler = SnapshotScheduler(self.db, config, Random(1), self.space, self.heard.events, lambda: TIME_MS)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.db.log_writer.run)
            nursery.start_soon(scheduler.run)
            yield self
            nursery.cancel_scope.cancel()

    async def write(self):
        zxid = self.db.last_zxid + 1
        payload = set_data(zxid, "/", bytes(VALUE_BYTES), zxid)
        self.db.append([(zxid, payload)])
        self.db.apply(decode_txn(payload))
        await self.wait()

    async def wait(self):
        await self.space.measure()
        await trio.sleep(self.space.intervals_s[0] + 1)

    def measure_use(self):
        """Return the server's share of the space that other files leave on the small volume."""
        return self.small.used_bytes() / VALUE_BYTES / (self.small.capacity - self.small.others)

    async def fill(self):
        while not self.heard.of(HistoryShortened):
            await self.write()
            assert self.db.last_zxid < 2 * CAPACITY, "no warning"


@pytest.mark.daily
@pytest.mark.parametrize(("layout", "settings"), [*product(LAYOUTS, SETTINGS[:1]), (LAYOUTS[0], SETTINGS[1])], ids=str)
async def test_own_writes_displace_only_the_oldest_history(layout, settings, autojump_clock):
    async with Server(layout).run(**settings) as server:
        await server.fill()
        for _ in range(CAPACITY // 2):
            await server.write()
            assert 0.55 < server.measure_use() < 0.8
    assert len(server.heard.of(HistoryShortened)) == 1
    assert not server.heard.of(DiskNearlyFull)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("writes", [True, False], ids=["busy", "idle"])
@pytest.mark.parametrize("step", [0.02, 0.5], ids=["slowly", "suddenly"])
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_other_files_displace_only_as_much_history_as_they_need(layout, step, writes, autojump_clock):
    async with Server(layout).run(history_hours=48) as server:
        await server.fill()
        while server.small.others < server.small.capacity // 2:
            server.small.others += int(step * server.small.capacity)
            await (server.write() if writes else server.wait())
            assert server.measure_use() > 0.5
        await server.wait()
        await server.wait()
        assert server.measure_use() < 0.9
        assert not server.space.nearly_full
    assert len(server.heard.of(HistoryShortened)) == 1


@pytest.mark.slow
async def test_first_purge_of_large_writes_drops_only_a_small_part(autojump_clock, monkeypatch):
    """With the default ``snap_count``, only the size of the volume causes snapshots."""
    monkeypatch.setattr(snapshot_scheduler, "LOG_BYTES_MIN", VALUE_BYTES)
    server = Server(LAYOUTS[0])
    server.limits = Limits(scrub_bytes_per_s=0)
    async with server.run(history_hours=48):
        await server.fill()
    oldest, _ = sorted_by_zxid(server.small.files, SNAPSHOT)[0]
    assert oldest < server.db.last_zxid / 3


async def test_history_gives_way_entirely_before_writes_are_refused(autojump_clock):
    async with Server(LAYOUTS[0]).run(history_hours=48) as server:
        for _ in range(50):
            await server.write()
        server.small.others = CAPACITY - 1
        await server.wait()
        await server.wait()
        assert not server.space.nearly_full
        assert len(sorted_by_zxid(server.small.files, SNAPSHOT)) == 1
    assert len(server.heard.of(HistoryShortened)) == 1


@pytest.mark.slow
async def test_disk_that_other_files_fill_completely_keeps_much_of_its_history(autojump_clock):
    """The disk fills between two measurements, so a write fails and the server restarts."""
    settings, limits = replace(free_space.SETTINGS, history_hours=48), Limits(snap_count=10)
    async with free_space.ensemble_of_disks(peers=1, settings=settings, limits=limits) as (ensemble, disks):
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/state")
            for _ in range(150):
                await client.set("/state", bytes(free_space.RESERVE // 10))
                await trio.sleep(0.5)
            await trio.sleep(0.03)  # The measurements are aligned to tenths of a second.
            stored = ensemble.peers[1].disk.used_bytes()
            disks.leave(1, 10)
            with pytest.raises(RequestFailed):
                await client.set("/state", bytes(20_000))
            await trio.sleep(10)
            await client.set("/state", bytes(1000))
        assert events_of(ensemble, DiskIsFull)
        assert events_of(ensemble, HistoryShortened)
        assert ensemble.peers[1].disk.used_bytes() > 0.4 * stored


@pytest.mark.slow
async def test_quota_does_not_stop_the_server_again_after_a_few_writes(autojump_clock, monkeypatch):
    """A user's quota does not show in the free space, so only a failed write reveals it."""

    async def report_plenty(disk):
        await trio.lowlevel.checkpoint()
        return FREE_BYTES

    monkeypatch.setattr(SimDisk, "free_bytes", report_plenty)
    settings, limits = replace(free_space.SETTINGS, history_hours=48), Limits(snap_count=10)
    quota_bytes, value = 600_000, bytes(5000)
    async with free_space.ensemble_of_disks(peers=1, settings=settings, limits=limits) as (ensemble, disks):
        await ensemble.wait_serving()
        disks.leave(1, quota_bytes)
        for stops in range(3):
            async with ensemble.client() as client:
                await client.create(path := f"/state{stops}")
                while len(events_of(ensemble, DiskIsFull)) == stops:
                    with suppress(RequestFailed):
                        await client.set(path, value)
                    await trio.sleep(0.5)
            await trio.sleep(10)
            await ensemble.wait_serving()
            assert 0.4 * quota_bytes < ensemble.peers[1].disk.used_bytes() < 0.7 * quota_bytes
        assert len(events_of(ensemble, HistoryShortened)) == 1


@pytest.mark.slow
async def test_history_that_fits_is_kept_and_a_later_shortage_is_reported_again(autojump_clock):
    async with Server(LAYOUTS[0]).run(history_hours=48) as server:
        await server.fill()
        server.small.capacity *= 2
        purges = len(server.heard.of(FilesPurged))
        for _ in range(100):  # 50 hours
            await server.write()
        assert len(server.heard.of(FilesPurged)) == purges
        server.small.others = CAPACITY
        await server.write()
    assert len(server.heard.of(HistoryShortened)) == 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"history_bytes_max": 50 * VALUE_BYTES}], ids=["off", "small"])
async def test_purge_that_the_settings_ask_for_is_no_warning(settings, autojump_clock):
    async with Server(LAYOUTS[0]).run(**settings) as server:
        for _ in range(CAPACITY):
            await server.write()
    assert server.heard.of(FilesPurged)
    assert not server.heard.of(HistoryShortened)
