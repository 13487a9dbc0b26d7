"""Writes a server's files again from its memory, after another program has deleted or replaced them.

``storage/needed_files.py`` notices the loss. The check has no timer: it is part of each measurement of free space, and
``SnapshotScheduler`` runs the repair. A stopping server checks once more, because its memory may be the last copy.
A crash before the repair still loses the data, and so does the deletion of the directory itself.
"""

import math
from typing import Final

import trio

from trioquorum.errors import DiskFailed, DiskFull, StorageError
from trioquorum.events import DamageFound, Events, SnapshotFailed
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.epochs import Epochs
from trioquorum.server.storage.needed_files import needs_snapshot

RETRY_S: Final = 30.0
"""The pause after a repair that has failed."""


class FileMonitor:
    """Repairs the lost files of one peer. A repair that is interrupted continues in the next role."""

    def __init__(self, db: Database, epochs: Epochs, events: Events) -> None:
        self._db = db
        self._epochs = epochs
        self._events = events
        self._lost: list[str] = []  # until they are replaced
        self._retry_at = -math.inf

    @property
    def is_due(self) -> bool:
        """True if a serving peer should call ``repair``."""
        return (bool(self._lost) or self._db.needed_files.is_check_due) and trio.current_time() >= self._retry_at

    async def repair(self) -> None:
        """Look for lost files, and replace them. The tree must be exact.

        Raises:
            DiskFailed: a write failed for another reason than a full disk; the peer stops.
        """
        try:
            if not self._lost and (lost := await self._db.find_lost_files()):
                self._lost = lost
                reason = f"another program has deleted or replaced {', '.join(lost)} while this server was running"
                self._events.emit(DamageFound(reason=reason))
            if self._lost:
                await self._replace_lost()
        except StorageError as error:
            if isinstance(error, DiskFailed) and not isinstance(error, DiskFull):
                raise
            self._retry_at = trio.current_time() + RETRY_S
            self._events.emit(SnapshotFailed(reason=f"this server's files may lack acknowledged writes: {error}"))

    async def repair_before_stop(self) -> None:
        """Repair after the last role has ended, unless this replica is still waiting for a leader's history."""
        standing = self._db.standing()
        if standing.complete and standing.trusted and not (standing.fuzzy or self._db.is_loading):
            await self.repair()
            await self._db.close_log()

    async def _replace_lost(self) -> None:
        """Write the side files first. Without them, a restart would take the new snapshot for an unknown one."""
        await self._epochs.rewrite()
        await self._db.origin.rewrite()
        await self._db.completeness.rewrite()
        if needs_snapshot(self._lost):
            await self._db.replace_lost_files(self._lost)
        self._lost = []
