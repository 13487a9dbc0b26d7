"""Private temporary directories, in which a Kerberos renewal collects its tickets.

A process that is killed during a renewal leaves its directory behind, with tickets that can log in as the server. The
next start removes it. Several servers and backups may run as the same user, so each directory has a lock file, and only
a directory whose lock is free counts as abandoned.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

from trioquorum.system.platforms.files import close_lock, lock_file, open_lock
from trioquorum.system.platforms.processes import user_id

SHARED_MEMORY: Final = Path("/dev/shm")
"""The preferred location, because it never reaches a disk, and because the systemd unit makes ``/tmp`` read-only."""

PREFIX: Final = "trioquorum-tickets-"


@contextmanager
def create_ticket_directory() -> Iterator[Path]:
    """Yield a new directory that only this user can read, and remove it afterwards. Blocks.

    Raises:
        OSError: the directory cannot be created, or a starting process has removed it before it was locked.
    """
    with TemporaryDirectory(prefix=PREFIX, dir=_choose_parent()) as name, _locked(Path(name)):
        yield Path(name)


def remove_abandoned_tickets() -> None:
    """Remove this user's ticket directories that no running process uses. Blocks."""
    with suppress(OSError):  # A renewal reports that there is no temporary directory.
        for directory in _choose_parent().glob(f"{PREFIX}*"):
            with suppress(OSError):  # The directory is in use, or its process has just removed it.
                if _is_own(directory):
                    with _locked(directory):
                        shutil.rmtree(directory)


def _choose_parent() -> Path:
    return SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else Path(gettempdir())


def _is_own(directory: Path) -> bool:
    """Return whether this user has created ``directory``. Every user can write to its parent, except on Windows."""
    return not directory.is_symlink() and user_id() in (None, directory.lstat().st_uid)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    fd = open_lock(directory / "lock")
    try:
        lock_file(fd)
        yield
    finally:
        close_lock(fd)
