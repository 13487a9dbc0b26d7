"""How a committed transaction changes the tree (disk-format §3, client-protocol §8.3).

Every replica applies the same transactions in the same order and must come to the same tree. So nothing is decided
here: ``tree/prep.py`` has checked the write on the leader, and the transaction holds the result. An error code can only
come from replay, when a fuzzy snapshot holds the change already; the tree is then as it should be, and the code is
ignored.

``storage/applier.py`` calls ``apply_txn`` for each committed transaction. It changes nodes through the methods of
``DataTree`` (``tree/data_tree.py``), which fire watches on the way, and returns ``Applied``: what a client's answer is
made of.

A transaction with thousands of parts, or much data, would hold up the event loop. ``LongTxn`` does the same in slices,
in the same order. In between the tree holds a part of the transaction, under the zxid of the one before, and is not
``whole``. No client may see that: every path that will change is in ``touched`` before the first one changes, and
``pipeline/slices.py`` lets reads of these paths wait.

``LongTxn`` prepares what takes long, and leaves it for the next change in ``tree.summed`` (the checksum of large data)
and ``tree.counted`` (what is below the path of a new quota).
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import SUMMED_FROM, checksum_slowly
from trioquorum.tree.node import NodeRecord, ttl_owner
from trioquorum.tree.paths import parent_of
from trioquorum.tree.quotas import count_slowly, subject_of_stats
from trioquorum.wire.jute import Record
from trioquorum.wire.long_txn import PARTS_AT_ONCE, is_long as is_long_record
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
    SetAclTxn,
    SetDataTxn,
    Txn,
    TxnHeader,
    data_of,
    decode_record,
)

# A member of an enumeration takes three times as long to find.
_CREATE: Final = int(Op.CREATE)
_RECONFIG: Final = int(Op.RECONFIG)


class Applied(msgspec.Struct, gc=False):
    """What a transaction did, enough for a reply: code, type, path and the node's record, or the parts of a multi.

    ``data`` is the new configuration's text.
    """

    err: int
    type: int
    path: str | None = None
    record: NodeRecord | None = None
    parts: "list[Applied] | None" = None
    data: bytes | None = None


def apply_txn(tree: DataTree, txn: Txn) -> Applied:
    """Change the tree, firing watches on the way, and advance ``last_zxid`` when all of it is done.

    Applying again what a fuzzy snapshot already holds leads to the same tree; the codes are then NONODE or
    NODEEXISTS, which replay ignores.

    Raises:
        PeerProtocolError: a transaction that no leader writes.
    """
    header = txn.header
    applied = apply_part(tree, header, header.type, txn.record)
    if header.zxid > tree.last_zxid:
        tree.last_zxid = header.zxid
    return applied


def apply_part(tree: DataTree, header: TxnHeader, kind: int, record: Record) -> Applied:
    """Change the tree as ``record`` says: a transaction, or one part of a multi."""
    if type(record) is SetDataTxn:  # The two most frequent ones are called without a look into the table.
        return _set_data(tree, header, kind, record)
    if type(record) is CreateTxn:
        return _create(tree, header, kind, record)
    apply = _BY_RECORD.get(type(record))
    if apply is None:
        raise PeerProtocolError(f"no transaction is a {type(record).__name__}")
    return apply(tree, header, kind, record)


def _set_data(tree: DataTree, header: TxnHeader, kind: int, record: SetDataTxn) -> Applied:
    path, data = record.path, record.data
    err = tree.set_data(path, data, record.version, header.zxid, header.time_ms)
    if err:
        return Applied(err, kind, path)
    return Applied(0, kind, path, tree.nodes[path].record, None, data if kind == _RECONFIG else None)


def _create(tree: DataTree, header: TxnHeader, kind: int, record: CreateTxn) -> Applied:
    return _made(tree, header, kind, record, header.session if record.ephemeral else 0)


def _create_container(tree: DataTree, header: TxnHeader, kind: int, record: CreateContainerTxn) -> Applied:
    return _made(tree, header, kind, record, CONTAINER_OWNER)


def _create_ttl(tree: DataTree, header: TxnHeader, kind: int, record: CreateTtlTxn) -> Applied:
    return _made(tree, header, kind, record, ttl_owner(record.ttl))


def _made(
    tree: DataTree, header: TxnHeader, kind: int, record: CreateTxn | CreateContainerTxn | CreateTtlTxn, owner: int
) -> Applied:
    path = record.path
    err = tree.create(path, record.data, record.acl, owner, record.parent_cversion, header.zxid, header.time_ms)
    # The reply to a plain create, the most frequent one by far, has nothing but the path.
    return Applied(err, kind, path, None if err or kind == _CREATE else tree.nodes[path].record)


def _delete(tree: DataTree, header: TxnHeader, kind: int, record: DeleteTxn) -> Applied:
    return Applied(tree.delete(record.path, header.zxid), kind, record.path)


def _set_acl(tree: DataTree, header: TxnHeader, kind: int, record: SetAclTxn) -> Applied:
    del header
    path = record.path
    err = tree.set_acl(path, record.acl, record.version)
    return Applied(err, kind, path, None if err else tree.nodes[path].record)


def _check(tree: DataTree, header: TxnHeader, kind: int, record: CheckVersionTxn) -> Applied:
    del tree, header
    return Applied(0, kind, record.path)


def _error(tree: DataTree, header: TxnHeader, kind: int, record: ErrorTxn) -> Applied:
    del tree, header
    return Applied(record.err, kind)


def _create_session(tree: DataTree, header: TxnHeader, kind: int, record: CreateSessionTxn) -> Applied:
    tree.sessions[header.session] = record.timeout_ms
    return Applied(0, kind)


def _multi(tree: DataTree, header: TxnHeader, kind: int, record: MultiTxn) -> Applied:
    """Each part separately, or none if one is an error: then the parts before it answer 0, those after it −2."""
    del kind
    parts = record.txns or []
    if not any(part.type == Op.ERROR for part in parts):
        return Applied(
            0,
            Op.MULTI,
            parts=[apply_part(tree, header, p.type, decode_record(p.type, p.data or b"")[0]) for p in parts],
        )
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
    # Logs before 3.6 list no paths, and replay over a fuzzy snapshot may meet an ephemeral that was made too late.
    delete_all(tree, sorted(tree.ephemerals.get(session, ())), header.zxid)
    return Applied(0, kind)


def delete_all(tree: "DataTree", paths: Sequence[str], zxid: int) -> None:
    """Siblings stand together: their parent is brought up to date once."""
    parents = [parent_of(path) for path in paths]
    parents.append("")
    for at, path in enumerate(paths):
        tree.delete(path, zxid, more=parents[at] == parents[at + 1])


_BY_RECORD: Final[dict[type[Record], Callable[[DataTree, TxnHeader, int, Any], Applied]]] = {
    CreateContainerTxn: _create_container,
    CreateTtlTxn: _create_ttl,
    DeleteTxn: _delete,
    SetAclTxn: _set_acl,
    CheckVersionTxn: _check,
    MultiTxn: _multi,
    CreateSessionTxn: _create_session,
    CloseSessionTxn: _close_session,
    ErrorTxn: _error,
}


# Long transactions, in slices

AT_ONCE: Final = PARTS_AT_ONCE
"""How many nodes are changed in one go: a few milliseconds."""


def is_long(tree: DataTree, txn: Txn) -> bool:
    """Whether it would hold up the event loop to apply this transaction in one go."""
    record = txn.record
    if type(record) is CloseSessionTxn:
        return max(len(record.paths or ()), len(tree.ephemerals.get(txn.header.session, ()))) > AT_ONCE
    if type(record) is MultiTxn:
        return is_long_record(record) and not any(part.type == Op.ERROR for part in record.txns or ())
    return is_long_record(record) or (type(record) is CreateTxn and bool(subject_of_stats(record.path)))


class LongTxn:
    """One such transaction on its way into the tree. Nothing else is applied meanwhile.

    ``applied`` is what it did, once ``apply_slice`` says that it is done.
    """

    def __init__(self, tree: DataTree, txn: Txn) -> None:
        self.txn = txn
        self.touched: set[str] = set()
        self.applied: Applied | None = None
        self._tree = tree
        self._slices = self._make_slices()

    def apply_slice(self) -> bool:
        """Apply the next slice; whether it was the last."""
        for _ in self._slices:
            return False
        header = self.txn.header
        self._tree.last_zxid = max(self._tree.last_zxid, header.zxid)
        self._tree.whole = True
        return True

    def _make_slices(self) -> Iterator[None]:
        self._tree.whole = False
        record = self.txn.record
        if type(record) is CloseSessionTxn:
            return self._close_session(record.paths or [])
        if type(record) is MultiTxn:
            return self._multi(record)
        if type(record) is CreateTxn and subject_of_stats(record.path):
            return self._count_first(record.path)
        return self._sum_first(record)

    def _touch(self, paths: Sequence[str]) -> None:
        self.touched.update(paths)
        self.touched.update([parent_of(path) for path in paths])

    def _close_session(self, listed: list[str]) -> Iterator[None]:
        """As ``apply_txn`` does: what is listed, then whatever the session still owns."""
        tree, header = self._tree, self.txn.header
        known = set(listed)
        others = [path for path in tree.ephemerals.get(header.session, ()) if path not in known]
        if len(others) <= AT_ONCE:
            others.sort()
        yield
        for paths in (listed, others):
            for at in range(0, len(paths), AT_ONCE):
                self._touch(paths[at : at + AT_ONCE])
                yield
        tree.sessions.pop(header.session, None)
        for paths in (listed, others):
            for at in range(0, len(paths), AT_ONCE):
                delete_all(tree, paths[at : at + AT_ONCE], header.zxid)
                yield
        self.applied = Applied(0, header.type)

    def _multi(self, record: MultiTxn) -> Iterator[None]:
        """Each part separately."""
        tree, header = self._tree, self.txn.header
        parts: list[tuple[int, Any, int]] = []
        for number, part in enumerate(record.txns or (), 1):
            decoded: Any = decode_record(part.type, part.data or b"")[0]
            self._touch([decoded.path])
            checksum = -1
            if len(data_of(decoded)) > SUMMED_FROM:
                checksum = yield from checksum_slowly(decoded.path, data_of(decoded))
            parts.append((part.type, decoded, checksum))
            if number % AT_ONCE == 0:
                yield
        done: list[Applied] = []
        for number, (kind, decoded, checksum) in enumerate(parts, 1):
            tree.summed = checksum
            done.append(apply_part(tree, header, kind, decoded))
            tree.summed = -1
            if number % AT_ONCE == 0:
                yield
        self.applied = Applied(0, Op.MULTI, parts=done)

    def _sum_first(self, record: Any) -> Iterator[None]:
        """The digest covers all of the data."""
        tree = self._tree
        self._touch([record.path])
        if tree.keeps_digest:
            tree.summed = yield from checksum_slowly(record.path, data_of(record))
        self.applied = apply_txn(tree, self.txn)
        tree.summed = -1

    def _count_first(self, path: str) -> Iterator[None]:
        """The stats of a new quota say the usage below its path."""
        tree = self._tree
        self._touch([path])
        for counted in count_slowly(tree.nodes, subject_of_stats(path), AT_ONCE):
            tree.counted = counted
            yield
        self.applied = apply_txn(tree, self.txn)
        tree.counted = None
