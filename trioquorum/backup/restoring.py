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
from trioquorum.offline.history import CLIENTS_FILE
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
"""What may lie in a data directory that is to be filled."""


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
    # The members of the old ensemble are none of the new one's, which writes its own there.
    tree.set_config(b"", 0, 0)
    for data_dir in data_dirs:
        fill(data_dir, tree, accepted=max(epoch, current), current=current)
        compare(data_dir / DATA_FOLDER / file_name(SNAPSHOT, tree.last_zxid), tree, done)
    return manifest


def fill(data_dir: Path, tree: DataTree, *, accepted: int, current: int) -> None:
    """Let a peer begin with ``tree`` and these epochs."""
    data_dir.mkdir(parents=True, exist_ok=True)
    with archive.put_in_place(data_dir / DATA_FOLDER) as partial:
        archive.write_snapshot(partial / file_name(SNAPSHOT, tree.last_zxid), tree)
        archive.write_durably(partial / ACCEPTED, b"%d" % accepted)
        archive.write_durably(partial / CURRENT, b"%d" % current)


def compare(file: Path, tree: DataTree, done: Callable[[int], object]) -> None:
    """Read back what was written.

    Raises:
        CorruptSnapshot: it is something else.
    """
    written = load(file, done)
    if (written.digest, written.sessions) != (tree.digest, tree.sessions):
        raise CorruptSnapshot(f"{file}: its digest is {written.digest:#x}, but {tree.digest:#x} was written")


# Recovery, after a majority is lost for good: the surviving peers start over with the newest history among them.
#
# What only the lost peers had is gone. What ends the newest log here may never have been committed; from now on it is.
# The new ensemble begins ``EPOCHS_AHEAD`` epochs later than anybody here has seen: what a lost peer may have led or
# followed meanwhile is older, should it come back.

KEPT: Final = ".before-recovery"
EPOCHS_AHEAD: Final = 100


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """One peer's data. ``voters`` are those of the configuration that the ensemble gave itself, if it did."""

    data_dir: Path
    log_dir: Path | None
    zxid: int
    current_epoch: int
    accepted_epoch: int
    counts: Counts
    voters: tuple[int, ...] = ()


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What ``recover`` would do: everybody gets the history of ``chosen``, as of ``epoch``."""

    found: tuple[Found, ...]
    empty: tuple[Path, ...]
    chosen: Found
    epoch: int


async def plan_recovery(data_dirs: Sequence[Path], log_dir: Path | None = None) -> Plan:
    """Look at what is left; nothing is changed. Directories without data are those of new peers.

    ``log_dir`` is where the logs of the only one are, if elsewhere.

    Raises:
        ConfigError: a directory is named twice.
        StorageError, CorruptLog, CorruptSnapshot: a server runs there, or would not start; or there is no data at all.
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
    """Carry out the plan. The old data is kept, under the names that are returned.

    Raises:
        StorageError, CorruptSnapshot, OSError: it could not be done; the old data is whole, under one of both names.
    """
    tree = (await load_directory(plan.chosen.data_dir, plan.chosen.log_dir)).tree
    # The members of the old ensemble are none of the new one's, which writes its own there.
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
