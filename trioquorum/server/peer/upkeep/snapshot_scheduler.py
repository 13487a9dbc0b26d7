"""Takes snapshots, purges old files and scrubs the others (ZooKeeper: DatadirCleanupManager)."""

import math
import random
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.config import ServerConfig
from trioquorum.errors import DiskFailed, DiskFull, StorageError
from trioquorum.events import Events, HistoryShortened, SnapshotFailed
from trioquorum.server.peer.upkeep.file_monitor import FileMonitor
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_writer import DiskSpaceMonitor, LogActivityTimer
from trioquorum.server.storage.retention import Excess, HistoryRetention, compact, purge
from trioquorum.server.storage.snapshot_files import total_size

PURGE_INTERVAL_S: Final = 3600.0
"""Old files are purged at startup, at this interval, and after each snapshot."""
HOUR_MS: Final = 3_600_000
HISTORY_SHARE: Final = 2 / 3
"""With a history, a purge leaves the snapshots and logs at most this share of the space that they could use. The rest
takes the writes until the next purge. A fuller volume would cause ever earlier snapshots (``_is_due``).
"""
WARNING_PAUSE_HOURS_MIN: Final = 24
"""``HistoryShortened`` is repeated only after the history has fitted for this long, and for ``history_hours``."""
SNAP_COUNT: Final = 100_000
"""The default snapCount, raised to the number of znodes if that is larger. Writing or loading a znode in a snapshot
costs about as much as logging or replaying a transaction.
"""
LOG_BYTES_MIN: Final = 1 << 20
"""A small volume causes an early snapshot only after at least this much log."""
NODE_OVERHEAD_BYTES: Final = 100
SNAPSHOT_OVERHEAD_BYTES: Final = 4096
FREE_SPACE_FACTOR: Final = 4
"""On a nearly full disk, a snapshot is attempted only if this multiple of the last one's size is free."""
SCRUB_PAUSE_S_MIN: Final = 30.0
SCRUB_PAUSE_S_MAX: Final = 86400.0
SCRUB_PAUSE_FACTOR: Final = 50
"""The pause after a scrub is this multiple of its duration. Each consecutive repair doubles it."""
REPAIR_DOUBLINGS_MAX: Final = 12


class SnapshotScheduler:
    """Takes a snapshot after snapCount/2 to snapCount logged transactions, or the same fraction of snapSizeLimitInKb.

    The count spans roles and restarts. The fraction is random, so that peers do not all write snapshots at once
    (disk-format §6). On a small volume snapshots come earlier, and when space runs low fewer files are retained
    (``_reclaim``). A history that does not fit loses its oldest files first (``_find_excess``).
    """

    def __init__(
        self,
        db: Database,
        config: ServerConfig,
        rng: random.Random,
        disk_space: DiskSpaceMonitor,
        events: Events,
        wall_ms: Callable[[], int],
        files: FileMonitor | None = None,
    ) -> None:
        self._db = db
        self._files = files
        self._config = config
        self._rng = rng
        self._disk_space = disk_space
        self._events = events
        self._wall_ms = wall_ms
        self._purge_at = trio.current_time()
        self._reclaimed_at = (0, -1)  # the log position and the free space at the last attempt
        self._sealed = False
        self._retains_history = _retains_history(config)
        self._headroom_max = math.inf  # the headroom of the log's volume once a history has its full share
        self._scrub_at = trio.current_time() + SCRUB_PAUSE_S_MIN
        self._repairs = 0
        self._schedule_next(*db.replayed)

    def _schedule_next(self, logged: int = 0, logged_bytes: int = 0) -> None:
        """Choose the thresholds for the next snapshot, given the log that already follows the newest one."""
        log = self._db.log
        half = max((self._config.limits.snap_count or max(SNAP_COUNT, len(self._db.tree.nodes))) // 2, 1)
        count = half + self._rng.randrange(half)
        self._due = log.appended - logged + count
        self._bytes_before = log.appended_bytes - logged_bytes
        self._due_bytes = self._bytes_before + self._config.snapshot_log_bytes * count // (2 * half)

    def _is_due(self) -> bool:
        log, limits = self._db.log, self._config.limits
        large = self._config.snapshot_log_bytes > 0 and log.appended_bytes >= self._due_bytes
        # The retained snapshots and the logs between them must fit into the volume.
        space = self._disk_space
        # A history shrinks by whole logs, so they must be small even while the volume is still empty.
        share = min(space.headroom_of(space.log_free_bytes), self._headroom_max) // (limits.snapshots_kept + 1)
        logged = log.appended_bytes - self._bytes_before
        # On a shared volume, a snapshot that is larger than the log it replaces would only use more space.
        fills_volume = share > 0 and logged >= max(share, LOG_BYTES_MIN, self._snapshot_bytes() * space.shares_volume)
        return large or fills_volume or log.appended >= self._due

    def _snapshot_bytes(self) -> int:
        """Return an upper estimate of the size of a snapshot taken now."""
        tree = self._db.tree
        return tree.data_bytes + NODE_OVERHEAD_BYTES * (len(tree.nodes) + len(tree.sessions)) + SNAPSHOT_OVERHEAD_BYTES

    async def _has_space_for_snapshot(self) -> bool:
        if not self._disk_space.nearly_full:
            await trio.lowlevel.checkpoint()
            return True
        return FREE_SPACE_FACTOR * await self._db.newest_snapshot_bytes() <= self._disk_space.snapshot_free_bytes

    async def run(self) -> None:
        """Take snapshots, purge and scrub until cancelled. Runs while a role serves, never during TRUNC or SNAP."""
        timer = LogActivityTimer(self._db.log_writer)
        async with trio.open_nursery() as nursery:
            await trio.sleep(self._disk_space.intervals_s[0])  # Let the clients of a new role reconnect first.
            while True:
                if self._files is not None and self._files.is_due:
                    await self._files.repair()
                if self._is_due() and await self._has_space_for_snapshot():
                    if await self._take_snapshot() and self._config.purge_enabled:
                        await self._purge()
                elif self._config.purge_enabled and trio.current_time() >= self._purge_at:
                    await self._purge()
                if self._is_space_low():
                    await self._reclaim()
                if self._config.limits.scrub_bytes_per_s and trio.current_time() >= self._scrub_at:
                    self._scrub_at = math.inf
                    nursery.start_soon(self._scrub, name="scrub")
                await timer.sleep(*self._disk_space.intervals_s)

    async def _scrub(self) -> None:
        """Verify all files once, repair any damage, and schedule the next pass."""
        began, pause_s = trio.current_time(), SCRUB_PAUSE_S_MIN
        try:
            order = random.Random(self._wall_ms())  # noqa: S311  (the order of the files is no secret)
            scrub = await self._db.scrub(self._config.limits.scrub_bytes_per_s, order)
            self._repairs = min(self._repairs + 1, REPAIR_DOUBLINGS_MAX) if scrub.problems else 0
            pause_s = max(pause_s, SCRUB_PAUSE_FACTOR * (trio.current_time() - began)) * 2**self._repairs
            if scrub.problems:
                await self._db.replace_damaged(scrub.damaged)
        except StorageError as error:
            if isinstance(error, DiskFailed) and not isinstance(error, DiskFull):
                raise
            self._events.emit(SnapshotFailed(reason=f"the damaged files stay in place: {error}"))
        finally:
            self._scrub_at = trio.current_time() + min(pause_s, SCRUB_PAUSE_S_MAX)

    async def _take_snapshot(self, *, seal_log: bool = False) -> bool:
        self._schedule_next()
        try:
            await self._db.take_snapshot(seal_log=seal_log)
        except DiskFull as error:
            self._events.emit(SnapshotFailed(reason=str(error)))
            return False
        return True

    def _is_space_low(self) -> bool:
        """Return True if a volume has no headroom above the reserve, or the next snapshot would use it up."""
        space = self._disk_space
        snapshot_fits = space.headroom_of(space.snapshot_free_bytes) >= self._snapshot_bytes()
        return space.free_bytes >= 0 and not (snapshot_fits and space.headroom_bytes >= 0)

    async def _reclaim(self) -> None:
        """Free space in steps, each only if the last was not enough: drop old history, older snapshots, and the log.

        Without ``purge_enabled`` nothing is deleted; one snapshot is taken, so that `trioquorum purge` can do it.
        """
        space, db = self._disk_space, self._db
        if self._reclaimed_at == (state := (db.log.appended, space.free_bytes)):
            return
        self._reclaimed_at = state
        if self._config.purge_enabled:
            has_shortened = await self._purge_files()
            await space.measure()
            while has_shortened and self._is_space_low():  # Other files may have taken the space meanwhile.
                has_shortened = await self._purge_files()
                await space.measure()
            if self._is_space_low() and await self._should_compact():
                await self._compact()
        elif self._sealed or not space.nearly_full:
            self._sealed = space.nearly_full
            return
        fits = self._snapshot_bytes() <= space.snapshot_free_bytes
        if self._is_space_low() and fits and await self._should_compact():
            self._sealed = await self._take_snapshot(seal_log=True)
            if self._sealed and self._config.purge_enabled:
                await self._compact()

    async def _compact(self) -> None:
        await self._db.compact()
        await self._disk_space.measure()
        if self._retains_history:
            await self._report_shortened_history()

    async def _should_compact(self) -> bool:
        """Return True if keeping only one new snapshot would save much, and enough for writes to be accepted."""
        space, snapshot = self._disk_space, self._snapshot_bytes()
        saved = await self._db.stored_bytes() - snapshot
        if not space.shares_volume:
            logs, log_headroom = await self._db.log_bytes(), space.headroom_of(space.log_free_bytes)
            if log_headroom < 0 <= log_headroom + logs:
                return True
            saved -= logs
        return saved > snapshot // FREE_SPACE_FACTOR and space.headroom_of(space.snapshot_free_bytes) + saved >= 0

    async def _purge(self) -> None:
        self._purge_at = trio.current_time() + PURGE_INTERVAL_S
        await self._purge_files()

    async def _purge_files(self) -> bool:
        """Delete the files that neither recovery nor the history needs. Return whether space limited the history."""
        config, shortened, history = self._config, trio.Event(), None
        if self._retains_history:
            history = _build_retention(config, self._wall_ms(), await self._find_excess(), shortened.set)
        await self._db.purge(config.limits.snapshots_kept, history)
        if shortened.is_set():
            await self._report_shortened_history()
        return shortened.is_set()

    async def _find_excess(self) -> Excess:
        """Return by how much the snapshots and logs exceed ``HISTORY_SHARE`` of each volume's usable space.

        The usable space is what they occupy plus the headroom, less the next snapshot. It shrinks as other files grow.
        """
        space = self._disk_space
        await space.measure()
        if space.free_bytes < 0:
            return Excess()

        def exceed(stored_bytes: int, free_bytes: int) -> int:
            return stored_bytes - int(HISTORY_SHARE * (stored_bytes + space.headroom_of(free_bytes)))

        stored, snapshot_free = await self._db.stored_bytes(), space.snapshot_free_bytes - self._snapshot_bytes()
        logs = await self._db.log_bytes()
        usable = (stored if space.shares_volume else logs) + space.headroom_of(space.log_free_bytes)
        self._headroom_max = max((1 - HISTORY_SHARE) * usable, LOG_BYTES_MIN)
        if space.shares_volume:
            return Excess(total_bytes=exceed(stored, snapshot_free))
        return Excess(snapshot_bytes=exceed(stored - logs, snapshot_free), log_bytes=exceed(logs, space.log_free_bytes))

    async def _report_shortened_history(self) -> None:
        await _report_shortened_history(self._config, self._disk_space, self._events, await self._db.stored_bytes())


async def purge_full_disk(
    config: ServerConfig, disks: tuple[Disk, Disk], space: DiskSpaceMonitor, events: Events, now_ms: int
) -> None:
    """Purge old files after the disk ran full; all but the newest snapshot, if that allows the peer to restart.

    A history loses only as much as the restart needs, because the scheduler then frees the rest.
    Under a quota it loses a third at once, because the scheduler cannot see that limit.
    """
    if _retains_history(config):
        await _shorten_for_restart(config, disks, space, events, now_ms)
    else:
        await purge(*disks, config.limits.snapshots_kept, events)
        await space.measure()
    if space.free_bytes < space.restart_bytes <= space.free_bytes + await total_size(*disks):
        await compact(*disks, events)


async def _shorten_for_restart(
    config: ServerConfig, disks: tuple[Disk, Disk], space: DiskSpaceMonitor, events: Events, now_ms: int
) -> None:
    """Delete the oldest history until the peer has the space to restart, or no history is left."""
    needed, has_shortened = space.restart_bytes, False
    await space.measure()
    total = needed
    if space.free_bytes >= needed:
        # A quota may have caused the error. The scheduler cannot see one, so it would not free the rest.
        total = max(needed, int((1 - HISTORY_SHARE) * await total_size(*disks)))
    while True:
        excess = Excess(total_bytes=total)
        if not space.shares_volume:
            excess = Excess(needed - space.snapshot_free_bytes, needed - space.log_free_bytes, total)
        shortened = trio.Event()
        history = _build_retention(config, now_ms, excess, shortened.set)
        await purge(*disks, config.limits.snapshots_kept, events, history)
        await space.measure()
        has_shortened |= shortened.is_set()
        if not shortened.is_set() or space.free_bytes >= needed:
            break
    if has_shortened:
        await _report_shortened_history(config, space, events, await total_size(*disks))


async def _report_shortened_history(
    config: ServerConfig, space: DiskSpaceMonitor, events: Events, stored_bytes: int
) -> None:
    """Warn that the history is shorter than configured, unless that has been so since the last warning."""
    now, pause_s = trio.current_time(), max(config.history_hours, WARNING_PAUSE_HOURS_MIN) * HOUR_MS / 1000
    if space.history_shortened_at is None or now > space.history_shortened_at + pause_s:
        await space.measure()
        events.emit(HistoryShortened(stored_bytes=stored_bytes, free_bytes=space.free_bytes))
    space.history_shortened_at = now


def _retains_history(config: ServerConfig) -> bool:
    return bool(config.history_hours or config.history_bytes_max)


def _build_retention(
    config: ServerConfig, now_ms: int, excess: Excess, on_shortened: Callable[[], object]
) -> HistoryRetention:
    since_ms = now_ms - config.history_hours * HOUR_MS if config.history_hours else 0
    return HistoryRetention(since_ms, config.history_bytes_max, excess, on_shortened)
