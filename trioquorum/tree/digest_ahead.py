"""Predicts the digest that the tree will have once all outstanding proposals are applied (disk-format §7).

All replicas apply the same transactions and must have the same tree. To detect divergence, the leader attaches the tree
digest to some transactions, and each replica compares it with its own after applying them (``DigestCheck`` in
``storage/applier.py``).

The leader needs that digest when it proposes, before its own tree has the change. Waiting for the commit would be
simpler, but by then the transaction is on every disk. So ``predict_digest`` simulates the outstanding transactions as
``tree/apply.py`` will apply them, restricted to the nodes and fields that enter the digest. The digest is a sum over
nodes, so only changed nodes matter.

``DigestStamps`` in ``pipeline/leader.py`` calls it, and does so rarely while many proposals are in flight, because each
call simulates all of them. If ``is_cheap_to_predict`` reports that this would be slow, the digest is omitted; it is
always optional.

``_Overlay`` must update a stat exactly as ``tree/apply.py`` does. Otherwise every replica reports a false mismatch.
"""

from collections.abc import Iterable
from zlib import crc32

import msgspec
from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be

from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import EXCLUDED_PREFIX, cached_checksum
from trioquorum.tree.node import INLINE_MAX, STAT_BYTES, DataAndStat, get_tail, ttl_owner
from trioquorum.tree.paths import ROOT, parent_of
from trioquorum.wire.jute import Record
from trioquorum.wire.long_txn import BYTES_PER_SLICE, PARTS_PER_SLICE, is_long
from trioquorum.wire.records import CONTAINER_OWNER
from trioquorum.wire.txn import (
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
    decode_part,
    has_failed,
    record_data,
)


def is_cheap_to_predict(tree: DataTree, txns: list[Txn]) -> bool:
    """Return whether ``predict_digest`` would take at most a few milliseconds.

    It takes longer for thousands of operations, for large data, and for closing a session with thousands of ephemerals.
    """
    data_bytes = 0
    for txn in txns:
        record = txn.record
        if type(record) is CloseSessionTxn:
            if is_long(record) or len(tree.ephemerals.get(txn.header.session, ())) > PARTS_PER_SLICE:
                return False
        elif type(record) is not MultiTxn:
            data_bytes += len(record_data(record))
        elif is_long(record):
            return False
    return data_bytes <= BYTES_PER_SLICE


def predict_digest(tree: DataTree, txns: Iterable[Txn]) -> int:
    """Return the tree's digest after ``txns``, which must be all outstanding proposals, in order."""
    overlay = _Overlay(tree)
    for txn in txns:
        if txn.operations is None:
            overlay.apply(txn.header, txn.record)
        else:
            for operation in txn.operations:
                overlay.apply(txn.header, operation.record)
    return overlay.digest()


class _Node(msgspec.Struct, gc=False):
    """The predicted values of the node fields that enter the digest."""

    data: bytes | DataAndStat | None
    czxid: int
    mzxid: int
    pzxid: int
    ctime: int
    mtime: int
    version: int
    cversion: int
    aversion: int
    owner: int

    def digest(self, path: str) -> int:
        """Return this node's checksum."""
        out = BytesWriter()
        checksum = 0
        if isinstance(self.data, DataAndStat):
            checksum = cached_checksum(path, self.data)
        else:
            if path != ROOT:
                out.write(path.encode())
            out.write(self.data or b"")
        write_i64_be(out, self.czxid)
        write_i64_be(out, self.mzxid)
        write_i64_be(out, self.pzxid)
        write_i64_be(out, self.ctime)
        write_i64_be(out, self.mtime)
        write_i32_be(out, self.version)
        write_i32_be(out, self.cversion)
        write_i32_be(out, self.aversion)
        write_i64_be(out, self.owner)
        return crc32(out.getvalue(), checksum)


def _stored_data(data: bytes | None) -> bytes | DataAndStat | None:
    """Return ``data`` in the representation that the tree will store."""
    return DataAndStat(data, b"") if data and len(data) > INLINE_MAX else data


class _Overlay:
    """An overlay of changed nodes (None if deleted) on the tree; ``rest`` is the digest of all unchanged nodes."""

    __slots__ = ("nodes", "rest", "tree")

    def __init__(self, tree: DataTree) -> None:
        self.tree = tree
        self.rest = tree.digest
        self.nodes: dict[str, _Node | None] = {}

    def digest(self) -> int:
        digest = self.rest
        for path, node in self.nodes.items():
            if node is not None:
                digest += node.digest(path)
        return digest

    def apply(self, header: TxnHeader, record: Record) -> None:
        # Not ``match``: a class pattern costs as much as the rest of this method.
        if type(record) is SetDataTxn:
            path = record.path
            if not path.startswith(EXCLUDED_PREFIX):
                node = self._node(path)
                node.data, node.version = _stored_data(record.data), record.version
                node.mzxid, node.mtime = header.zxid, header.time_ms
        elif type(record) is CreateTxn:
            self._create(header, record, header.session if record.ephemeral else 0)
        elif type(record) is DeleteTxn:
            self._delete(header.zxid, record.path)
        elif type(record) is CloseSessionTxn:
            for path in record.paths or self._session_ephemerals(header.session):
                self._delete(header.zxid, path)
        elif type(record) is CreateContainerTxn:
            self._create(header, record, CONTAINER_OWNER)
        elif type(record) is CreateTtlTxn:
            self._create(header, record, ttl_owner(record.ttl))
        elif type(record) is SetAclTxn:
            if not record.path.startswith(EXCLUDED_PREFIX):
                self._node(record.path).aversion = record.version
        elif type(record) is MultiTxn and not has_failed(record):
            for part in record.txns or ():
                self.apply(header, decode_part(part))

    def _create(self, header: TxnHeader, record: CreateTxn | CreateContainerTxn | CreateTtlTxn, owner: int) -> None:
        path, zxid, time_ms = record.path, header.zxid, header.time_ms
        if not path.startswith(EXCLUDED_PREFIX):
            self.nodes[path] = _Node(_stored_data(record.data), zxid, zxid, zxid, time_ms, time_ms, 0, 0, 0, owner)
        parent_path = parent_of(path)
        if not parent_path.startswith(EXCLUDED_PREFIX):
            parent = self._node(parent_path)
            if record.parent_cversion > parent.cversion:
                parent.cversion, parent.pzxid = record.parent_cversion, zxid

    def _delete(self, zxid: int, path: str) -> None:
        if not path.startswith(EXCLUDED_PREFIX):
            self._node(path)
            self.nodes[path] = None
        parent_path = parent_of(path)
        if not parent_path.startswith(EXCLUDED_PREFIX):
            self._node(parent_path).pzxid = zxid

    def _session_ephemerals(self, session: int) -> list[str]:
        """Return the ephemerals deleted by a closeSession that lists no paths (it had none, or too many to list)."""
        nodes = self.nodes
        old = [path for path in self.tree.ephemerals.get(session, ()) if path not in nodes]
        return old + [path for path, node in nodes.items() if node is not None and node.owner == session]

    def _node(self, path: str) -> _Node:
        """Return the overlay entry of an existing node, copying it from the tree on first use."""
        node = self.nodes.get(path)
        if node is not None:
            return node
        known = self.tree.nodes.get(path)
        if known is None:
            raise KeyError(path)
        digest: int = known.digest
        self.rest -= digest
        tail = get_tail(known)
        at = len(tail) - STAT_BYTES
        node = self.nodes[path] = _Node(
            known.record if isinstance(known.record, DataAndStat) else known.data,
            read_i64_be(tail, at),
            read_i64_be(tail, at + 8),
            read_i64_be(tail, at + 60),
            read_i64_be(tail, at + 16),
            read_i64_be(tail, at + 24),
            read_i32_be(tail, at + 32),
            known.cversion,
            read_i32_be(tail, at + 40),
            known.owner,
        )
        return node
