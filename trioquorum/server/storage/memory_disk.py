"""An in-memory ``Disk`` for tests and simulations. It uses Trio's clock and no threads."""

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

from trioquorum.errors import DiskFailed, StorageError
from trioquorum.server.storage.disk import QUARANTINE
from trioquorum.server.storage.disk_interface import AppendFile, AtomicFile, Expectation, Survey
from trioquorum.server.storage.epochs import MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE
from trioquorum.server.storage.log_format import last_record
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid

FREE_BYTES: Final = 1 << 40

Files = dict[str, bytearray]
Effect = Callable[[Files], None]


class MemoryDisk:
    """A ``Disk`` that keeps files in memory. Each change takes ``flush_latency_s``, and ``crash`` loses those in
    flight.

    A subclass injects faults by overriding ``flush``, which every change awaits before it takes effect, or ``change``
    and ``append``, which all changes go through.
    """

    def __init__(self, files: Mapping[str, bytes] | None = None, *, flush_latency_s: float = 0.0) -> None:
        self.files: Files = {name: bytearray(data) for name, data in (files or {}).items()}
        self.flush_latency_s = flush_latency_s
        self.crashed = False
        self.copied_in = False  # stands in for the change times that ``provenance.were_copied_in`` compares
        self.quarantine: MemoryDisk | None = None
        self._in_flight: dict[str, bytes] = {}
        self._ends: dict[str, tuple[int, int]] = {}
        self._logs: list[str] | None = None
        self._snapshot = 0

    def logged_zxid(self) -> int:
        """Return the last durable zxid in a log or snapshot, or 0.

        Scans only the data added since the last call, because checkers call this for every frame.
        """
        if self._logs is None:
            self._logs = [name for _, name in reversed(sorted_by_zxid(self.files, LOG))]
            self._snapshot = max((zxid for zxid, _ in sorted_by_zxid(self.files, SNAPSHOT)), default=0)
        for name in self._logs:
            zxid, _ = self._ends[name] = last_record(self._durable(name), *self._ends.get(name, (0, 0)))
            if zxid:
                return max(zxid, self._snapshot)
        return self._snapshot

    def _durable(self, name: str) -> bytearray:
        """Return the durable prefix of a file."""
        return self.files[name]

    def epoch(self, name: str) -> int | None:
        """Return the durable value of the epoch file ``name``, or ``None`` if it does not exist."""
        data = self.files.get(name)
        return None if data is None else int(data)

    def membership(self) -> int:
        """Return the newest configuration version in a membership file, or 0."""
        files = (self.files.get(name) for name in (MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE))
        return max((int(data.rpartition(b"version=")[2], 16) for data in files if data), default=0)

    def _changed(self, name: str) -> None:
        """Invalidate cached scan results after a file was created, replaced, truncated or removed."""
        self._logs = None
        self._ends.pop(name, None)

    async def flush(self, name: str, size: int) -> None:
        """Simulate the latency of flushing ``size`` bytes of ``name``.

        Raises:
            DiskFailed: the flush failed, or the machine crashed meanwhile.
        """
        del size
        self._check(name)
        if self.flush_latency_s:
            await trio.sleep(self.flush_latency_s)
        else:
            await trio.lowlevel.checkpoint()
        self._check(name)

    def crash(self, torn_bytes: int = 0) -> "MemoryDisk":
        """Simulate a power failure and return the disk as found after the restart. This object fails from now on.

        The first ``torn_bytes`` bytes of each append in flight survive.
        """
        self.crashed = True
        files = {name: bytes(data) for name, data in self.files.items()}
        for name, data in self._in_flight.items():
            files[name] += data[:torn_bytes]
        found = MemoryDisk(files, flush_latency_s=self.flush_latency_s)
        found.quarantine = self.quarantine and self.quarantine.crash()
        return found

    async def make_durable(self, appended: str, unflushed_bytes_max: int) -> None:
        del unflushed_bytes_max
        await self.flush(appended, 0)

    async def list(self) -> list[str]:
        await trio.lowlevel.checkpoint()
        return sorted(self.files)

    async def size(self, name: str) -> int:
        await trio.lowlevel.checkpoint()
        return len(self._file(name))

    async def read(self, name: str) -> bytes:
        await trio.lowlevel.checkpoint()
        return bytes(self._file(name))

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return bytes(self._file(name)[at : at + size])

    async def change(self, name: str, size: int, effect: Effect) -> None:
        """Durably apply ``effect`` to the files."""
        await self.flush(name, size)
        effect(self.files)
        self._changed(name)

    async def write_atomic(self, name: str, data: bytes) -> None:
        await self.change(name, len(data), lambda files: _put(files, name, bytearray(data)))

    @asynccontextmanager
    async def stream_atomic(self, name: str) -> AsyncGenerator[AtomicFile, None]:
        file = _MemoryStream()
        yield file
        await self.change(name, len(file.data), lambda files: _put(files, name, file.data))

    async def create(self, name: str) -> AppendFile:
        if name in self.files:
            raise DiskFailed(f"{name} exists")
        await self.change(name, 0, lambda files: _put(files, name, bytearray()))
        return _MemoryAppendFile(self, name)

    async def open_append(self, name: str, at: int) -> AppendFile:
        await self.truncate(name, at)
        return _MemoryAppendFile(self, name)

    async def truncate(self, name: str, size: int) -> None:
        self._file(name)
        await self.change(name, 0, lambda files: _truncate_file(files, name, size))

    async def remove(self, name: str) -> None:
        await self.change(name, 0, lambda files: _drop(files, name))

    @asynccontextmanager
    async def open_quarantine(self) -> AsyncGenerator[tuple["MemoryDisk", str], None]:
        await self.flush(QUARANTINE, 0)
        self.quarantine = self.quarantine or MemoryDisk(flush_latency_s=self.flush_latency_s)
        yield self.quarantine, ""

    async def link_into_quarantine(self, name: str, new_name: str) -> bool:
        assert self.quarantine is not None
        data = self._file(name)  # Both names share it, so a change in place shows in both.
        await self.quarantine.change(new_name, 0, lambda files: _put(files, new_name, data))
        return True

    def used_bytes(self) -> int:
        return sum(map(len, self.files.values()))

    async def free_bytes(self) -> int:
        await trio.lowlevel.checkpoint()
        return FREE_BYTES - sum(map(len, self.files.values()))

    async def survey(self, expected: Sequence[Expectation]) -> Survey:
        lost = [
            name
            for name, at, data in expected
            if name not in self.files or self.files[name][at : at + len(data)] != data
        ]
        return Survey(await self.free_bytes(), lost)

    async def append(self, name: str, data: bytes) -> None:
        """Durably append to a file. Only ``AppendFile`` calls this."""
        self._in_flight[name] = data
        try:
            with trio.CancelScope(shield=True):
                await self.flush(name, len(data))
            self.files[name] += data
        finally:
            del self._in_flight[name]

    def _check(self, name: str) -> None:
        if self.crashed:
            raise DiskFailed(f"{name} cannot be written: the machine crashed")

    def _file(self, name: str) -> bytearray:
        try:
            return self.files[name]
        except KeyError:
            raise StorageError(f"{name} cannot be read: no such file") from None


class _MemoryStream:
    def __init__(self) -> None:
        self.data = bytearray()

    async def write(self, chunk: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.data += chunk


class _MemoryAppendFile:
    nowait = None

    def __init__(self, disk: MemoryDisk, name: str) -> None:
        self._disk = disk
        self._name = name
        self._failed = False
        self._size = len(disk.files[name])

    @property
    def size(self) -> int:
        return self._size

    async def append(self, data: bytes) -> None:
        if self._failed:
            raise DiskFailed(f"{self._name} failed earlier and accepts no more writes")
        self._failed = True
        await self._disk.append(self._name, data)
        self._failed = False
        self._size += len(data)

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


def _put(files: Files, name: str, data: bytearray) -> None:
    files[name] = data


def _truncate_file(files: Files, name: str, size: int) -> None:
    del files[name][size:]


def _drop(files: Files, name: str) -> None:
    files.pop(name, None)
