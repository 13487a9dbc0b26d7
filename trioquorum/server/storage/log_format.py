"""Encodes and parses transaction log files (disk-format §2; ZooKeeper: FileTxnLog).

After a header, each record is a checksum, a length, a transaction and an end byte. Writing that is easy. The hard part
is to read it back after a crash, and to tell three cases apart (``Stop``):

- the end: the file ends, or the zeros of its preallocated space begin;
- a torn record: a crash interrupted the write. It was never acknowledged, so it may be cut off;
- damage: anything else. It raises ``CorruptLog``.

Damage must never pass for a torn record. To stop at the first bad record would be simpler, but one flipped bit in a
length would then silently drop every acknowledged transaction after it. So ``_check_torn`` accepts only what an
interrupted write can leave: zeros up to the end of the sector, and no whole record inside. Zeros are no proof of the
end either, since a lost block reads as zeros: the reader searches the rest of the file for records.

``storage/txn_log.py`` reads and writes the files; nothing here does I/O.
"""

import re
from enum import Enum
from struct import Struct
from typing import Final
from zlib import adler32

import msgspec
from librt.strings import BytesWriter, write_i32_be, write_i64_be

from trioquorum.errors import CorruptLog
from trioquorum.limits import REQUEST_BYTES_MAX
from trioquorum.system.net.framing import LONG_BYTES
from trioquorum.wire.txn import payload_zxid
from trioquorum.wire.zxid import zxid_counter

HEADER: Final = b"ZKLG\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00\x00"
"""Magic, version 2, database id 0, as ZooKeeper writes it."""

MAGIC: Final = HEADER[:4]
HEADER_PREFIX: Final = HEADER[:8]
"""The prefix shared by ZooKeeper's log header and ours; see ``header``."""

RECORD_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX
"""Upper bound on a transaction's size, for any permitted request size. A larger length field is corruption."""

END_OF_RECORD: Final = 0x42
SECTOR_BYTES: Final = 512
_END: Final = bytes((END_OF_RECORD,))

_RECORD_HEADER: Final = Struct(">qi")  # Adler-32 of the entry, its length
RECORD_HEADER_BYTES: Final = _RECORD_HEADER.size
_LEADING_ZEROS: Final = 4  # The checksum has 32 bits, but its field has 64.
RECORD_OVERHEAD_BYTES: Final = _RECORD_HEADER.size + 1
_ENTRY_BYTES_MIN: Final = 32  # TxnHeader
_RECORD_START: Final = Struct(">qiqiq")

TORN_LOOKAHEAD_BYTES: Final = 128 << 20
"""How far to read ahead before treating an unterminated record as a torn write."""


_PREVIOUS_ZXID: Final = Struct(">Q")

# The zero half of a checksum, followed by its other half, which is never zero.
_CHECKSUM_PATTERN: Final = re.compile(rb"\0(?=\0\0\0(?!\0\0\0\0))")


class Continuity(Enum):
    """The result of ``judge_continuity``. ``UNKNOWN`` means that the previous epoch may have had more transactions."""

    CONTINUES = "continues"
    GAP = "gap"
    UNKNOWN = "unknown"


_CONTINUITY: Final = {
    # The record's zxid: (the header names no zxid, it names ``last`` or an earlier zxid, it names a later zxid)
    "repeated or next": (Continuity.CONTINUES, Continuity.CONTINUES, Continuity.GAP),
    "first of a later epoch": (Continuity.UNKNOWN, Continuity.CONTINUES, Continuity.GAP),
    "any other": (Continuity.GAP, Continuity.GAP, Continuity.GAP),
}


def judge_continuity(last: int, zxid: int, before: int = 0) -> Continuity:
    """Return whether the record ``zxid`` continues a history that ends at ``last``, with no transaction missing.

    ``before`` is the preceding zxid from the header of the record's file, or 0 if it names none, as in ZooKeeper's.
    """
    jump = "first of a later epoch" if zxid_counter(zxid) == 1 else "any other"
    row = "repeated or next" if zxid <= last + 1 else jump
    return _CONTINUITY[row][2 if before > last else 1 if before else 0]


def header(before: int) -> bytes:
    """Build a log header that stores ``before``, the preceding zxid, in the unused database id field.

    This reveals a lost log file or snapshot even at an epoch boundary, where the zxids alone show no gap.
    """
    return HEADER_PREFIX + _PREVIOUS_ZXID.pack(before)


def check_header(start: bytes) -> None:
    """Check the magic and the format version at the ``start`` of a log file.

    Raises:
        CorruptLog: it is not a log in the supported format.
    """
    if start[: len(MAGIC)] != MAGIC or len(start) < len(HEADER):
        raise CorruptLog("invalid log header")
    if not start.startswith(HEADER_PREFIX):
        version = int.from_bytes(start[len(MAGIC) : len(HEADER_PREFIX)], "big")
        raise CorruptLog(f"invalid log header: format version {version} is not supported, only 2")


def previous_zxid(start: bytes) -> int:
    """Return the preceding zxid stored in a log header, or 0 if it has none."""
    return int(_PREVIOUS_ZXID.unpack_from(start, len(HEADER_PREFIX))[0]) if len(start) >= len(HEADER) else 0


class Stop(Enum):
    """The reason why parsing stopped."""

    MORE = "more"  # end of the buffer, not of the file: read at least ``need`` bytes from ``at``
    END = "end"  # padding, or the end of the file right after a record
    TORN = "torn"  # a record whose write was interrupted by a crash


class ParseResult(msgspec.Struct, gc=False):
    """The complete records in a buffer, the offset after the last one, and the reason why parsing stopped."""

    records: list[tuple[int, bytes]]
    at: int
    stop: Stop
    need: int = 0


def encode_records(payloads: list[bytes]) -> bytes:
    """Encode transactions as log records."""
    size = 0
    for payload in payloads:
        size += len(payload)
    if size >= LONG_BYTES:
        # Large payloads are copied only once, and ``join`` releases the GIL.
        return b"".join([part for payload in payloads for part in _record_parts(payload)])
    out = BytesWriter()
    for payload in payloads:
        write_i64_be(out, adler32(payload))
        write_i32_be(out, len(payload))
        out.write(payload)
        out.append(END_OF_RECORD)
    return out.getvalue()


def _record_parts(payload: bytes) -> tuple[bytes, bytes, bytes]:
    return _RECORD_HEADER.pack(adler32(payload), len(payload)), payload, _END


def parse_records(
    data: bytes, at: int = 0, *, whole: bool, base: int = 0, into: list[tuple[int, bytes]] | None = None
) -> ParseResult:
    """Parse the records in ``data`` from offset ``at``. ``whole`` means that ``data`` reaches the end of the file.

    ``base`` is the sector-aligned file offset of ``data``. ``into`` is an empty list that receives the records,
    including those before any corruption.

    A preallocated file has zeros after its last record, and a torn write leaves zeros or nothing in place of its
    missing bytes. Anything else that is not a record is corruption.

    Raises:
        CorruptLog: the data is corrupt; the message gives the file offset.
    """
    records = [] if into is None else into
    size = len(data)
    while True:
        behind = at + _RECORD_HEADER.size
        if behind > size:
            if not whole:
                return ParseResult(records, at, Stop.MORE, _RECORD_HEADER.size + 1)
            return ParseResult(records, at, Stop.TORN if any(data[at:]) else Stop.END)
        checksum, length = _RECORD_HEADER.unpack_from(data, at)
        if checksum == length == 0:
            return ParseResult(records, at, Stop.END)
        if not 0 <= length <= RECORD_BYTES_MAX:
            raise CorruptLog(f"invalid record length {length} at offset {base + at}")
        end = behind + length
        if not whole and end >= size:
            return ParseResult(records, at, Stop.MORE, RECORD_OVERHEAD_BYTES + length)
        if not length or end >= size or data[end] != END_OF_RECORD:
            if not whole and size - at < TORN_LOOKAHEAD_BYTES:
                return ParseResult(records, at, Stop.MORE, TORN_LOOKAHEAD_BYTES)
            _check_torn(data, at, length, base)
            return ParseResult(records, at, Stop.TORN)
        payload = data[behind:end]
        if adler32(payload) != checksum or length < _ENTRY_BYTES_MIN:
            raise CorruptLog(f"checksum mismatch in the record at offset {base + at}, {_describe_zxid(payload)}")
        records.append((payload_zxid(payload), payload))
        at = end + 1


def skip_records(data: bytes, zxid: int, last: int) -> tuple[int, int, int]:
    """Skip valid, consecutive records after ``zxid``, up to ``last``.

    Return the offset after them, the offset of the last one, and its zxid. Faster than ``parse_records`` for callers
    that do not need the records in ``data``.
    """
    at = last_at = 0
    size = len(data)
    header_size = _RECORD_HEADER.size
    while zxid < last and at + RECORD_OVERHEAD_BYTES + _ENTRY_BYTES_MIN <= size:
        checksum, length, _, _, found = _RECORD_START.unpack_from(data, at)
        end = at + header_size + length
        if found != zxid + 1 or length < _ENTRY_BYTES_MIN or end >= size or data[end] != END_OF_RECORD:
            break
        if adler32(data[at + header_size : end]) != checksum:
            break
        zxid += 1
        last_at = at
        at = end + 1
    return at, last_at, zxid


def last_record(data: bytes | bytearray, zxid: int = 0, at: int = 0) -> tuple[int, int]:
    """Return the zxid of the last complete record in an intact file (0 if none) and the offset after it.

    Pass the previous result to scan only the data appended since. Checksums are not verified.
    """
    at = at or len(HEADER)
    size = len(data)
    while at + RECORD_OVERHEAD_BYTES + _ENTRY_BYTES_MIN <= size:
        _, length = _RECORD_HEADER.unpack_from(data, at)
        end = at + _RECORD_HEADER.size + length
        if length < _ENTRY_BYTES_MIN or end >= size or data[end] != END_OF_RECORD:
            break
        zxid = payload_zxid(bytes(data[at + _RECORD_HEADER.size : at + _RECORD_HEADER.size + _ENTRY_BYTES_MIN]))
        at = end + 1
    return zxid, at


def record_candidates(data: bytes) -> list[tuple[int, int]]:
    """Return the offset and total size of everything in ``data`` that starts like a record, wherever it is."""
    found = []
    for match in _CHECKSUM_PATTERN.finditer(data):
        at = match.start()
        if at + _RECORD_HEADER.size <= len(data):
            length = _RECORD_HEADER.unpack_from(data, at)[1]
            if _ENTRY_BYTES_MIN <= length <= RECORD_BYTES_MAX:
                found.append((at, RECORD_OVERHEAD_BYTES + length))
    return found


def is_record(data: bytes) -> bool:
    """Return True if ``data`` starts with a complete record whose checksum matches."""
    return len(data) >= _RECORD_HEADER.size and _is_entry(data, 0, *_RECORD_HEADER.unpack_from(data, 0))


def claimed_record_bytes(start: bytes) -> int:
    """Return the total size of the record that begins with ``start``, or that of a header if its length is invalid."""
    length = int(_RECORD_HEADER.unpack_from(start)[1]) if len(start) >= RECORD_HEADER_BYTES else 0
    return RECORD_OVERHEAD_BYTES + length if 0 < length <= RECORD_BYTES_MAX else RECORD_HEADER_BYTES


def has_empty_sector(data: bytes, at: int) -> bool:
    """Return True if ``data``, which begins with a record at file offset ``at``, is all zeros in one of its sectors."""
    first = -at % SECTOR_BYTES
    if first > _LEADING_ZEROS and not any(data[:first]):
        return True
    return any(not any(data[sector : sector + SECTOR_BYTES]) for sector in range(first, len(data), SECTOR_BYTES))


def _describe_zxid(payload: bytes) -> str:
    return (
        f"zxid 0x{payload_zxid(payload) & 0xFFFFFFFFFFFFFFFF:x}" if len(payload) >= _ENTRY_BYTES_MIN else "zxid unknown"
    )


def _check_torn(data: bytes, at: int, length: int, base: int) -> None:
    """Verify that an unterminated record can be explained by a torn write.

    A corrupt length must not be mistaken for a crash, because everything after it would be dropped silently.

    Raises:
        CorruptLog: non-zero bytes follow, the record contains complete records, or one flipped length bit explains it.
    """
    end = at + _RECORD_HEADER.size + length
    if end < len(data):
        sector_end = (end // SECTOR_BYTES + 1) * SECTOR_BYTES
        if any(data[end:sector_end]):
            raise CorruptLog(f"the record at {base + at} is unterminated, and more data follows")
    checksum = _RECORD_HEADER.unpack_from(data, at)[0]
    if any(_is_entry(data, at, checksum, length ^ 1 << bit) for bit in range(RECORD_BYTES_MAX.bit_length())):
        raise CorruptLog(f"the record at {base + at} has a wrong length, {length}")
    inside = data[at:end].rstrip(b"\0")
    start = -1
    # Search for an end-of-record byte followed by the four leading zeros of a checksum; few offsets match.
    while (start := inside.find(b"B\0\0\0\0", start + 1)) >= 0:
        header_at = at + start + 1
        if header_at + _RECORD_HEADER.size <= end and _is_entry(
            data, header_at, *_RECORD_HEADER.unpack_from(data, header_at)
        ):
            raise CorruptLog(f"the record at {base + at} is unterminated, and records follow")


def _is_entry(data: bytes, at: int, checksum: int, length: int) -> bool:
    """Return True if the record at ``at`` is valid, assuming the given ``checksum`` and ``length``."""
    start = at + _RECORD_HEADER.size
    end = start + length
    if not _ENTRY_BYTES_MIN <= length <= RECORD_BYTES_MAX or end >= len(data) or data[end] != END_OF_RECORD:
        return False
    return adler32(memoryview(data)[start:end]) == checksum
