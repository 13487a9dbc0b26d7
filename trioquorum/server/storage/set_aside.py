"""Moves a server's data aside for ``serve --resync``, so that it is fetched from the leader (quorum-protocol §21).

The epoch and membership files stay, because they record promises made to other peers. The new directory is prepared
under a temporary name (``RESYNC_SUFFIX``) and renamed once the old one has been moved.
"""

import errno
import shutil
from pathlib import Path
from typing import Final

from trioquorum.errors import StorageError
from trioquorum.server.storage.disk import RealDisk, persist
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT, MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE
from trioquorum.system.platforms.files import copy_mode, make_private_directory
from trioquorum.system.platforms.paths import exists, is_dir, is_file

RESYNC_MARKER: Final = "resync"
"""Marker file in a data directory that is waiting for the leader's data."""

ASIDE_SUFFIX: Final = ".aside"
RESYNC_SUFFIX: Final = ".resync"
RECOVERED_SUFFIX: Final = ".recovered"
"""Suffix of a directory that ``trioquorum recover`` has written in full, and is about to put in place."""

KEPT_FILES: Final = (ACCEPTED_EPOCH_FILE, CURRENT, MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE)


def set_aside(folder: Path, log_folder: Path) -> list[Path]:
    """Move the snapshot directory and a separate log directory aside, and return their new paths.

    After a crash, calling this function again or ``finish_set_aside`` completes the move.

    Raises:
        StorageError: a running server holds the lock on the data.
        OSError: a directory cannot be moved.
    """
    is_separate = folder.resolve() != log_folder.resolve()
    finish_set_aside(folder)
    folder = follow_link(folder)
    for each in {folder, log_folder}:
        if is_dir(each):
            RealDisk(each).close()  # Raises if another process holds the lock.
    fresh = folder.with_name(folder.name + RESYNC_SUFFIX)
    shutil.rmtree(fresh, ignore_errors=True)
    make_private_directory(fresh)
    if is_dir(folder):
        copy_mode(folder, fresh)
    for name in KEPT_FILES:
        if is_file(folder / name):
            copy_mode(folder / name, shutil.copyfile(folder / name, fresh / name))
    (fresh / RESYNC_MARKER).touch(0o600)
    for file in [*fresh.iterdir(), fresh, fresh.parent]:
        _flush(file)
    # Move snapshots first: logs without a snapshot are refused, but a snapshot without its log would look complete.
    moved = [move_aside(folder, ASIDE_SUFFIX)] if is_dir(folder) else []
    fresh.rename(folder)
    _flush(folder.parent)
    if is_separate and is_dir(log_folder):
        moved.append(move_logs_aside(log_folder, ASIDE_SUFFIX))
    return moved


def finish_set_aside(folder: Path) -> None:
    """Finish ``set_aside`` or a recovery that was interrupted between its two renames."""
    folder = follow_link(folder)
    fresh, recovered = folder.with_name(folder.name + RESYNC_SUFFIX), folder.with_name(folder.name + RECOVERED_SUFFIX)
    if exists(folder):
        shutil.rmtree(recovered, ignore_errors=True)  # Otherwise it would be put in place at some later time.
    elif is_dir(recovered) or is_file(fresh / RESYNC_MARKER):
        (recovered if is_dir(recovered) else fresh).rename(folder)
        _flush(folder.parent)


def follow_link(folder: Path) -> Path:
    """Return the target of ``folder`` if it is a symbolic link. Replacing the link would move data off its volume."""
    return folder.resolve() if folder.is_symlink() else folder


def move_logs_aside(log_folder: Path, mark: str) -> Path:
    """Durably move a separate log directory aside like ``move_aside``. A symbolic link to it gets a new target."""
    target = follow_link(log_folder)
    aside = move_aside(target, mark)
    if target != log_folder:
        target.mkdir(mode=aside.stat().st_mode & 0o777)
    _flush(target.parent)
    return aside


def move_aside(folder: Path, mark: str) -> Path:
    """Rename a directory to its name plus ``mark`` and the first unused number, and return the new path.

    Raises:
        StorageError: the directory is a mount point, or belongs to a container's image.
    """
    number = 1
    while exists(aside := folder.with_name(f"{folder.name}{mark}-{number}")):
        number += 1
    try:
        folder.rename(aside)
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.EXDEV):
            raise
        raise StorageError(
            f"{folder} cannot be renamed, because it is a mount point or part of a container's image; copy it into a "
            f"volume, mount that volume at {folder.parent}, and try again"
        ) from None
    return aside


def _flush(path: Path) -> None:
    try:
        persist(path)
    except OSError as error:
        raise StorageError(f"{path}: cannot be flushed: {error.strerror}") from None
