"""Small data directories with every kind of transaction, to be corrupted byte by byte and then loaded.

A load may return all the data, return all but a reported torn tail of the last log, or refuse with the location of the
damage and a remedy. ``Directory.outcome`` fails on anything else.
"""

import gzip
import re
from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Any, Final, NamedTuple

import trio

from tests.server.storage.kit import PLAIN, TIME_MS, Heard, content, image, load
from trioquorum.errors import StorageError
from trioquorum.events import SnapshotSkipped, TornTailCut
from trioquorum.server.storage.compression import packer
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.tree.apply import apply_txn
from trioquorum.wire.jute import Record
from trioquorum.wire.records import Acl, Op
from trioquorum.wire.txn import (
    CheckVersionTxn,
    CloseSessionTxn,
    CreateContainerTxn,
    CreateSessionTxn,
    CreateTtlTxn,
    CreateTxn,
    DeleteTxn,
    ErrorTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    SubTxn,
    Txn,
    TxnHeader,
    decode_txn,
)

SESSION: Final = 0x1234567
E1: Final = 1 << 32
E2: Final = 2 << 32
XORS: Final = (0x01, 0x80, 0xFF)
"""The masks that a byte is XORed with; it is also set to 0."""

Part = tuple[int, int, Record]
"""zxid, type and record of a transaction."""

FIRST: Final[tuple[Part, ...]] = (
    (E1 + 1, Op.CREATE_SESSION, CreateSessionTxn(4000)),
    (E1 + 2, Op.CREATE, CreateTxn("/a", b"one", None, False, 1)),
    (E1 + 3, Op.CREATE2, CreateTxn("/a/mine", b"", None, True, 1)),
    (E1 + 4, Op.CREATE_CONTAINER, CreateContainerTxn("/c", b"", None, 2)),
)
SECOND: Final[tuple[Part, ...]] = (
    (E1 + 5, Op.CREATE_TTL, CreateTtlTxn("/t", b"", None, 3, 1000)),
    (E1 + 6, Op.SET_DATA, SetDataTxn("/a", b"two", 1)),
    (E1 + 7, Op.ERROR, ErrorTxn(-101)),
    (
        E1 + 8,
        Op.MULTI,
        MultiTxn(
            [
                SubTxn(Op.CHECK, CheckVersionTxn("/a", 1).encode()),
                SubTxn(Op.CREATE, CreateTxn("/m", b"", None, False, 4).encode()),
                SubTxn(Op.SET_DATA, SetDataTxn("/m", b"of a multi", 1).encode()),
            ]
        ),
    ),
)
THIRD: Final[tuple[Part, ...]] = (
    (E2 + 1, Op.SET_ACL, SetAclTxn("/a", [Acl(1, "ip", "10.0.0.0/8")], 1)),
    (E2 + 2, Op.RECONFIG, SetDataTxn("/zookeeper/config", b"server.1=host:2:3\nversion=200000002", -1)),
    (E2 + 3, Op.DELETE_CONTAINER, DeleteTxn("/c")),
    (E2 + 4, Op.CLOSE_SESSION, CloseSessionTxn(["/a/mine"])),
    (E2 + 5, Op.DELETE, DeleteTxn("/t")),
    (E2 + 6, Op.CREATE, CreateTxn("/last", b"three", None, False, 6)),
)


class Outcome(NamedTuple):
    """The result of loading a directory.

    ``what`` is ``whole``, ``shorter`` (the last log's tail is lost and ``torn`` reports it), ``silent`` (it is lost
    without a report) or ``refused``. ``skipped`` are the snapshots that were found damaged.
    """

    what: str
    last_zxid: int
    torn: bool = False
    skipped: tuple[str, ...] = ()
    message: str = ""


class Directory:
    """The files of a database, and its state after each transaction at which a load may end.

    ``fragile`` are the files to corrupt.
    """

    def __init__(
        self, files: Mapping[str, bytes], last_log: str, states: Mapping[int, Any], fragile: Iterable[str] = ()
    ) -> None:
        self.files = dict(files)
        self.fragile = sorted(fragile) or sorted(files)
        self.last_log = last_log
        self.states = dict(states)
        self.last_zxid = max(states)

    def having(self, files: Mapping[str, bytes], *without: str, fragile: Iterable[str] = ()) -> "Directory":
        """Return a copy with other files. ``fragile`` names those to corrupt; the default is the new ones."""
        kept = {name: data for name, data in self.files.items() if name not in without}
        return Directory({**kept, **files}, self.last_log, self.states, [*fragile] or files)

    async def outcome(self, name: str, data: bytes) -> Outcome:
        """Load the directory with ``data`` as the content of file ``name``, and return the outcome."""
        heard = Heard()
        disk = MemoryDisk({**self.files, name: data})
        try:
            db = await load(disk, heard=heard)
        except StorageError as error:
            assert_clear(str(error), name)
            return Outcome("refused", -1, message=str(error), skipped=_skipped(heard))
        assert db.last_zxid in self.states, f"{name}: the data ends at {db.last_zxid:#x}"
        assert content(db.tree) == self.states[db.last_zxid], f"wrong data from {name}"
        assert db.digests.mismatches == 0
        torn = bool(heard.of(TornTailCut))
        if db.last_zxid == self.last_zxid:
            return Outcome("whole", db.last_zxid, torn, _skipped(heard))
        assert name == self.last_log, f"{name} is not the last log, and the end is lost"
        return Outcome("shorter" if torn else "silent", db.last_zxid, torn, _skipped(heard))


def _skipped(heard: Heard) -> tuple[str, ...]:
    return tuple(event.file for event in heard.of(SnapshotSkipped))


def assert_clear(message: str, name: str) -> None:
    """Assert that an error message names the damaged file and offset, or the missing data, and a remedy."""
    in_log = name in message and (
        re.search(r" at (offset )?\d+", message) is not None or "invalid log header" in message
    )
    hole = "the log has nothing between 0x" in message
    no_snapshot = "snapshots can be used" in message or "the snapshot of 0x" in message
    assert in_log or hole or no_snapshot or "does not match the digest" in message, message
    assert "restore" in message, message
    assert "--resync" in message, message


def changed(data: bytes, every: int = 1) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the new content for each way of corrupting every ``every``-th byte of ``data``."""
    for at in range(0, len(data), every):
        for byte in sorted({data[at] ^ xor for xor in XORS} | {0} - {data[at]}):
            yield at, data[:at] + bytes([byte]) + data[at + 1 :]


async def _written(*files: tuple[Part, ...], snapshot_behind: int = 0) -> Directory:
    """Build a directory with one log for each of ``files``, and a snapshot after ``snapshot_behind`` of them."""
    disk = MemoryDisk()
    db = await load(disk)
    states: dict[int, Any] = {}
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        for number, parts in enumerate(files):
            if number:
                await db.log_writer.roll()
            if snapshot_behind and number == snapshot_behind:
                await db.take_snapshot()
                states = {zxid: state for zxid, state in states.items() if zxid == db.last_zxid}
            for cxid, (zxid, kind, record) in enumerate(parts):
                if zxid >> 32 > db.last_zxid >> 32:
                    db.begin_epoch(zxid >> 32 << 32)
                payload = Txn(TxnHeader(SESSION, cxid, zxid, TIME_MS, kind), record).encode()
                db.append([(zxid, payload)])
                await db.log_writer.drained()
                db.apply(decode_txn(payload))
                states[zxid] = deepcopy(content(db.tree))
        nursery.cancel_scope.cancel()
    return Directory({name: bytes(data) for name, data in disk.files.items()}, f"log.{files[-1][0][0]:x}", states)


async def three_logs() -> Directory:
    """Build an empty snapshot and three logs, the last in a new epoch; a load reads all of them."""
    return await _written(FIRST, SECOND, THIRD)


async def two_snapshots() -> Directory:
    """Build an older and a newer snapshot, each with a log; a load reads the newer pair."""
    return await _written(FIRST, SECOND, snapshot_behind=1)


async def compressed() -> Directory:
    """Like ``two_snapshots``, with the newer snapshot in gzip, as ZooKeeper may write it."""
    plain = await two_snapshots()
    name = f"snapshot.{FIRST[-1][0]:x}"
    return plain.having({f"{name}.gz": gzip.compress(plain.files[name], mtime=0)}, name)


async def snappy() -> Directory:
    """Like ``two_snapshots``, with the newer snapshot compressed by snappy."""
    plain = await two_snapshots()
    name = f"snapshot.{FIRST[-1][0]:x}"
    packing = packer("snappy")
    data = b"".join(packing.pack(plain.files[name])) + packing.finish()
    return plain.having({f"{name}.snappy": data}, name)


async def purged() -> Directory:
    """Like ``two_snapshots``, with only the newer pair, so that there is no fallback snapshot."""
    plain = await two_snapshots()
    return plain.having({}, "snapshot.0", f"log.{FIRST[0][0]:x}", fragile=[f"snapshot.{FIRST[-1][0]:x}"])


async def preallocated() -> Directory:
    """Like ``three_logs``, with preallocated zeros after the last log, as on a running server."""
    plain = await three_logs()
    return plain.having({plain.last_log: plain.files[plain.last_log] + bytes(600)})


async def packed() -> Directory:
    """Like ``purged``, with the snapshot in gzip."""
    plain = await compressed()
    return plain.having({}, "snapshot.0", f"log.{FIRST[0][0]:x}", fragile=[f"snapshot.{FIRST[-1][0]:x}.gz"])


async def packed_by_snappy() -> Directory:
    """Like ``purged``, with the snapshot compressed by snappy."""
    plain = await snappy()
    return plain.having({}, "snapshot.0", f"log.{FIRST[0][0]:x}", fragile=[f"snapshot.{FIRST[-1][0]:x}.snappy"])


async def zookeepers() -> Directory:
    """Return a directory from ZooKeeper 3.8, whose log headers name no preceding zxid and whose records have
    digests.
    """
    files = {name: data for name, data in image(PLAIN).items() if name.startswith((f"{LOG}.", f"{SNAPSHOT}."))}
    _, last_log = sorted_by_zxid(files, LOG)[-1]
    tree = (await load(MemoryDisk({name: data for name, data in files.items() if name != last_log}))).tree
    states = {tree.last_zxid: deepcopy(content(tree))}
    for zxid, payload in parse_records(files[last_log], len(HEADER), whole=True).records:
        apply_txn(tree, decode_txn(payload))
        states[zxid] = deepcopy(content(tree))
    return Directory(files, last_log, states, [last_log])


DIRECTORIES: Final = {
    maker.__name__: maker
    for maker in (
        three_logs,
        two_snapshots,
        compressed,
        snappy,
        purged,
        packed,
        packed_by_snappy,
        preallocated,
        zookeepers,
    )
}
