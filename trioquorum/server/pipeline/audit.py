"""The audit log (ZooKeeper's ``AuditHelper``).

Transactions do not contain the client's identities, so the client's own peer logs each write. It records the write when
it sends it to the leader, and logs it when its transaction commits. The record belongs neither to the connection nor to
the role, because a write can commit after both have ended.

When a role ends, its outstanding writes are logged with ``result=unknown``: this peer may never see their outcome.
Those that turn out to be committed are logged again with ``result=success``. The writes of a parked connection stay
outstanding instead, until they are answered or the connection is closed.

Every peer logs the deletions that the ensemble makes by itself: of ephemerals, containers and TTL znodes.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, Final

import msgspec

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.events import Audited, Events
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.tree.acl import Identity, redacted
from trioquorum.wire.client import REQUEST_HEADER, decode_multi
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    Acl,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    Op,
    PathRequest,
    Perm,
    SetAclRequest,
)
from trioquorum.wire.txn import CloseSessionTxn, DeleteTxn, ErrorTxn, MultiTxn, Txn, decode_part, decode_txn, has_failed

_CREATES: Final = frozenset((Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL))
_OPERATION_NAMES: Final[Mapping[int, str]] = {
    **dict.fromkeys(_CREATES, "create"),
    Op.DELETE: "delete",
    Op.DELETE_CONTAINER: "delete",
    Op.SET_DATA: "setData",
    Op.SET_ACL: "setAcl",
    Op.MULTI: "multiOperation",
    Op.RECONFIG: "reconfig",
}
_ZNODE_TYPES: Final = {int(flag): flag.name.lower() for flag in CreateFlag}
_REQUEST_TYPES: Final[Mapping[int, type[Record]]] = {
    **dict.fromkeys(_CREATES, CreateRequest),
    Op.CREATE_TTL: CreateTtlRequest,
    Op.SET_ACL: SetAclRequest,
}
_PERMISSIONS: Final = ((Perm.CREATE, "c"), (Perm.DELETE, "d"), (Perm.READ, "r"), (Perm.WRITE, "w"), (Perm.ADMIN, "a"))
_ESCAPES: Final = {code: repr(chr(code))[1:-1] for code in (*range(0x20), *range(0x7F, 0xA0), 0x2028, 0x2029)}

# Looking up an enum member takes three times as long as a constant.
_MULTI: Final = int(Op.MULTI)
_RECONFIG: Final = int(Op.RECONFIG)
_DELETE_CONTAINER: Final = int(Op.DELETE_CONTAINER)
_CLOSE_SESSION: Final = int(Op.CLOSE_SESSION)
_SESSION_OPS: Final = (int(Op.CREATE_SESSION), _CLOSE_SESSION)


class _Change(msgspec.Struct):
    """One operation of a write, as the audit log shows it."""

    op: int
    path: str | None = None
    kind: str | None = None
    acl: str | None = None


class _Write(msgspec.Struct, eq=False):
    """A client's write. ``reconnect_zxid`` is its connection's; ``uncertain`` means that it was logged as unknown."""

    session: int
    auth: Sequence[Identity]
    address: str
    reconnect_zxid: int
    op: int
    changes: list[_Change]
    uncertain: bool = False


class Audit:
    """Emits audit log lines as events. ``server_user`` is the OS user that runs this server."""

    def __init__(self, events: Events, server_user: str) -> None:
        self._events = events
        self._server_user = server_user
        self._outstanding: dict[int, dict[int, list[_Write]]] = {}  # by session and xid, oldest first
        self._last_zxid: int | None = None

    def server(self, operation: str, result: str) -> None:
        """Log an operation of the server itself, such as its start."""
        self._emit(user=self._server_user, operation=operation, result=result)

    def admin(self, operation: str, auth: Sequence[Identity], address: str, result: str) -> None:
        """Log a command of the admin port, which a caller with the identities ``auth`` sent from ``address``."""
        self._emit(user=_users(auth), ip=_host(address), operation=operation, result=result)

    def session_ended(self, session: int, paths: Iterable[str]) -> None:
        """Log the deletion of the ephemeral znodes of a closed or expired session."""
        for path in paths:
            self._emit(
                session=_format_session_id(session),
                user=self._server_user,
                operation="ephemeralZNodeDeletionOnSessionCloseOrExpire",
                znode=path,
                result="success",
            )

    def submitted(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Record a write that is sent to the leader. ``payload`` is the request, including its header."""
        if op in _OPERATION_NAMES:
            self._outstanding.setdefault(client.session, {}).setdefault(xid, []).append(_describe(client, op, payload))

    def refused(self, client: ClientState, op: int, payload: bytes) -> None:
        """Log a write that this peer rejected without sending it to the leader."""
        if op in _OPERATION_NAMES:
            self._log_failure(_describe(client, op, payload))

    def committed(self, txn: Txn) -> None:
        """Log a committed transaction, if it answers a write of this peer or deletes a container or TTL znode."""
        header = txn.header
        self._last_zxid = header.zxid
        if header.type == _DELETE_CONTAINER and isinstance(txn.record, DeleteTxn):
            self._emit(user=self._server_user, operation="delete", znode=txn.record.path, result="success")
        if header.type == _CLOSE_SESSION:
            self._drop_uncertain([header.session])
        self.log_outcome(txn)

    def log_outcome(self, txn: Txn) -> None:
        """Log the outstanding write that a committed transaction answers, if there is one."""
        header = txn.header
        by_xid = self._outstanding.get(header.session)
        if by_xid is None or (writes := by_xid.get(header.cxid)) is None or header.type in _SESSION_OPS:
            return
        # A session's connections may use the same xids, also on different peers.
        paths = _changed_paths(txn)
        write = None
        for it in writes:
            if (
                it.reconnect_zxid < header.zxid
                and (write is None or it.reconnect_zxid > write.reconnect_zxid)
                and _matches(it, paths)
            ):
                write = it
        if write is None:
            return
        if isinstance(txn.record, ErrorTxn) and txn.record.err == Code.SESSIONMOVED:
            self._log_unknown(write)  # The failed write may be that of another connection.
            return
        writes.remove(write)
        if not writes:
            del by_xid[header.cxid]
            if not by_xid:
                del self._outstanding[header.session]
        if paths is None:
            self._log_failure(write)
        else:
            for index, change in enumerate(write.changes):
                change.path = paths[index]  # The name of a sequential znode is only known now.
                self._log(write, change, "success")

    def role_ended(self, parked: Collection[int] = ()) -> None:
        """Log the writes whose outcome is unknown, unless their session is ``parked``. Keep them for the next role."""
        self._drop_uncertain(list(self._outstanding))
        for session in self._outstanding:
            if session not in parked:
                self.abandon_writes(session)

    def abandon_writes(self, session: int) -> None:
        """Log the outstanding writes of a session as unknown."""
        for write in chain.from_iterable(self._outstanding.get(session, {}).values()):
            if not write.uncertain:
                self._log_unknown(write)

    def _drop_uncertain(self, sessions: list[int]) -> None:
        """Forget the writes of these sessions that were already logged as unknown."""
        for session in sessions:
            for xid, writes in self._outstanding.pop(session, {}).items():
                if kept := [it for it in writes if not it.uncertain]:
                    self._outstanding.setdefault(session, {})[xid] = kept

    def _log_unknown(self, write: _Write) -> None:
        write.uncertain = True
        for change in write.changes:
            self._log(write, change, "unknown")

    def role_began(self, history: Iterable[tuple[int, bytes]], last_zxid: int) -> None:
        """Log what was committed between two roles. ``history`` is the newest committed (zxid, payload) records."""
        seen = last_zxid if self._last_zxid is None else self._last_zxid
        for txn in (decode_txn(payload) for zxid, payload in history if zxid > seen):
            if isinstance(txn.record, CloseSessionTxn):
                self.session_ended(txn.header.session, txn.record.paths or ())
            self.committed(txn)
        self._last_zxid = last_zxid

    def _log_failure(self, write: _Write) -> None:
        self._log(write, _Change(Op.MULTI) if write.op == Op.MULTI else write.changes[0], "failure")

    def _log(self, write: _Write, change: _Change, result: str) -> None:
        # Every write passes here, and ``_format_fields`` would take several times as long.
        client = _format_client(write.session, tuple(write.auth), write.address)
        znode = f"\tznode={_escape(change.path)}" if change.path else ""
        kind = f"\tznode_type={change.kind}" if change.kind else ""
        acl = f"\tacl={_escape(change.acl)}" if change.acl else ""
        line = f"{client}\toperation={_OPERATION_NAMES[change.op]}{znode}{kind}{acl}\tresult={result}"
        self._events.emit(Audited(line=line))

    def _emit(self, **fields: str | None) -> None:
        self._events.emit(Audited(line=_format_fields(**fields)))


def _format_fields(**fields: str | None) -> str:
    return "\t".join([f"{name}={_escape(value)}" for name, value in fields.items() if value])


@lru_cache(maxsize=1)
def _format_client(session: int, auth: tuple[Identity, ...], address: str) -> str:
    """Return the fields that name a client. The last result is cached, because a client's writes come in batches."""
    return _format_fields(session=_format_session_id(session), user=_users(auth), ip=_host(address))


def _escape(value: str) -> str:
    """Escape tabs, line breaks and other control characters, with which a client could forge fields and records."""
    return value if value.isprintable() else value.translate(_ESCAPES)


def _describe(client: ClientState, op: int, payload: bytes) -> _Write:
    """Extract the audited fields of a request, so that its data is not retained."""
    try:
        if op == _MULTI:
            parts = decode_multi(payload, REQUEST_HEADER.size)
            changes = [_change(kind, request) for kind, request in parts if kind in _OPERATION_NAMES]
            if len(changes) == 1 and len(parts) > 1:  # A write under a lock, which the client sends after checks.
                op = changes[0].op
        else:
            changes = [_change(op, _request(op, payload))]
    except PeerProtocolError:  # The write will fail.
        changes = [_Change(op)]
    return _Write(client.session, client.auth, client.address, client.reconnect_zxid, op, changes)


def _change(op: int, request: Record | None) -> _Change:
    kind = acl = None
    if type(request) is CreateRequest or type(request) is CreateTtlRequest:
        kind = _ZNODE_TYPES.get(request.flags)
    if isinstance(request, SetAclRequest):
        acl = ",".join(map(_acl_text, redacted(request.acl or ())))
    return _Change(op, getattr(request, "path", None), kind, acl)


def _changed_paths(txn: Txn) -> list[str] | None:
    """Return the path of each change in a client's transaction, or ``None`` if the write has failed."""
    record: Any = txn.record
    if type(record) is not MultiTxn:
        return None if type(record) is ErrorTxn else [record.path]
    if has_failed(record):
        return None
    changes: list[Any] = [decode_part(part) for part in record.txns or () if part.type != Op.CHECK]
    return [change.path for change in changes]


def _matches(write: _Write, paths: list[str] | None) -> bool:
    """Return whether a transaction with these ``_changed_paths`` may belong to ``write``.

    A sequential znode has a suffix. A failure names no znode, so it is not attributed to an uncertain write.
    """
    if paths is None:
        return not write.uncertain
    if len(paths) != len(write.changes):
        return False
    if len(paths) == 1:  # This is the common case, and the generator below takes several times as long.
        return paths[0].startswith(write.changes[0].path or "")
    return all(path.startswith(change.path or "") for change, path in zip(write.changes, paths, strict=True))


def _request(op: int, payload: bytes) -> Record | None:
    """Decode the part of a request that the audit log shows."""
    if op == _RECONFIG:
        return None
    return _REQUEST_TYPES.get(op, PathRequest).decode_from(payload, REQUEST_HEADER.size)[0]


def _users(auth: Sequence[Identity]) -> str:
    """Return the names to log for a client's identities; a digest id loses its password hash."""
    return ",".join(filter(None, (who.partition(":")[0] if scheme == "digest" else who for scheme, who in auth)))


def _host(address: str) -> str:
    """Return a client's address without its scheme and port."""
    return address.rpartition("://")[2].rpartition(":")[0]


def _acl_text(acl: Acl) -> str:
    letters = "".join(letter for bit, letter in _PERMISSIONS if acl.perms & bit)
    return f"{acl.scheme}:{acl.id}:{letters}"


def _format_session_id(session: int) -> str:
    return f"{session & (1 << 64) - 1:#x}"
