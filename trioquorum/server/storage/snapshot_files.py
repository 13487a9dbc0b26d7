"""Writes and loads snapshot files (disk-format §4–§5; ZooKeeper: FileSnap).

A snapshot is the tree in a file, named by the zxid of the last transaction when writing began. It makes a restart fast,
and allows older logs to be purged.

It is **fuzzy**. To stop all writes until a large tree is on disk would take seconds, so it is written while
transactions continue. Parts that are written later contain changes that earlier ones lack. That does no harm: every
transaction after the snapshot's zxid is replayed over it, and sets the same values again.

The format is in ``storage/snapshot_format.py``.

- ``write_snapshot`` writes to a temporary name and renames at the end, so a file with a snapshot's name is complete.
- ``load_newest`` skips damaged ones and reports them. The log has to reach back to the one that it uses; the caller
  checks that.
- ``remove_after`` removes what is newer than a truncation, which would bring back transactions that were cut.

``storage/retention.py`` removes old files.
"""

import re
import sys
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from contextlib import closing, suppress
from typing import Final, Self

import msgspec
import trio

from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.events import Events, SnapshotSkipped, SnapshotTaken
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.compression import (
    GZIP_MAGIC,
    SNAPPY_MAGIC,
    Method,
    detect_method,
    file_suffix,
    method_from_name,
    packer,
    unpacker,
)
from trioquorum.server.storage.disk import TEMPORARY_PREFIX
from trioquorum.server.storage.disk_interface import Disk, ReadableDisk
from trioquorum.server.storage.snapshot_format import MAGIC, SnapshotDigest, SnapshotParser, snapshot_chunks
from trioquorum.tree.data_tree import DataTree, TreeFactory
from trioquorum.wire.zxid import zxid_counter

# Names of snapshots and logs (disk-format §1)

LOG: Final = "log"
SNAPSHOT: Final = "snapshot"


def file_name(prefix: str, zxid: int) -> str:
    """Build a log or snapshot file name, such as ``log.100000001``."""
    return f"{prefix}.{zxid:x}"


_NAME: Final = re.compile(
    r"(?P<prefix>[a-z]+)\.(?P<zxid>0|[1-9a-f][0-9a-f]{0,15})(?P<incident>\.[0-9]+(\.routine)?)?(\.gz|\.snappy)?"
)


def parse_file_zxid(name: str, prefix: str, *, quarantined: bool = False) -> int | None:
    """Return the zxid in a name that a server would give a file with this ``prefix``, or ``None`` for any other name.

    ``quarantined`` also accepts the names in the quarantine directory, which have an incident number.
    """
    match = _NAME.fullmatch(name) if name.startswith(prefix) else None
    if match is None or match["prefix"] != prefix or (match["incident"] and not quarantined):
        return None
    return None if prefix == LOG and method_from_name(name) else int(match["zxid"], 16)


def sorted_by_zxid(names: Iterable[str], prefix: str) -> list[tuple[int, str]]:
    """The files of one kind with their zxids, oldest first."""
    found = [(zxid, name) for name in names if (zxid := parse_file_zxid(name, prefix)) is not None]
    return sorted(found)


CANDIDATES_MAX: Final = 100
READ_BYTES: Final = 1 << 20
"""Each read goes through a thread, so it should be large."""
PARSE_BYTES: Final = 32 << 10
"""Small enough that parsing a chunk of small nodes blocks the event loop for about a millisecond."""

INCOMING_FILE: Final = "incoming-snapshot"
"""The temporary file that holds a leader's snapshot until it is complete, if the tree in memory is large."""

_TAIL: Final = b"\0\0\0\1/"
_SIZE_MIN: Final = 10


class LoadedSnapshot(msgspec.Struct):
    """A loaded snapshot. ``skipped`` holds the zxids of newer snapshots that were unusable.

    The tree is exact only once the log has been replayed up to ``end``. ``unconfirmed_name`` is the name of the file
    if its trailer records no zxid to compare that with, as in older versions of ZooKeeper.
    """

    tree: DataTree
    zxid: int
    digest: SnapshotDigest | None
    skipped: set[int]
    end: int = 0
    unconfirmed_name: str = ""


async def write_snapshot(
    disk: Disk,
    tree: DataTree,
    events: Events,
    chunk_bytes: int,
    compression: Method = "",
    *,
    exact: bool = True,
    before_rename: Callable[[], Awaitable[None]] | None = None,
) -> int:
    """Durably write a fuzzy snapshot of ``tree``, and return the zxid in its name.

    For ``exact`` see ``snapshot_chunks``. ``before_rename`` is awaited once the tree is serialised; if it raises, no
    file is left.

    Raises:
        DiskFailed: the write failed; no partial file is left.
        StorageError: the library for ``compression`` is not installed.
    """
    began = trio.current_time()
    zxid = tree.last_zxid
    name = file_name(SNAPSHOT, zxid) + file_suffix(compression)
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
        if before_rename is not None:
            await before_rename()
    # Remove an older snapshot of the same zxid with another suffix, which must not be loaded instead.
    for found, other in sorted_by_zxid(await disk.list(), SNAPSHOT):
        if found == zxid and other != name:
            await disk.remove(other)
    duration_ms = int((trio.current_time() - began) * 1000)
    events.emit(SnapshotTaken(zxid=zxid, size_bytes=size, duration_ms=duration_ms))
    return zxid


async def load_newest(
    disk: Disk, events: Events, new_tree: TreeFactory = DataTree, zxid_max: int | None = None
) -> LoadedSnapshot | None:
    """Load the newest valid snapshot that has nothing after ``zxid_max``. Return ``None`` if there is none.

    Raises:
        StorageError: all candidates are corrupt, or a decompression library is not installed.
    """
    found = sorted_by_zxid(await disk.list(), SNAPSHOT)
    candidates = [(zxid, name) for zxid, name in reversed(found) if zxid_max is None or zxid <= zxid_max]
    skipped: set[int] = set()
    for zxid, name in candidates[:CANDIDATES_MAX]:
        tree, is_compressed = new_tree(), bool(method_from_name(name))
        parser = SnapshotParser(tree)
        try:
            await feed_snapshot(FileChunks(disk, name), name, parser.feed, checkpoint_before_read=is_compressed)
            parser.finish()
        except CorruptSnapshot as error:
            events.emit(SnapshotSkipped(file=name, reason=str(error)))
            skipped.add(zxid)
            continue
        if reason := name_mismatch(name, parser):
            events.emit(SnapshotSkipped(file=name, reason=reason))
            skipped.add(parser.recorded_zxid)
        elif zxid_max is None or parser.end_zxid <= zxid_max:
            tree.last_zxid = zxid
            newer = {each for each in skipped if each > zxid}
            return LoadedSnapshot(
                tree, zxid, parser.digest, newer, parser.end_zxid, "" if parser.recorded_zxid else name
            )
    if skipped:
        problem = f"none of the {len(candidates)} snapshots can be used (the newest is {candidates[0][1]})"
        raise CorruptSnapshot(Diagnosis(problem, Remedy.RESTORE_FILES, files="one"))
    return None


def name_mismatch(name: str, parser: SnapshotParser) -> str:
    """Return why the snapshot that ``parser`` has read cannot be as new as its ``name`` says, or an empty string."""
    zxid = parse_file_zxid(name, SNAPSHOT) or 0
    if parser.last_zxid is not None:
        misnamed = zxid > parser.last_zxid
    else:  # ZooKeeper's digest may be one transaction older than the name, and ignores the start of an epoch.
        misnamed = parser.digest is not None and bool(zxid_counter(zxid)) and zxid > parser.digest.zxid + 1
    return f"its name says zxid {zxid:#x}, but its content ends at {parser.recorded_zxid:#x}" if misnamed else ""


async def receive(
    pieces: AsyncIterable[bytes], tree: DataTree, zxid_max: int, check: Callable[[int, int], object] = lambda *_: None
) -> None:
    """Parse a streamed snapshot file into ``tree``, detecting the compression from its first bytes.

    Node zxids are clamped to ``zxid_max``. The tree's ``last_zxid`` is the last transaction that the file reflects.
    Before each decompressed piece is parsed, ``check`` receives its size and that of the parser's buffer. It may
    raise an exception to stop the parsing.

    Raises:
        CorruptSnapshot: the data is not a valid snapshot.
        StorageError: the decompression library is not installed.
    """
    with closing(SnapshotParser(tree, zxid_max=zxid_max)) as parser:

        def feed(piece: bytes) -> None:
            check(len(piece), parser.buffered_bytes)
            parser.feed(piece)

        await feed_snapshot(pieces, None, feed, sys.maxsize)
        parser.finish()
    tree.last_zxid = max(parser.end_zxid, 0 if parser.digest is None else parser.digest.zxid)


async def feed_snapshot(
    chunks: AsyncIterable[bytes],
    name: str | None,
    feed: Callable[[bytes], None],
    step_bytes: int = PARSE_BYTES,
    *,
    checkpoint_before_read: bool = True,
) -> None:
    """Decompress the ``chunks`` of a snapshot in steps, and pass each piece to ``feed``, followed by a checkpoint.

    The file's ``name`` gives the compression method; with None, the first chunk does. Without
    ``checkpoint_before_read``, the last step of each chunk relies on the checkpoint of the next read.

    Raises:
        StorageError: the data is empty or cannot be decompressed, or the decompression library is not installed.
    """
    unpacking = None if name is None else unpacker(name)
    async for chunk in chunks:
        unpacking = unpacking or unpacker(file_name(SNAPSHOT, 0) + file_suffix(detect_method(chunk)))
        for at in range(0, len(chunk), step_bytes):
            for piece in unpacking.unpack(chunk[at : at + step_bytes]):
                feed(piece)
                if checkpoint_before_read or at + step_bytes < len(chunk):
                    await trio.lowlevel.checkpoint()
    if unpacking is None:
        raise CorruptSnapshot("it is empty")
    unpacking.finish()


class FileChunks:
    """Iterates over the content of a file in chunks of ``READ_BYTES``."""

    def __init__(self, disk: ReadableDisk, name: str) -> None:
        self._disk = disk
        self._name = name
        self._offset = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        chunk = await self._disk.read_at(self._name, self._offset, READ_BYTES)
        if not chunk:
            raise StopAsyncIteration
        self._offset += len(chunk)
        return chunk


async def passes_quick_check(disk: ReadableDisk, name: str) -> bool:
    """Check a snapshot's first and last bytes, like ZooKeeper's ``isValidSnapshot``."""
    size = await disk.size(name)
    if size < _SIZE_MIN:
        return False
    start = await disk.read_at(name, 0, len(SNAPPY_MAGIC))
    if method := method_from_name(name):
        return start.startswith(GZIP_MAGIC if method == "gz" else SNAPPY_MAGIC)
    return start.startswith(MAGIC) and await disk.read_at(name, size - len(_TAIL), len(_TAIL)) == _TAIL


async def remove_after(disk: Disk, zxid: int) -> None:
    """Remove snapshots newer than ``zxid``, which contain truncated transactions."""
    for found, name in sorted_by_zxid(await disk.list(), SNAPSHOT):
        if found > zxid:
            await disk.remove(name)


async def remove_unfinished(disk: Disk) -> None:
    """Remove temporary snapshot files left by a crash."""
    for name in await disk.list():
        if name.startswith(f"{TEMPORARY_PREFIX}{SNAPSHOT}.") or name.endswith(INCOMING_FILE):
            await disk.remove(name)


async def total_size(snapshots: ReadableDisk, logs: ReadableDisk) -> int:
    """Return the total size of all snapshots and logs."""
    size = 0
    for disk, prefix in ((snapshots, SNAPSHOT), (logs, LOG)):
        for _, name in sorted_by_zxid(await disk.list(), prefix):
            with suppress(StorageError):  # `trioquorum purge` may have removed it meanwhile.
                size += await disk.size(name)
    return size


async def size_of_newest(disk: Disk) -> int:
    """Return the size of the newest snapshot file, or 0 if there is none."""
    found = sorted_by_zxid(await disk.list(), SNAPSHOT)
    return await disk.size(found[-1][1]) if found else 0
