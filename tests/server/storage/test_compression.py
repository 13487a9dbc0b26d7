"""Compressed snapshots: round trips, corruption detection, and choosing the method by file name and setting."""

import gzip
import random
import sys
from itertools import pairwise
from struct import pack

import pytest
import trio
from hypothesis import given, strategies as st

from tests.server.storage.kit import PLAIN, Heard, content, create, image
from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.events import SnapshotSkipped, SnapshotTaken
from trioquorum.limits import Limits
from trioquorum.server.storage.compression import (
    SNAPPY_BLOCK_BYTES,
    SNAPPY_BLOCK_BYTES_MAX,
    Method,
    file_suffix,
    method_from_name,
    packer,
    unpacker,
)
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import load_newest, write_snapshot
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.txn import decode_txn

METHODS: list[Method] = ["", "gz", "snappy"]
methods = pytest.mark.parametrize("method", METHODS)
HEADER = b"\x82SNAPPY\0\0\0\0\1\0\0\0\1"
PIECE_MAX = 32 << 10


def packed(parts: list[bytes], method: Method) -> bytes:
    packing = packer(method)
    return b"".join(piece for part in parts for piece in packing.pack(part)) + packing.finish()


def unpacked(data: bytes, method: Method, step: int = 4096) -> bytes:
    unpacking = unpacker(f"snapshot.1{file_suffix(method)}")
    pieces = [piece for at in range(0, len(data), step) for piece in unpacking.unpack(data[at : at + step])]
    unpacking.finish()
    assert all(len(piece) <= max(PIECE_MAX, step) for piece in pieces)
    return b"".join(pieces)


@pytest.mark.sampled(2)
@methods
@given(st.lists(st.binary(max_size=300)), st.integers(1, 400))
def test_compression_round_trip(method: Method, parts: list[bytes], step: int) -> None:
    assert unpacked(packed(parts, method), method, step) == b"".join(parts)


@methods
@pytest.mark.parametrize("size", [n + d for n in (SNAPPY_BLOCK_BYTES, 3 * SNAPPY_BLOCK_BYTES) for d in (-1, 0, 1)])
def test_round_trip_at_block_boundaries(method: Method, size: int) -> None:
    for data in (bytes(size), random.Random(size).randbytes(size)):
        assert unpacked(packed([data], method), method) == data
        assert unpacked(packed([data[:1000], data[1000:]], method), method) == data


def test_snappy_framing_matches_zookeeper() -> None:
    data = packed([bytes(2 * SNAPPY_BLOCK_BYTES + 7)], "snappy")
    assert data.startswith(HEADER)
    ends = [len(HEADER)]
    while ends[-1] < len(data):
        ends.append(ends[-1] + 4 + int.from_bytes(data[ends[-1] : ends[-1] + 4]))
    assert ends[-1] == len(data)
    sizes = [len(unpacked(HEADER + data[begin:end], "snappy")) for begin, end in pairwise(ends)]
    assert sizes == [SNAPPY_BLOCK_BYTES, SNAPPY_BLOCK_BYTES, 7]


@pytest.mark.parametrize("method", METHODS[1:])
def test_zookeeper_compressed_snapshot_matches_plain(method: Method) -> None:
    files = image(f"standalone-{method}")
    assert unpacked(files[f"snapshot.0.{method}"], method) == image(PLAIN)["snapshot.0"]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "truncated or has trailing data"),
        (HEADER[:-1], "truncated or has trailing data"),
        (HEADER[:-1] + b"\2", "invalid snappy header"),
        (b"\x82SNAPPX\0" + bytes(8), "invalid snappy header"),
        (HEADER + pack(">i", 0), "invalid compressed block size 0"),
        (HEADER + pack(">i", -1), "invalid compressed block size -1"),
        (HEADER + pack(">i", SNAPPY_BLOCK_BYTES_MAX + 1), "invalid compressed block size 1048577"),
        (HEADER + pack(">i", 5) + b"\xff\xff\xff\xff\x0f", "invalid uncompressed block size 4294967295"),
        (HEADER + pack(">i", 2) + b"\5\0", "decompression failed"),
        (HEADER + pack(">i", 3) + b"\5\0", "truncated or has trailing data"),
    ],
)
def test_invalid_snappy_raises_corrupt_snapshot(data: bytes, message: str) -> None:
    with pytest.raises(CorruptSnapshot, match=message):
        unpacked(data, "snappy")
    with pytest.raises(CorruptSnapshot, match=message):
        unpacked(data, "snappy", 1)


@methods
async def test_compressed_snapshot_round_trip(method: Method) -> None:
    tree = DataTree()
    rng = random.Random(7)
    for zxid in range(1, 400):
        data = rng.randbytes(rng.randrange(2000)) if zxid % 50 else bytes(300_000)
        apply_txn(tree, decode_txn(create(zxid, f"/n{zxid:x}", data)))
    heard, disk = Heard(), MemoryDisk()
    assert await write_snapshot(disk, tree, heard.events, 5000, method) == 399
    (name,) = disk.files
    assert name == f"snapshot.18f{file_suffix(method)}"
    assert method_from_name(name) == method
    assert [event.size_bytes for event in heard.of(SnapshotTaken)] == [len(disk.files[name])]
    loaded = await load_newest(disk, heard.events)
    assert loaded is not None
    assert content(loaded.tree) == content(tree)
    if method == "gz":
        plain = MemoryDisk()
        await write_snapshot(plain, tree, heard.events, 5000)
        assert gzip.decompress(disk.files[name]) == plain.files["snapshot.18f"]


async def test_snapshot_replaces_same_zxid_with_other_compression() -> None:
    disk = MemoryDisk()
    for method in ("", "gz", "snappy", ""):
        await write_snapshot(disk, DataTree(), Heard().events, 5000, method)
        assert list(disk.files) == [f"snapshot.0{file_suffix(method)}"]


@methods
async def test_database_uses_configured_compression(method: Method) -> None:
    disk = MemoryDisk()
    db = await Database.load(disk, disk, Limits(), Heard().events, slow_flush_ms=1000, compression=method)
    assert list(disk.files) == [f"snapshot.0{file_suffix(method)}"]
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        payload = create(1, "/a")
        db.append([(1, payload)])
        await db.log_writer.drained()
        db.apply(decode_txn(payload))
        await db.take_snapshot()
        nursery.cancel_scope.cancel()
    assert f"snapshot.1{file_suffix(method)}" in disk.files
    again = await Database.load(disk, disk, Limits(), Heard().events, slow_flush_ms=1000)
    assert content(again.tree) == content(db.tree)


async def test_missing_snappy_extra_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cramjam", None)  # as if it were not there
    files = image("standalone-snappy")
    heard = Heard()
    with pytest.raises(StorageError, match=r"snapshot.25.snappy cannot be read: .*pip install 'trioquorum\[snappy\]'"):
        await load_newest(MemoryDisk(files), heard.events)
    assert not heard.of(SnapshotSkipped)  # an older one would do, but only by luck
    with pytest.raises(StorageError, match=r"pip install 'trioquorum\[snappy\]'"):
        await write_snapshot(MemoryDisk(), DataTree(), heard.events, 5000, "snappy")


async def test_scrub_does_not_count_a_missing_snappy_extra_as_damage(autojump_clock, monkeypatch) -> None:
    disk, heard = MemoryDisk(image("standalone-snappy")), Heard()
    db = await Database.load(disk, disk, Limits(), heard.events, slow_flush_ms=1000)
    monkeypatch.setitem(sys.modules, "cramjam", None)
    scrub = await db.scrub(1 << 30, random.Random(0))
    assert (scrub.problems, scrub.damaged) == ([], [])
    warned = {event.file for event in heard.of(SnapshotSkipped) if "trioquorum[snappy]" in event.reason}
    assert warned == {name for name in disk.files if name.endswith(".snappy")}
