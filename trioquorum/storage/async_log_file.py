"""The open log file, shared by the event loop, which starts and finishes writes, and the thread that flushes them.

A flush blocks, so it needs a thread. ``trio.to_thread`` would cost a task switch and a wake-up of Trio for each batch.
Here the thread signals a descriptor instead, which the loop polls together with the sockets.

``storage/log_queue.py`` drives it. A file is idle, or has one write under way:

- ``start_write``, on the loop, queues the file for the thread;
- ``flush``, on the thread, reserves space, writes, flushes, and makes ``done`` readable;
- ``finish_write``, on the loop, advances ``size`` or raises the failure.

They need no lock, as they take turns. After a failed flush the file never accepts another write: the kernel may have
dropped the pages and forgotten the error, so a retry could succeed without the data. Only a lack of space that was
found before any flush is ``DiskFull``, from which a peer recovers.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from trioquorum.errors import DiskFailed, DiskFull
from trioquorum.storage.system import RAISED, SYSTEM, System, flag

PREALLOCATE_MARGIN_BYTES: Final = 4096

NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT))
_NO_PREALLOCATION: Final = NO_SPACE | {errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS}


class NowaitFile:
    """A file that can be appended to without a task that waits for the flush.

    ``done`` is a descriptor that is readable when the flush that ``start_write`` began is over, until ``finish_write``.
    ``size`` is how many bytes are durable. ``jobs`` leads to the thread that runs ``flush_all``. For the rest see
    ``RealDisk``.
    """

    def __init__(
        self,
        path: Path,
        fd: int,
        at: int,
        jobs: "SimpleQueue[NowaitFile | None]",
        *,
        force_sync: bool,
        flushing_write: int,
        preallocate_bytes: int,
        keep_free_bytes: int,
        system: System = SYSTEM,
    ) -> None:
        """``flushing_write`` is a flag for writes that flush as well; 0 where there is none, or no flush is wanted."""
        self.size = at
        self.done, self._done_writer = flag()
        self._path = path
        self._fd = fd
        self._jobs = jobs
        self._system = system
        self._force_sync = force_sync
        self._flushing_write = flushing_write
        self._preallocate = preallocate_bytes
        self._keep_free_bytes = keep_free_bytes
        self._reserved = at
        self._data = b""
        self._make: Callable[[], bytes] | None = None
        self._flushed = True
        self._failure = failure(path, OSError(errno.EIO, "the log thread ended"), did_not_fit=False)

    @property
    def under_way(self) -> bytes:
        """What was begun and is not finished; made now if it is not yet."""
        if self._make is not None:
            self._data, self._make = self._make(), None
        return self._data

    def start_write(self, data: bytes, make: Callable[[], bytes] | None = None) -> None:
        """Begin to write and flush; ``finish_write`` comes before the next call.

        ``make`` makes the data on the log's thread, where the loop would have to wait for it.

        Raises:
            DiskFailed: an earlier write or flush failed.
        """
        if not self._flushed:
            # After a failed flush the kernel may have dropped the pages and forgotten the error: never again.
            raise DiskFailed(f"{self._path} failed before and accepts no more writes")
        self._flushed = False
        self._data, self._make = data, make
        self._jobs.put(self)

    def finish_write(self) -> None:
        """What was begun is durable.

        Raises:
            DiskFailed: write or flush failed; the file takes no more.
        """
        os.read(self.done, len(RAISED))
        if not self._flushed:
            raise self._failure
        self.size += len(self._data)
        self._data = b""

    def flush(self) -> None:
        """On the thread: append the pending data, and make it durable."""
        flush_asked = False
        try:
            data = self.under_way
            end = self.size + len(data)
            self._reserve(end)
            # One call in place of two, and the GIL is given away once. Its error may be that of the flush. Only what is
            # reserved is written so: that fits, so "no space" cannot mean that nothing was asked of the disk.
            flush_asked = self._flushing_write != 0 and end <= self._reserved
            write(self._fd, data, self.size, self._flushing_write if flush_asked else 0, self._system)
            if self._force_sync and not flush_asked:
                flush_asked = True
                self._system.flush(self._fd)
            self._flushed = True
        except OSError as error:
            self._failure = failure(self._path, error, did_not_fit=not flush_asked and error.errno in NO_SPACE)
        finally:
            os.write(self._done_writer, RAISED)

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
            # Full, or a file system that cannot: each flush then writes the file's length as well.
            self._preallocate = 0
            if error.errno in NO_SPACE:
                # Some of it may have been granted, and others need it more.
                self._system.truncate(self._fd, max(self._reserved, self.size))

    def close(self) -> None:
        """Let go of the file, and of what is reserved. Idempotent."""
        fd, self._fd = self._fd, -1
        if fd < 0:
            return
        try:
            if self._flushed and self._reserved > self.size:
                self._system.truncate(fd, self.size)
        finally:
            self._system.close(fd)
            for end in {self.done, self._done_writer}:
                os.close(end)


def flush_all(jobs: "SimpleQueue[NowaitFile | None]") -> None:
    """The log's thread: flush one file after the other, until there is None."""
    while (file := jobs.get()) is not None:
        file.flush()


def write(fd: int, data: bytes, at: int, flags: int = 0, system: System = SYSTEM) -> None:
    """Write all of ``data`` at offset ``at``."""
    while data:
        written = system.write(fd, data, at, flags)
        if written == len(data):
            break
        data = data[written:]
        at += written


def failure(path: Path, error: OSError, *, did_not_fit: bool) -> DiskFailed:
    """What to raise when writing ``path`` failed; ``did_not_fit``: for want of space, before a flush was asked for."""
    if did_not_fit:
        return DiskFull(f"{path} cannot be written: {error.strerror}")
    return DiskFailed(f"{path} cannot be written: {error.strerror}; this peer stops, repair the disk")
