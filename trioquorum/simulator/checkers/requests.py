"""Decodes recorded calls into their operations, and matches them with committed transactions."""

from collections import Counter
from typing import Final

import msgspec

from trioquorum.errors import Code
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import Call, ClientHistory
from trioquorum.wire.client import decode_multi
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    Acl,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    Op,
    PathVersionRequest,
    SetAclRequest,
    SetDataRequest,
)
from trioquorum.wire.txn import Txn


class Part(msgspec.Struct, frozen=True):
    """One write operation of a request. ``version`` −1 matches any version."""

    op: Op
    path: str
    data: bytes | None = None
    version: int = -1
    flags: int = 0
    acl: tuple[Acl, ...] | None = None

    @property
    def ephemeral(self) -> bool:
        """Whether the operation creates an ephemeral node."""
        return self.flags in (CreateFlag.EPHEMERAL, CreateFlag.EPHEMERAL_SEQUENTIAL)


_RECORDS: Final[dict[Op, type[Record]]] = {
    Op.CREATE: CreateRequest,
    Op.CREATE2: CreateRequest,
    Op.CREATE_CONTAINER: CreateRequest,
    Op.CREATE_TTL: CreateTtlRequest,
    Op.DELETE: PathVersionRequest,
    Op.SET_DATA: SetDataRequest,
    Op.SET_ACL: SetAclRequest,
}

SEQUENTIAL: Final = frozenset(
    {CreateFlag.PERSISTENT_SEQUENTIAL, CreateFlag.EPHEMERAL_SEQUENTIAL, CreateFlag.PERSISTENT_SEQUENTIAL_WITH_TTL}
)

WRITE_CODES: Final = frozenset({*_RECORDS, Op.MULTI, Op.CLOSE_SESSION})


def call_operations(call: Call) -> list[Part]:
    """Return the write operations of a call: several for a multi, none for a read or a closeSession."""
    if call.op == Op.MULTI:
        return [_part(Op(op), record) for op, record in decode_multi(call.body)]
    cls = _RECORDS.get(call.op)
    return [] if cls is None else [_part(call.op, cls.decode(call.body))]


def _part(op: Op, record: Record) -> Part:
    match record:
        case CreateRequest(path=path, data=data, flags=flags) | CreateTtlRequest(path=path, data=data, flags=flags):
            return Part(op, path or "", data, flags=flags, acl=tuple(record.acl or ()))
        case SetDataRequest(path=path, data=data, version=version):
            return Part(op, path or "", data, version)
        case SetAclRequest(path=path, acl=acl, version=version):
            return Part(op, path or "", None, version, acl=tuple(acl or ()))
        case PathVersionRequest(path=path, version=version):
            return Part(op, path or "", None, version)
    raise TypeError(f"unknown write record type {type(record).__name__}")


def mark_locally_answered(history: ClientHistory, truth: CommittedHistory) -> None:
    """Mark the calls that a peer answered without the leader: early ACL checks, throttling, closing a local session.

    They have no position in the order of writes (client-protocol §20.6).
    """
    for call in history.all_calls():
        own = call.op == Op.CLOSE_SESSION and truth.local and call.session not in truth.lifetimes
        call.apart = (
            own or call.error is Code.THROTTLEDOP or (call.op in WRITE_CODES and call.zxid == 0 and call.failed)
        )


def count_interrupted_writes(history: ClientHistory) -> Counter[str]:
    """Count the writes that were held after a broken connection, by how they ended."""
    writes = (call for call in history.all_calls() if call.op in WRITE_CODES)
    return Counter(_describe_end(it) for it in writes if it.interrupted or it.earlier_xids)


def _describe_end(call: Call) -> str:
    if call.unknown:
        return f"failed ({call.failure.name.lower().replace('_', ' ') if call.failure else 'no reply'})"
    return "recovered" if call.interrupted else "resent"


class Committed:
    """Maps each write to its transaction. After another process resumes a session, several calls share an xid."""

    def __init__(self, history: ClientHistory, truth: CommittedHistory) -> None:
        self._txns = truth.by_request
        self._calls: dict[tuple[int, int], list[Call]] = {}
        for call in history.all_calls():
            self._calls.setdefault((call.session, call.xid), []).append(call)

    def is_ambiguous(self, call: Call) -> bool:
        """Return whether another call has the same session and xid, so that ``of`` may not find its transaction."""
        return len(self._calls[call.session, call.xid]) > 1

    def of(self, call: Call) -> Txn | None:
        """Return the transaction of ``call``; None if there is none or it is ambiguous."""
        key = call.session, call.xid
        txns, calls = self._txns.get(key, ()), self._calls[key]
        if len(calls) == 1:
            return next(iter(txns), None)
        told = {other.zxid for other in calls}
        if call.error is Code.SYSTEMERROR or call.apart:
            return None  # Usually refused locally, so its zxid may be that of an earlier call.
        if call.zxid is not None:
            return next((txn for txn in txns if txn.header.zxid == call.zxid), None)
        untold = [txn for txn in txns if txn.header.zxid not in told]
        return untold[0] if len(untold) == sum(other.unknown for other in calls) == 1 else None
