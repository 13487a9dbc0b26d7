"""Length-prefixed frames: arbitrary segmentation, size limits, and keeping the frames before an invalid one."""

import tracemalloc

import pytest
from hypothesis import given, settings, strategies as st

from trioquorum.errors import FrameRefused, PeerProtocolError
from trioquorum.system.net.framing import LONG_BYTES, FrameSplitter
from trioquorum.wire.client import frame

LIMIT = 64
PAYLOADS = st.lists(st.binary(max_size=LIMIT), max_size=8)


def in_pieces(stream: bytes, sizes: list[int]) -> list[bytes]:
    pieces = []
    at = 0
    for size in sizes:
        pieces.append(stream[at : at + size])
        at += size
    return [*pieces, stream[at:]]


def feed_all(splitter: FrameSplitter, pieces: list[bytes], found: list[bytes]) -> None:
    for piece in pieces:
        found += splitter.feed(piece)


@pytest.mark.slow
@settings(deadline=None)
@given(PAYLOADS, st.lists(st.integers(0, 90), max_size=12), st.binary(max_size=3))
def test_splitting_is_independent_of_chunking(payloads: list[bytes], sizes: list[int], tail: bytes) -> None:
    stream = b"".join(map(frame, payloads)) + tail
    splitter = FrameSplitter(LIMIT)
    found = []
    for piece in in_pieces(stream, sizes):
        found += splitter.feed(piece)
        assert len(splitter.pending) < LIMIT + 4
    assert found == payloads
    assert splitter.pending == tail


@pytest.mark.slow
@settings(deadline=None)
@given(
    PAYLOADS, st.lists(st.integers(0, 90), max_size=12), st.one_of(st.integers(-(2**31), -1), st.integers(LIMIT + 1))
)
def test_invalid_length_is_rejected_after_earlier_frames(payloads: list[bytes], sizes: list[int], length: int) -> None:
    length = min(length, 2**31 - 1)
    stream = b"".join(map(frame, payloads)) + length.to_bytes(4, "big", signed=True) + b"rest"
    splitter = FrameSplitter(LIMIT)
    found: list[bytes] = []
    with pytest.raises(FrameRefused, match=f"frame of {length} bytes, at most {LIMIT}") as refusal:
        feed_all(splitter, in_pieces(stream, sizes), found)
    assert refusal.value.size == length
    assert found + refusal.value.frames == payloads
    assert isinstance(refusal.value, PeerProtocolError)


def test_frame_at_limit_is_accepted() -> None:
    assert FrameSplitter(0xFFFFF).feed(frame(bytes(0xFFFFF))) == [bytes(0xFFFFF)]
    with pytest.raises(FrameRefused):
        FrameSplitter(0xFFFFF).feed((0x100000).to_bytes(4, "big"))


def test_limit_may_change_between_calls() -> None:
    splitter = FrameSplitter(4)
    assert splitter.feed(frame(b"1234")) == [b"1234"]
    splitter.limit = 8
    assert splitter.feed(frame(b"12345678")) == [b"12345678"]
    splitter.limit = 4
    with pytest.raises(FrameRefused):
        splitter.feed(frame(b"12345"))


def test_empty_frame_is_valid() -> None:
    assert FrameSplitter(0).feed(bytes(8)) == [b"", b""]


def test_empty_input_yields_no_frames() -> None:
    splitter = FrameSplitter(LIMIT)
    assert splitter.feed(b"") == []
    assert splitter.feed(b"\0\0\0") == []
    assert splitter.feed(b"") == []
    assert splitter.feed(b"\1a") == [b"a"]


def test_announced_length_is_not_preallocated() -> None:
    splitter = FrameSplitter(2**31 - 1)
    tracemalloc.start()
    try:
        assert splitter.feed(b"\x7f\xff\xff\xff" + bytes(100)) == []
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10_000


def test_fragmented_large_frame_is_not_copied_per_chunk() -> None:
    """Copying the whole buffer for each chunk would move 1 GiB here instead of a few MiB."""
    size, piece = 1 << 20, bytes(512)
    splitter = FrameSplitter(size)
    splitter.feed(size.to_bytes(4, "big"))
    grown = []
    tracemalloc.start()
    try:
        for _ in range(size // 512 - 1):
            tracemalloc.reset_peak()
            before, _ = tracemalloc.get_traced_memory()
            assert splitter.feed(piece) == []
            grown.append(tracemalloc.get_traced_memory()[1] - before)
    finally:
        tracemalloc.stop()
    # A buffer that grows in place doubles a few dozen times; all other pieces allocate next to nothing.
    assert sum(growth > 64 << 10 for growth in grown) < 100
    (payload,) = splitter.feed(piece)
    assert len(payload) == size


@pytest.mark.parametrize("cut", [3, 1000, 65_536, 2 * LONG_BYTES])
def test_long_and_short_payloads_are_split_correctly(cut: int) -> None:
    sizes = (0, 5, LONG_BYTES - 1, LONG_BYTES, 1, 3 * LONG_BYTES + 7, 2) if cut > 3 else (5, LONG_BYTES, 2)
    payloads = [bytes([number]) * size for number, size in enumerate(sizes)]
    stream = b"".join(len(payload).to_bytes(4, "big") + payload for payload in payloads)
    splitter, found = FrameSplitter(4 * LONG_BYTES), []
    for at in range(0, len(stream), cut):
        found += splitter.feed(stream[at : at + cut])
        behind = sum(len(payload) + 4 for payload in found)
        if cut > 3:
            assert splitter.pending == stream[behind : at + cut]
    assert found == payloads


def test_http_reply_is_refused_with_the_required_scheme() -> None:
    with pytest.raises(PeerProtocolError, match="a tcp:// address is required"):
        FrameSplitter(1024).feed(b"HTTP/1.1 400 Bad Request\r\n")
