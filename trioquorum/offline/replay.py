"""Reconstructs the tree at any zxid, and the changes leading to it, from one server's snapshots and logs.

A snapshot gives the tree at its zxid, and replaying the log gives any later state. There are two complications:

- The whole tree may need far more memory than a query about one znode justifies. So only one subtree is loaded, and
  only log records that contain the bytes of its path are decoded.
- A snapshot is fuzzy: it may contain changes made while it was written. The log reapplies them, so the tree is exact
  from ``exact_from`` on. Before that, a znode's previous value is reported only if its version numbers confirm it. This
  also makes a snapshot usable that is newer than the start of the oldest log.

If the log has a gap, as on a peer that received a snapshot from its leader, the next snapshot shows the net changes. If
there is none, or a file is corrupt, ``notes`` say what is missing and the rest is still read. A server may be running:
files that disappear and partly written records are not errors.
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
"""A parent cversion that is lower than any real one, so that a create leaves the parent's counter unchanged."""

SKIPPED_BYTES: Final = 256 << 10
ZXID_MAX: Final = (1 << 63) - 1

CLOCK_SKEW_MS: Final = 2000
"""Allowed clock skew between the server that wrote a snapshot and the leader."""

FIRST_ZXIDS: Final = (1, 0x1_0000_0001)
"""The first zxid in the log of a server that started empty: standalone, and in an ensemble."""

_TIME_AT: Final = slice(20, 28)
_TYPE_AT: Final = slice(28, 32)
_CLOSE_SESSION: Final = int(Op.CLOSE_SESSION).to_bytes(4, "big", signed=True)
_CREATES: Final = (CreateTxn, CreateContainerTxn, CreateTtlTxn)


class Replay:
    """Replays the log over one subtree. The tree is the state after ``zxid``, which was proposed at ``time_ms``.

    Call ``load_snapshot`` first, then ``apply_until`` any number of times. ``report`` is called for every change; with
    a ``reader``, only for znodes that this client could have listed and read at the time. ``next_time_ms`` is the time
    of the first transaction after the limit of the last ``apply_until``, if there is one.
    """

    def __init__(
        self,
        files: Files,
        part: Subtree,
        report: Callable[[Change], object] | None = None,
        reader: Sequence[Identity] | None = None,
    ) -> None:
        self.notes: list[str] = []
        self.zxid = 0
        self.time_ms = 0
        self.next_time_ms: int | None = None
        self.exact_from = 0
        self._has_digest = False
        self._contiguous = False
        self.tree = _new_tree()
        self.part = part
        self._files = files
        self._report = report
        self._reader = reader
        # Quota usage is stored under /zookeeper/quota, and computing it requires the whole tree.
        self._loaded = Subtree(ROOT) if is_below(part.top, QUOTA) else part
        # A path in the log follows its length. For a single znode, including it excludes paths with the same prefix.
        length = len(self._loaded.top.encode()).to_bytes(4, "big") if self._loaded.depth == 0 else b""
        self._needle = length + self._loaded.top.encode()
        self._placeholders: set[str] = set()
        self._cursor: LogCursor | None = None

    # Loading a snapshot

    async def load_snapshot(self, zxid: int, *, exact: bool = False) -> None:
        """Load the newest snapshot at or before ``zxid``, or the oldest one if all are later.

        With ``exact``, prefer a snapshot that contains no change made after ``zxid``.
        """
        found = self._files.snapshots()
        self.next_time_ms = None
        for taken, file in reversed([each for each in found if each[0] <= zxid]):
            if self._load(taken, file) and (not exact or self.exact_from <= zxid or taken == found[0][0]):
                self.zxid, self._contiguous = taken, True
                break
        else:
            self._begin_before(found)
        self._cursor = LogCursor(self._files, self.zxid, self._add_note)
        await trio.lowlevel.checkpoint()

    def _begin_before(self, found: list[tuple[int, Path]]) -> None:
        """Start at the oldest log. A later snapshot supplies the znodes that have not changed since."""
        self.zxid, self._contiguous = 0, False
        self.tree = _new_tree()
        begins = next((zxid for zxid, _ in self._files.logs()), 0)
        if begins in FIRST_ZXIDS:
            return  # The log starts from an empty tree.
        for taken, file in found:
            if self._load(taken, file):
                if taken < begins:
                    self.zxid, self._contiguous = taken, True
                return

    async def begin_at(self, zxid: int) -> None:
        """Reconstruct the tree as of ``zxid``.

        If a fuzzy snapshot contains changes made after ``zxid``, use an older one. If there is none, add a note.

        Raises:
            ConfigError: the files for that zxid have been purged.
        """
        await trio.lowlevel.checkpoint()
        found = self._files.snapshots()
        older = [each for each in found if each[0] <= zxid]
        if not older:
            await self.load_snapshot(zxid)
            if self._contiguous or not self._files.logs() or self._files.logs()[0][0] not in FIRST_ZXIDS:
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
            sure = self._has_digest or self.next_time_ms is None or self.next_time_ms > written_ms + CLOCK_SKEW_MS
            if self.exact_from <= zxid and (sure or not older):
                return
        self._add_note(
            f"some of this may have changed later, up to {hexadecimal(self.exact_from)}: no older snapshot is left"
        )

    def _load(self, zxid: int, file: Path) -> bool:
        """Load the subtree from a snapshot. Return False if the snapshot is unusable."""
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
        self._placeholders.clear()
        self._has_digest = parser.digest is not None
        self.exact_from = max(zxid, parser.newest_zxid if parser.digest is None else parser.digest.zxid)
        return True

    def _add_note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    # Replaying the log

    async def apply_until(self, until: int | None = None) -> None:
        """Apply the log up to the zxid ``until``, or to its end."""
        if self._cursor is None:
            raise AssertionError("load_snapshot must be called first")
        while True:
            await trio.lowlevel.checkpoint()
            if self._contiguous and not self.tree.ephemerals:  # a closeSession deletes ephemerals without naming them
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
                    self._add_note(f"transaction {hexadecimal(zxid)} cannot be decoded: {error}")
                closing = bool(self.tree.ephemerals)
        self.zxid, self._contiguous = batch[-1][0], True
        self.time_ms = time_of(batch[-1][1])

    def _in_order(self, batch: list[Record], before: int) -> list[Record]:
        """Drop duplicate records from ``batch``. Apply those before a gap, bridge it, and return the rest."""
        kept: list[Record] = []
        last = self.zxid
        for record in batch:
            zxid = record[0]
            if zxid <= last:  # Java logs some transactions twice.
                if zxid == self.zxid:
                    self.time_ms = time_of(record[1])
                continue
            if self._contiguous and (not follows(zxid, last) or last < before):
                if kept:
                    self._apply_batch(kept, 0)
                    kept = []
                self._bridge(zxid - 1, found_next=zxid)
            before, last, self._contiguous = 0, zxid, True
            kept.append(record)
        return kept

    def _bridge(self, until: int | None, found_next: int = 0) -> None:
        """At the end of the log, or at a gap that ends with ``found_next``, load the newest snapshot in between."""
        last = self.zxid
        for taken, file in reversed(self._files.snapshots()):
            if taken <= last or (until is not None and taken > until):
                continue
            old = self.tree
            if self._load(taken, file):
                if self._contiguous:
                    self._compare(old, taken)
                self.zxid, self._contiguous, last = taken, True, taken
                break
        if found_next and not follows(found_next, last):
            self._add_note(f"the log has nothing between {hexadecimal(last)} and {hexadecimal(found_next)}")

    def _compare(self, old: DataTree, zxid: int) -> None:
        """Report the differences between ``old`` and the snapshot just loaded, for changes that the log lacks."""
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

    # Applying one transaction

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
            if node is not None:  # The fuzzy snapshot already contained it.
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
            self._placeholders.discard(path)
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
        """Return whether ``node`` holds its value from just before ``zxid``, and no later one."""
        return mzxid_of(node) <= zxid and not (path in self._placeholders and mzxid_of(node) == 0)

    def _require(self, path: str) -> None:
        """Create placeholders for ``path`` and its missing ancestors, which a transaction shows to have existed."""
        missing = []
        while path not in self.tree.nodes:
            missing.append(path)
            path = parent_of(path)
        for each in reversed(missing):
            self.tree.create(each, None, None, 0, OLDER_CVERSION, 0, 0)
            self._placeholders.add(each)

    def _version(self, tree: DataTree, path: str, zxid: int) -> Version | None:
        node = tree.nodes.get(path)
        if node is None:
            return None
        return Version(
            node.data, data_version(node), self._acl(tree, path, node, zxid), both_versions(node)[1], node.owner
        )

    def _acl(self, tree: DataTree, path: str, node: Node, zxid: int) -> AclList | None:
        """Return a znode's ACL at ``zxid``, or None if uncertain: a snapshot does not record when an ACL changed."""
        if path in self._placeholders or (both_versions(node)[1] and zxid < self.exact_from):
            return None
        with suppress(CorruptSnapshot):
            return tree.acls.get(node.acl)
        return None

    def acl_of(self, path: str) -> AclList | None:
        """Return the ACL of an existing znode, or None if it is uncertain."""
        return self._acl(self.tree, path, self.tree.nodes[path], self.zxid)

    def may_read(self, path: str, tree: DataTree | None = None) -> bool:
        """Return whether the reader had READ permission on ``path`` and on its ancestors within the subtree."""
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


class Subtree(msgspec.Struct, frozen=True):
    """The subtree at ``top``, limited to ``depth`` levels if a depth is given."""

    top: str
    depth: int | None = None

    def covers(self, path: str) -> bool:
        """Return whether ``path`` is in the subtree."""
        if path == self.top:
            return True
        if self.depth == 0 or not is_below(path, self.top):
            return False
        return self.depth is None or path.count("/") - self.top.rstrip("/").count("/") <= self.depth

    def needs(self, path: str) -> bool:
        """Return whether ``path`` is in the subtree or is an ancestor of it."""
        return self.covers(path) or is_below(self.top, path)


class Version(msgspec.Struct, frozen=True):
    """The state of a znode between two changes. ``acl`` is None if it is unknown."""

    data: bytes | None
    version: int
    acl: AclList | None
    aversion: int
    owner: int


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of one transaction on one znode: ``created``, ``changed``, ``acl`` or ``deleted``.

    ``before`` is None if the znode did not exist, or if its state is unknown (``known`` is false). ``request`` is the
    transaction type. It is empty for a change that only a snapshot shows: then ``zxid`` is an upper bound, and the
    session is unknown.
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
    """The snapshot and log files of one server. Every call lists the directories again."""

    def __init__(self, data_dir: Path, log_dir: Path | None = None) -> None:
        """Locate the files. Directories may be given with or without ``version-2``.

        Raises:
            StorageError: a directory does not exist, or both are empty.
        """
        self.snapshot_dir, self.log_dir = (existing(each) for each in (data_dir, log_dir or data_dir))
        if not self.snapshots() and not self.logs():
            raise StorageError(f"{self.snapshot_dir}: there is neither snapshot nor log in it; name the data directory")

    def snapshots(self) -> list[tuple[int, Path]]:
        """Return the zxid and path of every snapshot, oldest first."""
        return _found(self.snapshot_dir, SNAPSHOT)

    def logs(self) -> list[tuple[int, Path]]:
        """Return the first zxid and path of every log, oldest first."""
        return _found(self.log_dir, LOG)


def _found(folder: Path, prefix: str) -> list[tuple[int, Path]]:
    return [(zxid, folder / name) for zxid, name in sorted_by_zxid([each.name for each in folder.iterdir()], prefix)]


class LogCursor:
    """Reads log records after a given zxid, across files. At the end of the log it can be polled for more.

    ``before`` is the zxid that precedes the current file according to its header, or 0 if the header has none.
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
        """Return the next records, or an empty list at the current end of the log."""
        while True:
            await trio.lowlevel.checkpoint()
            if self._file is not None and (batch := await self._read(self._file[1])):
                return batch
            later = [each for each in self._files.logs() if self._file is None or each[0] > self._file[0]]
            if not later:
                return []
            # Records may have been appended to this file before the server rolled the log.
            if self._file is not None and (batch := await self._read(self._file[1])):
                return batch
            self._file, self._at, self._reader = later[0], len(HEADER), None

    async def skip(self, needle: bytes, zxid: int, last: int) -> tuple[int, int]:
        """Skip the records after ``zxid``, up to ``last``, that lack ``needle``. Return the last zxid and its time.

        Most of a log is irrelevant to a query, and skipping is three times as fast as reading.
        """
        await trio.lowlevel.checkpoint()
        reader, time_ms = self._reader, 0
        while reader is not None and self._file is not None and reader.stop is None:
            try:
                data = await Folder(self._file[1].parent).read_at(reader.name, reader.at, SKIPPED_BYTES)
            except OSError:
                break  # ``next_batch`` reports the error.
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
        """Rewind so that ``records`` are read from the file again: uncommitted records may be replaced meanwhile."""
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
    """Return a transaction's timestamp, by its leader's clock, without decoding the record."""
    return int.from_bytes(payload[_TIME_AT], "big", signed=True)


def _written_ms(file: Path) -> int:
    try:
        return int(file.stat().st_mtime * 1000)
    except OSError:
        return 0


class HistoryStart(msgspec.Struct, frozen=True):
    """The zxid and time at which the available history starts."""

    zxid: int
    time_ms: int

    @classmethod
    async def first(cls, files: Files) -> Self | None:
        """Return the first transaction of the oldest readable log."""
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
    """Return the zxid of the last transaction at or before ``time_ms`` (leader's clock), or 0 if all are later."""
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
