"""Loads a data directory as a server would, without modifying it."""

from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.events import Event, Events
from trioquorum.limits import Limits
from trioquorum.offline.folders import Overlay, files_in
from trioquorum.storage.database import Database
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.tree.data_tree import DataTree

TRIES: Final = 3
"""Load attempts: a running server may remove a file while it is being read."""

_SLOW_FLUSH_MS: Final = 1000  # nothing is flushed


class Loaded(msgspec.Struct, kw_only=True):
    """A loaded data directory. ``events`` are those that a server would log while loading it.

    If the epoch files are missing, ``accepted`` and ``current`` are the values that a server would derive.
    """

    tree: DataTree
    accepted: int
    current: int
    events: list[Event]

    @property
    def zxid(self) -> int:
        """The zxid of the last transaction."""
        return self.tree.last_zxid


async def load_directory(data_dir: Path, log_dir: Path | None = None) -> Loaded:
    """Load the newest snapshot and replay the log as ``trioquorum serve`` would, without writing anything.

    A server may be running on the directory. The result is then a consistent prefix of its history.

    Raises:
        StorageError, CorruptLog, CorruptSnapshot: a server would not start from the directory, or it has no data.
    """
    for left in reversed(range(TRIES)):
        try:
            return await _load(files_in(data_dir), files_in(log_dir or data_dir))
        except (CorruptLog, CorruptSnapshot):
            raise
        except StorageError:
            if not left:
                raise
    raise AssertionError("the last try returns or raises")


async def _load(folder: Path, log_folder: Path) -> Loaded:
    for each in (folder, log_folder):
        if not each.is_dir():
            raise StorageError(f"{each}: there is no such directory")
    emitted: list[Event] = []
    events = Events(emitted.append)
    disk = Overlay(folder)
    log_disk = disk if log_folder == folder else Overlay(log_folder)
    if not sorted_by_zxid(await disk.list(), SNAPSHOT) and not sorted_by_zxid(await log_disk.list(), LOG):
        raise StorageError(f"{folder}: there is neither snapshot nor log in it; specify the data directory")
    db = await Database.load(disk, log_disk, Limits(), events, slow_flush_ms=_SLOW_FLUSH_MS)
    epochs = await Epochs.load(disk, db.last_zxid)
    await trio.lowlevel.checkpoint()
    return Loaded(tree=db.tree, accepted=epochs.accepted, current=epochs.current, events=emitted)
