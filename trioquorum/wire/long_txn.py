"""Encodes transactions with thousands of operations or megabytes of data in slices of a few milliseconds."""

from collections.abc import Generator
from io import BytesIO
from typing import Final

from msgspec.structs import replace

from trioquorum.limits import SLICE_WRITE_NODES
from trioquorum.wire.fields import LENGTH_BYTES, encode_text
from trioquorum.wire.jute import Record
from trioquorum.wire.txn import HEADER_BYTES, WITH_DATA, CloseSessionTxn, MultiTxn, SubTxn, Txn, record_data

PARTS_PER_SLICE: Final = SLICE_WRITE_NODES
BYTES_PER_SLICE: Final = 4 << 20


def is_long(record: Record, parts_max: int = PARTS_PER_SLICE) -> bool:
    """Return whether a record is too large to encode or scan without yielding to the event loop."""
    if type(record) is CloseSessionTxn:
        return len(record.paths or ()) > parts_max
    if type(record) is MultiTxn:
        parts = record.txns or []
        if len(parts) > parts_max:
            return True
        size = 0
        for part in parts:
            size += len(part.data or b"")
        return size > BYTES_PER_SLICE
    return len(record_data(record)) > BYTES_PER_SLICE


def encode_in_slices(txn: Txn) -> Generator[None, None, bytes]:
    """Encode a large transaction that has no digest like ``txn.encode()``, yielding between slices."""
    record = txn.record
    out = BytesIO()  # getvalue() returns the content without a copy.
    if isinstance(record, CloseSessionTxn):
        out.write(txn.header.encode())
        paths = record.paths or []
        out.write(len(paths).to_bytes(LENGTH_BYTES, "big"))
        for at in range(0, len(paths), PARTS_PER_SLICE):
            out.write(b"".join([encode_text(path) for path in paths[at : at + PARTS_PER_SLICE]]))
            yield
    elif isinstance(record, MultiTxn):
        out.write(txn.header.encode())
        parts = record.txns or []
        out.write(len(parts).to_bytes(LENGTH_BYTES, "big"))
        for number, part in enumerate(parts, 1):
            out.write(SubTxn(part.type, b"").encode()[:-LENGTH_BYTES])
            yield from _write_in_slices(out, part.data or b"")
            if number % PARTS_PER_SLICE == 0:
                yield
    else:
        assert isinstance(record, WITH_DATA)
        rest = Txn(txn.header, replace(record, data=b"")).encode()
        at = HEADER_BYTES + len(encode_text(record.path))
        out.write(rest[:at])
        yield from _write_in_slices(out, record.data or b"")
        out.write(rest[at + LENGTH_BYTES :])
    return out.getvalue()


def _write_in_slices(out: BytesIO, data: bytes) -> Generator[None, None, None]:
    out.write(len(data).to_bytes(LENGTH_BYTES, "big"))
    rest = memoryview(data)
    for at in range(0, len(data), BYTES_PER_SLICE):
        if at:
            yield
        out.write(rest[at : at + BYTES_PER_SLICE])
