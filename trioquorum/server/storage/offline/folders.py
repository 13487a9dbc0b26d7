"""Read-only access to a data directory. It takes no lock, so a server may be running there.

``Folder`` implements ``ReadableDisk``. ``Overlay`` is a complete ``Disk`` that keeps its writes in memory, so that
the server's own recovery code can load a directory without modifying it.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from trioquorum.errors import DiskFailed, StorageError
from trioquorum.events import Events
from trioquorum.limits import Limits
from trioquorum.server.storage.contents import explain_missing_data
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import LOCK_FILE, QUARANTINE
from trioquorum.server.storage.disk_interface import AppendFile, AtomicFile, Disk, Expectation, Survey
from trioquorum.server.storage.layout import Layout, find_layout, has_files, resolve_data_dir
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid
from trioquorum.system.platforms.paths import is_dir, is_file

SIDE_FILE_BYTES_MAX: Final = 1 << 20

_SLOW_FLUSH_MS: Final = 1000  # nothing is flushed


async def open_overlays(layout: Layout) -> tuple["Overlay", "Overlay"]:
    """Return overlays of the snapshot and log directories, as they are now. They are the same for one directory."""
    disks = [Overlay(each) for each in layout.directories]
    # A running server writes the log, then snapshots, then the files that say how far these reach. Reading in the
    # opposite order never makes data look lost.
    for disk in disks:
        disk.pin_side_files()
    for disk in disks:
        disk.pin_names()
    return disks[0], disks[-1]


async def load_database(disk: "Overlay", log_disk: "Overlay", events: Events | None = None) -> Database:
    """Load the data with the server's own recovery code.

    Raises:
        StorageError: a server would not start from these files.
    """
    return await Database.load(disk, log_disk, Limits(), events or Events(), slow_flush_ms=_SLOW_FLUSH_MS)


class Folder:
    """A ``ReadableDisk``. Its methods block, which is harmless in a command-line process."""

    def __init__(self, path: Path) -> None:
        self.path = path

    async def list(self) -> list[str]:
        """Return the names of all files, sorted."""
        await trio.lowlevel.checkpoint()
        return sorted(file.name for file in self.path.iterdir())

    async def size(self, name: str) -> int:
        """Return the size of a file in bytes."""
        await trio.lowlevel.checkpoint()
        return (self.path / name).stat().st_size

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        """Read ``size`` bytes at offset ``at``, or fewer at the end of the file."""
        await trio.lowlevel.checkpoint()
        with (self.path / name).open("rb", buffering=0) as file:
            file.seek(at)
            return file.read(size)


class Overlay(Folder):
    """A copy-on-write ``Disk`` over a directory that a server may be using. Appends are not supported.

    ``cut`` and ``removed`` record the files that a server would have truncated or removed. Each file's size is fixed at
    its first access, so a file that grows concurrently appears unchanged.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.cut: dict[str, int] = {}
        self.removed: set[str] = set()
        self._written: dict[str, bytes] = {}
        self._sizes: dict[str, int] = {}
        self._names: set[str] | None = None

    def pin_side_files(self) -> None:
        """Read the small files beside the snapshots and logs now, and ignore later changes to them."""
        for file in self.path.iterdir():
            if file.name != LOCK_FILE and not file.name.startswith((LOG, SNAPSHOT)):
                with suppress(OSError):  # The error is raised when the file is needed.
                    if is_file(file) and file.stat().st_size <= SIDE_FILE_BYTES_MAX:
                        self._written[file.name] = file.read_bytes()

    def pin_names(self) -> None:
        """Ignore the files that are created from now on."""
        self._names = {file.name for file in self.path.iterdir()}

    async def make_durable(self, appended: str, unflushed_bytes_max: int) -> None:
        """Do nothing: an overlay is never persisted."""
        del appended, unflushed_bytes_max
        await trio.lowlevel.checkpoint()

    async def list(self) -> list[str]:
        """Return the names of all files, sorted."""
        await trio.lowlevel.checkpoint()
        below = (set(await super().list()) if self._names is None else self._names) - {LOCK_FILE}
        return sorted((below - self.removed) | self._written.keys())

    async def size(self, name: str) -> int:
        """Return the size of a file in bytes."""
        await trio.lowlevel.checkpoint()
        if name in self._written:
            return len(self._written[name])
        if name not in self._sizes:
            try:
                self._sizes[name] = await super().size(name)
            except OSError as error:
                raise self._unreadable(name, error) from None
        return min(self._sizes[name], self.cut.get(name, self._sizes[name]))

    async def read(self, name: str) -> bytes:
        """Read a small file completely."""
        return await self.read_at(name, 0, await self.size(name))

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        """Read ``size`` bytes at offset ``at``, or fewer at the end of the file."""
        size = max(0, min(size, await self.size(name) - at))
        if name in self._written:
            return self._written[name][at : at + size]
        try:
            return await super().read_at(name, at, size)
        except OSError as error:
            raise self._unreadable(name, error) from None

    def _unreadable(self, name: str, error: OSError) -> StorageError:
        return StorageError(f"{self.path / name} cannot be read: {error.strerror}")

    async def write_atomic(self, name: str, data: bytes) -> None:
        """Create or replace a file, in memory."""
        await trio.lowlevel.checkpoint()
        self._written[name] = data

    @asynccontextmanager
    async def stream_atomic(self, name: str) -> AsyncGenerator[AtomicFile, None]:
        """Create or replace a file from chunks, in memory."""
        chunks = _Chunks()
        yield chunks
        await self.write_atomic(name, b"".join(chunks.parts))

    @asynccontextmanager
    async def open_quarantine(self) -> AsyncGenerator[tuple[Disk, str], None]:
        """Yield a throwaway directory in memory: the real files lose nothing."""
        yield MemoryDisk(), ""

    async def link_into_quarantine(self, name: str, new_name: str) -> bool:
        """Do nothing and return True: the real file stays where it is."""
        del name, new_name
        await trio.lowlevel.checkpoint()
        return True

    async def create(self, name: str) -> AppendFile:
        """Raise ``DiskFailed``: loading a database never creates a log."""
        await trio.lowlevel.checkpoint()
        raise DiskFailed(f"{self.path / name} is opened read-only")

    async def open_append(self, name: str, at: int) -> AppendFile:
        """Raise ``DiskFailed``: loading a database never appends to a log."""
        del at
        return await self.create(name)

    async def truncate(self, name: str, size: int) -> None:
        """Record the truncation, and report the shorter size from now on."""
        if size < await self.size(name):
            self.cut[name] = size

    async def remove(self, name: str) -> None:
        """Record the removal, and hide the file from now on."""
        await trio.lowlevel.checkpoint()
        self.removed.add(name)
        self._written.pop(name, None)

    async def free_bytes(self) -> int:
        """Report unlimited free space, since nothing is written."""
        await trio.lowlevel.checkpoint()
        return 1 << 62

    async def survey(self, expected: Sequence[Expectation]) -> Survey:
        """Report no file as lost, since no server runs on this view."""
        del expected
        return Survey(await self.free_bytes(), ())

    def used_bytes(self) -> int:
        """Return the total size of all files."""
        return sum(file.stat().st_size for file in self.path.iterdir() if is_file(file))


def expand_paths(paths: list[Path], prefix: str, log_dir: Path | None = None) -> list[Path]:
    """Expand ``paths`` to files: a file stands for itself, a data directory for its files of one kind, oldest first.

    ``prefix`` is ``LOG`` or ``SNAPSHOT``. A data directory may be given without ``version-2``, and stands for its
    separate log directory too: ``log_dir``, or the recorded one. Log files of one directory are sorted by zxid,
    because a shell pattern puts ``log.100`` before ``log.21``.

    Raises:
        StorageError: a path does not exist, or a directory has no file of that kind.
    """
    found: list[Path] = []
    for path in paths:
        if is_file(path):
            found.append(path)
            continue
        if not is_dir(path):
            raise StorageError(f"{path}: no such file or directory")
        folder = _directory_with(prefix, path, log_dir)
        named = [
            (parse_file_zxid(it.name, prefix, quarantined=folder.name == QUARANTINE), it) for it in folder.iterdir()
        ]
        inside = [(zxid, file) for zxid, file in named if zxid is not None]
        if not inside:
            raise explain_missing_data(folder, {LOG: "log", SNAPSHOT: "snapshot"}[prefix])
        found += [file for _, file in sorted(inside)]
    if prefix == LOG and len({file.parent for file in found}) == 1:
        found.sort(key=lambda file: parse_file_zxid(file.name, LOG, quarantined=True) or 0)
    return found


def is_data_dir(path: Path) -> bool:
    """Return True if ``path`` is a directory with snapshots, as opposed to a file or a directory of logs."""
    return has_files(resolve_data_dir(path), SNAPSHOT)


def _directory_with(prefix: str, path: Path, log_dir: Path | None) -> Path:
    if prefix == LOG and (log_dir is not None or is_data_dir(path)):
        return find_layout(path, log_dir).logs
    return resolve_data_dir(path)


class _Chunks:
    def __init__(self) -> None:
        self.parts: list[bytes] = []

    async def write(self, chunk: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.parts.append(chunk)
