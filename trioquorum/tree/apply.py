"""Applies committed transactions to the tree (disk-format §3, client-protocol §8.3). ZooKeeper: DataTree.processTxn.

Every replica applies the same transactions in the same order and must end up with the same tree. So nothing is
validated here: ``tree/prep.py`` has checked the write on the leader, and the transaction holds the result. An error
code can only occur during replay, when a fuzzy snapshot already contains the change; the tree is then correct, and the
code is ignored.

``storage/applier.py`` calls ``apply_txn`` for each committed transaction. It modifies nodes through the methods of
``DataTree`` (``tree/data_tree.py``), which trigger watches, and returns an ``Applied`` from which the reply is built.

A transaction with thousands of operations, or with large data, would block the event loop. ``LongTxn`` applies it in
slices, in the same order. Between slices the tree holds part of the transaction under the previous zxid, and ``whole``
is false. No client may observe that state: every path that will change is added to ``touched`` before the first change,
and ``pipeline/slices.py`` delays reads of these paths.

A short multi or closeSession can block the loop too, if its znodes have thousands of watchers. ``LongTxn`` then pauses
by the number of events, and sends them in batches (``tree/watches.py``), all before ``last_zxid`` advances. Looking up
the watchers of a short multi in advance would slow down every multi on a server with many clients. So its first slice
begins at once, and its paths are added to ``touched`` only if it triggers a watch, before its first pause.

``LongTxn`` precomputes the expensive values and passes them to the next change in ``tree.summed`` (the checksum of
large data) and ``tree.counted`` (the usage below the path of a new quota).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import EAGER_CHECKSUM_BYTES, checksum_in_slices
from trioquorum.tree.node import STAT_BYTES, NodeRecord, new_record, record_stat, ttl_owner
from trioquorum.tree.paths import parent_of
from trioquorum.tree.quotas import QUOTA_PREFIX, count_in_slices, stats_target
from trioquorum.tree.watches import EventBatch
from trioquorum.wire.jute import Record
from trioquorum.wire.long_txn import is_long as is_long_record
from trioquorum.wire.records import CONTAINER_OWNER, Op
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
    Operation,
    SetAclTxn,
    SetDataTxn,
    Txn,
    TxnHeader,
    decode_part,
    has_failed,
    record_data,
)

# Plain ints: looking up an enum member takes three times as long.
_CREATE: Final = int(Op.CREATE)
_RECONFIG: Final = int(Op.RECONFIG)


class Applied(msgspec.Struct, gc=False):
    """The result of applying a transaction: error code, type, path and node record, or the results of a multi.

    For a reconfig, ``data`` is the text of the new configuration. A create has no ``record``, because few replies need
    its stat: ``stat`` derives that from ``data``, the ``header`` of the transaction and the ephemeral's ``session``.
    """

    err: int
    type: int
    path: str | None = None
    record: NodeRecord | None = None
    parts: "list[Applied] | None" = None
    data: bytes | None = None
    header: TxnHeader | None = None
    session: int = 0

    def stat(self) -> bytes:
        """Return the node's stat right after the change, or empty bytes if the result has none."""
        record = self.record
        if record is not None:
            return record[-STAT_BYTES:] if isinstance(record, bytes) else record.stat
        header = self.header
        return b"" if header is None else record_stat(new_record(self.data, header.zxid, header.time_ms, self.session))


def apply_txn(tree: DataTree, txn: Txn) -> Applied:
    """Apply a transaction to the tree, trigger its watches, and then advance ``last_zxid``.

    Reapplying a change that a fuzzy snapshot already contains yields the same tree; the code is then NONODE or
    NODEEXISTS, which replay ignores.

    Raises:
        PeerProtocolError: the transaction has an unknown record type.
    """
    header = txn.header
    operations = txn.operations
    if operations is None:
        applied = apply_part(tree, header, header.type, txn.record)
    else:
        applied = Applied(0, header.type, parts=[apply_part(tree, header, op.type, op.record) for op in operations])
    if header.zxid > tree.last_zxid:
        tree.last_zxid = header.zxid
    return applied


def apply_part(tree: DataTree, header: TxnHeader, kind: int, record: Record) -> Applied:
    """Apply one record to the tree: a whole transaction, or one operation of a multi."""
    if type(record) is SetDataTxn:  # Fast path: the most frequent types skip the table lookup.
        path, data = record.path, record.data
        stored = tree.set_data(path, data, record.version, header.zxid, header.time_ms)
        if stored is None:
            return Applied(Code.NONODE, kind, path)
        return Applied(0, kind, path, stored, None, data if kind == _RECONFIG else None)
    if type(record) is CreateTxn:
        return _create(tree, header, kind, record, header.session if record.ephemeral else 0)
    if type(record) is DeleteTxn:
        path = record.path
        return Applied(tree.delete(path, header.zxid), kind, path)
    if type(record) is CheckVersionTxn:
        return Applied(0, kind, record.path)
    apply = _BY_RECORD.get(type(record))
    if apply is None:
        raise PeerProtocolError(f"unknown transaction record type {type(record).__name__}")
    return apply(tree, header, kind, record)


def _create_container(tree: DataTree, header: TxnHeader, kind: int, record: CreateContainerTxn) -> Applied:
    return _create(tree, header, kind, record, CONTAINER_OWNER)


def _create_ttl(tree: DataTree, header: TxnHeader, kind: int, record: CreateTtlTxn) -> Applied:
    return _create(tree, header, kind, record, ttl_owner(record.ttl))


def _create(
    tree: DataTree, header: TxnHeader, kind: int, record: CreateTxn | CreateContainerTxn | CreateTtlTxn, owner: int
) -> Applied:
    path, data = record.path, record.data
    err = tree.create(path, data, record.acl, owner, record.parent_cversion, header.zxid, header.time_ms)
    if err or header.type == _CREATE:  # The reply to a plain create has only the path. A multi logs create2 as create.
        return Applied(err, kind, path)
    if path.startswith(QUOTA_PREFIX):  # The tree rewrites the data of a quota's stats node as it creates it.
        return Applied(0, kind, path, tree.nodes[path].record)
    return Applied(0, kind, path, None, None, data, header, tree.owners.owner_session(owner) if owner else 0)


def _set_acl(tree: DataTree, header: TxnHeader, kind: int, record: SetAclTxn) -> Applied:
    del header
    path = record.path
    err = tree.set_acl(path, record.acl, record.version)
    return Applied(err, kind, path, None if err else tree.nodes[path].record)


def _error(tree: DataTree, header: TxnHeader, kind: int, record: ErrorTxn) -> Applied:
    del tree, header
    return Applied(record.err, kind)


def _create_session(tree: DataTree, header: TxnHeader, kind: int, record: CreateSessionTxn) -> Applied:
    tree.sessions[header.session] = record.timeout_ms
    return Applied(0, kind)


def _multi(tree: DataTree, header: TxnHeader, kind: int, record: MultiTxn) -> Applied:
    """Apply every operation, or none if one is an error: those before it then report 0, those after it −2."""
    parts = record.txns or []
    if not has_failed(record):
        return Applied(0, kind, parts=[apply_part(tree, header, part.type, decode_part(part)) for part in parts])
    results = []
    err = Code.OK
    for part in parts:
        if part.type == Op.ERROR:
            own = ErrorTxn.decode(part.data or b"").err
            results.append(Applied(own, Op.ERROR))
            err = Code.RUNTIMEINCONSISTENCY
        else:
            results.append(Applied(err, Op.ERROR))
    return Applied(0, Op.MULTI, parts=results)


def _close_session(tree: DataTree, header: TxnHeader, kind: int, record: CloseSessionTxn) -> Applied:
    session = header.session
    tree.sessions.pop(session, None)
    delete_all(tree, record.paths or (), header.zxid)
    # Logs older than 3.6 list no paths, and a fuzzy snapshot may contain an ephemeral that is not in the list.
    delete_all(tree, sorted(tree.ephemerals.get(session, ())), header.zxid)
    return Applied(0, kind)


def delete_all(tree: "DataTree", paths: Sequence[str], zxid: int) -> None:
    """Delete ``paths``. The parent of consecutive siblings is updated only once."""
    parents = [parent_of(path) for path in paths]
    parents.append("")
    for at, path in enumerate(paths):
        tree.delete(path, zxid, more=parents[at] == parents[at + 1])


_BY_RECORD: Final[dict[type[Record], Callable[[DataTree, TxnHeader, int, Any], Applied]]] = {
    CreateContainerTxn: _create_container,
    CreateTtlTxn: _create_ttl,
    SetAclTxn: _set_acl,
    MultiTxn: _multi,
    CreateSessionTxn: _create_session,
    CloseSessionTxn: _close_session,
    ErrorTxn: _error,
}


# Applying long transactions in slices


def is_long(tree: DataTree, txn: Txn) -> bool:
    """Return whether applying this transaction in one step may block the event loop."""
    if _is_large(tree, txn):
        return True
    if not tree.watches.data.by_path and not tree.watches.child.by_path:
        return False
    record = txn.record
    if type(record) is MultiTxn:
        is_eventful = len(record.txns or ()) * tree.watches.events_per_change_max() > tree.slice_events
        return is_eventful and (txn.operations is not None or not has_failed(record))
    paths = tree.ephemerals.get(txn.header.session) if type(record) is CloseSessionTxn else None
    if paths is None or len(paths) * tree.watches.events_per_change_max() <= tree.slice_events:
        return False
    for path in paths:  # noqa: SIM110 - faster than any()
        if tree.watches.is_watched(path, parent_of(path)):
            return True
    return False


def _is_large(tree: DataTree, txn: Txn) -> bool:
    """Return whether this transaction takes more than one slice, even if it triggers no watch."""
    if txn.operations is not None:
        return False
    record = txn.record
    if type(record) is CloseSessionTxn:
        return max(len(record.paths or ()), len(tree.ephemerals.get(txn.header.session, ()))) > tree.slice_write_nodes
    if type(record) is MultiTxn:
        return is_long_record(record, tree.slice_write_nodes) and not has_failed(record)
    return is_long_record(record) or creates_quota(txn)


def creates_quota(txn: Txn) -> bool:
    """Return whether this transaction creates the stats node of a quota, for which a subtree must be counted."""
    record = txn.record
    return type(record) is CreateTxn and bool(stats_target(record.path))


class LongTxn:
    """Applies one long transaction in slices. No other transaction may be applied meanwhile.

    ``applied`` holds the result once ``apply_slice`` has returned True. Unless ``is_large`` is set, only watch events
    can make the transaction long.
    """

    def __init__(self, tree: DataTree, txn: Txn) -> None:
        self.txn = txn
        self.touched: set[str] = set()
        self.applied: Applied | None = None
        self.is_large = _is_large(tree, txn)
        self._tree = tree
        tree.whole = False
        record = txn.record
        # The unsent events. Other types advance ``last_zxid`` as they are applied, so their events cannot wait.
        self._batches: list[EventBatch] | None = (
            [] if type(record) is MultiTxn or type(record) is CloseSessionTxn else None
        )
        self._operations: list[Operation] = []  # of a short multi
        self._results: list[Applied] = []
        self._slices: Iterator[None] | None = None
        if txn.operations is not None:
            self._operations = txn.operations
        elif type(record) is MultiTxn and not self.is_large:
            self._operations = [Operation(part.type, decode_part(part)) for part in record.txns or ()]
        else:
            self._slices = self._make_slices()

    def apply_slice(self) -> bool:
        """Apply the next slice; return True when the transaction is complete."""
        watches = self._tree.watches
        watches.batches = self._batches
        try:
            is_complete = self._run_slice()
        finally:
            watches.batches = None
        if not is_complete:
            watches.end_slice()
            return False
        tree, zxid = self._tree, self.txn.header.zxid
        if zxid > tree.last_zxid:
            tree.last_zxid = zxid
        tree.whole = True
        return True

    def _run_slice(self) -> bool:
        if self._slices is None:
            if self._apply_operations() and not self._batches:
                return True  # Most short multis trigger no watch, and generators would cost as much as an operation.
            self._slices = self._send_events_after(self._finish_short_multi())
        for _ in self._slices:
            return False
        return True

    def _make_slices(self) -> Iterator[None]:
        record = self.txn.record
        if type(record) is CloseSessionTxn:
            if self.is_large:
                return self._send_events_after(self._close_session(record.paths or []))
            return self._send_events_after(self._close_small_session(record.paths or []))
        if type(record) is MultiTxn:
            return self._send_events_after(self._multi(record))
        if type(record) is CreateTxn and stats_target(record.path):
            return self._count_then_apply(record.path)
        return self._checksum_then_apply(record)

    def _send_events_after(self, slices: Iterator[None]) -> Iterator[None]:
        """Run ``slices``, and send the events that each of them has collected."""
        tree, batches = self._tree, self._batches
        assert batches is not None
        while True:
            is_last = next(slices, True)
            for batch in batches:
                yield from tree.watches.send_in_slices(batch, tree.slice_events)
            batches.clear()
            if is_last:
                return
            yield

    def _touch(self, paths: Sequence[str]) -> None:
        self.touched.update(paths)
        self.touched.update([parent_of(path) for path in paths])

    def _close_session(self, listed: list[str]) -> Iterator[None]:
        """Delete the listed ephemerals, then any others that the session still owns, in the order of ``apply_txn``."""
        tree, header = self._tree, self.txn.header
        others = self._find_unlisted(listed)
        if len(others) <= tree.slice_write_nodes:
            others.sort()
        yield
        for paths in (listed, others):
            for at in range(0, len(paths), tree.slice_write_nodes):
                self._touch(paths[at : at + tree.slice_write_nodes])
                yield
        tree.sessions.pop(header.session, None)
        for paths in (listed, others):
            for at in range(0, len(paths), tree.slice_write_nodes):
                yield from self._delete(paths[at : at + tree.slice_write_nodes])
                yield
        self.applied = Applied(0, header.type)

    def _close_small_session(self, listed: list[str]) -> Iterator[None]:
        """Like ``_close_session``, but pause only if the events fill a slice."""
        header = self.txn.header
        self._tree.sessions.pop(header.session, None)
        paths = listed + sorted(self._find_unlisted(listed))
        self._touch(paths)
        yield from self._delete(paths)
        self.applied = Applied(0, header.type)

    def _find_unlisted(self, listed: list[str]) -> list[str]:
        """Return the ephemerals of the closing session that its transaction does not list."""
        known = set(listed)
        return [path for path in self._tree.ephemerals.get(self.txn.header.session, ()) if path not in known]

    def _delete(self, paths: list[str]) -> Iterator[None]:
        """Delete ``paths``, and pause whenever their events fill a slice."""
        tree, watches = self._tree, self._tree.watches
        at = 0
        while at < len(paths):
            if watches.events >= tree.slice_events:
                yield
            count = max((tree.slice_events - watches.events) // max(watches.events_per_change_max(), 1), 1)
            delete_all(tree, paths[at : at + count], self.txn.header.zxid)
            at += count

    def _apply_operations(self) -> bool:
        """Continue a short multi until its events fill a slice. Return whether all its operations are applied."""
        tree, header, results = self._tree, self.txn.header, self._results
        operations = self._operations
        for at in range(len(results), len(operations)):
            if tree.watches.events >= tree.slice_events:
                return False
            operation = operations[at]
            results.append(apply_part(tree, header, operation.type, operation.record))
        self.applied = Applied(0, header.type, parts=results)
        return True

    def _finish_short_multi(self) -> Iterator[None]:
        records: list[Any] = [operation.record for operation in self._operations]
        self._touch([record.path for record in records])
        while not self._apply_operations():
            yield

    def _multi(self, record: MultiTxn) -> Iterator[None]:
        """Decode and checksum all operations of a multi, then apply them one by one."""
        tree, header = self._tree, self.txn.header
        parts: list[tuple[int, Any, int]] = []
        for number, part in enumerate(record.txns or (), 1):
            decoded: Any = decode_part(part)
            self._touch([decoded.path])
            checksum = -1
            if len(record_data(decoded)) > EAGER_CHECKSUM_BYTES:
                checksum = yield from checksum_in_slices(decoded.path, record_data(decoded))
            parts.append((part.type, decoded, checksum))
            if number % tree.slice_write_nodes == 0:
                yield
        done: list[Applied] = []
        for number, (kind, decoded, checksum) in enumerate(parts, 1):
            tree.summed = checksum
            done.append(apply_part(tree, header, kind, decoded))
            tree.summed = -1
            if number % tree.slice_write_nodes == 0 or tree.watches.events >= tree.slice_events:
                yield
        self.applied = Applied(0, Op.MULTI, parts=done)

    def _checksum_then_apply(self, record: Any) -> Iterator[None]:
        """Checksum the large data in slices for the digest, then apply the transaction."""
        tree = self._tree
        self._touch([record.path])
        if tree.keeps_digest:
            tree.summed = yield from checksum_in_slices(record.path, record_data(record))
        self.applied = apply_txn(tree, self.txn)
        tree.summed = -1

    def _count_then_apply(self, path: str) -> Iterator[None]:
        """Count the usage below a new quota's path in slices, then create its stats node."""
        tree = self._tree
        self._touch([path])
        for counted in count_in_slices(tree.nodes, stats_target(path), tree.slice_write_nodes):
            tree.counted = counted
            yield
        self.applied = apply_txn(tree, self.txn)
        tree.counted = None
