"""The task that writes the transaction log (quorum-protocol §17; ZooKeeper: SyncRequestProcessor).

``storage/log_queue.py`` has the queue and explains group commit. ``LogWriter`` is its only consumer: ``run`` appends
one batch per flush. If the file supports non-blocking appends, ``run`` delegates to ``NowaitWriter`` and only holds the
file lock; ``roll`` and ``truncate`` take the file back while they need it.

``peer/run.py`` starts the task once. It outlives all roles: the end of a role must not cancel a flush in flight, and
the next role starts once the log is ``drained``. After a failed write nothing more is written, and the peer stops.

``DiskSpaceMonitor`` tracks free space. Writes are refused before the disk is full, because freeing space takes a
snapshot, which needs space itself.
"""

import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio

from trioquorum.errors import DiskFailed, StorageError
from trioquorum.events import DiskHasRoom, DiskIsFull, DiskNearlyFull, Events
from trioquorum.limits import Limits
from trioquorum.server.storage.async_log_file import NowaitFile
from trioquorum.server.storage.disk import QUARANTINE, RealDisk
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_queue import LogQueue, NowaitWriter
from trioquorum.server.storage.needed_files import NeededFiles
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.system.polling.poller import polled_wakeup, run
from trioquorum.system.polling.timers import aligned_deadline, sleep_aligned

CLOSE_LIMIT_S: Final = 10

POLL_S: Final = 0.5
"""Interval between checks for a hung flush."""


class LogWriter:
    """Drains ``queue`` into the transaction log, and lets other tasks wait for it. Outlives roles."""

    def __init__(
        self,
        log: TxnLog,
        limits: Limits,
        events: Events,
        slow_flush_ms: int,
        clock: Callable[[], float] = trio.current_time,
    ) -> None:
        """Flushes slower than ``slow_flush_ms`` are reported; 0 disables this."""
        self._idle = trio.lowlevel.ParkingLot()
        self._changed = trio.lowlevel.ParkingLot()
        self._appended = trio.lowlevel.ParkingLot()
        self.queue = LogQueue(
            log.last_zxid, limits, events, slow_flush_ms, clock, self._idle.unpark, self._changed.unpark_all
        )
        self._log = log
        self._ended = False
        self._failure: DiskFailed | None = None
        self._file_lock = trio.Lock()
        self._lock_requests = 0  # tasks that hold or await the lock to roll or truncate the log

    async def watch(self) -> None:
        """Report a slow flush while it lasts, until cancelled."""
        timer = LogActivityTimer(self)
        while True:
            await timer.sleep(POLL_S)
            self.queue.report_slow_flush()

    async def wait_for_append(self) -> None:
        """Wait until the next transaction is queued."""
        self.queue.on_next_append = self._appended.unpark_all
        await self._appended.park()

    async def wait_for_capacity(self) -> None:
        """Wait until at most ``log_queue_bytes_max`` is queued. Provides backpressure for unbounded producers.

        Raises:
            DiskFailed: the log failed.
        """
        await self._wait_until(lambda: self.queue.has_capacity)

    async def drained(self) -> None:
        """Wait until everything that is queued now is durable, or ``run`` was cancelled and nothing more will be.

        Raises:
            DiskFailed: the log failed.
        """
        target = self.queue.last_appended
        await self._wait_until(lambda: self.queue.last_flushed >= target)

    async def end_role(self) -> None:
        """Like ``drained``, for a role whose tasks have ended: the batch that it was holding back is never appended."""
        if self.queue.nowait is not None:
            self.queue.nowait.cancel_flush_deadline()
        await self.drained()

    async def _wait_until(self, reached: Callable[[], bool]) -> None:
        while not reached() and not self._ended:
            self.queue.awaited = True
            await self._changed.park()
        if self._failure is not None:
            raise type(self._failure)(f"the log accepts no more writes: {self._failure}")
        await trio.lowlevel.checkpoint()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Append queued transactions in batches until cancelled.

        Raises:
            DiskFailed: a write or flush failed; the peer stops.
        """
        task_status.started()
        try:
            while True:
                if not len(self.queue):
                    await self._idle.park()
                # ``acquire`` costs an event loop iteration even if the lock is free.
                if self._file_lock.locked():
                    await self._file_lock.acquire()
                else:
                    await trio.lowlevel.checkpoint_if_cancelled()
                    self._file_lock.acquire_nowait()
                try:
                    await self._append_batch()
                    file = self._log.nowait
                    if file is not None and not self._lock_requests:
                        await self._append_nowait(file)
                finally:
                    self._file_lock.release()
        except DiskFailed as failure:
            self._failure = failure
            raise
        finally:
            self._ended = True
            self.queue.writer_ended()
            self._changed.unpark_all()
            with trio.move_on_after(CLOSE_LIMIT_S, shield=True):
                await self._log.aclose()

    async def _append_batch(self) -> None:
        await self._log.append(self.queue.next_batch())
        self.queue.written()

    async def _append_nowait(self, file: NowaitFile) -> None:
        """Write batches from poll callbacks, until another task needs to roll or truncate the log."""
        with polled_wakeup(file.wakeup) as polled:
            nowait = NowaitWriter(self.queue, self._log, file, polled)
            try:
                nowait.start()
                await run(polled)
            finally:
                nowait.stop()
                if nowait.in_flight:
                    # A caller that is cancelled meanwhile still learns whether the data is durable.
                    with trio.CancelScope(shield=True):
                        await file.wakeup.wait()
                    nowait.finish()

    @asynccontextmanager
    async def _appends_suspended(self) -> AsyncIterator[None]:
        """Suspend appends for the duration of the block."""
        self._lock_requests += 1
        if self.queue.nowait is not None:
            self.queue.nowait.request_stop()
        try:
            async with self._file_lock:
                yield
        finally:
            self._lock_requests -= 1

    async def roll(self, *, create_next: bool = False) -> None:
        """Start a new log file at the next append, or now with ``create_next``. Called for every snapshot."""
        if isinstance(self._log.disk, RealDisk):
            await self._log.disk.flush_log()  # Otherwise appends would wait while the closing file is flushed.
        async with self._appends_suspended():
            await self._log.roll()
            if create_next:
                await self._log.create_next()

    async def truncate(self, zxid: int) -> None:
        """Drain the queue, then durably remove every record after ``zxid``.

        Raises:
            CorruptLog, DiskFailed: the truncation failed; the peer stops.
        """
        await self.drained()
        async with self._appends_suspended():
            await self._log.truncate(zxid)
        self.queue.last_appended = self.queue.last_flushed = self._log.last_zxid


class LogActivityTimer:
    """Paces one periodic task that has little or nothing to do while the log is idle."""

    def __init__(self, writer: LogWriter) -> None:
        self._writer = writer
        self._seen = -1

    async def sleep(self, busy_s: float, idle_s: float = math.inf) -> None:
        """Sleep for up to ``busy_s``. If the log has been idle, sleep until the next append, for up to ``idle_s``."""
        queue = self._writer.queue
        if queue.appended == self._seen and not queue.waiting_bytes:
            with trio.move_on_at(aligned_deadline(idle_s)):
                await self._writer.wait_for_append()
        else:
            self._seen = queue.appended
            await sleep_aligned(busy_s)


# Disk space

SPACE_POLL_S: Final = 1.0
IDLE_SPACE_POLL_S: Final = 5.0
FAST_SPACE_POLL_S: Final = 0.1
FAST_POLL_BYTES: Final = 1 << 30
"""With less headroom than this, a busy log could use up the reserve within ``SPACE_POLL_S``."""
HYSTERESIS_DIVISOR: Final = 4
"""Hysteresis: writes resume once the reserve plus 1/RELIEF of it is free. A peer whose disk was full needs 1/RELIEF of
the reserve to restart.
"""

WAIT_S_MAX: Final = 60.0
LARGE_DATA_BYTES: Final = 1 << 20
"""Free space that justifies an immediate retry on a disk that had none."""


def _ignore(nearly_full: bool) -> None:
    del nearly_full


class DiskSpaceMonitor:
    """Tracks the free space of ``disks``: that of the snapshots, then that of the log.

    ``free_bytes`` is the minimum, and ``nearly_full`` is set while it is below the reserve (0: never).
    The current role sets ``on_change``, which is called when ``nearly_full`` changes.
    """

    def __init__(self, disks: Sequence[Disk], reserve_bytes: int, events: Events) -> None:
        self.on_change: Callable[[bool], None] = _ignore
        self.nearly_full = False
        self.free_bytes = -1
        self.snapshot_free_bytes = self.log_free_bytes = -1
        self.history_shortened_at: float | None = None
        """When a lack of space last shortened the history. It is kept here to survive a restart after a full disk."""
        self._disks = list(dict.fromkeys(disks))
        self.shares_volume = len({getattr(disk, "volume", None) for disk in disks}) == 1
        self._reserve_bytes = reserve_bytes
        self._events = events
        self._backoff_s = SPACE_POLL_S

    @property
    def headroom_bytes(self) -> int:
        """The free space above the level at which writes resume; negative below it."""
        return self.headroom_of(self.free_bytes)

    def headroom_of(self, free_bytes: int) -> int:
        """Return ``headroom_bytes`` for one volume with ``free_bytes``."""
        return free_bytes - self._reserve_bytes - self._reserve_bytes // HYSTERESIS_DIVISOR

    @property
    def restart_bytes(self) -> int:
        """The free space that a peer needs to restart after its disk was full."""
        return max(self._reserve_bytes // HYSTERESIS_DIVISOR, 1)

    @property
    def intervals_s(self) -> tuple[float, float]:
        """The time until free space should be checked again, with a busy log and with an idle one."""
        if self.nearly_full:
            return SPACE_POLL_S, SPACE_POLL_S
        if self.headroom_bytes < FAST_POLL_BYTES:
            return FAST_SPACE_POLL_S, SPACE_POLL_S
        return SPACE_POLL_S, IDLE_SPACE_POLL_S

    def detach(self) -> None:
        """Remove the role's callback."""
        self.on_change = _ignore

    async def watch(self, writer: LogWriter, needed: NeededFiles | None = None) -> None:
        """Measure free space and examine the ``needed`` files until cancelled; less often while ``writer`` is idle."""
        timer = LogActivityTimer(writer)
        while True:
            await timer.sleep(*self.intervals_s)
            await self.measure(needed)

    async def measure(self, needed: NeededFiles | None = None) -> None:
        """Measure free space and update ``nearly_full``. Also note whether any of the ``needed`` files seems lost."""
        await trio.lowlevel.checkpoint()
        try:
            surveys = [await disk.survey(needed.expected_in(disk) if needed else ()) for disk in self._disks]
        except StorageError:
            return  # The next write will fail with the cause; keep the last state until then.
        if needed is not None and any(survey.lost for survey in surveys):
            needed.is_suspected = True
        free = [survey.free_bytes for survey in surveys]
        is_newly_low = min(free) < self._reserve_bytes and not self.nearly_full
        remedy = await self._advise("delete znodes, or enlarge the volume") if is_newly_low else ""
        self.free_bytes = min(free)
        self.snapshot_free_bytes, self.log_free_bytes = (min(free),) * 2 if self.shares_volume else (free[0], free[-1])
        reserve = self._reserve_bytes
        enough = reserve + reserve // HYSTERESIS_DIVISOR if self.nearly_full else reserve
        if (self.free_bytes < enough) != self.nearly_full:
            self.nearly_full = not self.nearly_full
            if self.nearly_full:
                self._events.emit(DiskNearlyFull(free_bytes=self.free_bytes, reserve_bytes=reserve, remedy=remedy))
            else:
                self._events.emit(DiskHasRoom(free_bytes=self.free_bytes))
            self.on_change(self.nearly_full)

    async def wait_for_space(self, reason: str) -> None:
        """Wait for free space after a write failed for ``reason``.

        The space needed is unknown, so repeated failures back off exponentially; the wait ends early once free space
        has grown substantially.
        """
        needed = self.restart_bytes
        await self.measure()
        remedy = await self._advise("free other space, or enlarge the volume; the server then restarts by itself")
        self._events.emit(DiskIsFull(reason=reason, remedy=remedy, free_bytes=self.free_bytes, needed_bytes=needed))
        much = max(2 * self.free_bytes, LARGE_DATA_BYTES)
        try_again_at = trio.current_time() + self._backoff_s
        self._backoff_s = min(2 * self._backoff_s, WAIT_S_MAX)
        while True:
            await trio.sleep(SPACE_POLL_S)
            await self.measure()
            if self.free_bytes >= needed and (self.free_bytes >= much or trio.current_time() >= try_again_at):
                break
        if not self.nearly_full:
            self._events.emit(DiskHasRoom(free_bytes=self.free_bytes))

    async def _advise(self, other_steps: str) -> str:
        """Return the remedy for a lack of space: ``other_steps``, and the steps that these directories allow."""
        remedy = f"run `trioquorum purge DATA_DIR`, {other_steps}"
        disks = [disk for disk in self._disks if isinstance(disk, RealDisk)]
        with suppress(StorageError):
            if disks and not sorted_by_zxid(await disks[0].list(), SNAPSHOT):
                remedy = other_steps
            if paths := [str(disk.path / QUARANTINE) for disk in disks if await disk.has_quarantined_files()]:
                remedy += (
                    f". You can also move the quarantine ({', '.join(paths)}) to another volume at any time. It may "
                    "hold the only copy of some writes, so delete it only if the ensemble is serving and lacks no data"
                )
        return remedy

    def reset_backoff(self) -> None:
        """Reset the backoff, once the peer is serving again."""
        self._backoff_s = SPACE_POLL_S
