"""Snapshot files: written atomically, the newest good one loaded, old ones purged with their logs (disk-format §4–§6).

A snapshot is the tree in a file, named by the zxid of the last transaction when writing began. It makes a restart fast,
and lets older logs go.

It is **fuzzy**. To stop all writes until a large tree is on disk would take seconds, so it is written while
transactions go on. Parts that are written later contain changes that earlier ones lack. That does no harm: every
transaction after the snapshot's zxid is replayed over it, and sets the same values again.

``storage/database.py`` calls these functions; the format is in ``storage/snapshot_format.py``.

- ``write_snapshot`` writes to a temporary name and renames at the end, so a file with a snapshot's name is complete.
- ``load_newest`` skips damaged ones and reports them. The log has to reach back to the one that it uses; the caller
  checks that.
- ``remove_after`` removes what is newer than a truncation, which would bring back transactions that were cut.
- ``purge`` keeps the newest few and every log that leads on from the oldest of them. Oldest files go first: what a
  crash leaves then is a history without a hole. An operator may keep more, to look at the past.
"""

from collections.abc import AsyncIterable, Iterable, Sequence
from typing import Final

import msgspec
import trio

from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.events import Events, FilesPurged, SnapshotSkipped, SnapshotTaken
from trioquorum.storage.compression import (
    GZIP_MAGIC,
    SNAPPY_MAGIC,
    Method,
    Unpacker,
    method_in,
    method_of,
    packer,
    suffix_of,
    unpacker,
)
from trioquorum.storage.disk import TEMPORARY, Disk, Shelf
from trioquorum.storage.log_format import HEADER
from trioquorum.storage.snapshot_format import MAGIC, SnapshotDigest, SnapshotParser, snapshot_chunks
from trioquorum.tree.data_tree import DataTree, NewTree

# Names of snapshots and logs (disk-format §1)

LOG: Final = "log"
SNAPSHOT: Final = "snapshot"


def file_name(prefix: str, zxid: int) -> str:
    """``log.100000001``."""
    return f"{prefix}.{zxid:x}"


def zxid_of(name: str, prefix: str) -> int | None:
    """The zxid in a name; ``None`` for any other file."""
    parts = name.split(".")
    if len(parts) < 2 or parts[0] != prefix:
        return None
    try:
        return int(parts[1], 16)
    except ValueError:
        return None


def sorted_by_zxid(names: Iterable[str], prefix: str) -> list[tuple[int, str]]:
    """The files of one kind with their zxids, oldest first."""
    found = [(zxid, name) for name in names if (zxid := zxid_of(name, prefix)) is not None]
    return sorted(found)


CANDIDATES_MAX: Final = 100
READ_BYTES: Final = 32 << 10
"""Small enough that parsing a piece full of small nodes holds the loop for about a millisecond."""

_TAIL: Final = b"\0\0\0\1/"
_SIZE_MIN: Final = 10


class Loaded(msgspec.Struct):
    """A snapshot in memory. ``skipped`` are the zxids of newer ones that could not be used."""

    tree: DataTree
    zxid: int
    digest: SnapshotDigest | None
    skipped: set[int]


async def write_snapshot(
    disk: Disk, tree: DataTree, events: Events, chunk_bytes: int, compression: Method = "", *, exact: bool = True
) -> int:
    """Write the tree as of now, durably, while it goes on changing; returns the zxid it is named by.

    ``exact``: see ``snapshot_chunks``.

    Raises:
        DiskFailed: it could not be written; nothing of it is left.
        StorageError: what ``compression`` needs is not installed.
    """
    began = trio.current_time()
    zxid = tree.last_zxid
    name = file_name(SNAPSHOT, zxid) + suffix_of(compression)
    packing = packer(compression)
    size = 0
    async with disk.stream_atomic(name) as file:
        for chunk in snapshot_chunks(tree, zxid, chunk_bytes, exact=exact):
            for piece in packing.pack(chunk):
                size += len(piece)
                if piece:
                    await file.write(piece)
                else:
                    await trio.lowlevel.checkpoint()
        if end := packing.finish():
            size += len(end)
            await file.write(end)
    # The same transactions under another suffix: an older file, which must not be taken for this one.
    for found, other in sorted_by_zxid(await disk.list(), SNAPSHOT):
        if found == zxid and other != name:
            await disk.remove(other)
    duration_ms = int((trio.current_time() - began) * 1000)
    events.emit(SnapshotTaken(zxid=zxid, size_bytes=size, duration_ms=duration_ms))
    return zxid


async def load_newest(
    disk: Disk, events: Events, new_tree: NewTree = DataTree, zxid_max: int | None = None
) -> Loaded | None:
    """The newest snapshot that is whole, not newer than ``zxid_max``; ``None`` if there is no such file.

    Raises:
        StorageError: there are some, but none can be used, or what one needs to be unpacked is not installed.
    """
    found = sorted_by_zxid(await disk.list(), SNAPSHOT)
    candidates = [(zxid, name) for zxid, name in reversed(found) if zxid_max is None or zxid <= zxid_max]
    skipped: set[int] = set()
    for zxid, name in candidates[:CANDIDATES_MAX]:
        try:
            tree, digest = await _load(disk, name, new_tree())
        except CorruptSnapshot as error:
            events.emit(SnapshotSkipped(file=name, reason=str(error)))
            skipped.add(zxid)
        else:
            tree.last_zxid = zxid
            return Loaded(tree, zxid, digest, skipped)
    if candidates:
        raise StorageError(
            f"none of the {len(candidates)} snapshots can be used; restore one, or start this peer with --resync, "
            "which takes everything from the others"
        )
    return None


async def receive(pieces: AsyncIterable[bytes], tree: DataTree, zxid_max: int) -> None:
    """Fill ``tree`` from a whole file that comes in ``pieces``; its first bytes show how it is compressed.

    No node is then of a transaction above ``zxid_max``.

    Raises:
        CorruptSnapshot: it is none, or damaged.
        StorageError: what it needs to be unpacked is not installed.
    """
    parser = SnapshotParser(tree, zxid_max=zxid_max)
    unpacking: Unpacker | None = None
    async for piece in pieces:
        if unpacking is None:
            unpacking = unpacker(file_name(SNAPSHOT, 0) + suffix_of(method_in(piece)))
        for unpacked in unpacking.unpack(piece):
            parser.feed(unpacked)
            await trio.lowlevel.checkpoint()
    if unpacking is None:
        raise CorruptSnapshot("it is empty")
    unpacking.finish()
    parser.finish()


async def _load(disk: Disk, name: str, tree: DataTree) -> tuple[DataTree, SnapshotDigest | None]:
    parser = SnapshotParser(tree)
    unpacking = unpacker(name)
    packed = bool(method_of(name))
    at = 0
    while chunk := await disk.read_at(name, at, READ_BYTES):
        at += len(chunk)
        for piece in unpacking.unpack(chunk):
            parser.feed(piece)
            if packed:
                await trio.lowlevel.checkpoint()
    unpacking.finish()
    parser.finish()
    return tree, parser.digest


async def looks_whole(disk: Shelf, name: str) -> bool:
    """ZooKeeper's quick check of a snapshot: its first and last bytes."""
    size = await disk.size(name)
    if size < _SIZE_MIN:
        return False
    start = await disk.read_at(name, 0, len(SNAPPY_MAGIC))
    if method := method_of(name):
        return start.startswith(GZIP_MAGIC if method == "gz" else SNAPPY_MAGIC)
    return start.startswith(MAGIC) and await disk.read_at(name, size - len(_TAIL), len(_TAIL)) == _TAIL


async def remove_after(disk: Disk, zxid: int) -> None:
    """Remove snapshots newer than ``zxid``: they hold what was truncated."""
    for found, name in sorted_by_zxid(await disk.list(), SNAPSHOT):
        if found > zxid:
            await disk.remove(name)


async def remove_unfinished(disk: Disk) -> None:
    """Remove what a crash left of a snapshot that was being written."""
    for name in await disk.list():
        if name.startswith(f"{TEMPORARY}{SNAPSHOT}."):
            await disk.remove(name)


async def size_of_newest(disk: Disk) -> int:
    """Bytes of the newest snapshot file, 0 without one."""
    found = sorted_by_zxid(await disk.list(), SNAPSHOT)
    return await disk.size(found[-1][1]) if found else 0


# Removing old files (disk-format §6)


class History(msgspec.Struct, frozen=True):
    """How much of the past is kept beyond that: back to ``since_ms``, in no more than ``bytes_max`` (0: no bound)."""

    since_ms: int
    bytes_max: int


async def purge(snapshots: Shelf, logs: Shelf, keep: int, events: Events, history: History | None = None) -> None:
    """Keep the newest ``keep`` whole snapshots and every log that leads on from the oldest of them.

    With ``history`` older ones stay, too, as long as they lead to something that it wants.

    Raises:
        DiskFailed: a file could not be removed.
    """
    found = sorted_by_zxid(await snapshots.list(), SNAPSHOT)
    whole = 0
    oldest = -1
    for zxid, name in reversed(found):
        if whole < keep and await looks_whole(snapshots, name):
            whole += 1
            oldest = zxid
    if not whole:
        return
    begun = sorted_by_zxid(await logs.list(), LOG)
    if history is not None:
        oldest = await _oldest_wanted(snapshots, logs, found, begun, oldest, history)
    first_kept = _leading_on(begun, oldest)
    # Oldest first: whatever a crash leaves is a history without a hole.
    old_logs = [name for zxid, name in begun if zxid < first_kept]
    old_snapshots = [name for zxid, name in found if zxid < oldest]
    for name in old_snapshots:
        await snapshots.remove(name)
    for name in old_logs:
        await logs.remove(name)
    if old_logs or old_snapshots:
        events.emit(FilesPurged(files=(*old_snapshots, *old_logs)))


_TIME_AT: Final = len(HEADER) + 12 + 20
"""Of the first record in a log: when it was made."""

_Named = Sequence[tuple[int, str]]


def _leading_on(begun: _Named, snapshot: int) -> int:
    """The newest log that begins at or before a snapshot: it may hold records after it."""
    return max((zxid for zxid, _ in begun if zxid <= snapshot), default=0)


async def _oldest_wanted(
    snapshots: Shelf, logs: Shelf, found: _Named, begun: _Named, oldest: int, history: History
) -> int:
    """The oldest snapshot that ``history`` wants; ``oldest`` stays in any case."""
    await trio.lowlevel.checkpoint()
    size = 0
    for zxid, name in reversed([each for each in found if each[0] < oldest]):
        # What came after the oldest one so far began so long ago: nothing before it is wanted.
        if await _made_ms(logs, [each for each in begun if each[0] > oldest]) <= history.since_ms:
            break
        first, last = _leading_on(begun, zxid), _leading_on(begun, oldest)
        size += await snapshots.size(name)
        size += sum([await logs.size(log) for begins, log in begun if first <= begins < last])
        if 0 < history.bytes_max < size:
            break
        if await looks_whole(snapshots, name):
            oldest = zxid
    return oldest


async def _made_ms(logs: Shelf, begun: _Named) -> int:
    """When the first transaction in these was made; after everything if there is none yet."""
    await trio.lowlevel.checkpoint()
    for _, name in begun:
        try:
            made = int.from_bytes(await logs.read_at(name, _TIME_AT, 8), "big")
        except StorageError:
            continue
        if made:
            return made
    return 1 << 63
