"""Client protocol frames that consist of several records: handshake, replies, events and multi (client-protocol)."""

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

import msgspec
from librt.strings import BytesWriter, write_i32_be, write_i64_be

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.wire.fields import decode_buffer, decode_text, encode_text, length_at
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    OPEN_ACL_BYTES,
    OPEN_ACL_LIST,
    SYNC_CONNECTED,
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

REQUEST_HEADER: Final = Struct(">ii")
"""The header of every request: xid and opcode."""

REQUEST_HEADER_BYTES: Final = 8

_LENGTH = Struct(">i")
_EVENT = Struct(">iiqiii")
_REPLY_HEADER_BYTES: Final = 16
_EVENT_HEAD_BYTES: Final = 24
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
    """Derive a session's 16-byte password from its id with Java's ``Random`` (client-protocol §3.3).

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


def decode_create(body: bytes) -> CreateRequest:
    """Decode the body of create, create2 and createContainer.

    Raises:
        PeerProtocolError: the body is truncated.
    """
    path, at = decode_text(body, 0)
    data, at = decode_buffer(body, at)
    acl_end = at + len(OPEN_ACL_BYTES)
    if body[at:acl_end] != OPEN_ACL_BYTES:
        return CreateRequest.decode(body)
    return CreateRequest(path, data, OPEN_ACL_LIST, length_at(body, acl_end))


def decode_set_data(body: bytes) -> SetDataRequest:
    """Decode the body of setData.

    Raises:
        PeerProtocolError: the body is truncated.
    """
    path, at = decode_text(body, 0)
    data, at = decode_buffer(body, at)
    return SetDataRequest(path, data, length_at(body, at))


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


def event_frame(event_type: int, path: str, zxid: int) -> bytes:
    """Encode a complete watch notification frame."""
    text = encode_text(path)
    size = _EVENT_HEAD_BYTES + len(text)
    return _EVENT.pack(size, Xid.NOTIFICATION, zxid, 0, event_type, SYNC_CONNECTED) + text


# Multi


class MultiResult(msgspec.Struct, gc=False):
    """The result of one operation of a multi; ``body`` is its encoded record."""

    type: int
    err: int
    body: bytes


_MULTI_WRITES: Final[dict[int, type[Record]]] = {
    Op.CREATE: CreateRequest,
    Op.CREATE2: CreateRequest,
    Op.CREATE_CONTAINER: CreateRequest,
    Op.CREATE_TTL: CreateTtlRequest,
    Op.DELETE: PathVersionRequest,
    Op.SET_DATA: SetDataRequest,
    Op.CHECK: PathVersionRequest,
}
_MULTI_READS: Final[dict[int, type[Record]]] = {Op.GET_CHILDREN: PathWatchRequest, Op.GET_DATA: PathWatchRequest}


def decode_multi(body: bytes, at: int = 0) -> list[tuple[int, Record]]:
    """Decode the opcode and request of each operation of a multi.

    Raises:
        PeerProtocolError: the body is truncated or has an operation that a multi does not allow; the whole request
            fails.
    """
    return list(parts_of_multi(body, at))


def decode_multi_read(body: bytes, at: int = 0) -> list[tuple[int, Record]]:
    """Decode the opcode and request of each operation of a multiRead."""
    return list(parts_of_multi_read(body, at))


def parts_of_multi(body: bytes, at: int = 0) -> Iterator[tuple[int, Record]]:
    """Decode the operations of a multi lazily, because there may be thousands."""
    return _decode_parts(body, at, _MULTI_WRITES)


def parts_of_multi_read(body: bytes, at: int = 0) -> Iterator[tuple[int, PathWatchRequest]]:
    """Decode the operations of a multiRead lazily."""
    for op, part in _decode_parts(body, at, _MULTI_READS):
        assert isinstance(part, PathWatchRequest)
        yield op, part


def _decode_parts(body: bytes, at: int, allowed: dict[int, type[Record]]) -> Iterator[tuple[int, Record]]:
    while True:
        header, at = MultiHeader.decode_from(body, at)
        if header.done:
            return
        record_type = allowed.get(header.type)
        if record_type is None:
            raise PeerProtocolError(f"operation {header.type} is not allowed inside a multi")
        record, at = record_type.decode_from(body, at)
        yield header.type, record


def encode_multi_response(results: Iterable[MultiResult]) -> bytes:
    """Encode the body of the reply to a multi."""
    parts = [MultiHeader(result.type, False, result.err).encode() + result.body for result in results]
    return b"".join(parts) + MULTI_END
