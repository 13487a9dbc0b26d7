"""The interface through which ``storage/`` accesses one data directory.

``Disk`` is a directory of files with a few operations. ``RealDisk`` in ``storage/disk.py`` implements it on the file
system; ``MemoryDisk`` in ``storage/memory_disk.py`` is for tests and the simulator, which makes it lose, tear and delay
writes. ``AppendFile`` is for the log, ``write_atomic`` for small files, and ``stream_atomic`` for snapshots.
"""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, runtime_checkable

from trioquorum.server.storage.async_log_file import NowaitFile


class Expectation(NamedTuple):
    """The file ``name`` is expected to exist, and to have ``data`` at the offset ``at``."""

    name: str
    at: int = 0
    data: bytes = b""


class Survey(NamedTuple):
    """A directory's ``free_bytes``, and the names of the expected files that are certainly ``lost`` or replaced."""

    free_bytes: int
    lost: Sequence[str]


class AppendFile(Protocol):
    """An append-only file, used by one task at a time."""

    @property
    def size(self) -> int:
        """The number of durable bytes."""

    @property
    def nowait(self) -> NowaitFile | None:
        """The non-blocking interface to this file, if the disk provides one."""

    async def append(self, data: bytes) -> None:
        """Append ``data`` durably. A cancelled caller still waits for the flush to complete.

        Raises:
            DiskFailed: the write or flush failed; the file accepts no more writes.
        """

    async def aclose(self) -> None:
        """Close the file. Idempotent."""


class AtomicFile(Protocol):
    """A temporary file that is renamed into place when complete."""

    async def write(self, chunk: bytes) -> None:
        """Append ``chunk`` to the file. A failure may be raised only by a later call, or at the end of the block."""


class ReadableDisk(Protocol):
    """The subset of ``Disk`` needed to read snapshots and logs."""

    async def list(self) -> list[str]:
        """Return all file names, sorted."""

    async def size(self, name: str) -> int:
        """Length in bytes, preallocated space included."""

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        """Read ``size`` bytes from offset ``at``; fewer only at the end of the file."""


class PurgeableDisk(ReadableDisk, Protocol):
    """The subset of ``Disk`` needed to find and purge old files."""

    async def remove(self, name: str) -> None:
        """Delete a file, if it exists."""


class Disk(PurgeableDisk, Protocol):
    """A directory of plain files. Changes are durable when the call returns.

    Every method raises ``StorageError`` for a missing or unreadable file, and ``DiskFailed`` when a write or flush
    fails; the peer then stops, because the state on disk is unknown. Its subclass ``DiskFull`` means that a write ran
    out of space; the state on disk is then known, or is recovered as after a crash.
    """

    async def make_durable(self, appended: str, unflushed_bytes_max: int) -> None:
        """Flush the files left by an earlier process or another program, before anything depends on them.

        After a failed flush the data stays readable in the page cache, but no later flush writes it. So the last
        ``unflushed_bytes_max`` of ``appended``, the newest log file ("" if there is none), are rewritten.
        """

    async def read(self, name: str) -> bytes:
        """Read a whole small file."""

    async def write_atomic(self, name: str, data: bytes) -> None:
        """Atomically replace a small file, by way of ``<name>.tmp``."""

    def stream_atomic(self, name: str) -> AbstractAsyncContextManager[AtomicFile]:
        """Write a large file in chunks. It is renamed to ``name`` if the block succeeds, and deleted otherwise."""

    async def create(self, name: str) -> AppendFile:
        """Create an empty file for appending."""

    async def open_append(self, name: str, at: int) -> AppendFile:
        """Truncate a file to ``at`` bytes and open it for appending."""

    async def truncate(self, name: str, size: int) -> None:
        """Truncate a file to ``size`` bytes."""

    def open_quarantine(self) -> AbstractAsyncContextManager[tuple["Disk", str]]:
        """Open the subdirectory for discarded data, creating it if necessary; yield it and its path, if it has one."""

    async def link_into_quarantine(self, name: str, new_name: str) -> bool:
        """Hard-link a file into the open quarantine. Return False if the file system does not allow that."""

    async def free_bytes(self) -> int:
        """Return the free space available to this process."""

    async def survey(self, expected: Sequence[Expectation]) -> Survey:
        """Measure the free space and examine the ``expected`` files, which together wakes the process only once."""

    def used_bytes(self) -> int:
        """Return the total size of all files, including preallocated space. Synchronous; meant for admin commands."""


@runtime_checkable
class PreparedDisk(Disk, Protocol):
    """A disk that can do part of the next ``write_atomic`` ahead of time."""

    async def prepare_write(self, name: str, data: bytes) -> None:
        """Pre-write ``data``, the likely content of the next ``write_atomic`` to ``name``.

        This changes nothing that readers see, and never fails.
        """
