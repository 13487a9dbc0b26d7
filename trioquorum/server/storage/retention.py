"""Deletes the snapshots and logs that recovery no longer needs (disk-format §6; ZooKeeper: PurgeTxnLog).

``purge`` keeps the newest few snapshots, and every log needed to replay from the oldest of them. An operator may retain
more for the history commands. ``compact`` keeps one snapshot, for a nearly full disk. The server and
``trioquorum purge`` both call them.

An old file may be the only good copy of the data, and a name proves nothing. So before anything is deleted, the files
that replace it are read:

- a snapshot counts only if its checksum is right from the first byte to the last, and its content is that of its name;
- the newest one also needs the transactions that were applied while it was written;
- the first log that stays must really begin at or before the oldest snapshot.

A running server cannot afford to parse every snapshot again, so it compares the checksum and the zxid at the end of the
file. Only files without that zxid, which older versions of ZooKeeper wrote, are parsed.

The oldest files are deleted first, so a crash leaves no gap.

When the disk is nearly full, a server with ``purge_enabled`` frees space in three steps. First it deletes the files
that only the ``history`` command needs, oldest first and as many as necessary, and then all but the newest snapshot.
Finally it takes a new snapshot and deletes the whole log. It takes the last two steps only if they free enough space to
accept writes again.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct
from typing import Final
from zlib import adler32

import msgspec
import trio

from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.events import Events, FilesPurged, SnapshotSkipped
from trioquorum.server.storage.compression import method_from_name
from trioquorum.server.storage.disk_interface import PurgeableDisk, ReadableDisk
from trioquorum.server.storage.log_format import HEADER, Continuity, judge_continuity
from trioquorum.server.storage.snapshot_files import (
    LOG,
    PARSE_BYTES,
    READ_BYTES,
    SNAPSHOT,
    FileChunks,
    feed_snapshot,
    name_mismatch,
    passes_quick_check,
    sorted_by_zxid,
)
from trioquorum.server.storage.snapshot_format import SnapshotParser
from trioquorum.server.storage.txn_log import FileReader, LogReader
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import ROOT
from trioquorum.wire.zxid import zxid_counter

_ZxidFiles = Sequence[tuple[int, str]]


class Excess(msgspec.Struct, frozen=True):
    """The bytes that a purge should free to leave enough space: of snapshots, of logs, and of both together."""

    snapshot_bytes: int = 0
    log_bytes: int = 0
    total_bytes: int = 0

    def is_covered_by(self, snapshot_bytes: int, log_bytes: int) -> bool:
        """Return whether deleting snapshots and logs of these sizes frees enough."""
        is_enough_of_each = snapshot_bytes >= self.snapshot_bytes and log_bytes >= self.log_bytes
        return is_enough_of_each and snapshot_bytes + log_bytes >= self.total_bytes


class HistoryRetention(msgspec.Struct, frozen=True):
    """Retention of older files for the history commands: back to ``since_ms``, within ``bytes_max`` (0: unlimited).

    A purge retains less if that is needed to free ``excess``, and then calls ``on_shortened``.
    """

    since_ms: int
    bytes_max: int
    excess: Excess = Excess()
    on_shortened: Callable[[], object] = lambda: None


async def purge(
    snapshots: PurgeableDisk,
    logs: PurgeableDisk,
    keep: int,
    events: Events,
    history: HistoryRetention | None = None,
    logs_after: int | None = None,
) -> None:
    """Delete all but the newest ``keep`` valid snapshots and the logs needed to replay from the oldest of them.

    Older files are also kept if ``history`` retains them, and so are the logs after the zxid ``logs_after``.

    Raises:
        DiskFailed: a file could not be removed.
    """
    found = sorted_by_zxid(await snapshots.list(), SNAPSHOT)
    begun = sorted_by_zxid(await logs.list(), LOG)
    if not found or (len(found) <= keep and not any(zxid < _first_log_for(begun, found[0][0]) for zxid, _ in begun)):
        return  # Nothing could be deleted, so nothing needs to be read.
    oldest = await _oldest_verified(snapshots, logs, keep, events)
    if oldest is None:
        return
    if history is not None:
        configured = await _oldest_retained(snapshots, logs, found, begun, oldest, history)
        oldest = max(configured, await _oldest_that_fits(snapshots, logs, found, begun, oldest, history.excess))
        if oldest > configured:
            history.on_shortened()
    first_log = await _first_verified_log(logs, oldest if logs_after is None else min(oldest, logs_after))
    await _remove_before(snapshots, logs, oldest, first_log, events, low_space=False)


async def compact(snapshots: PurgeableDisk, logs: PurgeableDisk, events: Events) -> None:
    """Delete everything that recovery from the newest valid snapshot does not need. For a nearly full disk.

    Unlike ``purge`` it also deletes the log that ends exactly at the snapshot, which only lagging learners could use.

    Raises:
        DiskFailed: a file could not be removed.
    """
    if (zxid := await _oldest_verified(snapshots, logs, 1, events)) is not None:
        await _remove_before(snapshots, logs, zxid, await _first_verified_log(logs, zxid + 1), events, low_space=True)


async def _remove_before(
    snapshots: PurgeableDisk, logs: PurgeableDisk, oldest: int, first_kept: int, events: Events, *, low_space: bool
) -> None:
    # Oldest first, so that a crash leaves no gap.
    old_logs = [name for zxid, name in sorted_by_zxid(await logs.list(), LOG) if zxid < first_kept]
    old_snapshots = [name for zxid, name in sorted_by_zxid(await snapshots.list(), SNAPSHOT) if zxid < oldest]
    for name in old_snapshots:
        await snapshots.remove(name)
    for name in old_logs:
        await logs.remove(name)
    if old_logs or old_snapshots:
        events.emit(FilesPurged(files=(*old_snapshots, *old_logs), low_space=low_space))


# Verifying the files that remain


async def _oldest_verified(snapshots: PurgeableDisk, logs: PurgeableDisk, keep: int, events: Events) -> int | None:
    """Return the zxid of the oldest of the newest ``keep`` usable snapshots, or None if no snapshot is usable."""
    usable: set[int] = set()
    for zxid, name in reversed(sorted_by_zxid(await snapshots.list(), SNAPSHOT)):
        if len(usable) == keep:
            break
        try:
            end = await verify_snapshot(snapshots, name, zxid)
            if not usable and end > zxid and zxid_counter(end):
                await _verify_log_range(logs, zxid, end)
        except (StorageError, OSError) as error:
            events.emit(SnapshotSkipped(file=name, reason=f"{error}; it does not count as a retained snapshot"))
        else:
            usable.add(zxid)
    return min(usable, default=None)


_SEAL: Final = Struct(">q5s")
_SEAL_MARK: Final = b"\0\0\0\1/"
_TRAILER: Final = Struct(">5sq12x8x5sq13x")
"""The end of a snapshot with a digest (disk-format §4): a mark, the digest's zxid, a mark, and the snapshot's zxid."""


async def verify_snapshot(disk: ReadableDisk, name: str, zxid: int) -> int:
    """Read a whole snapshot, and return the last zxid that it is known to reflect.

    Raises:
        StorageError: the file is unreadable or damaged, or is not the snapshot of ``zxid``.
    """
    checksum, tail = 1, b""

    def add(piece: bytes) -> None:
        nonlocal checksum, tail
        data = tail + piece
        checksum, tail = adler32(memoryview(data)[: -_TRAILER.size], checksum), data[-_TRAILER.size :]

    await feed_snapshot(FileChunks(disk, name), name, add, PARSE_BYTES if method_from_name(name) else READ_BYTES)
    if len(tail) < _TRAILER.size or _SEAL.unpack(tail[-_SEAL.size :]) != (
        adler32(tail[: -_SEAL.size], checksum),
        _SEAL_MARK,
    ):
        raise CorruptSnapshot("checksum mismatch")
    digest_mark, digest_zxid, zxid_mark, own_zxid = _TRAILER.unpack(tail)
    if zxid_mark != _SEAL_MARK:
        return await _parse_snapshot(disk, name)
    if own_zxid < zxid:  # ZooKeeper writes the zxid at which it finished, which may be later.
        raise CorruptSnapshot(f"it is the snapshot of {own_zxid:#x}")
    return int(max(own_zxid, digest_zxid if digest_mark == _SEAL_MARK else 0))


async def was_logged(disk: ReadableDisk, after: int, snapshots: Sequence[tuple[int, str]]) -> bool:
    """Return True if this server once logged a gap that begins at zxid ``after`` and contains ``snapshots``.

    It did unless one of them was restored, which takes the next zxid, or was received from a leader.
    """
    await trio.lowlevel.checkpoint()
    for zxid, name in snapshots:
        if judge_continuity(after, zxid) is not Continuity.GAP or not await has_digest(disk, name, zxid):
            return False
    return True


async def has_digest(disk: ReadableDisk, name: str, zxid: int) -> bool:
    """Return True if a file is the snapshot of ``zxid`` with a digest, which one received from a leader lacks."""
    tail = bytes(_TRAILER.size)

    def add(piece: bytes) -> None:
        nonlocal tail
        tail = (tail + piece)[-_TRAILER.size :]

    try:
        await feed_snapshot(FileChunks(disk, name), name, add)
    except StorageError, OSError:
        return False
    digest_mark, digest_zxid, zxid_mark, _ = _TRAILER.unpack(tail)
    return bool(digest_mark == zxid_mark == _SEAL_MARK and digest_zxid >= zxid)


async def _parse_snapshot(disk: ReadableDisk, name: str) -> int:
    """Like ``verify_snapshot``, for a file that does not state its own zxid. No znode is kept in memory."""
    parser = SnapshotParser(DataTree(keeps_digest=False), wanted=ROOT.__eq__)
    await feed_snapshot(FileChunks(disk, name), name, parser.feed)
    parser.finish()
    if mismatch := name_mismatch(name, parser):
        raise CorruptSnapshot(mismatch)
    return parser.end_zxid


async def _verify_log_range(logs: PurgeableDisk, after: int, until: int) -> None:
    """Read the log from the zxid ``after`` to ``until``.

    Raises:
        StorageError: that part is damaged or missing.
    """
    begun = sorted_by_zxid(await logs.list(), LOG)
    first = _first_log_for(begun, after + 1)
    names = [name for zxid, name in begun if zxid >= first]
    async for batch in LogReader(logs, names, {}, after, with_predecessor=False):
        if batch[-1][0] >= until:
            return
    raise StorageError(f"it needs the log up to {until:#x}, which is missing")


async def _first_verified_log(logs: PurgeableDisk, zxid: int) -> int:
    """Return the first zxid of the newest log that provably begins at or before ``zxid``, or 0 if there is none."""
    for begins, name in reversed(sorted_by_zxid(await logs.list(), LOG)):
        if begins <= zxid:
            reader = FileReader(logs, name)
            with suppress(StorageError, OSError):
                batch = await reader.next_batch()
                first = batch[0][0] if batch else begins
                if first >= begins and (0 < reader.before <= zxid or (batch and first <= zxid)):
                    return begins
    return 0


# Retention for the history commands

_TIME_OFFSET: Final = len(HEADER) + 12 + 20
"""File offset of the timestamp of a log's first record."""


def _first_log_for(begun: _ZxidFiles, snapshot: int) -> int:
    """Return the first zxid of the log in which replay from ``snapshot`` starts."""
    return max((zxid for zxid, _ in begun if zxid <= snapshot), default=0)


async def _oldest_retained(
    snapshots: PurgeableDisk,
    logs: PurgeableDisk,
    found: _ZxidFiles,
    begun: _ZxidFiles,
    oldest: int,
    history: HistoryRetention,
) -> int:
    """Return the zxid of the oldest snapshot that ``history`` retains, at most ``oldest``."""
    await trio.lowlevel.checkpoint()
    size = 0
    for zxid, name in reversed([each for each in found if each[0] < oldest]):
        # The logs kept so far already reach back to ``since_ms``.
        if await _first_txn_time_ms(logs, [each for each in begun if each[0] > oldest]) <= history.since_ms:
            break
        first, last = _first_log_for(begun, zxid), _first_log_for(begun, oldest)
        size += await snapshots.size(name)
        size += sum([await logs.size(log) for begins, log in begun if first <= begins < last])
        if 0 < history.bytes_max < size:
            break
        if await passes_quick_check(snapshots, name):
            oldest = zxid
    return oldest


async def _oldest_that_fits(
    snapshots: PurgeableDisk, logs: PurgeableDisk, found: _ZxidFiles, begun: _ZxidFiles, oldest: int, excess: Excess
) -> int:
    """Return the zxid of the first snapshot before which the files add up to ``excess``, at most ``oldest``."""
    await trio.lowlevel.checkpoint()
    snapshot_bytes = log_bytes = counted = 0
    for zxid, name in [each for each in found if each[0] < oldest]:
        first = _first_log_for(begun, zxid)
        log_bytes += sum([await logs.size(log) for begins, log in begun if counted <= begins < first])
        if excess.is_covered_by(snapshot_bytes, log_bytes):
            return zxid
        snapshot_bytes, counted = snapshot_bytes + await snapshots.size(name), first
    return oldest


async def _first_txn_time_ms(logs: PurgeableDisk, begun: _ZxidFiles) -> int:
    """Return the timestamp of the first transaction in these logs, or a far-future value if there is none."""
    await trio.lowlevel.checkpoint()
    for _, name in begun:
        try:
            made = int.from_bytes(await logs.read_at(name, _TIME_OFFSET, 8), "big")
        except StorageError:
            continue
        if made:
            return made
    return 1 << 63
