"""Decides whether a fuzzy snapshot and the log up to a zxid give exactly the tree of that zxid.

A snapshot may contain changes that were made while it was written, and no replay removes them. Its digest records the
last such change. But a snapshot has no digest if digests are off, if ZooKeeper 3.5 wrote it, or if it came from a
leader. Its stats show later creates and data changes, but neither a deletion nor an ACL change.

``log truncate`` and the queries behind ``--at`` and ``undo`` therefore compare the tree with the log after the zxid:
the first later change of each znode must be applicable to the tree. That proves the tree exact only if the log covers
the time in which the snapshot was written. One of these facts shows that it does:

- The log leads to the next snapshot. A server writes one snapshot at a time.
- The log has a transaction that is newer than the snapshot's file. A copy only makes the file newer.
- The log has everything that the server has logged, and no synchronization was interrupted.

Without such evidence the snapshot is not used, and the caller tries an older one or refuses.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from trioquorum.errors import PeerProtocolError, StorageError
from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.log_format import HEADER, Continuity, judge_continuity, previous_zxid
from trioquorum.server.storage.offline.folders import Folder, Overlay
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader, Record
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.json_format import txn_operations
from trioquorum.tree.node import Node, data_and_acl_versions
from trioquorum.wire.jute import Record as TxnRecord
from trioquorum.wire.records import Op
from trioquorum.wire.txn import (
    CloseSessionTxn,
    CreateContainerTxn,
    CreateTtlTxn,
    CreateTxn,
    DeleteTxn,
    SetAclTxn,
    SetDataTxn,
    decode_txn,
    payload_head,
)
from trioquorum.wire.zxid import zxid_counter
from trioquorum.zab.losses import LossKind

CLOCK_SKEW_MS: Final = 2000
"""Allowed clock skew between the server that wrote a snapshot and the leader."""

CREATES: Final = (CreateTxn, CreateContainerTxn, CreateTtlTxn)


class ExactnessCheck:
    """Checks a ``tree`` that was built from the file ``snapshot``, whose zxid is ``taken``, and the log up to ``zxid``.

    If the tree is only a subtree, ``covers`` selects its paths, and every record that changes it contains ``needle``.
    """

    def __init__(
        self,
        tree: DataTree,
        zxid: int,
        snapshot: Path,
        taken: int,
        covers: Callable[[str], bool] = lambda _: True,
        needle: bytes = b"",
    ) -> None:
        self._tree = tree
        self._snapshot = snapshot
        self._taken = taken
        self._covers = covers
        self._needle = needle
        self._last = zxid  # The log has been compared up to here.
        self._last_payload = b""
        self._next_snapshot: int | None = None
        self._written_ms = 0
        self._replaced: set[str] = set()  # The compared transactions have created or deleted these paths.
        self._has_later_change = False

    async def run(self, log_dir: Path) -> bool:
        """Return True if the files prove that the tree contains no later change. A server may be running on them."""
        if not self._taken:
            # The snapshot of an empty tree. If an ensemble's first writes overlapped it, an ACL change goes unnoticed.
            return True
        try:
            marker = await Completeness.load(Overlay(log_dir))
            snapshots = sorted_by_zxid(await Folder(self._snapshot.parent).list(), SNAPSHOT)
            self._written_ms = int(self._snapshot.stat().st_mtime * 1000)
        except StorageError, OSError:
            return False
        self._next_snapshot = next((zxid for zxid, _ in snapshots if zxid > self._taken), None)
        try:
            has_read_all = await self._compare_logs(Folder(log_dir))
        except StorageError, PeerProtocolError, OSError:
            has_read_all = False
        if self._has_later_change:
            return False
        if self._has_reached_next_snapshot() or self._is_newer_than_file(self._last_payload):
            return True
        if marker.fuzzy or marker.zxid > self._last or (marker.loss and marker.loss.kind is not LossKind.TRUNCATED):
            return False
        # A server raises the marker after each snapshot and synchronization. ZooKeeper leaves it behind.
        return marker.zxid >= self._taken or (has_read_all and self._next_snapshot is None)

    def _has_reached_next_snapshot(self) -> bool:
        return self._next_snapshot is not None and self._next_snapshot <= self._last

    def _is_newer_than_file(self, payload: bytes) -> bool:
        with suppress(PeerProtocolError):
            return decode_txn(payload).header.time_ms > self._written_ms + CLOCK_SKEW_MS
        return False

    async def _compare_logs(self, folder: Folder) -> bool:
        """Compare the tree with the later transactions, as far as needed. Return True if that was the whole log."""
        logs = sorted_by_zxid(await folder.list(), LOG)
        for _, name in logs[sum(start <= self._last for start, _ in logs[1:]) :]:
            reader = FileReader(folder, name)
            while batch := await reader.next_batch():
                if not all(self._compare_record(record, reader.before) for record in batch):
                    return False
        return bool(logs)

    def _compare_record(self, record: Record, before: int) -> bool:
        """Compare the tree with one record, whose file follows the zxid ``before``. Return False to end the scan."""
        zxid, payload = record
        if zxid > self._last:
            if self._has_later_change or self._has_reached_next_snapshot() or self._follows_gap(zxid, before):
                return False
            if self._needle in payload or payload_head(payload)[1] == Op.CLOSE_SESSION:
                self._compare_txn(payload)
            self._last = zxid
        if zxid == self._last:
            self._last_payload = payload
        return True

    def _follows_gap(self, zxid: int, before: int) -> bool:
        continuity = judge_continuity(self._last, zxid, before)
        if continuity is Continuity.UNKNOWN:  # Only a snapshot can show such a gap.
            return self._next_snapshot is not None and self._next_snapshot < zxid
        return continuity is Continuity.GAP

    def _compare_txn(self, payload: bytes) -> None:
        txn = decode_txn(payload)
        for _, record in txn_operations(txn):
            if isinstance(record, CloseSessionTxn):
                session = txn.header.session
                if record.paths is None and session in self._tree.sessions and not self._is_newer_than_file(payload):
                    self._has_later_change = True  # Logs before 3.6 do not list the ephemerals that the tree may lack.
                for path in (*(record.paths or ()), *self._tree.ephemerals.get(session, ())):
                    self._compare_change(path, DeleteTxn(path))
            elif isinstance(record, (*CREATES, DeleteTxn, SetAclTxn, SetDataTxn)):
                self._compare_change(record.path or "", record)

    def _compare_change(self, path: str, record: TxnRecord) -> None:
        if self._covers(path) and path not in self._replaced:
            self._has_later_change |= not _precedes(self._tree.nodes.get(path), record)
            if not isinstance(record, SetAclTxn | SetDataTxn):
                self._replaced.add(path)


def _precedes(node: Node | None, record: TxnRecord) -> bool:
    """Return whether ``node`` can be the state of a znode before ``record`` was applied to it."""
    if node is None or isinstance(record, CREATES):
        return node is None and isinstance(record, CREATES)
    return not isinstance(record, SetAclTxn) or data_and_acl_versions(node)[1] < record.version


async def can_skip_snapshot(log_dir: Path, zxid: int) -> bool:
    """Return True if a replay from an older snapshot would notice a gap before the snapshot of ``zxid``.

    A snapshot from a leader follows a gap, which ZooKeeper's logs hide if an epoch begins after it.
    """
    folder = Folder(log_dir)
    logs = sorted_by_zxid(await folder.list(), LOG)
    if not zxid_counter(zxid):  # The start of an epoch is never logged.
        later = [name for start, name in logs if start > zxid]
        return bool(later and previous_zxid(await folder.read_at(later[0], 0, len(HEADER))))
    for name in [name for start, name in logs if start <= zxid][-1:]:
        reader = FileReader(folder, name)
        while batch := await reader.next_batch():
            if batch[-1][0] >= zxid:
                return zxid in dict(batch)
    return False
