"""The tree as it was after any transaction, and every change on the way there, from the files of one server.

A snapshot leads to the tree after its zxid, and the log from there to any later transaction. Two things make that more
than a replay:

- A tree may be larger than the memory that a question about one znode is worth. So only a ``Part`` of it is loaded, and
  of the log only those records are decoded that name a path in it, which a search for its bytes finds.
- A snapshot is fuzzy: it may hold changes that were made while it was written. They are made again by the log, so the
  tree is exact once ``exact_from`` is reached. Before that, what a znode held is reported only where its own versions
  prove it; and the snapshot that the oldest log leads up to serves as well as one that stands before it.

Where the log has a hole, as on a peer that got a snapshot from its leader, the next snapshot shows what changed
meanwhile. Without one, or where a file is damaged, ``notes`` say what is missing, and the rest is read all the same.

A server may run there: files that go away and records that are half written are no errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import msgspec
import trio

from trioquorum.errors import ConfigError, CorruptLog, CorruptSnapshot, PeerProtocolError, StorageError
from trioquorum.offline.folders import Folder, existing
from trioquorum.offline.json_format import is_below, name_of
from trioquorum.offline.snapshots import unpacked
from trioquorum.storage.log_format import HEADER, RECORD_OVERHEAD_BYTES, skip_records
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.storage.snapshot_format import SnapshotParser
from trioquorum.storage.txn_log import FileReader, Record, follows
from trioquorum.tree.acl import AclList, Identity, allowed
from trioquorum.tree.apply import apply_part
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import Node, both_versions, data_version, mzxid_of
from trioquorum.tree.paths import QUOTA, ROOT, parent_of
from trioquorum.wire.jute import Record as TxnRecord
from trioquorum.wire.records import Op, Perm
from trioquorum.wire.txn import (
    HEADER_BYTES,
    CheckVersionTxn,
    CloseSessionTxn,
    CreateContainerTxn,
    CreateTtlTxn,
    CreateTxn,
    DeleteTxn,
    MultiTxn,
    SetAclTxn,
    SetDataTxn,
    Txn,
    TxnHeader,
    decode_record,
    decode_txn,
)
from trioquorum.wire.zxid import hexadecimal

OLDER_CVERSION: Final = -2
"""What leaves a parent's own number of children that were made as it is."""

SKIPPED_BYTES: Final = 256 << 10
ZXID_MAX: Final = (1 << 63) - 1

CLOCK_MS: Final = 2000
"""By this much the clock that wrote a snapshot may differ from that of the leader."""

FIRST_ZXIDS: Final = (1, 0x1_0000_0001)
"""With which the log of a server begins that had no data, standalone or in an ensemble."""

_TIME_AT: Final = slice(20, 28)
_TYPE_AT: Final = slice(28, 32)
_CLOSE_SESSION: Final = int(Op.CLOSE_SESSION).to_bytes(4, "big", signed=True)
_CREATES: Final = (CreateTxn, CreateContainerTxn, CreateTtlTxn)


class Replay:
    """A ``part`` of the tree on its way through time: it is as it was after ``zxid``, which happened at ``time_ms``.

    ``load_snapshot`` first, then ``apply_until`` as often as wanted. ``report`` is called for every change; with a
    ``reader`` only for those of znodes that such a client could have found and read then. ``next_time_ms`` is the time
    of the transaction after the last one that ``apply_until`` was asked for, if there is one.
    """

    def __init__(
        self,
        files: Files,
        part: Part,
        report: Callable[[Change], object] | None = None,
        reader: Sequence[Identity] | None = None,
    ) -> None:
        self.notes: list[str] = []
        self.zxid = 0
        self.time_ms = 0
        self.next_time_ms: int | None = None
        self.exact_from = 0
        self._sure = False
        self._joined = False
        self.tree = _new_tree()
        self.part = part
        self._files = files
        self._report = report
        self._reader = reader
        # What a quota counts stands in its own znode, and all of the tree has to be there to count it.
        self._loaded = Part(ROOT) if is_below(part.top, QUOTA) else part
        # In the log the length of a path comes before it. Of a single znode, that leaves out others that begin alike.
        length = len(self._loaded.top.encode()).to_bytes(4, "big") if self._loaded.depth == 0 else b""
        self._needle = length + self._loaded.top.encode()
        self._guessed: set[str] = set()
        self._cursor: LogCursor | None = None

    # Beginning

    async def load_snapshot(self, zxid: int, *, exact: bool = False) -> None:
        """Load the newest snapshot that is not after ``zxid``, or the oldest one if all are.

        If it must be ``exact``, one that holds nothing of what came after ``zxid`` is preferred.
        """
        found = self._files.snapshots()
        self.next_time_ms = None
        for taken, file in reversed([each for each in found if each[0] <= zxid]):
            if self._load(taken, file) and (not exact or self.exact_from <= zxid or taken == found[0][0]):
                self.zxid, self._joined = taken, True
                break
        else:
            self._begin_before(found)
        self._cursor = LogCursor(self._files, self.zxid, self._add_note)
        await trio.lowlevel.checkpoint()

    def _begin_before(self, found: list[tuple[int, Path]]) -> None:
        """Begin with the first log. A later snapshot shows what was there and was not changed since."""
        self.zxid, self._joined = 0, False
        self.tree = _new_tree()
        begins = next((zxid for zxid, _ in self._files.logs()), 0)
        if begins in FIRST_ZXIDS:
            return  # There was nothing before it.
        for taken, file in found:
            if self._load(taken, file):
                if taken < begins:
                    self.zxid, self._joined = taken, True
                return

    async def begin_at(self, zxid: int) -> None:
        """Make the tree that was there after ``zxid``.

        A fuzzy snapshot can hold what was changed after ``zxid``; then an older one is better. Where there is none, a
        note says so.

        Raises:
            ConfigError: it is too long ago.
        """
        await trio.lowlevel.checkpoint()
        found = self._files.snapshots()
        older = [each for each in found if each[0] <= zxid]
        if not older:
            await self.load_snapshot(zxid)
            if self._joined or not self._files.logs() or self._files.logs()[0][0] not in FIRST_ZXIDS:
                raise ConfigError(
                    f"nobody knows the tree of {hexadecimal(zxid)} any more: the oldest snapshot is that of "
                    f"{hexadecimal(found[0][0]) if found else 'none'}"
                )
            await self.apply_until(zxid)
            return
        while older:
            taken, file = older.pop()
            written_ms = _written_ms(file)
            self.notes.clear()
            await self.load_snapshot(taken)
            await self.apply_until(zxid)
            sure = self._sure or self.next_time_ms is None or self.next_time_ms > written_ms + CLOCK_MS
            if self.exact_from <= zxid and (sure or not older):
                return
        self._add_note(
            f"some of this may have changed later, up to {hexadecimal(self.exact_from)}: no older snapshot is left"
        )

    def _load(self, zxid: int, file: Path) -> bool:
        """Make the part in a snapshot the tree; false when it cannot be used."""
        tree = _new_tree()
        parser = SnapshotParser(tree, wanted=self._loaded.needs)
        try:
            for piece in unpacked(file):
                parser.feed(piece)
            parser.finish()
        except (CorruptSnapshot, OSError) as error:
            self._add_note(f"{file.name} cannot be used: {error}")
            return False
        self.tree = tree
        self._guessed.clear()
        self._sure = parser.digest is not None
        self.exact_from = max(zxid, parser.newest_zxid if parser.digest is None else parser.digest.zxid)
        return True

    def _add_note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    # Going on

    async def apply_until(self, until: int | None = None) -> None:
        """Apply what the log has up to ``until``, or as far as it goes."""
        if self._cursor is None:
            raise AssertionError("begin comes first")
        while True:
            await trio.lowlevel.checkpoint()
            if self._joined and not self.tree.ephemerals:  # whose sessions may end without a word of them
                zxid, time_ms = await self._cursor.skip(self._needle, self.zxid, ZXID_MAX if until is None else until)
                if time_ms:
                    self.zxid, self.time_ms = zxid, time_ms
            batch = await self._cursor.next_batch()
            if not batch:
                self._bridge(until)
                return
            rest: list[Record] = []
            if until is not None and batch[-1][0] > until:
                at = next(at for at, (zxid, _) in enumerate(batch) if zxid > until)
                batch, rest = batch[:at], batch[at:]
            if batch:
                self._apply_batch(batch, self._cursor.before)
            if rest:
                self._cursor.put_back(rest)
                self.next_time_ms = time_of(rest[0][1])
                return

    def _apply_batch(self, batch: list[Record], before: int) -> None:
        first, last = batch[0][0], batch[-1][0]
        if first != self.zxid + 1 or last - first != len(batch) - 1:
            batch = self._in_order(batch, before)
        if not batch:
            return
        needle = self._needle
        closing = bool(self.tree.ephemerals)
        for zxid, payload in batch:
            if needle in payload or (closing and payload[_TYPE_AT] == _CLOSE_SESSION):
                try:
                    self._apply(decode_txn(payload))
                except PeerProtocolError as error:
                    self._add_note(f"transaction {hexadecimal(zxid)} makes no sense: {error}")
                closing = bool(self.tree.ephemerals)
        self.zxid, self._joined = batch[-1][0], True
        self.time_ms = time_of(batch[-1][1])

    def _in_order(self, batch: list[Record], before: int) -> list[Record]:
        """``batch`` without what came before; if transactions are missing, those in front of the hole are applied."""
        kept: list[Record] = []
        last = self.zxid
        for record in batch:
            zxid = record[0]
            if zxid <= last:  # Java logs some transactions twice.
                if zxid == self.zxid:
                    self.time_ms = time_of(record[1])
                continue
            if self._joined and (not follows(zxid, last) or last < before):
                if kept:
                    self._apply_batch(kept, 0)
                    kept = []
                self._bridge(zxid - 1, found_next=zxid)
            before, last, self._joined = 0, zxid, True
            kept.append(record)
        return kept

    def _bridge(self, until: int | None, found_next: int = 0) -> None:
        """The log says nothing more, or goes on with ``found_next``: take over the newest snapshot between."""
        last = self.zxid
        for taken, file in reversed(self._files.snapshots()):
            if taken <= last or (until is not None and taken > until):
                continue
            old = self.tree
            if self._load(taken, file):
                if self._joined:
                    self._compare(old, taken)
                self.zxid, self._joined, last = taken, True, taken
                break
        if found_next and not follows(found_next, last):
            self._add_note(f"the log has nothing between {hexadecimal(last)} and {hexadecimal(found_next)}")

    def _compare(self, old: DataTree, zxid: int) -> None:
        """Report what changed where only a snapshot shows it."""
        new, found = self.tree, list[Change]()
        for path in sorted({*old.nodes, *new.nodes}):
            if not self.part.covers(path):
                continue
            before, after = (self._version(tree, path, zxid) for tree in (old, new))
            node = new.nodes.get(path)
            changed_at = 0 if node is None else mzxid_of(node)
            if before == after or changed_at > zxid or self._report is None:
                continue
            if not all(self.may_read(path, tree) for tree, there in ((old, before), (new, after)) if there is not None):
                continue
            what = "created" if before is None else "deleted" if after is None else "changed"
            if before is not None and after is not None and before.version == after.version:
                what = "acl"
            moment = 0 if node is None or what == "acl" else int.from_bytes(node.stat[24:32], "big")
            found.append(
                Change(
                    zxid=changed_at if moment else zxid,
                    time_ms=moment,
                    session=0,
                    request="",
                    path=path,
                    what=what,
                    before=before,
                    after=after,
                )
            )
        if self._report is not None:
            for change in sorted(found, key=lambda each: each.zxid):
                self._report(change)

    # One transaction

    def _apply(self, txn: Txn) -> None:
        record = txn.record
        if not isinstance(record, MultiTxn):
            self._apply_part(txn.header, txn.header.type, record)
            return
        parts = record.txns or []
        if not any(part.type == Op.ERROR for part in parts):
            for part in parts:
                self._apply_part(txn.header, part.type, decode_record(part.type, part.data or b"")[0])

    def _apply_part(self, header: TxnHeader, kind: int, record: TxnRecord) -> None:
        if isinstance(record, CloseSessionTxn):
            # Logs before 3.6 list no paths.
            gone = {*(record.paths or ()), *self.tree.ephemerals.get(header.session, ())}
            for path in sorted(filter(self._loaded.covers, gone)):
                self._change(header, kind, DeleteTxn(path), path)
            return
        path = getattr(record, "path", None)
        if isinstance(path, str) and not isinstance(record, CheckVersionTxn) and self._loaded.covers(path):
            self._change(header, kind, record, path)

    def _change(self, header: TxnHeader, kind: int, record: TxnRecord, path: str) -> None:
        tree = self.tree
        node = tree.nodes.get(path)
        reports = self._report is not None and self.part.covers(path)
        before = self._version(tree, path, header.zxid) if reports else None
        known = True
        may_read = self._reader is None or isinstance(record, _CREATES) or (node is not None and self.may_read(path))
        if isinstance(record, _CREATES):
            if node is not None:  # The snapshot knew it before it was made.
                tree.delete(path, header.zxid)
            self._require(parent_of(path))
            what, before = "created", None
        elif isinstance(record, DeleteTxn):
            what, known = "deleted", node is not None and self._is_known(path, node, header.zxid)
        else:
            self._require(path)
            node = tree.nodes[path]
            acl = isinstance(record, SetAclTxn)
            what = "acl" if acl else "changed"
            version = record.version if isinstance(record, SetAclTxn | SetDataTxn) else 0
            known = self._is_known(path, node, header.zxid) and (
                version <= 0 or both_versions(node)[acl] == version - 1 or header.type == Op.RECONFIG
            )
        apply_part(tree, header, kind, record)
        if what != "changed":
            self._guessed.discard(path)
        if reports and self._report is not None and may_read and (what == "deleted" or self.may_read(path)):
            change = Change(
                zxid=header.zxid,
                time_ms=header.time_ms,
                session=header.session,
                request=name_of(header.type),
                path=path,
                what=what,
                before=before if known else None,
                after=self._version(tree, path, header.zxid),
                known=known,
            )
            self._report(change)

    def _is_known(self, path: str, node: Node, zxid: int) -> bool:
        """Whether the tree has what ``node`` held just before ``zxid``, and nothing later."""
        return mzxid_of(node) <= zxid and not (path in self._guessed and mzxid_of(node) == 0)

    def _require(self, path: str) -> None:
        """Some znode must be there, since something was done to it or below it; nobody knows what it holds."""
        missing = []
        while path not in self.tree.nodes:
            missing.append(path)
            path = parent_of(path)
        for each in reversed(missing):
            self.tree.create(each, None, None, 0, OLDER_CVERSION, 0, 0)
            self._guessed.add(each)

    def _version(self, tree: DataTree, path: str, zxid: int) -> Version | None:
        node = tree.nodes.get(path)
        if node is None:
            return None
        return Version(
            node.data, data_version(node), self._acl(tree, path, node, zxid), both_versions(node)[1], node.owner
        )

    def _acl(self, tree: DataTree, path: str, node: Node, zxid: int) -> AclList | None:
        """Who may do what with a znode, if that is certain: a snapshot does not say when an ACL changed."""
        if path in self._guessed or (both_versions(node)[1] and zxid < self.exact_from):
            return None
        with suppress(CorruptSnapshot):
            return tree.acls.get(node.acl)
        return None

    def acl_of(self, path: str) -> AclList | None:
        """Who may do what with a znode that is there, if that is certain."""
        return self._acl(self.tree, path, self.tree.nodes[path], self.zxid)

    def may_read(self, path: str, tree: DataTree | None = None) -> bool:
        """Whether the reader could have listed all that is above ``path``, up to the top, and read it."""
        if self._reader is None:
            return True
        tree = tree or self.tree
        while True:
            node = tree.nodes.get(path)
            acl = None if node is None else self._acl(tree, path, node, self.zxid)
            if acl is None or not allowed(acl, Perm.READ, self._reader):
                return False
            if path == self.part.top:
                return True
            path = parent_of(path)


class Part(msgspec.Struct, frozen=True):
    """``top`` and what is up to ``depth`` levels below it, without a depth all of it."""

    top: str
    depth: int | None = None

    def covers(self, path: str) -> bool:
        """Whether ``path`` belongs to it."""
        if path == self.top:
            return True
        if self.depth == 0 or not is_below(path, self.top):
            return False
        return self.depth is None or path.count("/") - self.top.rstrip("/").count("/") <= self.depth

    def needs(self, path: str) -> bool:
        """Whether ``path`` belongs to it or stands above it."""
        return self.covers(path) or is_below(self.top, path)


class Version(msgspec.Struct, frozen=True):
    """What a znode was between two changes. ``acl`` is None where it is not known."""

    data: bytes | None
    version: int
    acl: AclList | None
    aversion: int
    owner: int


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """What one transaction did to one znode: ``created``, ``changed``, ``acl`` or ``deleted``.

    ``before`` is None where there was nothing, and where it is not known, which ``known`` tells apart. ``request`` is
    the type of the transaction. It is empty for what only a snapshot shows: then ``zxid`` is the last one that can have
    done it, and the session is not known.
    """

    zxid: int
    time_ms: int
    session: int
    request: str
    path: str
    what: str
    before: Version | None
    after: Version | None
    known: bool = True


class Files:
    """The snapshots and logs of one server, as they are at any moment."""

    def __init__(self, data_dir: Path, log_dir: Path | None = None) -> None:
        """Directories may be named with or without ``version-2``.

        Raises:
            StorageError: one of them is not there, or both are empty.
        """
        self.snapshot_dir, self.log_dir = (existing(each) for each in (data_dir, log_dir or data_dir))
        if not self.snapshots() and not self.logs():
            raise StorageError(f"{self.snapshot_dir}: there is neither snapshot nor log in it; name the data directory")

    def snapshots(self) -> list[tuple[int, Path]]:
        """Their zxids and places, oldest first."""
        return _found(self.snapshot_dir, SNAPSHOT)

    def logs(self) -> list[tuple[int, Path]]:
        """The same of logs."""
        return _found(self.log_dir, LOG)


def _found(folder: Path, prefix: str) -> list[tuple[int, Path]]:
    return [(zxid, folder / name) for zxid, name in sorted_by_zxid([each.name for each in folder.iterdir()], prefix)]


class LogCursor:
    """Reads the log from after a given transaction, file after file. At the end it can be asked again later.

    ``before`` is the zxid that the present file follows, 0 where it does not say.
    """

    def __init__(self, files: Files, zxid: int, note: Callable[[str], object]) -> None:
        self.before = 0
        self._files = files
        self._note = note
        logs = files.logs()
        self._file = max((each for each in logs if each[0] <= zxid + 1), default=logs[0] if logs else None)
        self._at = len(HEADER)
        self._reader: FileReader | None = None

    async def next_batch(self) -> list[Record]:
        """The next records; none at the present end."""
        while True:
            await trio.lowlevel.checkpoint()
            if self._file is not None and (batch := await self._read(self._file[1])):
                return batch
            later = [each for each in self._files.logs() if self._file is None or each[0] > self._file[0]]
            if not later:
                return []
            # Something may have been logged after what was the end, before the next file began.
            if self._file is not None and (batch := await self._read(self._file[1])):
                return batch
            self._file, self._at, self._reader = later[0], len(HEADER), None

    async def skip(self, needle: bytes, zxid: int, last: int) -> tuple[int, int]:
        """Pass over records without ``needle`` that follow ``zxid``, up to ``last``; the last one and its time.

        Most of a log is not about what is looked for, and this is three times as fast as to read it.
        """
        await trio.lowlevel.checkpoint()
        reader, time_ms = self._reader, 0
        while reader is not None and self._file is not None and reader.stop is None:
            try:
                data = await Folder(self._file[1].parent).read_at(reader.name, reader.at, SKIPPED_BYTES)
            except OSError:
                break  # ``next_batch`` finds out why.
            found = data.find(needle)
            size, last_at, zxid = skip_records(data if found < 0 else data[:found], zxid, last)
            if not size:
                break
            header_at = last_at + RECORD_OVERHEAD_BYTES - 1
            time_ms = time_of(data[header_at : header_at + HEADER_BYTES])
            reader.at = self._at = reader.at + size
            if found >= 0:
                break
        return zxid, time_ms

    def put_back(self, records: Sequence[Record]) -> None:
        """Have the last of those that were read come again, as they are then: what is not committed may be replaced."""
        self._at -= sum(len(payload) + RECORD_OVERHEAD_BYTES for _, payload in records)
        self._reader = None

    async def _read(self, file: Path) -> list[Record]:
        if self._reader is None:
            self._reader = FileReader(Folder(file.parent), file.name)  # type: ignore[arg-type]  # it reads only
            self._reader.at = self._at
        reader = self._reader
        await trio.lowlevel.checkpoint()
        try:
            batch = await reader.next_batch()
        except FileNotFoundError:
            self._note(f"{file.name} was removed meanwhile")
            batch = []
        except (CorruptLog, OSError) as error:
            self._note(str(error).partition("; restore")[0])
            return []
        self.before, self._at = reader.before, reader.at
        if not batch:
            self._reader = None
        return batch


def _new_tree() -> DataTree:
    return DataTree(keeps_digest=False)


def time_of(payload: bytes) -> int:
    """When a transaction was made, by the clock of its leader, without decoding the rest."""
    return int.from_bytes(payload[_TIME_AT], "big", signed=True)


def _written_ms(file: Path) -> int:
    try:
        return int(file.stat().st_mtime * 1000)
    except OSError:
        return 0


class Span(msgspec.Struct, frozen=True):
    """From which transaction on something is known, and when it was made."""

    zxid: int
    time_ms: int

    @classmethod
    async def first(cls, files: Files) -> Self | None:
        """The beginning of the oldest log that can be read."""
        await trio.lowlevel.checkpoint()
        for _, file in files.logs():
            if records := await _first_records(file):
                return cls(records[0][0], time_of(records[0][1]))
        return None


async def _first_records(file: Path) -> list[Record]:
    await trio.lowlevel.checkpoint()
    with suppress(CorruptLog, OSError):
        return await FileReader(Folder(file.parent), file.name).next_batch()  # type: ignore[arg-type]  # it reads only
    return []


async def zxid_at(files: Files, time_ms: int) -> int:
    """The last transaction up to a moment, by the clocks of the leaders; 0 if all are later."""
    await trio.lowlevel.checkpoint()
    inside: Path | None = None
    begun = 0
    for _, file in files.logs():
        records = await _first_records(file)
        if not records:
            continue
        if time_of(records[0][1]) > time_ms:
            break
        inside, begun = file, records[0][0]
    if inside is None:
        return 0
    last = begun
    reader = FileReader(Folder(inside.parent), inside.name)  # type: ignore[arg-type]  # it reads only
    with suppress(CorruptLog, OSError):
        while batch := await reader.next_batch():
            for zxid, payload in batch:
                if time_of(payload) > time_ms:
                    return last
                last = zxid
    return last
