"""Verify, purge, truncate and dump transaction logs without a server (ZooKeeper's TxnLogToolkit and PurgeTxnLog)."""

import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.config import Settings
from trioquorum.errors import ConfigError, CorruptLog, CorruptSnapshot, PeerProtocolError, StorageError
from trioquorum.events import Event, Events, FilesPurged, SnapshotSkipped
from trioquorum.server.storage.advice import Diagnosis, Remedy, diagnose
from trioquorum.server.storage.completeness import COMPLETE_FILE, Completeness, encode_complete
from trioquorum.server.storage.compression import MissingLibrary
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import LOCK_FILE, persist, sync_directory
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.layout import Layout, find_layout
from trioquorum.server.storage.log_format import (
    HEADER,
    RECORD_OVERHEAD_BYTES,
    Continuity,
    Stop,
    judge_continuity,
    previous_zxid,
)
from trioquorum.server.storage.offline.folders import Folder, Overlay, load_database, open_overlays
from trioquorum.server.storage.offline.fuzzy_snapshots import ExactnessCheck, can_skip_snapshot
from trioquorum.server.storage.offline.snapshots import last_zxid_in
from trioquorum.server.storage.retention import compact, purge as purge_folders, was_logged
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader, TxnLog, was_never_flushed
from trioquorum.system.platforms.files import copy_mode, flush_path
from trioquorum.system.platforms.paths import exists
from trioquorum.tree.json_format import Json, describe_txn, is_below, is_same_session, txn_paths
from trioquorum.wire.txn import Txn, decode_txn
from trioquorum.wire.zxid import hexadecimal_hint, zxid_counter, zxid_epoch
from trioquorum.zab.losses import Loss, LossKind, truncation_loss

_EMPTY_LOG: Final = "because of a crash before its first write, or because its content was lost"


class FileReport(msgspec.Struct, kw_only=True):
    """The result of verifying one log file. ``problem`` is empty if it is valid; the last file may end torn.

    ``note`` is a finding that normal operation can explain.
    """

    file: str
    records: int = 0
    first_zxid: int = 0
    last_zxid: int = 0
    bytes_used: int = 0
    bytes_total: int = 0
    torn: bool = False
    problem: str = ""
    note: str = ""


async def verify(
    files: Sequence[Path],
    read: Callable[[int], object] = lambda _: None,
    snapshot_dir: Path | None = None,
    *,
    is_sole_copy: bool = False,
) -> list[FileReport]:
    """Verify every record of ``files``, oldest file first: checksums, encoding, zxid order and gaps.

    ``read`` is called with the number of bytes processed. ``snapshot_dir`` has the snapshots that may cover a gap, if
    they are not next to the logs. With ``is_sole_copy`` the remedies need no other server.
    """
    reports = []
    last = 0
    for number, file in enumerate(files):
        data_dir, is_last = snapshot_dir or file.parent, number == len(files) - 1
        report = await _verify(file, last, files[:number], data_dir, is_last=is_last, is_sole_copy=is_sole_copy)
        # Only the side files can tell a crash before the first flush from a log that lost its content.
        if report.note and (snapshot_dir is None or not exists(file.with_name(COMPLETE_FILE))):
            report.note = f"{report.note}, {_EMPTY_LOG}"
        last = report.last_zxid or last
        read(report.bytes_total)
        reports.append(report)
    if snapshot_dir is not None and reports:
        await _report_missing_logs(files, reports, snapshot_dir)
    return reports


async def _verify(
    file: Path, last: int, earlier: Sequence[Path], data_dir: Path, *, is_last: bool, is_sole_copy: bool
) -> FileReport:
    report = FileReport(file=file.name, bytes_total=file.stat().st_size)
    folder = Folder(file.parent)
    snapshots = [zxid for zxid, _ in sorted_by_zxid(await Folder(data_dir).list(), SNAPSHOT)]
    failure: Exception | None = None
    if is_last and await _is_newest(file) and await was_never_flushed(folder, file.name):
        report.note = "the file is empty"
        return report  # A server removes such a file at startup.
    reader, has_earlier = FileReader(folder, file.name), bool(last)
    try:
        while batch := await reader.next_batch():
            if not (has_earlier or report.records):
                report.problem = _describe_missing_start(file, reader.before, batch[0][0], earlier, snapshots)
            for zxid, payload in batch:
                decode_txn(payload)
                if last and not report.problem:
                    report.problem = _describe_gap(last, zxid, reader.before if has_earlier else 0, snapshots)
                last = max(last, zxid)
            report.first_zxid = report.first_zxid or batch[0][0]
            report.records += len(batch)
            report.last_zxid = last
    except (CorruptLog, PeerProtocolError) as error:
        failure = error
    report.bytes_used = reader.at
    report.torn = reader.stop is Stop.TORN
    if isinstance(failure, CorruptLog):
        failure = await _try_recovery(file, data_dir, failure)
        report.torn = failure is None
    if failure is not None:
        report.problem = str(diagnose(failure).adapt(is_sole_copy=is_sole_copy))
    if report.torn and not is_last and not report.problem:
        report.problem = f"it ends in a torn record at offset {reader.at}, and another file follows"
    return report


async def _is_newest(file: Path) -> bool:
    """Return True if ``file`` is the newest log in its directory."""
    return [name for _, name in sorted_by_zxid(await Folder(file.parent).list(), LOG)[-1:]] == [file.name]


async def _try_recovery(file: Path, data_dir: Path, error: CorruptLog) -> StorageError | None:
    """Return a server's error for a log that cannot be read because of ``error``, or None if it would cut the tail."""
    log = TxnLog(Overlay(file.parent), Events())
    if not await _is_newest(file):
        return error
    try:
        log.data_disk, log.completeness = Overlay(data_dir), await Completeness.load(log.disk)
        await log.recover()
    except StorageError as refusal:
        return refusal if diagnose(refusal).remedy is Remedy.TRUNCATE_TORN_FLUSH else error
    return None


async def _report_missing_logs(files: Sequence[Path], reports: Sequence[FileReport], snapshot_dir: Path) -> None:
    """Add the gaps that a snapshot covers to ``reports``. Older snapshots and the history commands need those logs.

    A gap is normal before a snapshot that was received from a leader or restored. It is a problem if this server took
    every snapshot in the gap itself, and therefore had the log.
    """
    folder = Folder(snapshot_dir)
    snapshots = sorted_by_zxid(await folder.list(), SNAPSHOT)
    filled = [report for report in reports if report.records]
    if not (snapshots and filled) or any(report.problem for report in reports):
        return
    # Unlike ours, a snapshot that ZooKeeper has received looks like one that it has taken.
    headers = [await Folder(file.parent).read_at(file.name, 0, len(HEADER)) for file in files[1:]]
    is_ours = exists(files[0].with_name(COMPLETE_FILE)) and all(map(previous_zxid, filter(None, headers)))
    ends = [0, *(report.last_zxid for report in filled)]
    starts = [*(report.first_zxid for report in filled), snapshots[-1][0] + 1]
    for end, start, report in zip(ends, starts, [*filled, filled[-1]], strict=True):
        after = max(end, snapshots[0][0])
        inside = [(zxid, name) for zxid, name in snapshots if after < zxid < start]
        if not any(zxid_counter(zxid) for zxid, _ in inside):
            continue
        span = f"the transactions after {after:#x} up to {inside[-1][0]:#x}"
        can_tell = is_ours or not zxid_epoch(inside[-1][0])
        if can_tell and await was_logged(folder, after, inside):
            report.problem = f"the log with {span} is missing"
        elif start == report.first_zxid:
            report.note = f"{span} are only in a snapshot"


def _describe_gap(last: int, zxid: int, before: int, snapshots: list[int]) -> str:
    """Describe the gap between two records, or return an empty string if there is none or a snapshot covers it."""
    if judge_continuity(last, zxid, before) is not Continuity.GAP or _is_covered(snapshots, max(last, before), zxid):
        return ""
    if last < before:
        return f"it follows {before:#x}, but the file before it ends at {last:#x}"
    return f"{zxid:#x} comes after {last:#x}"


def _describe_missing_start(file: Path, before: int, first: int, earlier: Sequence[Path], snapshots: list[int]) -> str:
    """Describe the gap before the first record of all logs, ``first``, or return an empty string if there is none."""
    beside = {other.name for other in file.parent.iterdir()} - {other.name for other in earlier}
    begins = parse_file_zxid(file.name, LOG) or 0
    # Without snapshots, as when only a log directory is given, a gap cannot be detected.
    older = any(zxid < begins for zxid, _ in sorted_by_zxid(beside, LOG))
    if older or not snapshots or _is_covered(snapshots, before, first):
        return ""
    return f"it begins with {first:#x} and follows {max(before, first - 1):#x}, but no snapshot leads there"


def _is_covered(snapshots: list[int], before: int, zxid: int) -> bool:
    """Return whether the record ``zxid`` may continue one of ``snapshots``, which must reach the zxid ``before``."""
    return any(judge_continuity(found, zxid, before) is not Continuity.GAP for found in snapshots)


# Purging old snapshots and logs. This is safe while a server runs, because it needs none of them.


LOW_SPACE_FACTOR: Final = 1.25
"""A server accepts writes again once this multiple of its reserve is free."""


async def purge(
    data_dir: Path,
    log_dir: Path | None,
    keep: int,
    *,
    dry_run: bool = False,
    warn: Callable[[str], object] = lambda _: None,
) -> list[str]:
    """Remove all but the newest ``keep`` valid snapshots and the logs they need. Return the removed file names.

    The files that will remain are first loaded as a server would load them. ``warn`` is told of unusable snapshots. On
    a nearly full disk, where a server would still refuse writes, only the newest snapshot is kept. With ``dry_run``
    nothing is removed; the result then assumes that a nearly full disk stays so.

    Raises:
        StorageError: a directory cannot be found, or a server would not start from the remaining files.
    """
    layout = find_layout(data_dir, log_dir)
    removed: list[str] = []
    skipped: dict[str, str] = {}

    async def remove(select: Callable[[Overlay, Overlay, Events], Awaitable[None]]) -> None:
        names = await _plan_purge(layout, select, removed, skipped)
        for name in () if dry_run else names:
            folder = layout.logs if name.startswith(LOG) else layout.snapshots
            (folder / name).unlink(missing_ok=True)  # The server may have purged it first.
        removed.extend(names)

    try:
        if keep > 1:
            await remove(lambda snapshots, logs, events: purge_folders(snapshots, logs, keep, events))
        if keep == 1 or any(map(_is_nearly_full, layout.directories)):
            await remove(compact)
    finally:
        for name, reason in skipped.items():
            warn(f"{name} cannot be used: {reason}")
    return removed


def _is_nearly_full(folder: Path) -> bool:
    usage = shutil.disk_usage(folder)
    return usage.free < min(Settings().disk_reserve_bytes, usage.total // 4) * LOW_SPACE_FACTOR


async def _plan_purge(
    layout: Layout,
    select: Callable[[Overlay, Overlay, Events], Awaitable[None]],
    removed: Sequence[str],
    skipped: dict[str, str],
) -> list[str]:
    """Return the files that ``select`` would delete besides ``removed``, and add unusable snapshots to ``skipped``.

    Raises:
        StorageError: a server would not start from the remaining files, or would find them incomplete.
    """
    names: list[str] = []

    def read(event: Event) -> None:
        if isinstance(event, FilesPurged):
            names.extend(event.files)
        elif isinstance(event, SnapshotSkipped):
            skipped.setdefault(event.file, event.reason)

    disks = await open_overlays(layout)
    for disk in disks:
        disk.removed.update(removed)
    await select(*disks, Events(read))
    if not names and not skipped:
        return names
    advice = f"nothing{' more' if removed else ''} was removed; run `{verify_command(layout)}`"
    try:
        db = await load_database(*disks, Events(read))
    except MissingLibrary:
        raise
    except StorageError as error:
        raise type(error)(f"{diagnose(error).problem}; {advice}") from None
    if db.unknown_source:
        raise StorageError(Diagnosis(f"{db.unknown_source}, so the older files are kept", Remedy.REMOVE_FOREIGN_FILES))
    if loss := unexpected_loss(db.completeness.loss):
        raise StorageError(f"{loss}; {advice}")
    return names


def verify_command(layout: Layout) -> str:
    """Return the command line that locates damage in ``layout``."""
    return f"trioquorum log verify {layout.as_arguments()}"


# Truncating the log of a stopped server.

PRE_TRUNCATE_NAME: Final = "before-truncate"


def unexpected_loss(loss: Loss | None) -> Loss | None:
    """Return ``loss``, the reason why a replica is incomplete, unless an operator caused it with ``truncate``."""
    return None if loss is None or loss.kind is LossKind.TRUNCATED else loss


class TruncationPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of a truncation: the files that it removes or shortens, and the size of the tree afterwards."""

    removed: list[str]
    shortened: list[str]
    znodes: int


async def plan_truncation(layout: Layout, zxid: int) -> TruncationPlan:
    """Truncate to ``zxid`` in memory, and verify that a server would then load exactly the tree of that transaction.

    Raises:
        ConfigError: there is no transaction ``zxid``.
        StorageError: no snapshot is known to end by ``zxid``, or the data up to ``zxid`` is damaged.
    """
    snapshots = sorted_by_zxid(await Folder(layout.snapshots).list(), SNAPSHOT)
    later = _snapshots_to_remove(layout.snapshots, zxid)
    plan, db = await _try_truncation(layout, zxid, later)
    base, name = db.snapshot_zxid, dict(snapshots).get(db.snapshot_zxid, "")
    check = ExactnessCheck(db.tree, zxid, layout.snapshots / name, base)
    is_exact = db.digests.has_matched or await check.run(layout.logs)
    if not is_exact and snapshots[0][0] < base:
        db.tree.clear()  # Two large trees may not fit in memory.
        with suppress(ConfigError, CorruptLog, CorruptSnapshot):
            # An older snapshot was finished before this one began, so it has no change after ``zxid``.
            plan, db = await _try_truncation(layout, zxid, [name, *later])
            is_exact = True
    skipped = [found for found, each in snapshots if each in plan.removed and db.snapshot_zxid < found <= zxid]
    if not (is_exact and all([await can_skip_snapshot(layout.logs, found) for found in skipped])):
        raise StorageError(
            f"cannot truncate to {zxid:#x}: the snapshot of {max([base, *skipped]):#x} may contain later changes, and "
            "no older snapshot is known to lead there; choose a later zxid, or use another server's data or a backup"
        )
    return plan


async def _try_truncation(layout: Layout, zxid: int, snapshots: Sequence[str]) -> tuple[TruncationPlan, Database]:
    """Remove ``snapshots`` and the log after ``zxid`` in memory, and load the remaining files as a server would."""
    disk, log_disk = await open_overlays(layout)
    await _cut(disk, log_disk, zxid, snapshots)
    removed, shortened = sorted(disk.removed | log_disk.removed), sorted(log_disk.cut)
    try:
        db = await load_database(disk, log_disk)
    except MissingLibrary:
        raise
    except StorageError as error:
        problem = diagnose(error).problem
        raise type(error)(
            f"cannot truncate to {zxid:#x}: {problem}; `{verify_command(layout)}` names the last good transaction"
        ) from None
    if db.last_zxid != zxid:
        raise ConfigError(
            f"{layout.logs} has no transaction {zxid:#x}; the last one before it is {db.last_zxid:#x}"
            f"{hexadecimal_hint(zxid)}"
        )
    return TruncationPlan(removed=removed, shortened=shortened, znodes=len(db.tree.nodes)), db


def bytes_to_copy(layout: Layout) -> int:
    """Return the number of bytes that ``truncate`` copies."""
    return sum(file.stat().st_size for folder in layout.directories for file in folder.iterdir())


async def truncate(
    data_dir: Path, zxid: int, copied: Callable[[int], object] = lambda _: None, log_dir: Path | None = None
) -> list[Path]:
    """Copy the data and log directories, then remove all transactions after ``zxid``. Return the paths of the copies.

    ``copied`` is called with the number of bytes processed. An interrupted call can be repeated.

    Raises:
        ConfigError, StorageError: a server is running there, or see ``plan_truncation``. Nothing was changed.
        CorruptLog, DiskFailed: the truncation failed; the copies are intact.
    """
    layout = find_layout(data_dir, log_dir)

    def report(size: int) -> None:
        trio.from_thread.run_sync(copied, size)

    with ExitStack() as stack:
        disks = layout.lock(stack)
        plan = await plan_truncation(layout, zxid)
        mark = f".{PRE_TRUNCATE_NAME}-{zxid:x}"
        kept = await trio.to_thread.run_sync(_copy_aside, layout.directories, mark, report)
        try:
            await _cut(*disks, zxid, [name for name in plan.removed if name.startswith(SNAPSHOT)])
        except StorageError as error:
            raise type(error)(f"{error}; the old data is in {' and '.join(map(str, kept))}") from None
    return kept


async def _cut(disk: Disk, log_disk: Disk, zxid: int, snapshots: Sequence[str]) -> None:
    # A server must not vouch for what it may have acknowledged. If all voters are truncated, they still serve, and
    # their leader records the rollback.
    marker = encode_complete(0, truncation_loss(zxid), truncated_to=zxid)
    await log_disk.write_atomic(COMPLETE_FILE, marker)
    for name in reversed(snapshots):
        await disk.remove(name)
    log = TxnLog(log_disk, Events())
    try:
        await log.truncate(zxid)
    finally:
        await log.aclose()


def _copy_aside(folders: Sequence[Path], mark: str, copied: Callable[[int], object]) -> list[Path]:
    """Durably copy each directory to its own name plus ``mark``, with a number if that is taken."""

    def copy(source: Path, target: Path) -> None:
        found = source.stat()
        if source.is_dir():
            target.mkdir(0o700)
            for each in source.iterdir():
                if each.name != LOCK_FILE:
                    copy(each, target / each.name)
            sync_directory(target)
        else:
            shutil.copyfile(source, target)
            flush_path(target)
            copied(found.st_size)
        with suppress(PermissionError):  # A file system that refuses chmod may refuse this too.
            os.utime(target, ns=(found.st_atime_ns, found.st_mtime_ns))
        copy_mode(source, target)

    marks = (mark if number == 1 else f"{mark}.{number}" for number in count(1))
    candidates = ([each.with_name(each.name + unused) for each in map(Path.absolute, folders)] for unused in marks)
    copies = next(paths for paths in candidates if not any(map(exists, paths)))
    for folder, kept in zip(folders, copies, strict=True):
        unfinished = kept.with_name(f"{kept.name}.partial")
        shutil.rmtree(unfinished, ignore_errors=True)
        try:
            copy(folder, unfinished)
            unfinished.rename(kept)
            persist(kept)
        except OSError as error:
            shutil.rmtree(unfinished, ignore_errors=True)
            raise StorageError(f"cannot copy {folder} to {kept}: {error}; nothing was truncated") from None
    return copies


def _snapshots_to_remove(folder: Path, zxid: int) -> list[str]:
    """Return the snapshots whose names, digests or stats show changes after ``zxid``.

    A fuzzy snapshot is named after the zxid at which it started. It may contain later changes, which no replay would
    remove. Older corrupt snapshots stay, because a server skips them.

    Raises:
        StorageError: no usable snapshot would remain.
    """
    ends = {}
    for found, name in sorted_by_zxid((file.name for file in folder.iterdir()), SNAPSHOT):
        with suppress(CorruptSnapshot):
            ends[name] = last_zxid_in(folder / name) if found <= zxid else found
    if not any(end <= zxid for end in ends.values()):
        oldest = min(ends.values(), default=None)
        raise StorageError(
            f"{folder}: no snapshot is as old as {zxid:#x}, so the data could not be recovered; the oldest is "
            f"{'missing' if oldest is None else hex(oldest)}{hexadecimal_hint(zxid)}"
        )
    return [name for name, end in ends.items() if end > zxid]


# Dumping transactions as JSON.


class DumpFilter(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction filter. All conditions that are set must hold. ``path`` matches its whole subtree."""

    first: int | None = None
    last: int | None = None
    session: int | None = None
    path: str | None = None

    def matches(self, txn: Txn) -> bool:
        """Return whether ``txn`` matches the filter."""
        header = txn.header
        if self.first is not None and header.zxid < self.first:
            return False
        if self.last is not None and header.zxid > self.last:
            return False
        if self.session is not None and not is_same_session(header.session, self.session):
            return False
        return self.path is None or any(is_below(path, self.path) for path in txn_paths(txn))


async def dump(
    files: Sequence[Path],
    wanted: DumpFilter,
    report: Callable[[Json], object],
    read: Callable[[int], object],
    warn: Callable[[str], object] = lambda _: None,
) -> None:
    """Report every transaction in ``files`` that matches ``wanted``. ``read`` is called with the bytes processed.

    ``warn`` is called for each gap in the filter's zxid range. A gap need not be damage: a purge removes old logs, and
    a snapshot from the leader replaces transactions.

    Raises:
        CorruptLog: a file is corrupt. All earlier transactions have been reported; after a torn file, also later ones.
    """
    last = None if wanted.first is None else max(wanted.first - 1, 0)
    torn: Path | None = None
    damage = ""
    for file in files:
        reader, at, reported = FileReader(Folder(file.parent), file.name), len(HEADER), 0
        while batch := await reader.next_batch():
            for zxid, payload in batch:
                if (
                    last is not None
                    and zxid > last
                    and (wanted.last is None or last < wanted.last)
                    and judge_continuity(last, zxid, reader.before) is Continuity.GAP
                ):
                    warn(f"these logs lack the transactions after {last:#x} and before {zxid:#x}")
                    if torn is not None:
                        damage = f"{torn} ends in a torn record, and transactions are missing after it"
                last, torn = max(last or 0, zxid), None
                try:
                    txn = decode_txn(payload)
                except PeerProtocolError as error:
                    raise CorruptLog(f"{file}: the record at {at} is not a transaction: {error}") from None
                if wanted.matches(txn):
                    report({"file": file.name, "offset": at} | describe_txn(txn))
                at += len(payload) + RECORD_OVERHEAD_BYTES
            read(at - reported)
            reported = at
        read(file.stat().st_size - reported)
        if reader.stop is Stop.TORN:
            torn = file
    if damage:
        raise CorruptLog(f"{damage}; run `trioquorum log verify` on the data directory")
