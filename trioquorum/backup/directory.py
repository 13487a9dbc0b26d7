"""Loads a data directory as a server would, without modifying it."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.events import Event, Events
from trioquorum.limits import Limits
from trioquorum.offline.folders import Overlay, resolve_data_dir
from trioquorum.storage.database import Database
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.provenance import Origin
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.tree.data_tree import DataTree

LOAD_ATTEMPTS: Final = 3
"""Load attempts: a running server may remove a file while it is being read."""

_SLOW_FLUSH_MS: Final = 1000  # nothing is flushed


class LoadedDirectory(msgspec.Struct, kw_only=True):
    """A loaded data directory. ``events`` are those that a server would log while loading it.

    If the epoch files are missing, ``accepted`` and ``current`` are the values that a server would derive.
    ``loss`` says why the replica is incomplete, if it is (``storage/completeness.py``).
    """

    tree: DataTree
    accepted: int
    current: int
    events: list[Event]
    origin: Origin
    loss: str

    @property
    def zxid(self) -> int:
        """The zxid of the last transaction."""
        return self.tree.last_zxid


async def load_directory(data_dir: Path, log_dir: Path | None = None, *, salvage: bool = False) -> LoadedDirectory:
    """Load the newest snapshot and replay the log as ``trioquorum serve`` would, without writing anything.

    A server may be running on the directory. The result is then a consistent prefix of its history.

    A snapshot whose log is missing may hold part of a transaction, and is refused. With ``salvage`` an older snapshot
    is used if the log leads from there to the same point, and otherwise the snapshot is taken as it is.

    Raises:
        StorageError, CorruptLog, CorruptSnapshot: a server would not start from the directory, or it has no data.
    """
    for left in reversed(range(LOAD_ATTEMPTS)):
        try:
            return await _load(resolve_data_dir(data_dir), resolve_data_dir(log_dir or data_dir), salvage=salvage)
        except (CorruptLog, CorruptSnapshot):
            raise
        except StorageError:
            if not left:
                raise
    raise AssertionError("unreachable: the last attempt returns or raises")


async def _load(folder: Path, log_folder: Path, *, salvage: bool) -> LoadedDirectory:
    for each in (folder, log_folder):
        if not each.is_dir():
            raise StorageError(f"{each}: no such directory")
    emitted: list[Event] = []
    events = Events(emitted.append)
    disk = Overlay(folder)
    log_disk = disk if log_folder == folder else Overlay(log_folder)
    if not sorted_by_zxid(await disk.list(), SNAPSHOT) and not sorted_by_zxid(await log_disk.list(), LOG):
        raise StorageError(f"{folder}: no snapshot or log found; specify the data directory")
    load = partial(Database.load, disk, log_disk, Limits(), events, slow_flush_ms=_SLOW_FLUSH_MS)
    db = await load()
    loss = db.completeness.loss
    if db.last_zxid < db.snapshot_end:
        torn = f"the log ends at {db.last_zxid:#x}, but the newest snapshot needs it up to {db.snapshot_end:#x}"
        if not salvage:
            raise StorageError(f"{folder}: {torn}; add the missing log, or run `trioquorum recover` on the directory")
        await disk.remove(sorted_by_zxid(await disk.list(), SNAPSHOT)[-1][1])
        older = None
        with suppress(StorageError):
            older = await load()
        if older is not None and older.last_zxid >= max(db.last_zxid, older.snapshot_end):
            db, loss = older, torn
        else:
            db.tree.last_zxid, loss = db.snapshot_end, f"{torn}, so transactions in between may be applied in part"
    epochs = await Epochs.load(disk, db.last_zxid)
    return LoadedDirectory(
        tree=db.tree, accepted=epochs.accepted, current=epochs.current, events=emitted, origin=db.origin, loss=loss
    )
