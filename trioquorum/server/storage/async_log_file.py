"""The open log file, shared by the event loop, which starts and finishes writes, and the thread that flushes them.

A flush blocks, so it needs a thread. ``trio.to_thread`` would cost a task switch and a wake-up of Trio for each batch.
Here the thread signals a descriptor instead, which the loop polls together with the sockets.

``storage/log_queue.py`` drives it. A file is either idle or has one write in flight:

- ``start_write``, on the loop, queues the file for the thread;
- ``flush``, on the thread, reserves space, writes, flushes, and makes ``done`` readable;
- ``finish_write``, on the loop, advances ``size`` or raises the failure.

They need no lock, as they take turns. After a failed flush the file never accepts another write: the kernel may have
dropped the pages and forgotten the error, so a retry could succeed without the data. Only a lack of space that was
found before any flush is ``DiskFull``, from which a peer recovers.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Final

from trioquorum.errors import DiskFailed, DiskFull
from trioquorum.server.storage.system import SYSTEM, System
from trioquorum.system.platforms.files import describe_write_error
from trioquorum.system.platforms.processes import shell_quote, user_id

PREALLOCATE_MARGIN_BYTES: Final = 4096

NO_SPACE_ERRNOS: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
_NO_PREALLOCATION: Final = NO_SPACE_ERRNOS | {errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


class NowaitFile:
    """An append-only file whose flushes complete without a task waiting for them.

    The descriptor ``done`` becomes readable when the flush begun by ``start_write`` completes, until ``finish_write``.
    ``size`` is the number of durable bytes. ``submit`` passes the file to the log thread. See ``RealDisk``
    for the other arguments.
    """

    def __init__(
        self,
        path: Path,
        fd: int,
        at: int,
        submit: "Callable[[NowaitFile], None]",
        *,
        force_sync: bool,
        flushing_write: int,
        preallocate_bytes: int,
        keep_free_bytes: int,
        system: System = SYSTEM,
    ) -> None:
        """``flushing_write`` is the ``pwritev`` flag for a synchronous write; 0 if unsupported or not wanted."""
        self.size = at
        self.wakeup = system.new_wakeup()
        self.done = self.wakeup.fd
        self._path = path
        self._fd = fd
        self._submit = submit
        self._system = system
        self._force_sync = force_sync
        self._flushing_write = flushing_write
        self._preallocate = preallocate_bytes
        self._keep_free_bytes = keep_free_bytes
        self._reserved = at
        self._data = b""
        self._make: Callable[[], bytes] | None = None
        self._flushed = True
        self._failure = failure(path, OSError(errno.EIO, "the log thread ended"), out_of_space=False)

    @property
    def in_flight(self) -> bytes:
        """The data of the write in flight, encoded on demand."""
        if self._make is not None:
            self._data, self._make = self._make(), None
        return self._data

    def start_write(self, data: bytes, make: Callable[[], bytes] | None = None) -> None:
        """Start a write and flush. Call ``finish_write`` before starting the next one.

        If given, ``make`` produces the data on the log thread, so that large batches do not block the event loop.

        Raises:
            DiskFailed: an earlier write or flush failed.
        """
        if not self._flushed:
            # After a failed flush the kernel may have dropped the pages and cleared the error, so never retry.
            raise DiskFailed(f"{self._path} failed earlier and accepts no more writes")
        self._flushed = False
        self._data, self._make = data, make
        self._submit(self)

    def finish_write(self) -> None:
        """Complete the write in flight, once ``done`` is readable.

        Raises:
            DiskFailed: the write or flush failed; the file accepts no more writes.
        """
        self.wakeup.clear()
        if not self._flushed:
            raise self._failure
        self.size += len(self._data)
        self._data = b""

    def flush(self) -> None:
        """Append the pending data and make it durable. Runs on the log thread."""
        flush_asked = False
        try:
            data = self.in_flight
            end = self.size + len(data)
            self._reserve(end)
            # A synchronous write saves one system call and one GIL release, but its error may come from the flush. It
            # is used only within preallocated space, so ENOSPC from it never means that the disk was left untouched.
            flush_asked = self._flushing_write != 0 and end <= self._reserved
            write(self._fd, data, self.size, self._flushing_write if flush_asked else 0, self._system)
            if self._force_sync and not flush_asked:
                flush_asked = True
                self._system.flush(self._fd)
            self._flushed = True
        except OSError as error:
            self._failure = failure(self._path, error, out_of_space=not flush_asked and error.errno in NO_SPACE_ERRNOS)
        finally:
            self.wakeup.set()

    def _reserve(self, end: int) -> None:
        if self._preallocate <= 0 or end + PREALLOCATE_MARGIN_BYTES <= self._reserved:
            return
        reserved = self._reserved
        while reserved < end + PREALLOCATE_MARGIN_BYTES:
            reserved += self._preallocate
        if self._system.free_bytes(self._path.parent) - (reserved - self._reserved) < self._keep_free_bytes:
            self._preallocate = 0
            return
        try:
            self._system.reserve(self._fd, self.size, reserved - self.size)
            self._reserved = reserved
        except OSError as error:
            if error.errno not in _NO_PREALLOCATION:
                raise
            # The disk is full or cannot preallocate: from now on each flush also updates the file's length.
            self._preallocate = 0
            if error.errno in NO_SPACE_ERRNOS:
                # Release any partial allocation; other files need the space more.
                self._system.truncate(self._fd, max(self._reserved, self.size))

    def close(self) -> None:
        """Release unused preallocated space and close the file. Idempotent."""
        fd, self._fd = self._fd, -1
        if fd < 0:
            return
        try:
            if self._flushed and self._reserved > self.size:
                self._system.truncate(fd, self.size)
        finally:
            self._system.close(fd)
            self.wakeup.close()


def write(fd: int, data: bytes, at: int, flags: int = 0, system: System = SYSTEM) -> None:
    """Write all of ``data`` at offset ``at``."""
    while data:
        written = system.write(fd, data, at, flags)
        if written == len(data):
            break
        data = data[written:]
        at += written


def failure(path: Path, error: OSError, *, out_of_space: bool) -> DiskFailed:
    """Build the exception for a failed write to ``path``. ``out_of_space``: space ran out before any flush."""
    if out_of_space:
        return DiskFull(f"{path} cannot be written: {describe_write_error(path, error)}")
    remedy = "repair the disk"
    if error.errno in (errno.EMFILE, errno.ENFILE):
        remedy = "raise the limit on open files"
    elif error.errno == errno.ENOENT:
        remedy = "check whether its directory was moved, deleted or unmounted"
    hint = access_hint(path, error) or f"; this peer stops, {remedy}"
    return DiskFailed(f"{path} cannot be written: {describe_write_error(path, error)}{hint}")


def access_hint(path: Path, error: OSError) -> str:
    """Return the end of an error message that says how to fix a denied access, or "" for any other error."""
    user = user_id()
    if not isinstance(error, PermissionError) or user is None:
        return ""
    try:
        owner = (path if path.exists() else path.parent).stat().st_uid
    except OSError:
        return ""
    folder = shell_quote(str(path.parent))
    fix = f"chmod -R u+rwX {folder}" if owner == user else f"chown -R {user} {folder}"
    return f"; {path.name} belongs to user {owner} and this process runs as user {user}, so run `{fix}`"
