"""Data directories written by ZooKeeper, transaction builders, and helpers that compare trees."""

import gzip
import json
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self, TypeVar

import pytest
import trio

from trioquorum.events import Event, Events
from trioquorum.limits import Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import LOCK_FILE
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_format import body_chunks, snapshot_chunks
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import STAT
from trioquorum.wire.records import Op
from trioquorum.wire.txn import CreateTxn, SetDataTxn, Txn, TxnHeader, decode_txn

E = TypeVar("E", bound=Event)
IMAGES = Path(__file__).parent / "images"
PLAIN = "standalone-plain"
TIME_MS = 1_700_000_000_000

STAT_FIELDS = ("czxid", "mzxid", "ctime", "mtime", "version", "cversion", "aversion") + (
    "ephemeralOwner",
    "dataLength",
    "numChildren",
    "pzxid",
)

E1, E2, E3 = 1 << 32, 2 << 32, 3 << 32

LOGS = {1: (1, 5), 6: (6, 6), 7: (7, 12), 13: (13, 14)}
"""The first and last zxid of each log that ``directory_with_snapshots`` writes."""


def image(name: str) -> dict[str, bytes]:
    """Return the files of a fixture directory; a damaged one is the plain one with one file replaced."""
    folder = IMAGES / name
    if not folder.exists():
        return image(PLAIN) | image(f"damaged/{name}")
    files = {}
    for path in folder.iterdir():
        if path.name == "log.1.gz":
            files["log.1"] = gzip.decompress(path.read_bytes())
        elif path.name != "tree.json.gz":
            files[path.name] = path.read_bytes()
    return files


def expected_tree(name: str) -> dict[str, dict[str, Any]]:
    """Return the tree that a client read from the server that wrote the image."""
    nodes = json.loads(gzip.decompress((IMAGES / name / "tree.json.gz").read_bytes()))
    return {
        node["path"]: {
            "data": None if node["data_hex"] is None else bytes.fromhex(node["data_hex"]),
            "stat": node["stat"],
            "acl": [(acl["perms"], acl["id"]["scheme"], acl["id"]["id"]) for acl in node["acl"]],
            "children": set(node["children"]),
        }
        for node in nodes
    }


def seen_tree(tree: DataTree) -> dict[str, dict[str, Any]]:
    """Return ``tree`` in the format of ``expected_tree``."""
    return {
        path: {
            "data": node.data,
            "stat": dict(zip(STAT_FIELDS, STAT.unpack(node.stat), strict=True)),
            "acl": [(acl.perms, acl.scheme, acl.id) for acl in tree.acls.get(node.acl)],
            "children": {child[child.rfind("/") + 1 :] for child in node.children or ()},
        }
        for path, node in tree.nodes.items()
    }


def content(tree: DataTree) -> dict[str, Any]:
    """Everything that must survive: nodes, sessions, last zxid and every index."""
    return {
        "nodes": seen_tree(tree),
        "stored": {path: (node.cversion, node.owner) for path, node in tree.nodes.items()},
        "sessions": tree.sessions,
        "last_zxid": tree.last_zxid,
        "ephemerals": tree.ephemerals,
        "containers": tree.containers,
        "ttls": tree.ttls,
        "digest": tree.digest,
    }


def create(zxid: int, path: str, data: bytes = b"", parent_cversion: int = -1) -> bytes:
    """The payload of a create; only one with a ``parent_cversion`` may be replayed over a fuzzy snapshot."""
    record = CreateTxn(path, data, None, False, parent_cversion)
    return Txn(TxnHeader(1, 0, zxid, TIME_MS, Op.CREATE), record).encode()


def set_data(zxid: int, path: str, data: bytes, version: int = 1) -> bytes:
    return Txn(TxnHeader(1, 0, zxid, TIME_MS, Op.SET_DATA), SetDataTxn(path, data, version)).encode()


def creates(zxids: Iterable[int]) -> list[tuple[int, bytes]]:
    """Return a create transaction for each zxid."""
    return [(zxid, create(zxid, f"/n{zxid:x}")) for zxid in zxids]


class Heard:
    """Records events in order."""

    def __init__(self) -> None:
        self.all: list[Event] = []
        self.events = Events(self.all.append)

    def of(self, kind: type[E]) -> list[E]:
        return [event for event in self.all if isinstance(event, kind)]


def directory(snapshots: dict[int, DataTree], *logs: list[int]) -> dict[str, bytes]:
    """Return the files for snapshots at the given zxids, and for logs with the given transactions."""
    files = {f"snapshot.{zxid:x}": b"".join(snapshot_chunks(tree, zxid, 9999)) for zxid, tree in snapshots.items()}
    for zxids in logs:
        files[f"log.{zxids[0]:x}"] = HEADER + encode_records([payload for _, payload in creates(zxids)])
    return files


async def load(
    disk: MemoryDisk, log_disk: MemoryDisk | None = None, *, heard: Heard | None = None, limits: Limits | None = None
) -> Database:
    """Load a database from these disks."""
    events = (heard or Heard()).events
    return await Database.load(disk, log_disk or disk, limits or Limits(), events, slow_flush_ms=1000)


def forget_base(db: Database) -> Database:
    """Treat all snapshots as taken since the start of the server, so that a TRUNC may remove them."""
    db._txn_log.base = 0
    return db


class OnDisk:
    """Tracks what a power failure would leave below ``folder``: the initial state, plus flushed names and bytes.

    It records while its block runs. ``states`` has the durable state after each flush.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._names: dict[int, dict[str, int]] = {}
        self._bytes: dict[int, bytes] = {}
        self._until_then = ExitStack()
        self.states: list[dict[str, bytes]] = []

    def __enter__(self) -> Self:
        for path in [self._folder, *self._folder.rglob("*")]:
            self._keep(path)
        self.states.append(self.left())
        patch = self._until_then.enter_context(pytest.MonkeyPatch.context())
        for call in ("fsync", "fdatasync"):
            patch.setattr(os, call, self._noting(getattr(os, call)))
        return self

    def __exit__(self, *_: object) -> None:
        self._until_then.close()

    def _noting(self, flush: Callable[[int], None]) -> Callable[[int], None]:
        def flush_and_note(fd: int) -> None:
            flush(fd)
            self._keep(Path(f"/proc/self/fd/{fd}"))
            self.states.append(self.left())

        return flush_and_note

    def _keep(self, path: Path) -> None:
        inode = path.stat().st_ino
        if path.is_dir():
            self._names[inode] = {entry.name: entry.inode() for entry in os.scandir(path)}
        else:
            # As long as it is open no other file gets its number.
            self._bytes[inode] = self._until_then.enter_context(path.open("rb")).read()

    def left(self) -> dict[str, bytes]:
        """Return the durable files by relative path, except lock files. A file that was never flushed is empty."""
        found: dict[str, bytes] = {}
        waiting = [("", self._folder.stat().st_ino)]
        while waiting:
            path, inode = waiting.pop()
            if inode in self._names:
                waiting += [(f"{path}/{name}", inside) for name, inside in self._names[inode].items()]
            elif not path.endswith(LOCK_FILE):
                found[path[1:]] = self._bytes.get(inode, b"")
        return found

    def there(self) -> dict[str, bytes]:
        """Return the current files by relative path, whether or not they are durable."""
        paths = [path for path in self._folder.rglob("*") if path.is_file() and path.name != LOCK_FILE]
        return {str(path.relative_to(self._folder)): path.read_bytes() for path in paths}


def tree_of(*zxids: int, last: int | None = None) -> DataTree:
    """The tree that these creates make."""
    tree = DataTree()
    for _, payload in creates(zxids):
        apply_txn(tree, decode_txn(payload))
    if last is not None:
        tree.last_zxid = last
    return tree


def append(db: Database, *zxids: int) -> None:
    for zxid, payload in creates(zxids):
        db.append([(zxid, payload)])


def commit(db: Database, *zxids: int) -> None:
    for _, payload in creates(zxids):
        db.apply(decode_txn(payload))


class Stream:
    """A snapshot stream from a leader, which may end early."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        await trio.lowlevel.checkpoint()
        try:
            return next(self._chunks)
        except StopIteration:
            raise StopAsyncIteration from None


def stream(tree: DataTree) -> Stream:
    return Stream(body_chunks(tree, 100))


def directory_with_snapshots(*snapshots: int) -> MemoryDisk:
    """Logs of fourteen transactions, and snapshots at these zxids."""
    disk = MemoryDisk()
    tree = DataTree()
    for zxid, payload in [(0, b""), *creates(range(1, 15))]:
        if zxid:
            apply_txn(tree, decode_txn(payload))
        if zxid in snapshots:
            disk.files[f"snapshot.{zxid:x}"] = bytearray(b"".join(snapshot_chunks(tree, zxid, 9999)))
    for start, (first, last) in LOGS.items():
        payloads = [payload for _, payload in creates(range(first, last + 1))]
        disk.files[f"log.{start:x}"] = bytearray(HEADER + encode_records(payloads))
    return disk
