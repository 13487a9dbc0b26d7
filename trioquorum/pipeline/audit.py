"""The audit log (ZooKeeper's ``AuditHelper``): the client's own peer logs each write when it applies it (config §8)."""

from collections.abc import Mapping, Sequence
from typing import Final

from trioquorum.errors import PeerProtocolError
from trioquorum.events import Audited, Events
from trioquorum.pipeline.connection_state import Client
from trioquorum.tree.acl import redacted
from trioquorum.tree.apply import Applied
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
_PERMISSIONS: Final = ((Perm.CREATE, "c"), (Perm.DELETE, "d"), (Perm.READ, "r"), (Perm.WRITE, "w"), (Perm.ADMIN, "a"))


class Audit:
    """Emits audit log lines as events. ``server_user`` is the OS user that runs this server."""

    def __init__(self, events: Events, server_user: str) -> None:
        self._events = events
        self._server_user = server_user

    def server(self, operation: str, result: str) -> None:
        """Log the start or stop of the server."""
        self._emit(user=self._server_user, operation=operation, result=result)

    def session_ended(self, session: int, paths: Sequence[str]) -> None:
        """Log the deletion of the ephemeral znodes of a closed or expired session."""
        for path in paths:
            self._emit(
                session=_format_session_id(session),
                user=self._server_user,
                operation="ephemeralZNodeDeletionOnSessionCloseOrExpire",
                znode=path,
                result="success",
            )

    def applied(self, client: Client, op: int, payload: bytes, applied: Applied) -> None:
        """Log a client's write, successful or not. ``payload`` is the request, including its header."""
        if op not in _OPERATION_NAMES:
            return
        try:
            if applied.parts is not None:
                self._multi(client, payload, applied.parts)
            else:
                self._audit_operation(client, op, _request(op, payload), applied)
        except PeerProtocolError:  # the write failed because the request is malformed
            self._write(client, op, None, failed=True)

    def _multi(self, client: Client, payload: bytes, parts: Sequence[Applied]) -> None:
        if any(part.type == Op.ERROR for part in parts):
            self._write(client, Op.MULTI, None, failed=True)
            return
        for part, (op, request) in zip(parts, decode_multi(payload, REQUEST_HEADER.size), strict=False):
            if op != Op.CHECK:
                self._audit_operation(client, op, request, part)

    def _audit_operation(self, client: Client, op: int, request: Record | None, applied: Applied) -> None:
        path = applied.path or getattr(request, "path", None)
        kind = acl = None
        if isinstance(request, CreateRequest | CreateTtlRequest) and request.flags in list(CreateFlag):
            kind = CreateFlag(request.flags).name.lower()
        if isinstance(request, SetAclRequest):
            acl = ",".join(map(_acl_text, redacted(request.acl or ())))
        self._write(client, op, path, failed=bool(applied.err), kind=kind, acl=acl)

    def _write(
        self,
        client: Client,
        op: int,
        path: str | None,
        *,
        failed: bool,
        kind: str | None = None,
        acl: str | None = None,
    ) -> None:
        self._emit(
            session=_format_session_id(client.session),
            user=",".join(filter(None, (_user(scheme, who) for scheme, who in client.auth))),
            ip=client.address.rpartition(":")[0],
            operation=_OPERATION_NAMES[op],
            znode=path,
            znode_type=kind,
            acl=acl,
            result="failure" if failed else "success",
        )

    def _emit(self, **fields: str | None) -> None:
        self._events.emit(Audited(line="\t".join(f"{name}={value}" for name, value in fields.items() if value)))


def _request(op: int, payload: bytes) -> Record | None:
    """Decode the part of a request that the audit log shows."""
    if op == Op.RECONFIG:
        return None
    kind = PathRequest if op not in _CREATES else CreateTtlRequest if op == Op.CREATE_TTL else CreateRequest
    if op == Op.SET_ACL:
        return SetAclRequest.decode_from(payload, REQUEST_HEADER.size)[0]
    return kind.decode_from(payload, REQUEST_HEADER.size)[0]


def _user(scheme: str, who: str) -> str:
    """Return the name to log for an identity; a digest id loses its password hash."""
    return who.partition(":")[0] if scheme == "digest" else who


def _acl_text(acl: Acl) -> str:
    letters = "".join(letter for bit, letter in _PERMISSIONS if acl.perms & bit)
    return f"{acl.scheme}:{acl.id}:{letters}"


def _format_session_id(session: int) -> str:
    return f"{session & (1 << 64) - 1:#x}"
