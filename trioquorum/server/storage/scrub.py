"""Reads a running server's snapshots and logs at a limited rate, to find damage before a restart does.

Damage that is found now is cheap to repair, even on a standalone server: the tree in memory is intact, so a new
snapshot replaces the damaged files (``Database.replace_damaged``). ``peer/upkeep/snapshot_scheduler.py`` starts each
pass.

The server keeps working meanwhile. A file that a purge removes is not damage, the open log is read only as far as it is
durable, and a failure counts only if a second read confirms it.

A restart or an election may interrupt every pass. So each pass reads the files in another order, and finishes at full
speed once it has found damage.
"""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import NamedTuple, TypeVar

import trio

from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.server.storage.advice import diagnose
from trioquorum.server.storage.compression import MissingLibrary
from trioquorum.server.storage.disk_interface import Disk, ReadableDisk
from trioquorum.server.storage.log_format import Continuity, judge_continuity
from trioquorum.server.storage.retention import verify_snapshot
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader, TxnLog

_T = TypeVar("_T")


class Scrub:
    """One pass over the files. ``run`` fills in ``problems``, and ``damaged`` with the files to take out of use.

    ``unverified`` maps each snapshot that needs a missing library to the error message.
    """

    def __init__(self, disk: Disk, log: TxnLog, bytes_per_s: int) -> None:
        self.problems: list[str] = []
        self.damaged: list[tuple[Disk, str]] = []
        self.unverified: dict[str, str] = {}
        self._disk = disk
        self._log = log
        self._bytes_per_s = bytes_per_s
        self._purged = False

    async def run(self, rng: Random) -> None:
        """Verify every file, and that a restart would reach the last durable transaction."""
        durable, reached = self._log.last_zxid, -1
        snapshots = sorted_by_zxid(await self._disk.list(), SNAPSHOT)
        logs = [name for _, name in sorted_by_zxid(await self._log.disk.list(), LOG)]
        spans: dict[str, _Span | None] = {}
        files: list[tuple[int | None, str]] = [*snapshots, *((None, name) for name in logs)]
        for zxid, name in rng.sample(files, len(files)):
            if zxid is None:
                spans[name] = await self._verify(self._log.disk, name, partial(self._read_log, name=name))
            elif await self._verify(self._disk, name, partial(self._read_snapshot, name=name, zxid=zxid)) is not None:
                reached = max(reached, zxid)
        has_snapshot, has_hole = reached >= 0, False
        for number, name in enumerate(logs):
            span = spans[name]
            if has_hole and span is not None and not span.before:
                # ZooKeeper's logs do not name their predecessor, so a reader would not notice the hole.
                self.damaged += [it for each in logs[:number] if (it := (self._log.disk, each)) not in self.damaged]
            has_hole = span is None and (self._log.disk, name) in self.damaged
            if span is not None and judge_continuity(reached, span.first, span.before) is not Continuity.GAP:
                reached = max(reached, span.last)
        if not (self.problems or self._purged) and (reached < durable or not has_snapshot):
            self.problems.append(f"a snapshot or log is missing or truncated: the files do not reach {durable:#x}")

    async def _verify(self, disk: Disk, name: str, read: Callable[[ReadableDisk], Awaitable[_T]]) -> _T | None:
        """Return the result of ``read``, or None if the file is damaged or gone."""
        problem = ""
        await trio.lowlevel.checkpoint()
        for _ in range(2):
            try:
                return await read(_ThrottledDisk(disk, math.inf if self.problems else self._bytes_per_s))
            except CorruptSnapshot as error:  # Unlike the other errors, this one does not name the file.
                problem = f"{name} is damaged: {error}"
            except StorageError as error:
                problem = diagnose(error).problem
        if name in await disk.list():
            self.problems.append(problem)
            self.damaged.append((disk, name))
        else:
            self._purged = True
        return None

    async def _read_snapshot(self, disk: ReadableDisk, name: str, zxid: int) -> int:
        try:
            return await verify_snapshot(disk, name, zxid)
        except MissingLibrary as error:
            self.unverified[name] = str(error)
            return zxid

    async def _read_log(self, disk: ReadableDisk, name: str) -> "_Span":
        open_name, size = self._log.durable_end()
        reader = FileReader(disk, name, size if name == open_name else None)
        first = last = 0
        while (name, size) != (open_name, 0) and (batch := await reader.next_batch()):
            first, last = first or batch[0][0], batch[-1][0]
        return _Span(reader.before, first, last)


class _Span(NamedTuple):
    """The zxids of a log file: the preceding one from its header, the first and the last; 0 where there is none."""

    before: int
    first: int
    last: int


class _ThrottledDisk:
    """The read methods of ``disk``, limited to ``bytes_per_s``."""

    def __init__(self, disk: Disk, bytes_per_s: float) -> None:
        self.list, self.size = disk.list, disk.size
        self._disk = disk
        self._bytes_per_s = bytes_per_s

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        data = await self._disk.read_at(name, at, size)
        await trio.sleep(len(data) / self._bytes_per_s)
        return data
