"""Encodes and decodes transactions (disk-format §3), as ZooKeeper's ``SerializeUtils`` does.

A transaction's *payload* is ``TxnHeader + record [+ TxnDigest]``. It is encoded once, on the leader; the same bytes are
sent in PROPOSAL and INFORM, written to the log and kept in the committed log.
"""

from typing import Any, Final

import msgspec
from librt.strings import BytesWriter, read_i32_be, read_i64_be, write_i32_be, write_i64_be
from msgspec.structs import replace

from trioquorum.errors import PeerProtocolError
from trioquorum.system.net.framing import LONG_BYTES
from trioquorum.wire.fields import (
    LENGTH_BYTES,
    decode_buffer,
    decode_text,
    decode_text_and_buffer,
    encode_text,
    write_buffer,
    write_text,
    write_text_and_buffer,
)
from trioquorum.wire.jute import Record
from trioquorum.wire.records import OPEN_ACL_BYTES, OPEN_ACL_LIST, Acl, Op
from trioquorum.wire.shared_acls import decode_acl, encode_acl
from trioquorum.wire.txn_records import (
    RECORD_TYPES as RECORD_TYPES,
    WITH_DATA as WITH_DATA,
    CheckVersionTxn as CheckVersionTxn,
    CloseSessionTxn as CloseSessionTxn,
    CreateContainerTxn as CreateContainerTxn,
    CreateSessionTxn as CreateSessionTxn,
    CreateTtlTxn as CreateTtlTxn,
    CreateTxn as CreateTxn,
    CreateTxnV0 as CreateTxnV0,
    DeleteTxn as DeleteTxn,
    ErrorTxn as ErrorTxn,
    MultiTxn as MultiTxn,
    SetAclTxn as SetAclTxn,
    SetDataTxn as SetDataTxn,
    SubTxn as SubTxn,
    TxnRecord as TxnRecord,
)

HEADER_BYTES: Final = 32
_SESSION_AT: Final = 0
_CXID_AT: Final = 8
_ZXID_AT: Final = 12
_TIME_AT: Final = 20
_TYPE_AT: Final = 28
_SET_DATA: Final = int(Op.SET_DATA)
_CREATE: Final = int(Op.CREATE)
_CREATE2: Final = int(Op.CREATE2)
_DELETE: Final = int(Op.DELETE)
_CHECK: Final = int(Op.CHECK)
_MULTI: Final = int(Op.MULTI)
_SET_ACL: Final = int(Op.SET_ACL)
_ERROR: Final = int(Op.ERROR)
_RECONFIG: Final = int(Op.RECONFIG)
_PLAIN_CREATES: Final = (_CREATE, _CREATE2)
_DELETE_OR_CHECK: Final = (_DELETE, _CHECK)
_CONTAINER_OR_TTL: Final = frozenset((int(Op.CREATE_CONTAINER), int(Op.CREATE_TTL)))
_DIGEST_BYTES: Final = 12
_DIGEST_VERSION: Final = b"\0\0\0\2"
_OPEN_ACL_BYTES: Final = len(OPEN_ACL_BYTES)


class TxnHeader(msgspec.Struct, gc=False):
    """The 32-byte header of every transaction; ``time_ms`` is the leader's wall clock time."""

    session: int
    cxid: int
    zxid: int
    time_ms: int
    type: int

    def write(self, out: BytesWriter) -> None:
        """Append the encoded header to ``out``."""
        write_i64_be(out, self.session)
        write_i32_be(out, self.cxid)
        write_i64_be(out, self.zxid)
        write_i64_be(out, self.time_ms)
        write_i32_be(out, self.type)

    def encode(self) -> bytes:
        """Encode the header."""
        out = BytesWriter()
        self.write(out)
        return out.getvalue()


class TxnDigest(msgspec.Struct, gc=False):
    """The digest of the whole tree after a transaction, as a signed long; absent if the leader writes none."""

    version: int
    tree_digest: int


class Operation(msgspec.Struct, gc=False):
    """A decoded operation of a multi."""

    type: int
    record: Record


class Txn(msgspec.Struct, gc=False):
    """A decoded transaction. ``encoded`` caches its payload, if that is already known.

    ``operations`` caches the type and decoded record of each operation of a multi that is short and has not failed. The
    leader has them from validating the request.
    """

    header: TxnHeader
    record: Record
    digest: TxnDigest | None = None
    encoded: bytes | None = None
    operations: "list[Operation] | None" = None

    def encode(self) -> bytes:
        """Encode the transaction's payload."""
        if self.encoded is not None:
            return self.encoded
        out = BytesWriter()
        self.header.write(out)
        record = self.record
        if type(record) is SetDataTxn or type(record) is CreateTxn:
            data = record.data
            if data is not None and len(data) >= LONG_BYTES:
                return self._encode_long(data, replace(record, data=b""), HEADER_BYTES + len(encode_text(record.path)))
        write_record(out, record)
        digest = self.digest
        if digest is not None:
            write_i32_be(out, digest.version)
            write_i64_be(out, digest.tree_digest)
        return out.getvalue()

    def _encode_long(self, data: bytes, without: Record, at: int) -> bytes:
        """Encode the record ``without`` and splice ``data`` in at offset ``at``, copying the data only once."""
        rest = Txn(self.header, without, self.digest).encode()
        return b"".join((rest[:at], len(data).to_bytes(LENGTH_BYTES, "big"), data, rest[at + LENGTH_BYTES :]))


def write_record(out: BytesWriter, record: Record) -> None:
    """Append an encoded record. The frequent types avoid the generated codecs, which are not compiled."""
    if type(record) is SetDataTxn:
        write_text_and_buffer(out, record.path, record.data)
        write_i32_be(out, record.version)
    elif type(record) is CreateTxn:
        write_text_and_buffer(out, record.path, record.data)
        out.write(OPEN_ACL_BYTES if record.acl is OPEN_ACL_LIST else encode_acl(record.acl))
        out.append(1 if record.ephemeral else 0)
        write_i32_be(out, record.parent_cversion)
    elif type(record) is DeleteTxn:
        write_text(out, record.path)
    elif type(record) is CheckVersionTxn:
        write_text(out, record.path)
        write_i32_be(out, record.version)
    elif type(record) is MultiTxn and record.txns is not None:
        write_i32_be(out, len(record.txns))
        for part in record.txns:
            write_i32_be(out, part.type)
            write_buffer(out, part.data)
    else:
        out.write(record.encode())


def encode_record(record: Record) -> bytes:
    """Encode a record on its own, as an operation of a multi holds it."""
    out = BytesWriter()
    write_record(out, record)
    return out.getvalue()


def payload_zxid(payload: bytes) -> int:
    """Return the zxid of a payload without decoding the rest."""
    if len(payload) < _ZXID_AT + 8:
        raise PeerProtocolError(f"truncated transaction of {len(payload)} bytes")
    return read_i64_be(payload, _ZXID_AT)


def payload_head(payload: bytes) -> tuple[int, int]:
    """Return the zxid and the record type of a payload without decoding the rest."""
    if len(payload) < HEADER_BYTES:
        raise PeerProtocolError(f"truncated transaction of {len(payload)} bytes")
    return read_i64_be(payload, _ZXID_AT), read_i32_be(payload, _TYPE_AT)


def is_reconfig(payload: bytes) -> bool:
    """Return whether a payload is a reconfig transaction, without decoding the rest."""
    return len(payload) >= HEADER_BYTES and read_i32_be(payload, _TYPE_AT) == _RECONFIG


def creates_container_or_ttl(payload: bytes) -> bool:
    """Return whether a payload creates a container or TTL node."""
    _, kind = payload_head(payload)
    kinds = {kind}
    if kind == Op.MULTI:
        record = decode_txn(payload).record
        kinds = {each.type for each in record.txns or ()} if isinstance(record, MultiTxn) else set()
    return not kinds.isdisjoint(_CONTAINER_OR_TTL)


def record_data(record: Record) -> bytes:
    """Return the znode data that a record writes, or empty bytes if it writes none."""
    if type(record) in WITH_DATA:
        written: Any = record
        return written.data or b""
    return b""


def decode_record(kind: int, data: bytes, at: int = 0) -> tuple[Record, int]:
    """Decode a record of type ``kind`` at ``at``, in the current or an older layout; return it and the next offset.

    Raises:
        PeerProtocolError: the type is unknown or the record is truncated.
    """
    cls = RECORD_TYPES.get(kind)
    if cls is None:
        raise PeerProtocolError(f"unknown transaction type {kind}")
    try:
        if cls is CloseSessionTxn and _no_close_session_body(data, at):
            return CloseSessionTxn(None), at
        return cls.decode_from(data, at)
    except PeerProtocolError:
        if cls is not CreateTxn:
            raise
        old, at = CreateTxnV0.decode_from(data, at)
        return CreateTxn(old.path, old.data, old.acl, old.ephemeral, -1), at


def _no_close_session_body(data: bytes, at: int) -> bool:
    # A ZooKeeper configured to write no body may still write a digest; no list of two paths is that short.
    left = len(data) - at
    return left == 0 or (left == _DIGEST_BYTES and data.startswith(_DIGEST_VERSION, at))


def _decode_create(data: bytes, at: int) -> tuple[Record, int]:
    """Decode a create record: a fast path for the current layout, else ``decode_record``."""
    path, value, acl_at = decode_text_and_buffer(data, at)
    acl_end = acl_at + _OPEN_ACL_BYTES
    acl: list[Acl] | None = OPEN_ACL_LIST
    if data[acl_at:acl_end] != OPEN_ACL_BYTES:
        acl, acl_end = decode_acl(data, acl_at)
    left = len(data) - acl_end - 5
    if path is None or (left and left != _DIGEST_BYTES) or data[acl_end] > 1:
        return decode_record(_CREATE, data, at)
    return CreateTxn(path, value, acl, data[acl_end] == 1, read_i32_be(data, acl_end + 1)), acl_end + 5


def _decode_multi(data: bytes, start: int) -> tuple[Record, int]:
    count: int = read_i32_be(data, start)
    if not 0 <= count <= len(data):
        return decode_record(_MULTI, data, start)
    parts: list[SubTxn] = []
    at = start + 4
    for _ in range(count):
        kind: int = read_i32_be(data, at)
        encoded, at = decode_buffer(data, at + 4)
        parts.append(SubTxn(kind, encoded))
    return MultiTxn(parts), at


def _decode_frequent(kind: int, data: bytes, start: int) -> tuple[Record, int]:
    """Like ``decode_record``, but faster for the frequent types. A truncated record may raise ``IndexError``."""
    if kind == _SET_DATA:
        path, value, at = decode_text_and_buffer(data, start)
        if path is not None:
            return SetDataTxn(path, value, read_i32_be(data, at)), at + 4
    elif kind in _PLAIN_CREATES:
        return _decode_create(data, start)
    elif kind in _DELETE_OR_CHECK:
        path, at = decode_text(data, start)
        if path is not None:
            return (DeleteTxn(path), at) if kind == _DELETE else (CheckVersionTxn(path, read_i32_be(data, at)), at + 4)
    elif kind == _MULTI:
        return _decode_multi(data, start)
    elif kind == _SET_ACL:
        path, at = decode_text(data, start)
        if path is not None:
            acl, at = decode_acl(data, at)
            return SetAclTxn(path, acl, read_i32_be(data, at)), at + 4
    return decode_record(kind, data, start)


def decode_part(part: SubTxn) -> Record:
    """Decode the record of one operation of a multi.

    Raises:
        PeerProtocolError: the type is unknown or the record is truncated.
    """
    try:
        return _decode_frequent(part.type, part.data or b"", 0)[0]
    except IndexError:
        raise PeerProtocolError(f"truncated operation of type {part.type} in a multi") from None


def has_failed(multi: MultiTxn) -> bool:
    """Return whether a multi has failed, so that none of its operations is applied."""
    for part in multi.txns or []:  # noqa: SIM110 - faster than any() in the interpreted build
        if part.type == _ERROR:
            return True
    return False


def decode_txn(payload: bytes) -> Txn:
    """Decode the header, record and digest of a payload.

    Raises:
        PeerProtocolError: the payload is truncated or malformed.
    """
    try:
        kind: int = read_i32_be(payload, _TYPE_AT)
        header = TxnHeader(
            read_i64_be(payload, _SESSION_AT),
            read_i32_be(payload, _CXID_AT),
            read_i64_be(payload, _ZXID_AT),
            read_i64_be(payload, _TIME_AT),
            kind,
        )
        record, at = _decode_frequent(kind, payload, HEADER_BYTES)
        if at == len(payload):
            return Txn(header, record, None)
        return Txn(header, record, TxnDigest(read_i32_be(payload, at), read_i64_be(payload, at + 4)))
    except IndexError:
        raise PeerProtocolError(f"truncated transaction of {len(payload)} bytes") from None
