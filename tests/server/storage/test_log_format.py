"""The log format: test vectors, and how a reader handles torn writes and bit flips."""

import pytest
from hypothesis import given, strategies as st

from tests.server.storage.kit import create
from trioquorum.errors import CorruptLog
from trioquorum.server.storage.log_format import (
    HEADER,
    RECORD_BYTES_MAX,
    RECORD_OVERHEAD_BYTES,
    SECTOR_BYTES,
    Continuity,
    Stop,
    encode_records,
    judge_continuity,
    parse_records,
    skip_records,
)
from trioquorum.wire.records import Op
from trioquorum.wire.txn import CreateSessionTxn, Txn, TxnDigest, TxnHeader, payload_zxid

ONE_SESSION = bytes.fromhex(
    "5a4b4c47 00000002 0000000000000000 0000000096f9099d 00000030 0100000000000000 00000000 0000000100000001"
    "0000018bcfe56800 fffffff6 00000fa0 00000002 0000000051c6d660 42"
)

DATA = st.binary(max_size=1500) | st.integers(0, 1500).map(bytes)
PAYLOADS = st.lists(DATA, min_size=1, max_size=6).map(
    lambda datas: [create(n + 1, f"/n{n}", data) for n, data in enumerate(datas)]
)


E1, E2, E3 = 1 << 32, 2 << 32, 3 << 32


@pytest.mark.parametrize(
    ("last", "zxid", "without_header", "with_header"),
    [
        (E1 + 5, E1 + 1, "continues", "continues"),
        (E2 + 5, E1 + 1, "continues", "continues"),
        (E1 + 5, E1 + 5, "continues", "continues"),
        (E1 + 5, E1 + 6, "continues", "continues"),
        (E2, E2 + 1, "continues", "continues"),
        (E1 - 1, E1, "continues", "continues"),  # A standalone server's counter overflows into the epoch.
        (E1 + 5, E2 + 1, "unknown", "continues"),
        (E1 + 5, E3 + 1, "unknown", "continues"),
        (E1 + 5, E1 + 7, "gap", "gap"),
        (E1 + 5, E2, "gap", "gap"),
        (E1 + 5, E2 + 2, "gap", "gap"),
    ],
)
def test_continuity(last, zxid, without_header, with_header):
    assert judge_continuity(last, zxid) is Continuity(without_header)
    assert judge_continuity(last, zxid, last) is judge_continuity(last, zxid, last - 1) is Continuity(with_header)
    assert judge_continuity(last, zxid, last + 1) is Continuity.GAP


def test_single_record_log_matches_golden_bytes() -> None:
    header = TxnHeader(0x0100000000000000, 0, 0x100000001, 1700000000000, Op.CREATE_SESSION)
    payload = Txn(header, CreateSessionTxn(4000), TxnDigest(2, 1371985504)).encode()
    assert HEADER + encode_records([payload]) == ONE_SESSION
    parsed = parse_records(ONE_SESSION, len(HEADER), whole=True)
    assert parsed.records == [(0x100000001, payload)]
    assert (parsed.at, parsed.stop) == (77, Stop.END)


def records(payloads: list[bytes]) -> list[tuple[int, bytes]]:
    return [(payload_zxid(payload), payload) for payload in payloads]


@given(PAYLOADS, st.integers(0, 1024))
def test_zero_padding_ends_log(payloads: list[bytes], padding: int) -> None:
    data = encode_records(payloads)
    parsed = parse_records(data + bytes(padding), whole=True)
    assert parsed.records == records(payloads)
    assert (parsed.at, parsed.stop) == (len(data), Stop.END)


@pytest.mark.slow
@given(PAYLOADS, st.data())
def test_parsing_is_independent_of_read_size(payloads: list[bytes], draw: st.DataObject) -> None:
    data = encode_records(payloads) + bytes(draw.draw(st.integers(0, 600)))
    found: list[tuple[int, bytes]] = []
    at = need = 0
    while True:
        size = draw.draw(st.integers(1, 700)) + need
        piece = data[at : at + size]
        parsed = parse_records(piece, whole=at + size >= len(data))
        found += parsed.records
        at += parsed.at
        if parsed.stop is not Stop.MORE:
            break
        assert parsed.need > len(piece) - parsed.at
        need = parsed.need
    assert found == records(payloads)
    assert parsed.stop is Stop.END


@pytest.mark.slow
@given(PAYLOADS, st.data())
def test_torn_write_yields_only_complete_records(payloads: list[bytes], draw: st.DataObject) -> None:
    """Only the write's first bytes reached the disk, followed by the end of the file or by preallocated zeros."""
    data = encode_records(payloads)
    arrived = draw.draw(st.integers(0, len(data) - 1))
    padding = draw.draw(st.sampled_from((0, 2 * len(data) + 600)))
    parsed = parse_records(data[:arrived] + bytes(padding), whole=True)
    ends = [len(encode_records(payloads[:count])) for count in range(len(payloads) + 1)]
    count = max(n for n, end in enumerate(ends) if end <= arrived)
    assert parsed.records == records(payloads[:count])
    assert parsed.at == ends[count]
    assert parsed.stop in (Stop.TORN, Stop.END)
    if any(data[ends[count] : arrived]):
        assert parsed.stop is Stop.TORN


@pytest.mark.slow
@given(PAYLOADS.filter(lambda payloads: len(payloads) > 1), st.data())
def test_bit_flip_before_last_record_is_corruption(payloads: list[bytes], draw: st.DataObject) -> None:
    """Only damage of the last record can look like an interrupted write."""
    data = bytearray(encode_records(payloads))
    before_last = len(encode_records(payloads[:-1]))
    bit = draw.draw(st.integers(0, 8 * before_last - 1))
    data[bit // 8] ^= 1 << bit % 8
    with pytest.raises(CorruptLog):
        parse_records(bytes(data) + bytes(1024), whole=True)


def test_lost_pages_are_treated_as_torn_write() -> None:
    """Power loss may keep the last pages of a write and lose earlier ones."""
    payloads = [create(n + 1, f"/n{n}", b"x" * 300) for n in range(30)]
    data = bytearray(encode_records(payloads))
    data[4096 : 4096 + 512] = bytes(512)
    parsed = parse_records(bytes(data), whole=True)
    assert parsed.stop is not Stop.MORE
    assert parsed.at <= 4096
    assert parsed.records == records(payloads[: len(parsed.records)])


@pytest.mark.parametrize("length", [-1, -(2**31), RECORD_BYTES_MAX + 1, 2**31 - 1])
def test_invalid_record_length_is_corruption(length: int) -> None:
    data = bytes(8) + length.to_bytes(4, "big", signed=True) + bytes(100)
    with pytest.raises(CorruptLog, match=f"invalid record length {length} at offset 1024"):
        parse_records(data, whole=True, base=1024)


@pytest.mark.parametrize("arrived", range(1, 13))
def test_write_torn_in_record_header(arrived: int) -> None:
    data = encode_records([create(1, "/a")])
    parsed = parse_records(data[:arrived] + bytes(1024), whole=True)
    assert (parsed.records, parsed.at) == ([], 0)
    # The upper half of a checksum is zero like padding.
    assert parsed.stop is (Stop.TORN if arrived > 4 else Stop.END)


def test_wrong_end_of_record_byte_is_corruption() -> None:
    data = encode_records([create(1, "/a")])
    assert parse_records(data[:-1] + b"\0" + bytes(1024), whole=True).stop is Stop.TORN
    with pytest.raises(CorruptLog, match="is unterminated, and more data follows"):
        parse_records(data[:-1] + b"C" + bytes(1024), whole=True)


def test_wrong_length_pointing_at_zeros_is_corruption() -> None:
    payload = create(1, "/a", bytes(2500))
    data = bytearray(encode_records([payload, create(2, "/b")]))
    data[10] ^= 4  # 1024 bytes less
    with pytest.raises(CorruptLog, match="has a wrong length"):
        parse_records(bytes(data) + bytes(1024), whole=True)


def test_wrong_length_spanning_records_is_corruption() -> None:
    data = bytearray(encode_records([create(1, "/a"), create(2, "/b"), create(3, "/c")]))
    data[8:12] = (600).to_bytes(4, "big")
    with pytest.raises(CorruptLog, match="is unterminated, and records follow"):
        parse_records(bytes(data) + bytes(4096), whole=True)


@pytest.mark.parametrize("entry_bytes", [0, 1])
def test_wrong_length_that_spans_only_the_next_record_header_is_corruption(entry_bytes: int) -> None:
    """The length points at a zero in the last byte of a sector, so only the next record rules out a torn write."""
    header_bytes = RECORD_OVERHEAD_BYTES - 1
    length = SECTOR_BYTES - 1 - header_bytes
    first = create(1, "/a", bytes(length - RECORD_OVERHEAD_BYTES - entry_bytes - len(create(1, "/a", b""))))
    without_session = bytes(8) + create(2, "/b")[8:]
    data = bytearray(encode_records([first, without_session]))
    data[8:12] = length.to_bytes(4, "big")
    with pytest.raises(CorruptLog, match="is unterminated, and records follow"):
        parse_records(bytes(data) + bytes(4096), whole=True)


def test_zeroed_length_is_not_mistaken_for_padding() -> None:
    """A length that is a power of two is one flipped bit away from padding."""
    payload = create(1, "/a", bytes(13))
    data = bytearray(encode_records([payload, create(2, "/b")]))
    assert len(payload) == 64
    data[11] ^= 64
    with pytest.raises(CorruptLog, match="is unterminated, and more data follows"):
        parse_records(bytes(data) + bytes(1024), whole=True)
    for cut in range(12, len(data)):
        assert parse_records(bytes(data[:cut]), whole=False).stop is Stop.MORE


def test_skip_records_stops_at_target_or_invalid_record() -> None:
    payloads = [create(zxid, f"/n{zxid}") for zxid in (5, 6, 7, 9)]
    data = encode_records(payloads)
    ends = [len(encode_records(payloads[:count])) for count in range(5)]
    assert skip_records(data, 4, 100) == (ends[3], ends[2], 7)  # 8 is missing
    assert skip_records(data, 4, 6) == (ends[2], ends[1], 6)
    assert skip_records(data, 3, 100) == (0, 0, 3)
    assert skip_records(data[: ends[2] + 5], 4, 100) == (ends[2], ends[1], 6)
    damaged = bytearray(data)
    damaged[ends[1] + 20] ^= 1
    assert skip_records(bytes(damaged), 4, 100) == (ends[1], 0, 5)
