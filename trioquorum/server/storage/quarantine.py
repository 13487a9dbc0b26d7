"""Saves the data that a synchronization, a repair or crash recovery is about to discard (disk-format §1).

Such transactions were almost always never committed. But after a rollback, or if a disk silently lost data, some may
have been acknowledged, and the server cannot tell. So they are first saved in ``version-2/quarantine``, as ordinary log
and snapshot files that ``trioquorum log dump`` and ``trioquorum snapshot dump`` read. Files are named after the zxid
and the number of the incident, such as ``log.100000005.3``. Damaged files are kept there too, and so are the raw bytes
of a torn tail, as ``log.100000001.4.tail``.

A whole file is kept by a hard link in the quarantine of its own directory, which needs no free space. It is copied only
if the file system has no hard links, or if it is about to be truncated in place. A part of a file is copied to the
quarantine of the data directory.

A **routine** incident is a precaution without any sign of a loss, and its files are named like ``log.5.3.routine``.
It is pruned first, and never displaces another kind of incident.
"""

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from trioquorum.errors import CorruptLog
from trioquorum.events import DataQuarantined, DataRetained, Events
from trioquorum.server.storage.compression import file_suffix, method_from_name
from trioquorum.server.storage.disk import QUARANTINE, TEMPORARY_PREFIX
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_format import encode_records, header
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, file_name, parse_file_zxid, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader, TxnLog

BYTES_MAX: Final = 256 << 20
FILES_MAX: Final = 64
"""Beyond either limit the oldest incidents are deleted. The newest one is always kept."""

COPY_BYTES: Final = 1 << 20
ROUTINE: Final = "routine"


async def quarantine(disk: Disk, log: TxnLog, after: int, cut: int, events: Events) -> None:
    """Durably save the transactions after zxid ``after``, if there are any, before the log is truncated to ``cut``.

    The newest snapshot after that zxid which these transactions do not lead to is saved too.

    Raises:
        DiskFailed: the data could not be saved, so nothing may be discarded.
    """
    snapshots = {zxid: name for zxid, name in sorted_by_zxid(await disk.list(), SNAPSHOT) if zxid > after}
    if log.last_zxid <= after and not snapshots:
        return
    logs = [await _scan(log.disk, name, after, snapshots) for name in await log.files_from(after)]
    shared = [each for each in logs if each.wanted and each.first <= after]
    whole = [each for each in logs if each.is_damaged or each.first > after]
    async with _open_incident(disk, *[log.disk for _ in whole]) as incident:
        if shared:
            await incident.copy_records(log.disk, [each.name for each in shared], after)
        for each in whole:
            await incident.keep_log(log.disk, each, cut)
        if snapshots:
            await incident.keep(disk, snapshots[max(snapshots)])
    count = sum(each.wanted for each in logs)
    events.emit(DataQuarantined(after, count, incident.directory, incident.files))


async def quarantine_history(disk: Disk, log: TxnLog, cut: int, events: Events, *, routine: bool) -> None:
    """Durably save the newest snapshot and the log after it, before a leader's snapshot as of ``cut`` replaces them.

    Raises:
        DiskFailed: the data could not be saved, so nothing may be discarded.
    """
    zxid, snapshot = max(sorted_by_zxid(await disk.list(), SNAPSHOT), default=(0, ""))
    if not (zxid or log.last_zxid):
        return
    scanned = [await _scan(log.disk, name, zxid, {}) for name in await log.files_from(zxid)]
    logs = [each for each in scanned if each.wanted or each.is_damaged]
    async with _open_incident(disk, *[log.disk for _ in logs], routine=routine) as incident:
        if snapshot:
            await incident.keep(disk, snapshot)
        for each in logs:
            await incident.keep_log(log.disk, each, cut)
    if routine:
        events.emit(DataRetained(incident.directory, incident.files))
    else:
        events.emit(DataQuarantined(zxid, sum(each.wanted for each in logs), incident.directory, incident.files))


async def quarantine_tail(disk: Disk, log_disk: Disk, name: str, start: int, end: int) -> None:
    """Durably copy the bytes from ``start`` to ``end`` of the log ``name`` to the quarantine directory of ``disk``."""
    async with _open_incident(disk) as incident:
        await incident.copy_tail(log_disk, name, start, end)


async def quarantine_files(disk: Disk, files: Sequence[tuple[Disk, str]]) -> tuple[str, tuple[str, ...]]:
    """Durably save whole ``files`` that will be removed or replaced. Return a directory, and their new paths in it."""
    async with _open_incident(disk, *[source for source, _ in files]) as incident:
        for source, name in files:
            await incident.keep(source, name)
    return incident.directory, incident.files


class _ScannedLog(NamedTuple):
    """A log file whose readable records go from zxid ``first`` to ``last``, and end at offset ``end``.

    ``wanted`` is the number of records that must be saved.
    """

    name: str
    first: int
    last: int
    wanted: int
    end: int
    is_damaged: bool


async def _scan(disk: Disk, name: str, after: int, snapshots: dict[int, str]) -> _ScannedLog:
    """Count the records after zxid ``after``, and remove the ``snapshots`` of those zxids from the mapping."""
    reader, first, last, count, is_damaged = FileReader(disk, name), 0, 0, 0, False
    try:
        while batch := await reader.next_batch():
            first, last = first or batch[0][0], max(last, batch[-1][0])
            for zxid, _ in batch:
                count += zxid > after
                snapshots.pop(zxid, None)
    except CorruptLog:
        is_damaged = True
    return _ScannedLog(name, first, last, count, reader.at, is_damaged)


class _Incident:
    """The files that are saved on one occasion. ``targets`` has the quarantine and its path for each directory."""

    def __init__(self, data_disk: Disk, targets: dict[Disk, tuple[Disk, str]], label: str) -> None:
        self._data_disk = data_disk
        self._targets = targets
        self._label = label
        self._saved: list[tuple[str, str]] = []

    @property
    def directory(self) -> str:
        """The quarantine that has the first saved file."""
        return (self._saved[0][0] if self._saved else "") or QUARANTINE

    @property
    def files(self) -> tuple[str, ...]:
        """The names of the saved files in ``directory``, and the full paths of those in the other quarantine."""
        return tuple(name if path == self._saved[0][0] else str(Path(path, name)) for path, name in self._saved)

    async def keep(self, source: Disk, name: str, mark: str = "") -> None:
        """Save a whole file that is not going to be changed in place."""
        target, new_name = self._add(source, name, mark)
        if not await source.link_into_quarantine(name, new_name):
            await _copy_bytes(source, name, target, new_name, 0, await source.size(name))

    async def keep_log(self, source: Disk, log: _ScannedLog, cut: int) -> None:
        """Save a whole log file. Truncating the log to zxid ``cut`` would also shorten a hard link to it."""
        mark = ".damaged" if log.is_damaged else ""
        is_cut_in_place = (parse_file_zxid(log.name, LOG) or 0) <= cut and (log.last > cut or log.is_damaged)
        if is_cut_in_place:
            end = await source.size(log.name) if log.is_damaged else log.end
            await _copy_bytes(source, log.name, *self._add(source, log.name, mark), 0, end)
        else:
            await self.keep(source, log.name, mark)

    async def copy_records(self, source: Disk, names: Iterable[str], after: int) -> None:
        """Copy the readable records after zxid ``after`` from the logs ``names`` into one new log."""
        target, new_name = self._add(self._data_disk, file_name(LOG, after + 1))
        async with target.stream_atomic(new_name) as file:
            await file.write(header(after))
            for name in names:
                reader = FileReader(source, name)
                with suppress(CorruptLog):  # A damaged file is also saved as a whole.
                    while batch := await reader.next_batch():
                        if payloads := [payload for zxid, payload in batch if zxid > after]:
                            await file.write(encode_records(payloads))

    async def copy_tail(self, source: Disk, name: str, start: int, end: int) -> None:
        """Copy the bytes from ``start`` to ``end`` of a log."""
        await _copy_bytes(source, name, *self._add(self._data_disk, name, ".tail"), start, end)

    def _add(self, disk: Disk, name: str, mark: str = "") -> tuple[Disk, str]:
        """Record that ``name`` is saved in the quarantine of ``disk``. Return that quarantine and the new name."""
        target, path = self._targets[disk]
        suffix = file_suffix(method_from_name(name))
        new_name = f"{name.removesuffix(suffix)}.{self._label}{mark}{suffix}"
        self._saved.append((path, new_name))
        return target, new_name


@asynccontextmanager
async def _open_incident(data_disk: Disk, *others: Disk, routine: bool = False) -> AsyncGenerator[_Incident, None]:
    """Begin an incident with one number in the quarantines of all these directories, and prune them afterwards."""
    async with AsyncExitStack() as stack:
        disks = dict.fromkeys((data_disk, *others))
        targets = {disk: await stack.enter_async_context(disk.open_quarantine()) for disk in disks}
        names = [name for target, _ in targets.values() for name in await target.list()]
        number = max(map(_parse_incident, names), default=0) + 1
        yield _Incident(data_disk, targets, f"{number}.{ROUTINE}" if routine else str(number))
        newest_ordinary = max((_parse_incident(name) for name in names if not _is_routine(name)), default=0)
        for target, _ in targets.values():
            await _prune(target, (number, newest_ordinary) if routine else (number,))


async def _copy_bytes(disk: Disk, name: str, target: Disk, new_name: str, start: int, end: int) -> None:
    async with target.stream_atomic(new_name) as file:
        for at in range(start, end, COPY_BYTES):
            await file.write(await disk.read_at(name, at, min(COPY_BYTES, end - at)))


async def _prune(target: Disk, protected: Sequence[int]) -> None:
    """Delete the files beyond the limits, except those of ``protected`` incidents, and temporary files of a crash."""
    size = count = 0
    for name in sorted(await target.list(), key=lambda name: (_is_routine(name), -_parse_incident(name))):
        if name.startswith(TEMPORARY_PREFIX):
            await target.remove(name)
        elif incident := _parse_incident(name):
            size, count = size + await target.size(name), count + 1
            if (size > BYTES_MAX or count > FILES_MAX) and incident not in protected:
                await target.remove(name)


def _parse_incident(name: str) -> int:
    """Return the incident number in the name of a quarantined file, or 0 for any other file."""
    parts = name.split(".")
    return int(parts[2]) if parts[0] in (LOG, SNAPSHOT) and len(parts) > 2 and parts[2].isdecimal() else 0


def _is_routine(name: str) -> bool:
    return ROUTINE in name.split(".")
