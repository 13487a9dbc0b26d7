"""The log writer: group commit, with a task that waits for the disk and without one."""

import errno
import os
import random
import threading
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing
from trio.testing import MockClock, wait_all_tasks_blocked

from tests.kit.launcher import WITHIN_S
from tests.server.storage.kit import Heard, create, creates
from trioquorum.errors import DiskFailed
from trioquorum.events import DiskHasRoom, DiskIsFull, DiskNearlyFull, SlowFlush
from trioquorum.invariants import InvariantViolation, broken
from trioquorum.limits import Limits
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.log_writer import DiskSpaceMonitor, LogWriter
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.testing.sim_disk import DiskFaults, SimDisk

# ----------------------------------------------------------------------------------------------------------------------
# Group commit: batches form while a flush is in flight, and nobody is told before the flush.


class SlowDisk(MemoryDisk):
    """A slow disk that records the size of each append's flush, and can be made to fail."""

    def __init__(self) -> None:
        super().__init__(flush_latency_s=1.0)
        self.flushes: list[tuple[float, int]] = []
        self.fails = False

    async def flush(self, name: str, size: int) -> None:
        await super().flush(name, size)
        if self.fails:
            raise DiskFailed(f"{name} cannot be written: no space")
        if size:
            self.flushes.append((trio.current_time(), size))


class Bench:
    """A writer on a slow disk."""

    def __init__(self, **limits: int) -> None:
        self.disk = SlowDisk()
        self.heard = Heard()
        self.log = TxnLog(self.disk, self.heard.events)
        self.writer = LogWriter(self.log, Limits(**limits), self.heard.events, 1000)
        self.queue = self.writer.queue
        self.flushed: list[tuple[float, int]] = []
        self.queue.on_flushed = lambda zxid: self.flushed.append((trio.current_time(), zxid))

    def append(self, *zxids: int) -> None:
        for zxid, payload in creates(zxids):
            self.queue.append([(zxid, payload)])


async def test_next_batch_accumulates_during_flush(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    del autojump_clock
    bench = Bench()
    began = trio.current_time()
    await nursery.start(bench.writer.run)
    bench.append(1)
    await trio.sleep(1.5)  # the file is created, the first flush is under way
    bench.append(2, 3)
    await trio.sleep(0.2)
    bench.append(4)
    assert not bench.flushed
    assert bench.queue.last_flushed == 0
    await bench.writer.drained()
    assert [(round(at - began, 3), zxid) for at, zxid in bench.flushed] == [(2, 1), (3, 4)]
    assert len(bench.disk.flushes) == 2
    assert bench.queue.last_flushed == bench.queue.last_appended == 4
    assert bench.queue.appended == 4
    nursery.cancel_scope.cancel()


async def test_batch_size_is_bounded(nursery: trio.Nursery, autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    size = len(create(1, "/n1"))
    bench = Bench(log_batch_bytes_max=3 * size)
    bench.append(*range(1, 9))
    bench.queue.append([(9, create(9, "/n9", bytes(10 * size)))])
    await nursery.start(bench.writer.run)
    await bench.writer.drained()
    assert [zxid for _, zxid in bench.flushed] == [3, 6, 8, 9]
    nursery.cancel_scope.cancel()


async def test_wait_for_capacity_blocks_while_queue_is_full(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    del autojump_clock
    size = len(create(1, "/n1"))
    bench = Bench(log_queue_bytes_max=2 * size, log_batch_bytes_max=size)
    began = trio.current_time()
    await bench.writer.wait_for_capacity()
    bench.append(1, 2, 3, 4)
    await nursery.start(bench.writer.run)
    await bench.writer.wait_for_capacity()
    assert trio.current_time() - began == pytest.approx(3)
    assert bench.queue.last_flushed == 2
    nursery.cancel_scope.cancel()


async def test_non_increasing_zxid_is_rejected() -> None:
    bench = Bench()
    bench.append(5)
    with pytest.raises(InvariantViolation, match="the log only grows"):
        bench.append(5)


async def test_slow_flush_is_reported(nursery: trio.Nursery, autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    bench = Bench()
    await nursery.start(bench.writer.run)
    bench.append(1)
    await bench.writer.drained()
    bench.disk.flush_latency_s = 0.9
    bench.append(2)
    await bench.writer.drained()
    assert [event.duration_ms for event in bench.heard.of(SlowFlush)] == [2000]
    nursery.cancel_scope.cancel()


async def test_failed_flush_fails_writer_and_waiters(autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    bench = Bench()
    bench.disk.fails = True
    raised: list[str] = []

    async def wait() -> None:
        with pytest.raises(DiskFailed):
            await bench.writer.drained()
        raised.append("waiter")

    bench.append(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        with pytest.raises(DiskFailed, match="no space"):
            await bench.writer.run()
    assert raised == ["waiter"]
    assert not bench.flushed
    with pytest.raises(DiskFailed):
        await bench.writer.drained()


async def test_cancelled_writer_completes_in_flight_flush(autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    bench = Bench()
    async with trio.open_nursery() as nursery:
        await nursery.start(bench.writer.run)
        bench.append(1)
        await trio.sleep(1.5)
        bench.append(2)
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await bench.writer.drained()
    assert bench.queue.last_flushed == 1
    assert await TxnLog(bench.disk, bench.heard.events).recover() == 1


async def test_truncate_waits_for_queued_appends(nursery: trio.Nursery, autojump_clock: trio.testing.MockClock) -> None:
    del autojump_clock
    bench = Bench()
    await nursery.start(bench.writer.run)
    bench.append(1, 2, 3)
    await bench.writer.truncate(2)
    assert bench.queue.last_appended == bench.queue.last_flushed == 2
    bench.append(3)
    await bench.writer.drained()
    await bench.writer.roll()
    bench.append(4)
    await bench.writer.drained()
    assert bench.log.last_zxid == 4
    assert list(bench.disk.files) == ["log.1", "log.4"]
    nursery.cancel_scope.cancel()


# The watch over the room on a disk.


def disk_of(capacity_bytes: int) -> SimDisk:
    return SimDisk(random.Random(1), DiskFaults(capacity_bytes=capacity_bytes), Counter())


async def test_monitor_uses_fullest_disk_and_reports_transitions_once() -> None:
    heard = Heard()
    data, logs = disk_of(10_000), disk_of(5000)
    room = DiskSpaceMonitor((data, logs), 1000, heard.events)
    reports: list[bool] = []
    room.on_change = reports.append
    for free, nearly_full in ((5000, False), (1000, False), (999, True), (10, True), (1249, True), (1250, False)):
        logs.faults.capacity_bytes = free
        await room.measure()
        assert (room.free_bytes, room.nearly_full) == (free, nearly_full)
    assert reports == [True, False]
    assert [event.free_bytes for event in heard.of(DiskNearlyFull)] == [999]
    assert [event.free_bytes for event in heard.of(DiskHasRoom)] == [1250]


async def test_zero_reserve_is_never_nearly_full() -> None:
    heard = Heard()
    room = DiskSpaceMonitor((disk_of(0),), 0, heard.events)
    await room.measure()
    assert (room.free_bytes, room.nearly_full) == (0, False)
    assert heard.of(DiskNearlyFull) == []


@pytest.mark.realtime
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("quarantined", [(), ("data",), ("log",), ("data", "log")])
async def test_advice_on_free_space_names_only_steps_that_work(quarantined, has_snapshot, tmp_path) -> None:
    for name in ("data", "log"):
        (tmp_path / name / "quarantine").mkdir(parents=True)
    files = [tmp_path / name / "quarantine" / "log.1.1" for name in quarantined]
    files += [tmp_path / "data" / "snapshot.0"] * has_snapshot
    for file in files:
        file.write_bytes(b"x")
    heard = Heard()
    with RealDisk(tmp_path / "data") as data, RealDisk(tmp_path / "log") as log, trio.CancelScope() as scope:
        heard.events.subscribe(lambda event: isinstance(event, DiskIsFull) and scope.cancel())
        await DiskSpaceMonitor((data, log), 1 << 60, heard.events).wait_for_space("log.1 cannot be written")
    (warning,), (error,) = heard.of(DiskNearlyFull), heard.of(DiskIsFull)
    for event in (warning, error):
        assert ("trioquorum purge" in event.remedy) == has_snapshot
        assert ("delete it only" in event.remedy) == bool(quarantined)
        for name in ("data", "log"):
            assert (str(tmp_path / name / "quarantine") in event.remedy) == (name in quarantined)
    assert all(file.exists() for file in files)


async def test_wait_for_space_resumes_with_backoff(autojump_clock: MockClock) -> None:
    heard = Heard()
    disk = disk_of(0)
    room = DiskSpaceMonitor((disk,), 1000, heard.events)

    async def make_room(after_s: float, free_bytes: int) -> None:
        await trio.sleep(after_s)
        disk.faults.capacity_bytes = free_bytes

    async with trio.open_nursery() as nursery:
        nursery.start_soon(make_room, 100, 250)
        await room.wait_for_space("log.1 cannot be written")
    assert 100 <= trio.current_time() <= 102
    assert [(event.reason, event.needed_bytes) for event in heard.of(DiskIsFull)] == [("log.1 cannot be written", 250)]
    assert room.nearly_full
    waited = []
    for _ in range(8):
        began = trio.current_time()
        await room.wait_for_space("a snapshot cannot be written")
        waited.append(trio.current_time() - began)
    assert waited == [2, 4, 8, 16, 32, 60, 60, 60]
    # Much more room than there was ends the longest wait.
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(make_room, 5, 1 << 20)
        await room.wait_for_space("a snapshot cannot be written")
    assert 5 <= trio.current_time() - began <= 7
    room.reset_backoff()
    began = trio.current_time()
    await room.wait_for_space("again")
    assert trio.current_time() - began == 1


# ----------------------------------------------------------------------------------------------------------------------
# The log writer on a real disk, where batches begin and end without a task that waits for them.


class Gate:
    """A fake for the kernel's flushes, including synchronous writes; the test controls when and how each one ends."""

    def __init__(self) -> None:
        self.begun = 0
        self.error: OSError | None = None
        self._open = threading.Event()
        self._open.set()
        self._flush = os.fdatasync
        self._write = os.pwritev

    def shut(self) -> None:
        self._open.clear()

    def open(self) -> None:
        self._open.set()

    def flush(self, fd: int) -> None:
        self._pass()
        self._flush(fd)

    def write(self, fd: int, buffers: Sequence[bytes], at: int, flags: int) -> int:
        if flags and fd >= 0:  # The probe for pwritev2 passes an invalid descriptor and flushes nothing.
            self._pass()
        return self._write(fd, buffers, at, flags)

    def _pass(self) -> None:
        self.begun += 1
        assert self._open.wait(WITHIN_S), "too slow"
        if self.error is not None:
            raise self.error

    async def until_begun(self, count: int) -> None:
        with trio.fail_after(WITHIN_S):
            while self.begun < count:
                await trio.sleep(0.001)


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    made = Gate()
    monkeypatch.setattr(os, "fdatasync", made.flush)
    monkeypatch.setattr(os, "pwritev", made.write)
    yield made
    made.open()


class RealBench:
    """A log writer with one durable transaction, on a real disk that supports non-blocking appends."""

    def __init__(self, disk: RealDisk) -> None:
        self.disk = disk
        self.heard = Heard()
        self.log = TxnLog(disk, self.heard.events)
        self.writer = LogWriter(self.log, Limits(), self.heard.events, 0)
        self.queue = self.writer.queue
        self.flushed: list[int] = []
        self.queue.on_flushed = self.flushed.append

    def append(self, *zxids: int) -> None:
        self.queue.append([record for zxid in zxids for record in creates([zxid])])


@asynccontextmanager
async def writing(path: Path) -> AsyncIterator[tuple[RealBench, trio.Nursery]]:
    with RealDisk(path, preallocate_bytes=1 << 16) as disk:
        bench = RealBench(disk)
        async with trio.open_nursery() as nursery:
            await nursery.start(bench.writer.run)
            bench.append(1)
            with trio.fail_after(WITHIN_S):
                await bench.writer.drained()
            await wait_all_tasks_blocked()
            yield bench, nursery
            nursery.cancel_scope.cancel()


async def recovered(path: Path) -> int:
    with RealDisk(path) as disk:
        return await TxnLog(disk, Heard().events).recover()


@pytest.mark.realtime
async def test_nowait_flush_callback_follows_flush_and_batches_appends(tmp_path: Path, gate: Gate) -> None:
    async with writing(tmp_path) as (bench, _):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        bench.append(3)
        bench.append(4, 5)
        await trio.sleep(0.02)
        assert bench.flushed == [1]
        assert bench.queue.last_flushed == bench.log.last_zxid == 1
        gate.open()
        with trio.fail_after(WITHIN_S):
            await bench.writer.drained()
        assert bench.flushed == [1, 2, 5]
        assert gate.begun == 3
    assert await recovered(tmp_path) == 5


@pytest.mark.realtime
@pytest.mark.parametrize(("wait", "last"), [(LogWriter.drained, 3), (LogWriter.end_role, 2)])
async def test_held_batch_is_appended_at_its_deadline_unless_the_role_has_ended(tmp_path, gate, wait, last):
    async with writing(tmp_path) as (bench, _):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        bench.queue.nowait.set_flush_deadline(0.05, lambda: bench.append(3))
        with trio.move_on_after(0.2):
            await wait(bench.writer)
        await wait_all_tasks_blocked()
        gate.open()
        assert bench.queue.last_appended == last


@pytest.mark.realtime
async def test_nowait_batch_does_not_wake_writer_task(
    tmp_path: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = 0
    taken = LogWriter._append_batch

    async def counted(self: LogWriter) -> None:
        nonlocal steps
        steps += 1
        await taken(self)

    monkeypatch.setattr(LogWriter, "_append_batch", counted)
    async with writing(tmp_path) as (bench, _):
        for zxid in range(2, 20):
            bench.append(zxid)
            # The flush is on its way, though no task had a turn.
            await gate.until_begun(zxid)
            with trio.fail_after(WITHIN_S):
                await bench.writer.drained()
        assert steps == 1
    assert await recovered(tmp_path) == 19


@pytest.mark.realtime
async def test_nowait_failed_flush_stops_all_writes(tmp_path: Path, gate: Gate) -> None:
    waited: list[str] = []
    with RealDisk(tmp_path, preallocate_bytes=0) as disk:
        bench = RealBench(disk)

        async def wait() -> None:
            with pytest.raises(DiskFailed):
                await bench.writer.drained()
            waited.append("told")

        async with trio.open_nursery() as nursery:

            async def run() -> None:
                with pytest.raises(DiskFailed, match="Input/output error; this peer stops"):
                    await bench.writer.run()
                waited.append("ended")

            nursery.start_soon(run)
            await wait_all_tasks_blocked()
            bench.append(1)
            await gate.until_begun(1)
            await bench.writer.drained()
            gate.shut()
            gate.error = OSError(errno.EIO, "Input/output error")
            bench.append(2)
            await gate.until_begun(2)
            bench.append(3)
            nursery.start_soon(wait)
            await wait_all_tasks_blocked(0.01)
            size = (tmp_path / "log.1").stat().st_size
            gate.open()
        assert sorted(waited) == ["ended", "told"]
        gate.error = None
        bench.append(4)
        await wait_all_tasks_blocked(0.01)
        assert (tmp_path / "log.1").stat().st_size == size
        assert gate.begun == 2
        assert bench.flushed == [1]
        assert bench.queue.last_flushed == 1
        with pytest.raises(DiskFailed):
            await bench.writer.wait_for_capacity()


@pytest.mark.realtime
async def test_nowait_cancellation_waits_for_in_flight_flush(tmp_path: Path, gate: Gate) -> None:
    async with writing(tmp_path) as (bench, nursery):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        bench.append(3)
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await trio.sleep(0.02)
            assert bench.flushed == [1]
            gate.open()
            with trio.fail_after(WITHIN_S):
                await bench.writer.drained()
        assert bench.flushed == [1, 2]
    # What was queued behind it is not written any more.
    assert await recovered(tmp_path) == 2


@pytest.mark.realtime
async def test_nowait_roll_waits_for_in_flight_flush(tmp_path: Path, gate: Gate) -> None:
    async with writing(tmp_path) as (bench, nursery):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        bench.append(3)
        nursery.start_soon(bench.writer.roll)
        await wait_all_tasks_blocked(0.01)
        assert await bench.disk.list() == ["log.1"]
        gate.open()
        with trio.fail_after(WITHIN_S):
            await bench.writer.drained()
        bench.append(4)
        with trio.fail_after(WITHIN_S):
            await bench.writer.drained()
        assert bench.flushed == [1, 2, 3, 4]
        assert await bench.disk.list() == ["log.1", "log.3"]
        # And when nothing is under way.
        await bench.writer.roll()
        bench.append(5)
        with trio.fail_after(WITHIN_S):
            await bench.writer.drained()
        assert await bench.disk.list() == ["log.1", "log.3", "log.5"]
    assert await recovered(tmp_path) == 5


@pytest.mark.realtime
async def test_nowait_truncate_waits_for_queued_appends(tmp_path: Path, gate: Gate) -> None:
    async with writing(tmp_path) as (bench, _):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        bench.append(3, 4)
        with trio.fail_after(WITHIN_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bench.writer.truncate, 2)
                await wait_all_tasks_blocked(0.01)
                assert bench.log.last_zxid == 1
                gate.open()
            assert bench.queue.last_appended == bench.queue.last_flushed == 2
            bench.append(3)
            await bench.writer.drained()
    assert await recovered(tmp_path) == 3


@pytest.mark.realtime
async def test_cancelled_roll_does_not_block_appends(tmp_path: Path, gate: Gate) -> None:
    async with writing(tmp_path) as (bench, _):
        gate.shut()
        bench.append(2)
        await gate.until_begun(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.writer.roll)
            await wait_all_tasks_blocked(0.01)
            nursery.cancel_scope.cancel()
        gate.open()
        bench.append(3)
        with trio.fail_after(WITHIN_S):
            await bench.writer.drained()
        assert bench.flushed[-1] == 3
        assert await bench.disk.list() == ["log.1"]


@pytest.mark.realtime
async def test_flush_callback_exception_stops_writer(tmp_path: Path, gate: Gate) -> None:
    def on_flushed(zxid: int) -> None:
        raise broken("commits follow acknowledgements", zxid=zxid)

    with pytest.RaisesGroup(InvariantViolation, flatten_subgroups=True):
        async with writing(tmp_path) as (bench, _):
            bench.queue.on_flushed = on_flushed
            bench.append(2)
            await gate.until_begun(2)
            await trio.sleep(5)


async def test_memory_disk_has_no_nowait_path() -> None:
    disk = MemoryDisk()
    log = TxnLog(disk, Heard().events)
    await log.append([payload for _, payload in creates([1])])
    assert log.nowait is None


async def test_each_wait_for_an_append_ends_with_the_next_one(nursery: trio.Nursery) -> None:
    writer, woken = Bench().writer, []

    async def wait_repeatedly() -> None:
        while True:
            await writer.wait_for_append()
            woken.append(writer.queue.last_appended)

    nursery.start_soon(wait_repeatedly)
    for zxid in (1, 2):
        await wait_all_tasks_blocked()
        writer.queue.append(creates([zxid]))
    await wait_all_tasks_blocked()
    assert woken == [1, 2]
