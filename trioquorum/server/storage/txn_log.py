"""The transaction log files: appending, truncation and crash recovery (disk-format §2, §3; ZooKeeper: FileTxnLog).

The log is a series of files, ``log.<first zxid>``, of which only the last is appended to. Each snapshot begins a new
one, so that old files can be removed as a whole. A file has a header, records with a checksum each, and then zeros,
which were reserved in advance so that a flush does not have to write a new length.

``storage/recovery.py`` opens it: ``recover`` comes first, then ``read_after`` replays what the snapshot lacks. From
then on only ``storage/log_writer.py`` writes: ``append``, ``roll`` and ``truncate``, never two at once.

What a reader finds at the end of the last file decides what happened:

- only zeros up to the end of the file: the log ends here;
- other bytes, but no valid record among them: a crash came in the middle of a write, which was never acknowledged.
  ``recover`` quarantines these bytes and cuts them off;
- a hole with data after it: the same, if ``storage/torn_flush.py`` finds evidence that the flush never completed;
- anything else, or damage in an older file: the disk lost something that may have been acknowledged (``CorruptLog``).
  To cut there would be easy, and would lose committed writes.

A missing file is as bad as a damaged one, and harder to see. So each file begins with the zxid that it follows, and a
reader compares that and the zxids of neighbours (``judge_continuity``).

``truncate`` removes the newest file first, and ``storage/retention.py`` purges the oldest first. A crash in
between therefore leaves no gap.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, Self

import trio

from trioquorum.errors import CorruptLog, DiskFull, PeerProtocolError
from trioquorum.events import Events, LogTruncated, TornTailCut
from trioquorum.server.storage.advice import TORN_FLUSH_TEXT, Diagnosis, Remedy, diagnose
from trioquorum.server.storage.async_log_file import NowaitFile
from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.disk_interface import AppendFile, Disk, ReadableDisk
from trioquorum.server.storage.log_format import (
    HEADER,
    HEADER_PREFIX,
    RECORD_OVERHEAD_BYTES,
    SECTOR_BYTES,
    Continuity,
    Stop,
    check_header,
    encode_records,
    header,
    is_record,
    judge_continuity,
    parse_records,
    previous_zxid,
    record_candidates,
)
from trioquorum.server.storage.snapshot_files import LOG, file_name, parse_file_zxid, sorted_by_zxid
from trioquorum.server.storage.torn_flush import Cause, find_cause
from trioquorum.wire.txn import payload_zxid
from trioquorum.wire.zxid import zxid_counter

# Reading, in bounded chunks

CHUNK_BYTES: Final = 64 << 10
"""Small enough that parsing a chunk of small records blocks the event loop for about a millisecond."""
READ_AHEAD_BYTES: Final = 1 << 20
"""The size of the reads in recovery and replay. Each read waits for a thread, which is too slow for every chunk."""
SCAN_BYTES: Final = 1 << 20
"""The size of the reads that verify the preallocated zeros."""
_ZEROS: Final = bytes(SCAN_BYTES)


Record = tuple[int, bytes]
"""zxid and payload."""
FileOffset = tuple[str, int]
"""The name of a log file, and an offset between two of its records."""


class FileReader:
    """Reads the records of one log file, from the record at offset ``start`` and up to ``size`` bytes, if given.

    ``at`` is the offset after the last record read. ``before`` is the preceding zxid from the header (0 if absent),
    available after the first read. ``data_end`` is the offset after the last non-zero byte of a torn tail.

    With ``read_ahead``, one read fetches the data of several batches, so the file must not change meanwhile.
    """

    def __init__(
        self, disk: ReadableDisk, name: str, size: int | None = None, start: int = 0, *, read_ahead: bool = False
    ) -> None:
        self.name = name
        self.at = max(start, len(HEADER))
        self._reads_header = not start
        self.before = 0
        self.data_end = 0
        self.stop: Stop | None = None
        self._disk = disk
        self._size = size
        self._bytes_needed = 0
        self._read_bytes = READ_AHEAD_BYTES if read_ahead else 0
        self._buffer = b""
        self._buffer_at = 0

    async def next_batch(self) -> list[Record]:
        """Return the next records. The list is empty only at the end of the file, where ``stop`` is END or TORN.

        Raises:
            CorruptLog: the file is corrupt; all earlier records were returned. The message gives file, offset and zxid.
        """
        if self._size is None:
            self._size = await self._disk.size(self.name)
        while self.stop is None:
            base = 0 if self.at == len(HEADER) else self.at // SECTOR_BYTES * SECTOR_BYTES
            wanted = max(CHUNK_BYTES, self._bytes_needed + SECTOR_BYTES)
            data = await self._read(base, wanted, self._size)
            found: list[Record] = []
            is_first = self._reads_header and self.at == len(HEADER)
            try:
                if is_first:
                    check_header(data)
                if base == 0:
                    self.before = previous_zxid(data)
                # The file may have been closed meanwhile, which removes its padding.
                whole = len(data) < wanted or base + len(data) >= self._size
                parsed = parse_records(data, self.at - base, whole=whole, base=base, into=found)
            except (CorruptLog, PeerProtocolError) as error:
                if found:  # The next call raises the error.
                    self.at += sum(len(payload) + RECORD_OVERHEAD_BYTES for _, payload in found)
                    self._bytes_needed = 0
                    return found
                raise self._damaged(str(error)) from None
            self.at = base + parsed.at
            self._bytes_needed = parsed.need
            if parsed.records:
                if is_first:
                    self._check_name(parsed.records[0][0])
                return parsed.records
            if parsed.stop is not Stop.MORE:
                await self._check_tail(base, data)
        await trio.lowlevel.checkpoint()
        return []

    async def _read(self, at: int, size: int, file_size: int) -> bytes:
        """Return ``size`` bytes from offset ``at``; fewer only at the end of the file. ``at`` must never decrease."""
        start = at - self._buffer_at
        if start + size <= len(self._buffer):
            await trio.lowlevel.checkpoint()
            return self._buffer[start : start + size]
        self._buffer = b""
        data = await self._disk.read_at(self.name, at, min(max(size, self._read_bytes), file_size - at))
        if len(data) > size:
            self._buffer, self._buffer_at = data, at
        return data[:size]

    def _check_name(self, first: int) -> None:
        """Compare the file's name with its ``first`` zxid. Only a reused header-only file begins after its name."""
        named = parse_file_zxid(self.name, LOG)
        if named is not None and (first < named or (first > named and not self.before and zxid_counter(first) != 1)):
            problem = f"{self.name} is misnamed: its first transaction is {first:#x}"
            raise CorruptLog(Diagnosis(problem, Remedy.RENAME_FILE, renaming=f"it to {file_name(LOG, first)}"))

    async def _check_tail(self, base: int, parsed: bytes) -> None:
        """Set ``stop`` if no valid record follows ``at``. ``parsed`` is the data, from offset ``base``, seen there.

        Raises:
            CorruptLog: a valid record follows.
        """
        assert self._size is not None
        self.data_end = await end_of_data(self._disk, self.name, self.at, self._size)
        following = await find_record(self._disk, self.name, self.at + 1, self.data_end)
        if following is None:
            self.stop = Stop.TORN if self.data_end > self.at else Stop.END
        elif await self._disk.read_at(self.name, base, len(parsed)) != parsed:
            self.stop = Stop.END  # A running server has appended meanwhile.
        else:
            raise self._damaged(f"no valid record at offset {self.at}, but one follows at offset {following}")

    def _damaged(self, problem: str) -> CorruptLog:
        return CorruptLog(Diagnosis(f"{self.name} is damaged: {problem}", Remedy.RESTORE_FILES, files="it"))


async def end_of_data(disk: ReadableDisk, name: str, start: int, size: int) -> int:
    """Return the offset after the last non-zero byte between ``start`` and ``size``, or ``start`` if there is none."""
    for at in reversed(range(start, size, SCAN_BYTES)):
        data = await disk.read_at(name, at, min(SCAN_BYTES, size - at))
        if not _ZEROS.startswith(data):
            return at + len(data.rstrip(b"\0"))
    return start


async def was_never_flushed(disk: ReadableDisk, name: str) -> bool:
    """Return True if a crash preceded the file's first flush: it holds at most a partial header and zeros."""
    size = await disk.size(name)
    start = await disk.read_at(name, 0, len(HEADER))
    if start.startswith(HEADER_PREFIX):
        return size < len(HEADER)
    if not HEADER_PREFIX.startswith(start.rstrip(b"\0")):
        return False
    return await end_of_data(disk, name, len(HEADER), size) == len(HEADER)


async def find_record(disk: ReadableDisk, name: str, start: int, end: int) -> int | None:
    """Return the offset of the first valid record between ``start`` and ``end``, at any alignment, or None."""
    for base in range(start, end, CHUNK_BYTES):
        data = await disk.read_at(name, base, CHUNK_BYTES + RECORD_OVERHEAD_BYTES)
        for at, size in [] if _ZEROS.startswith(data) else record_candidates(data):
            if at + size <= len(data):
                record = data[at : at + size]
            elif base + at + size <= end and await disk.read_at(name, base + at + size - 1, 1) == b"B":
                record = await disk.read_at(name, base + at, size)
            else:
                continue
            if is_record(record):
                return base + at
    return None


class LogReader:
    """Async iterator over batches of (zxid, payload) records, in order and without gaps.

    ZooKeeper logs a transaction twice if it was logged but not applied when the leader failed. Such duplicates are
    skipped: a zxid identifies one transaction.

    A record whose continuity is unknown is accepted. ``may_hide_gap`` is set once that was possible: a record was read
    from a file whose header names no preceding zxid, as in ZooKeeper's files.

    Raises:
        CorruptLog: the log is corrupt, or transactions are missing between two records.
        StorageError: a file was removed meanwhile.
    """

    def __init__(
        self,
        disk: ReadableDisk,
        files: Sequence[str],
        sizes: Mapping[str, int],
        zxid: int,
        *,
        with_predecessor: bool,
        skip: FileOffset = ("", 0),
        read_ahead: bool = False,
    ) -> None:
        """Read the records after ``zxid``; ``with_predecessor`` adds the newest record at or before it.

        ``skip`` is a position before which there is no wanted record. For ``read_ahead`` see ``FileReader``.
        """
        self.may_hide_gap = False
        self._read_ahead = read_ahead
        self._skip = skip
        self._disk = disk
        self._files = list(reversed(files))
        self._sizes = sizes
        self._zxid = zxid
        self._held: list[Record] = []
        self._with_predecessor = with_predecessor
        self._last = None if with_predecessor else zxid
        self._file: FileReader | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Record]:
        while True:
            if self._file is None:
                if not self._files:
                    break
                name = self._files.pop()
                start = self._skip[1] if name == self._skip[0] else 0
                self._file = FileReader(self._disk, name, self._sizes.get(name), start, read_ahead=self._read_ahead)
            batch = await self._file.next_batch()
            if not batch:
                self._file = None
                continue
            if batch[0][0] <= self._zxid:
                self._held = []  # This batch has a newer predecessor.
            last = self._held[-1][0] if self._held else self._last
            self.may_hide_gap = self.may_hide_gap or not self._file.before
            if wanted := self._select(batch):
                if last is not None and judge_continuity(last, batch[0][0], self._file.before) is Continuity.GAP:
                    raise _gap_error(last, batch[0][0], self._file.name)
                if new := self._deduplicate(wanted, self._file.name):
                    return new
        await trio.lowlevel.checkpoint()
        if not self._held:
            raise StopAsyncIteration
        held, self._held = self._held, []
        return held

    def _select(self, batch: list[Record]) -> list[Record]:
        if self._zxid < batch[0][0]:
            wanted = self._held + batch
            self._held = []
            return wanted
        behind = next((i for i, record in enumerate(batch) if record[0] > self._zxid), len(batch))
        if self._with_predecessor:
            if behind == len(batch):
                self._held = batch[-1:]
                return []
            return batch[behind - 1 :]
        return batch[behind:]

    def _deduplicate(self, records: list[Record], name: str) -> list[Record]:
        """Return ``records`` without duplicates, checking for gaps."""
        last = self._last
        again = set()
        for at, (zxid, _) in enumerate(records):
            if last is not None and zxid != last + 1:  # The common case needs no call.
                if judge_continuity(last, zxid) is Continuity.GAP:
                    raise _gap_error(last, zxid, name)
                if zxid <= last:
                    again.add(at)
                    continue
            last = zxid
        self._last = last
        return [record for at, record in enumerate(records) if at not in again] if again else records


def _gap_error(last: int, zxid: int, name: str) -> CorruptLog:
    problem = f"the log has nothing between {last:#x} and {zxid:#x}, which is in {name}"
    return CorruptLog(Diagnosis(problem, Remedy.RESTORE_FILES, files="the missing file", gap=range(last + 1, zxid)))


# Writing

APPEND_BYTES: Final = 64 << 20
"""Practical upper bound on the data appended with one flush."""


class TxnLog:
    """The log files in one directory. Call ``recover`` first; ``append``, ``roll`` and ``truncate`` must not overlap.

    ``last_zxid`` is the zxid of the last durable record, or 0. ``base`` is the zxid of a snapshot whose history was
    never logged here. Each new file records its preceding zxid, so that a gap before it can be detected.
    ``keep_tail`` is awaited with a file's name and a range of offsets before ``recover`` cuts non-zero bytes there.
    ``data_disk`` is the directory of the snapshots and ``origin``, which ``recover`` consults about a hole in the log.
    """

    def __init__(self, disk: Disk, events: Events, append_bytes_max: int = APPEND_BYTES) -> None:
        """``append_bytes_max`` is the most data that an earlier process may have had in flight when it ended."""
        self.last_zxid = 0
        self.last_record: Record | None = None  # as of ``recover``
        self.closed_end: FileOffset = ("", 0)  # ``durable_end`` as of ``aclose``
        self.base = 0
        self.disk = self.data_disk = disk
        self.completeness = Completeness(disk, None)
        self.keep_tail: Callable[[str, int, int], Awaitable[None]] | None = None
        self._events = events
        self._append_bytes_max = append_bytes_max
        self._file: AppendFile | None = None
        self._name = ""
        self._end = 0

    # Reading

    async def recover(self) -> int:
        """Find the end of the log, truncate a torn tail, and return ``last_zxid``.

        Raises:
            CorruptLog: the last file is corrupt before its tail.
        """
        await self._forget_file()
        self.last_zxid = 0
        files = await self._files()
        # The peer will vote with this data and append after it, so it must be durable first.
        await self.disk.make_durable(files[-1][1] if files else "", self._append_bytes_max)
        if files and await was_never_flushed(self.disk, files[-1][1]):
            await self.disk.remove(files.pop()[1])
        if not files:
            return 0
        name = files[-1][1]
        reader, size = FileReader(self.disk, name, read_ahead=True), await self.disk.size(name)
        try:
            await self._read_records(reader)
        except CorruptLog as error:
            damage: CorruptLog | None = error
        else:
            damage = None
        if damage is not None:
            await self._accept_torn_flush(reader, size, files, damage)
        if reader.stop is Stop.TORN and self.keep_tail is not None:
            await self.keep_tail(name, reader.at, reader.data_end)
        await self.disk.truncate(name, reader.at)
        if reader.stop is Stop.TORN:
            self._events.emit(TornTailCut(file=name, offset=reader.at, bytes_cut=size - reader.at))
        if not reader.at:
            return await self.recover()  # The file is empty now, and is removed.
        self._name, self._end = name, reader.at
        await self._read_older_files(files)
        return self.last_zxid

    async def _accept_torn_flush(
        self, reader: FileReader, size: int, files: Sequence[tuple[int, str]], error: CorruptLog
    ) -> None:
        """Mark the data at which ``reader`` failed with ``error`` as a torn tail, if its flush never completed.

        Raises:
            CorruptLog: there is no evidence of that.
        """
        diagnosis, name = diagnose(error), reader.name
        if diagnosis.remedy is not Remedy.RESTORE_FILES:
            raise error
        if not self.last_zxid and not (await self.disk.read_at(name, 0, len(HEADER))).startswith(HEADER_PREFIX):
            reader.at = 0
        await self._read_older_files(files)
        last = max(self.last_zxid, reader.before)
        tail = range(reader.at, await end_of_data(self.disk, name, reader.at, size))
        cause = await find_cause(self.data_disk, self.disk, self.completeness, name, tail, last, self._append_bytes_max)
        if cause is Cause.DAMAGE or (cause is Cause.UNKNOWN and not last):  # A truncation must keep something.
            raise error
        if cause is Cause.UNKNOWN:
            problem = f"{diagnosis.problem} ({TORN_FLUSH_TEXT})"
            raise CorruptLog(Diagnosis(problem, Remedy.TRUNCATE_TORN_FLUSH, zxid=last))
        reader.stop, reader.data_end = Stop.TORN, tail.stop

    async def _read_older_files(self, files: Sequence[tuple[int, str]]) -> None:
        """Find the newest record in the older ``files``, if the last one has none."""
        for _, name in reversed(files[:-1]):
            if not self.last_zxid:
                await self._read_records(FileReader(self.disk, name, read_ahead=True))

    async def _read_records(self, reader: FileReader) -> None:
        while batch := await reader.next_batch():
            self.last_zxid, self.last_record = batch[-1][0], batch[-1]

    async def _files(self) -> list[tuple[int, str]]:
        return sorted_by_zxid(await self.disk.list(), LOG)

    async def files_from(self, zxid: int) -> list[str]:
        """Return the file that may contain ``zxid`` and all later ones, oldest first."""
        files = await self._files()
        first = sum(1 for start, _ in files[1:] if start <= zxid)
        return [name for _, name in files[first:]]

    async def has_file_after(self, zxid: int) -> bool:
        """Return True if a file is named after a later zxid. It may have no records, but the next append reuses it."""
        return any(start > zxid for start, _ in await self._files())

    async def read_after(self, zxid: int, skip: FileOffset = ("", 0), *, read_ahead: bool = False) -> LogReader:
        """Return a reader for all durable records after ``zxid``, which must continue from it without a gap.

        ``read_ahead`` is faster, but the log must not be truncated while the reader is in use.
        """
        return await self._reader(zxid, with_predecessor=False, skip=skip, read_ahead=read_ahead)

    async def read_from(self, zxid: int) -> LogReader:
        """Return a reader for the newest record at or before ``zxid``, if any, and all later durable records."""
        return await self._reader(zxid, with_predecessor=True)

    async def _reader(
        self, zxid: int, *, with_predecessor: bool, skip: FileOffset = ("", 0), read_ahead: bool = False
    ) -> LogReader:
        files = await self.files_from(zxid)
        sizes = self._sizes()
        begun = [name for name in files if sizes.get(name) != 0]
        return LogReader(
            self.disk, begun, sizes, zxid, with_predecessor=with_predecessor, skip=skip, read_ahead=read_ahead
        )

    @property
    def _size(self) -> int:
        """The durable size of the last file."""
        return self._end if self._file is None else self._file.size

    def durable_end(self) -> FileOffset:
        """Return the position after the last durable record, for a later ``read_after``."""
        return self._name, self._size

    def _sizes(self) -> dict[str, int]:
        """Return the read limit for the open file, which excludes data in flight."""
        return {self._name: self._size} if self._name else {}

    async def size_from(self, zxid: int) -> int:
        """Return the total size of the file that may contain ``zxid`` and all later ones."""
        sizes = self._sizes()
        total = 0
        for name in await self.files_from(zxid):
            total += sizes[name] if name in sizes else await self.disk.size(name)
        return total

    async def preallocated(self) -> int:
        """Return the size of the unused space at the end of the open file."""
        return 0 if self._file is None else max(await self.disk.size(self._name) - self._size, 0)

    # Writing

    async def append(self, payloads: Sequence[bytes]) -> None:
        """Make these transactions durable with one write and one flush.

        Raises:
            DiskFailed: the state on disk is unknown; the peer stops.
        """
        data = encode_records(list(payloads))
        new_file = False
        if self._file is None:
            await self.completeness.persist_loss()
            force_sync = not isinstance(self.disk, RealDisk) or self.disk.force_sync
            await self.completeness.record_force_sync(force_sync=force_sync)
            if self._end > len(HEADER):
                self._file = await self.disk.open_append(self._name, self._end)
            else:
                self._file = await self._begin_file(payload_zxid(payloads[0]))
                data, new_file = header(max(self.last_zxid, self.base)) + data, True
        await self._file.append(data)
        self.last_zxid = payload_zxid(payloads[-1])
        if new_file:
            # Before anything in the file is acknowledged, so that its loss is always noticed.
            await self.completeness.extend(self.last_zxid)

    async def _begin_file(self, zxid: int) -> AppendFile:
        """Open an empty log file. A header-only file is reused and emptied, as its preceding zxid may be stale."""
        self._end = 0
        if self._name:
            return await self.disk.open_append(self._name, 0)
        self._name = file_name(LOG, zxid)
        return await self.disk.create(self._name)

    @property
    def nowait(self) -> NowaitFile | None:
        """The open file, if it supports non-blocking appends. A caller that appends must update ``last_zxid``."""
        return None if self._file is None else self._file.nowait

    async def roll(self) -> None:
        """Start a new file at the next append, unless the current one has no records yet."""
        if self._size > len(HEADER):
            await self._forget_file()
        else:
            await trio.lowlevel.checkpoint()

    async def create_next(self) -> None:
        """Create the next file, with only a header, after ``roll``. Its name shows where the previous file ends."""
        last = max(self.last_zxid, self.base)
        if last and not self._name:
            name = file_name(LOG, last + 1)
            await self.disk.write_atomic(name, header(last))
            self._name, self._end = name, len(HEADER)

    async def _forget_file(self) -> None:
        file, self._file = self._file, None
        self._name, self._end = "", 0
        if file is not None:
            await file.aclose()
        else:
            await trio.lowlevel.checkpoint()

    async def truncate(self, zxid: int) -> None:
        """Durably remove every record after ``zxid``. A failure is fatal: a partial history must not be served.

        Raises:
            CorruptLog, DiskFailed: the truncation failed.
        """
        await self._forget_file()
        files = await self._files()
        # Newest first, so that a crash leaves no gap.
        while files and files[-1][0] > zxid:
            await self.disk.remove(files.pop()[1])
        while len(files) > 1 and await self._has_duplicates(files[-1][1], files[-2][1], zxid):
            await self.disk.remove(files.pop()[1])
        self.last_zxid = 0
        if files:
            name = files[-1][1]
            self._end = await self._truncate_file(name, zxid)
            self._name = name
        await self._read_older_files(files)
        self._events.emit(LogTruncated(zxid=zxid))

    async def _has_duplicates(self, name: str, earlier: str, zxid: int) -> bool:
        """Return True if the ``earlier`` file also extends past ``zxid``: ZooKeeper logs some transactions twice."""
        if previous_zxid(await self.disk.read_at(name, 0, len(HEADER))):
            return False  # Only our files record a preceding zxid.
        reader = FileReader(self.disk, earlier)
        while batch := await reader.next_batch():
            if batch[-1][0] > zxid:
                return True
        return False

    async def _truncate_file(self, name: str, zxid: int) -> int:
        """Truncate one file before its first record after ``zxid``, and return its new size."""
        reader = FileReader(self.disk, name)
        end = len(HEADER)
        while batch := await reader.next_batch():
            kept = list(takewhile(lambda record: record[0] <= zxid, batch))
            if kept:
                self.last_zxid = kept[-1][0]
                end += sum(len(payload) + RECORD_OVERHEAD_BYTES for _, payload in kept)
            if len(kept) < len(batch) or self.last_zxid == zxid:
                break  # The rest may be corrupt, which is why an operator truncates.
        await self.disk.truncate(name, end)
        return end

    async def aclose(self) -> None:
        """Close the open file, which also flushes it."""
        was_open = self._file is not None
        self.closed_end = self.durable_end()
        await self._forget_file()
        if was_open:
            # ZooKeeper may append next, and would leave the recorded setting in place.
            with suppress(DiskFull):
                await self.completeness.record_force_sync(force_sync=True)
