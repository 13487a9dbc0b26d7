"""Fills the data directories of a new ensemble: ``restore`` from a backup, ``recover`` from the surviving peers.

Each directory gets one snapshot, and the epochs that go with it.

Sessions are kept, as they are part of the tree. A client that comes back with its id and password keeps its ephemerals.
A new leader gives every session its whole timeout, so the others expire, and their ephemerals are deleted by
transactions that every peer sees. To drop sessions here would change the tree without a transaction, or leave
ephemerals that are never removed.

A client of the old ensemble that has seen more than the backup holds is refused by peers that are behind it. The new
ensemble begins with an epoch above the backup's; if the old one has had leaders since, ``epoch`` says above which one
to begin.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.admin.event_file import PAST_FILE
from trioquorum.backup import archive
from trioquorum.backup.archive import Counts, Manifest, counts_of, flush, require_different
from trioquorum.backup.directory import Loaded, load_directory
from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import ConfigError, CorruptSnapshot, StorageError
from trioquorum.offline.folders import files_in
from trioquorum.offline.known_clients import CLIENTS_FILE
from trioquorum.offline.snapshots import load
from trioquorum.storage.database import move_aside
from trioquorum.storage.disk import RealDisk
from trioquorum.storage.epochs import ACCEPTED, COMMITTED, CURRENT
from trioquorum.storage.snapshot_files import SNAPSHOT, file_name
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import epoch_of
from trioquorum.zab.handshake import EPOCH_MAX
from trioquorum.zab.reconfig import parse_config

MY_ID: Final = "myid"
ALLOWED_IN_TARGET: Final = frozenset((MY_ID, PAST_FILE, CLIENTS_FILE))
"""Files that may already exist in a target data directory."""


def restore(
    backup: Path,
    data_dirs: Sequence[Path],
    log_dirs: Sequence[Path] = (),
    epoch: int = 0,
    done: Callable[[int], object] = lambda _: None,
) -> Manifest:
    """Fill the empty ``data_dirs``, one for each peer of a new ensemble; what was written is read back and compared.

    ``log_dirs`` are the directories of logs, where peers have such: they must be empty, for a log that lies there
    would be replayed. ``done`` is called with the number of bytes done.

    Raises:
        ConfigError: ``epoch`` cannot be, or a directory is named twice.
        StorageError: a directory is not empty, or there is no backup. Nothing was written.
        CorruptSnapshot: the backup is damaged, or what was written is not what is read.
        OSError: it cannot be written.
    """
    archive.require_different(data_dirs)
    for folder in (*data_dirs, *log_dirs):
        archive.require_empty(folder, ALLOWED_IN_TARGET)
    manifest, tree = archive.read(backup, done)
    current = max(manifest.epoch, epoch_of(tree.last_zxid))
    if epoch and not current <= epoch <= EPOCH_MAX:
        raise ConfigError(f"--epoch {epoch}: choose {current} to {EPOCH_MAX}")
    # The old membership does not apply; the new ensemble writes its own.
    tree.set_config(b"", 0, 0)
    for data_dir in data_dirs:
        fill(data_dir, tree, accepted=max(epoch, current), current=current)
        compare(data_dir / DATA_FOLDER / file_name(SNAPSHOT, tree.last_zxid), tree, done)
    return manifest


def fill(data_dir: Path, tree: DataTree, *, accepted: int, current: int) -> None:
    """Create a data directory with a snapshot of ``tree`` and the given epochs."""
    data_dir.mkdir(parents=True, exist_ok=True)
    with archive.put_in_place(data_dir / DATA_FOLDER) as partial:
        archive.write_snapshot(partial / file_name(SNAPSHOT, tree.last_zxid), tree)
        archive.write_durably(partial / ACCEPTED, b"%d" % accepted)
        archive.write_durably(partial / CURRENT, b"%d" % current)


def compare(file: Path, tree: DataTree, done: Callable[[int], object]) -> None:
    """Read a snapshot back and verify that it matches ``tree``.

    Raises:
        CorruptSnapshot: the digest or the sessions differ.
    """
    written = load(file, done)
    if (written.digest, written.sessions) != (tree.digest, tree.sessions):
        raise CorruptSnapshot(f"{file}: its digest is {written.digest:#x}, but {tree.digest:#x} was written")


# Recovery after the permanent loss of a majority: the survivors restart from the newest history among them.
#
# Transactions that only the lost peers had are gone. The tail of the newest log may never have been committed; it now
# is. The new ensemble starts ``EPOCHS_AHEAD`` epochs after the highest one seen here, so that a lost peer that returns
# has an older epoch.

KEPT: Final = ".before-recovery"
EPOCHS_AHEAD: Final = 100


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """Summary of one surviving peer's data. ``voters`` come from its dynamic configuration, if it has one."""

    data_dir: Path
    log_dir: Path | None
    zxid: int
    current_epoch: int
    accepted_epoch: int
    counts: Counts
    voters: tuple[int, ...] = ()


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A recovery plan: every peer gets the history of ``chosen`` and starts at ``epoch``."""

    found: tuple[Found, ...]
    empty: tuple[Path, ...]
    chosen: Found
    epoch: int


async def plan_recovery(data_dirs: Sequence[Path], log_dir: Path | None = None) -> Plan:
    """Inspect the surviving data directories without modifying them. Empty ones belong to new peers.

    ``log_dir`` is the separate log directory, if there is a single survivor that has one.

    Raises:
        ConfigError: a directory is given twice.
        StorageError, CorruptLog, CorruptSnapshot: a directory is in use or unloadable, or there is no data at all.
    """
    await trio.lowlevel.checkpoint()
    require_different(data_dirs)
    found, empty = [], []
    for data_dir in data_dirs:
        folder = data_dir / DATA_FOLDER
        if not folder.is_dir():
            empty.append(data_dir)
            continue
        with closing(RealDisk(folder)):
            try:
                loaded = await load_directory(data_dir, log_dir)
            except StorageError as error:
                raise type(error)(f"{data_dir} does not count, leave it out: {error}") from None
        found.append(_find_data(data_dir, log_dir, loaded))
    if not found:
        raise StorageError(
            f"{data_dirs[0]}: there is no {DATA_FOLDER} in it; name the data directory of a peer that is left"
        )
    chosen = max(found, key=lambda each: (each.current_epoch, each.zxid))
    epoch = min(max(each.accepted_epoch for each in found) + EPOCHS_AHEAD, EPOCH_MAX - 1)
    return Plan(found=tuple(found), empty=tuple(empty), chosen=chosen, epoch=epoch)


def _find_data(data_dir: Path, log_dir: Path | None, loaded: Loaded) -> Found:
    file = files_in(data_dir) / COMMITTED
    voters = parse_config(file.read_text()).voters if file.is_file() else ()
    return Found(
        data_dir=data_dir,
        log_dir=log_dir,
        zxid=loaded.zxid,
        current_epoch=loaded.current,
        accepted_epoch=loaded.accepted,
        counts=counts_of(loaded.tree),
        voters=tuple(sorted(voters)),
    )


async def recover(plan: Plan) -> list[Path]:
    """Execute a recovery plan, and return the paths under which the old data is kept.

    Raises:
        StorageError, CorruptSnapshot, OSError: recovery failed; the old data is intact under its old or new name.
    """
    tree = (await load_directory(plan.chosen.data_dir, plan.chosen.log_dir)).tree
    # The old membership does not apply; the new ensemble writes its own.
    tree.set_config(b"", 0, 0)
    kept = []
    for place in [place for each in plan.found for place in (each.data_dir, each.log_dir) if place is not None]:
        folder = place / DATA_FOLDER
        with closing(RealDisk(folder)):
            kept.append(move_aside(folder, KEPT))
        flush(place)
        await trio.lowlevel.checkpoint()
    for data_dir in (*(each.data_dir for each in plan.found), *plan.empty):
        fill(data_dir, tree, accepted=plan.epoch, current=plan.epoch)
        compare(data_dir / DATA_FOLDER / file_name(SNAPSHOT, tree.last_zxid), tree, lambda _: None)
    return kept
