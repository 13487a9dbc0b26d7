"""Client protocol frames that consist of several records: handshake, replies, events and multi (client-protocol)."""

from collections.abc import Iterator
from functools import lru_cache
from struct import Struct
from typing import Final

import msgspec
from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.wire.fields import decode_text, decode_text_and_buffer, encode_text
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    OPEN_ACL_BYTES,
    OPEN_ACL_LIST,
    REFUSED_WHEN_DISK_FULL,
    SYNC_CONNECTED,
    Acl,
    ConnectRequest,
    ConnectResponse,
    CreateRequest,
    CreateTtlRequest,
    MultiHeader,
    Op,
    PathVersionRequest,
    PathWatchRequest,
    SetDataRequest,
    Xid,
)
from trioquorum.wire.shared_acls import decode_acl

REQUEST_HEADER: Final = Struct(">ii")
"""The header of every request: xid and opcode."""

REQUEST_HEADER_BYTES: Final = 8

_LENGTH = Struct(">i")
_EVENT = Struct(">iiqiii")
_REPLY_HEADER_BYTES: Final = 16
_EVENT_HEAD_BYTES: Final = 24
_OPEN_ACL_LENGTH: Final = len(OPEN_ACL_BYTES)
_CREATE: Final = int(Op.CREATE)
_CREATE2: Final = int(Op.CREATE2)
_CREATE_CONTAINER: Final = int(Op.CREATE_CONTAINER)
_CREATE_TTL: Final = int(Op.CREATE_TTL)
_DELETE: Final = int(Op.DELETE)
_CHECK: Final = int(Op.CHECK)
_SET_DATA: Final = int(Op.SET_DATA)
_SET_ACL: Final = int(Op.SET_ACL)
_PATH_AND_VERSION: Final = (_DELETE, _CHECK)
CREATES_WITHOUT_TTL: Final = (_CREATE, _CREATE2, _CREATE_CONTAINER)
"""The opcodes whose body is a CreateRequest."""
_PASSWORD_SALT = 0xB3415C00
MULTI_END: Final = MultiHeader(-1, True, -1).encode()
"""Terminates the operations of a multi request and the results of its reply."""


def frame(payload: bytes) -> bytes:
    """Prefix ``payload`` with its length."""
    return _LENGTH.pack(len(payload)) + payload


# Handshake


def decode_connect(payload: bytes) -> tuple[ConnectRequest, bool | None]:
    """Decode a client's first frame and its readOnly flag, which is ``None`` if an old client omitted it.

    Raises:
        PeerProtocolError: the frame is truncated.
    """
    request, at = ConnectRequest.decode_from(payload)
    return request, bool(payload[at]) if at < len(payload) else None


def encode_connect_response(response: ConnectResponse, read_only: bool | None) -> bytes:
    """Encode a ConnectResponse; the readOnly flag is omitted for clients that sent none (ZOOKEEPER-4814)."""
    payload = response.encode()
    return payload if read_only is None else payload + bytes((read_only,))


def session_password(session: int) -> bytes:
    """Derive a session's 16-byte password from its id with Java's ``Random`` (client-protocol §3).

    The password is a checksum, not a secret.
    """
    state = ((session ^ _PASSWORD_SALT) ^ 0x5DEECE66D) & (1 << 48) - 1
    password = b""
    for _ in range(4):
        state = (state * 0x5DEECE66D + 0xB) & (1 << 48) - 1
        password += (state >> 16).to_bytes(4, "little")
    return password


# Requests, replies, events


def decode_path_watch(body: bytes, at: int = 0) -> tuple[str, bool]:
    """Decode the path and the watch flag of exists, getData and getChildren.

    Raises:
        PeerProtocolError: the request is truncated or its path is null.
    """
    path, at = decode_text(body, at)
    if path is None or at >= len(body):
        raise PeerProtocolError("truncated request")
    return path, body[at] != 0


class NodeRequest(msgspec.Struct, gc=False):
    """A decoded write to one znode, alone or in a multi. Fields that the opcode ``op`` lacks keep their defaults.

    Compiled code builds and reads this several times faster than the jute records with the same fields.
    """

    op: int
    path: str | None
    version: int
    data: bytes | None = None
    acl: list[Acl] | None = None
    flags: int = 0
    ttl_ms: int = -1


def decode_node_request(op: int, body: bytes, start: int = 0) -> tuple[NodeRequest, int]:
    """Decode the body of a create, setData, delete, check or setACL; return it and the offset after it.

    Raises:
        PeerProtocolError: the body is truncated, or ``op`` is none of these.
    """
    try:
        if op == _SET_DATA:
            path, data, at = decode_text_and_buffer(body, start)
            return NodeRequest(op, path, read_i32_be(body, at), data), at + 4
        if op in CREATES_WITHOUT_TTL:
            path, data, at = decode_text_and_buffer(body, start)
            acl_end = at + _OPEN_ACL_LENGTH
            if body[at:acl_end] == OPEN_ACL_BYTES:
                return NodeRequest(op, path, -1, data, OPEN_ACL_LIST, read_i32_be(body, acl_end)), acl_end + 4
            acl, at = decode_acl(body, at)
            return NodeRequest(op, path, -1, data, acl, read_i32_be(body, at)), at + 4
        if op in _PATH_AND_VERSION:
            path, at = decode_text(body, start)
            return NodeRequest(op, path, read_i32_be(body, at)), at + 4
        if op == _CREATE_TTL:
            path, data, at = decode_text_and_buffer(body, start)
            acl, at = decode_acl(body, at)
            return NodeRequest(op, path, -1, data, acl, read_i32_be(body, at), read_i64_be(body, at + 4)), at + 12
        if op == _SET_ACL:
            path, at = decode_text(body, start)
            acl, at = decode_acl(body, at)
            return NodeRequest(op, path, read_i32_be(body, at), None, acl), at + 4
    except IndexError:
        raise PeerProtocolError(f"truncated request of type {op}") from None
    raise PeerProtocolError(f"operation {op} is not a write to one znode")


def reply(xid: int, zxid: int, err: int, body: bytes = b"") -> bytes:
    """Encode a complete reply frame."""
    out = BytesWriter()
    write_i32_be(out, _REPLY_HEADER_BYTES + len(body))
    write_i32_be(out, xid)
    write_i64_be(out, zxid)
    write_i32_be(out, err)
    out.write(body)
    return out.getvalue()


def long_reply_head(xid: int, zxid: int, body_bytes: int) -> bytes:
    """Encode the length and header of a reply whose body is sent in chunks."""
    out = BytesWriter()
    write_i32_be(out, _REPLY_HEADER_BYTES + body_bytes)
    write_i32_be(out, xid)
    write_i64_be(out, zxid)
    write_i32_be(out, Code.OK)
    return out.getvalue()


def reply_head(xid: int, zxid: int, data_bytes: int, more_bytes: int) -> bytes:
    """Encode a getData reply up to the znode's data; ``more_bytes`` is the size of the fields after the data."""
    out = BytesWriter()
    write_i32_be(out, _REPLY_HEADER_BYTES + 4 + data_bytes + more_bytes)
    write_i32_be(out, xid)
    write_i64_be(out, zxid)
    write_i32_be(out, 0)
    write_i32_be(out, data_bytes)
    return out.getvalue()


@lru_cache(maxsize=1)
def event_frame(event_type: int, path: str, zxid: int) -> bytes:
    """Encode a complete watch notification frame. The last one is cached, so all watchers of a change share it."""
    text = encode_text(path)
    size = _EVENT_HEAD_BYTES + len(text)
    return _EVENT.pack(size, Xid.NOTIFICATION, zxid, 0, event_type, SYNC_CONNECTED) + text


# Multi


_MULTI_HEADER_BYTES: Final = 9
_GET_DATA: Final = int(Op.GET_DATA)
_GET_CHILDREN: Final = int(Op.GET_CHILDREN)


def decode_multi(body: bytes, at: int = 0) -> list[tuple[int, Record]]:
    """Decode the opcode and request of each operation of a multi.

    Raises:
        PeerProtocolError: the body is truncated or has an operation that a multi does not allow; the whole request
            fails.
    """
    return [(part.op, _as_record(part)) for part in iter_multi_ops(body, at)]


def _as_record(part: NodeRequest) -> Record:
    if part.op == _SET_DATA:
        return SetDataRequest(part.path, part.data, part.version)
    if part.op in _PATH_AND_VERSION:
        return PathVersionRequest(part.path, part.version)
    if part.op == _CREATE_TTL:
        return CreateTtlRequest(part.path, part.data, part.acl, part.flags, part.ttl_ms)
    return CreateRequest(part.path, part.data, part.acl, part.flags)


def decode_multi_read(body: bytes, at: int = 0) -> list[tuple[int, Record]]:
    """Decode the opcode and request of each operation of a multiRead."""
    return list(iter_multi_read_ops(body, at))


def iter_multi_ops(body: bytes, at: int = 0) -> Iterator[NodeRequest]:
    """Decode the operations of a multi lazily, because there may be thousands."""
    last_header_at = len(body) - _MULTI_HEADER_BYTES
    while at <= last_header_at:
        if body[at + 4]:  # The header's ``done`` flag.
            return
        op: int = read_i32_be(body, at)
        if op == _SET_ACL:
            raise PeerProtocolError(f"operation {op} is not allowed inside a multi")
        part, at = decode_node_request(op, body, at + _MULTI_HEADER_BYTES)
        yield part
    raise PeerProtocolError("truncated MultiHeader")


def needs_disk_space(op: int, body: bytes, at: int = 0) -> bool:
    """Return True if a request is refused while disks are nearly full. A multi that only deletes is accepted."""
    if op != Op.MULTI:
        return op in REFUSED_WHEN_DISK_FULL
    try:
        kinds = {part.op for part in iter_multi_ops(body, at)}
    except PeerProtocolError:
        return True
    return not {Op.DELETE} <= kinds <= {Op.DELETE, Op.CHECK}


def iter_multi_read_ops(body: bytes, at: int = 0) -> Iterator[tuple[int, PathWatchRequest]]:
    """Decode the operations of a multiRead lazily."""
    while True:
        op, path, at = decode_read_part(body, at)
        if not op:
            return
        yield op, PathWatchRequest(path, body[at - 1] != 0)


def decode_read_part(body: bytes, at: int) -> tuple[int, str | None, int]:
    """Decode one operation of a multiRead. Return its opcode (0 after the last one), its path and the next offset.

    Raises:
        PeerProtocolError: the body is truncated, or the operation is not getData or getChildren.
    """
    if at + _MULTI_HEADER_BYTES > len(body):
        raise PeerProtocolError("truncated MultiHeader")
    if body[at + 4]:  # The header's ``done`` flag.
        return 0, None, at + _MULTI_HEADER_BYTES
    op: int = read_i32_be(body, at)
    if op not in (_GET_DATA, _GET_CHILDREN):
        raise PeerProtocolError(f"operation {op} is not allowed inside a multi")
    path, at = decode_text(body, at + _MULTI_HEADER_BYTES)
    if at >= len(body):
        raise PeerProtocolError("truncated multiRead")
    return op, path, at + 1


def write_multi_header(out: BytesWriter, op: int, err: int) -> None:
    """Append the MultiHeader of one result of a multi or multiRead."""
    write_i32_be(out, op)
    out.append(0)
    write_i32_be(out, err)
