"""Detects that the path of an open data directory has come to name another directory, as it does after a restore.

The lock and the open log move with a directory, but every other file is written by name. A server that continued
would split its writes between two directories, and damage both.

A false alarm would stop a healthy server, and neither of the two available signs is proof alone. Some FUSE and network
file systems change the inode number of a directory at any time, and a cleanup job may delete the lock file. So a
directory counts as replaced only if its inode number has changed, and it no longer has the open lock file either.

The guard runs before each write by name, so a server stops within about ten seconds of its next commit. It detects
neither files that are restored into the same directory, nor a replacement on a file system without stable inodes.
"""

import os
import threading  # noqa: TID251  (the worker threads of a disk share the guard)
from pathlib import Path
from typing import Final

from trioquorum.errors import DiskFailed
from trioquorum.server.storage.async_log_file import write
from trioquorum.system.platforms.files import flush_file

PID_BYTES: Final = 32
"""The part of the lock file that holds the process id of its owner."""


class DirectoryGuard:
    """Remembers the directory that contains the file ``lock``, which the caller keeps open as ``lock_fd``.

    The open file also keeps the file system from reusing the directory's inode number.
    """

    def __init__(self, lock: Path, lock_fd: int) -> None:
        self._lock = lock
        self._lock_fd = lock_fd
        self._mutex = threading.Lock()  # Concurrent probes would overwrite each other's tokens.
        self._identity = _read_identity(lock.parent)  # None: the file system gives directories no stable identity.

    def require_unreplaced(self) -> None:
        """Raise ``DiskFailed`` if the path certainly names another directory. Blocks; any thread may call it."""
        identity = self._identity  # Another thread may clear it until this one has the mutex.
        if identity is None or _read_identity(self._lock.parent) in (None, identity):
            return
        with self._mutex:
            try:
                if self._identity is None or self._probe_lock_file():
                    self._identity = None
                    return
            except OSError:
                return  # The identity is unknown, and the caller's own write reports a broken disk.
        raise DiskFailed(
            f"{self._lock.parent} was replaced while this server ran, so its latest writes are in the former "
            "directory; this peer stops, to leave the new one intact. Move the former one back to keep those writes"
        )

    def _probe_lock_file(self) -> bool:
        """Return True if a random token that is written to the open lock file can be read through its path."""
        content = (b"%d" % os.getpid()).ljust(PID_BYTES) + os.urandom(16).hex().encode()
        write(self._lock_fd, content, 0)
        flush_file(self._lock_fd)
        try:
            return self._lock.read_bytes() == content
        except FileNotFoundError:
            return False


def _read_identity(directory: Path) -> tuple[int, int] | None:
    """Return the device and the inode number of ``directory``, or None if it cannot be examined."""
    try:
        status = directory.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
