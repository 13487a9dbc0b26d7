"""Writing a large file in the background: ordering, failures, cancellation and memory, on a real directory."""

import errno
import os
import threading
import tracemalloc
from contextlib import suppress
from random import Random

import pytest
import trio
import trio.testing

from tests.server.storage.kit import Heard, tree_of
from trioquorum.errors import DiskFailed, DiskFull
from trioquorum.server.storage import disk as disk_module
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.snapshot_files import write_snapshot

pytestmark = pytest.mark.realtime

NAME = "snapshot.1"
PIECE_BYTES = 100
CHUNKS = [bytes([number]) * 50 for number in range(7)]
"""Three full pieces, and a shorter one that is written at the end of the block."""
PIECES = range(4)
TIMEOUT_S = 30


class Writes:
    """Records the writes and flushes of the disk. The write number ``held`` waits for ``release``, and the write number
    ``failing`` raises ``error``.
    """

    def __init__(self, monkeypatch):
        self.calls = []
        self.pieces = []
        self.held = self.failing = self.error = self.fd = None
        self.release = threading.Event()
        self.holding = trio.Event()
        self._token = trio.lowlevel.current_trio_token()
        self._real_write, self._real_flush = disk_module.write, disk_module.flush_file
        monkeypatch.setattr(disk_module, "write", self._write)
        monkeypatch.setattr(disk_module, "flush_file", self._flush)

    def _write(self, fd, data, at):
        number, self.fd = len(self.pieces), fd
        self.pieces.append(data)
        self.calls.append("begin")
        if number == self.held:
            self._token.run_sync_soon(self.holding.set)
            assert self.release.wait(TIMEOUT_S), "too slow"
        if number == self.failing:
            self._real_write(fd, data[: len(data) // 2], at)
            raise self.error
        self._real_write(fd, data, at)
        self.calls.append("end")

    def _flush(self, fd):
        self.calls.append("flush")
        self._real_flush(fd)

    async def wait_until_held(self):
        """Wait until the held write has begun, and the writing task can make no more progress."""
        with trio.fail_after(TIMEOUT_S):
            await self.holding.wait()
        await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
def disk(tmp_path):
    (tmp_path / NAME).write_bytes(b"old")
    with RealDisk(tmp_path) as real:
        yield real


@pytest.fixture
async def writes(disk, monkeypatch):
    monkeypatch.setattr(disk_module, "WRITEBACK_BYTES", PIECE_BYTES)
    recorder = Writes(monkeypatch)
    yield recorder
    recorder.release.set()


async def stream(disk, chunks):
    async with disk.stream_atomic(NAME) as file:
        for chunk in chunks:
            await file.write(chunk)


async def assert_unchanged(disk, writes):
    assert "flush" not in writes.calls
    assert await disk.list() == [NAME]
    assert await disk.read(NAME) == b"old"


@pytest.mark.parametrize("seed", range(5))
async def test_pieces_are_written_one_at_a_time_and_flushed_last(disk, writes, seed):
    rng = Random(seed)
    chunks = [rng.randbytes(rng.choice((0, 1, 50, 99, 100, 101, 500))) for _ in range(seed * 10)]
    await stream(disk, chunks)
    assert writes.calls == ["begin", "end"] * len(writes.pieces) + ["flush"]
    assert await disk.read(NAME) == b"".join(chunks)


@pytest.mark.parametrize("piece", PIECES)
async def test_caller_is_exactly_one_piece_ahead_of_the_disk(disk, writes, piece):
    writes.held, chunks = piece, iter(CHUNKS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream, disk, chunks)
        await writes.wait_until_held()
        assert len(writes.pieces) == piece + 1
        assert chunks.__length_hint__() == len(CHUNKS[2 * (piece + 2) :])
        assert await disk.read(NAME) == b"old"
        writes.release.set()
    assert await disk.read(NAME) == b"".join(CHUNKS)


@pytest.mark.parametrize("piece", PIECES)
@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (OSError(errno.EIO, "Input/output error"), DiskFailed),
        (OSError(errno.ENOSPC, "No space left on device"), DiskFull),
        (MemoryError(), MemoryError),
    ],
    ids=["failed disk", "full disk", "no memory"],
)
async def test_failed_piece_fails_the_file(disk, writes, piece, error, raised):
    writes.failing, writes.error = piece, error
    with pytest.raises(raised) as caught:
        await stream(disk, CHUNKS)
    assert caught.type is raised
    assert len(writes.pieces) == piece + 1
    await assert_unchanged(disk, writes)


async def test_ignored_failure_still_fails_the_file(disk, writes):
    async def ignore_failures():
        async with disk.stream_atomic(NAME) as file:
            for chunk in CHUNKS:
                with suppress(DiskFull):
                    await file.write(chunk)

    writes.failing, writes.error = 0, OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(DiskFull, match=r"snapshot\.1 cannot be written: No space left on device"):
        await ignore_failures()
    assert len(writes.pieces) == 1
    await assert_unchanged(disk, writes)


@pytest.mark.parametrize("piece", PIECES)
@pytest.mark.parametrize("fails", [False, True], ids=["write succeeds", "write fails"])
async def test_cancelled_stream_closes_the_file_after_its_last_write(disk, writes, piece, fails):
    async def stream_until_cancelled():
        with scope, suppress(DiskFailed):
            await stream(disk, CHUNKS)

    scope, writes.held = trio.CancelScope(), piece
    if fails:
        writes.failing, writes.error = piece, OSError(errno.EIO, "Input/output error")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream_until_cancelled)
        await writes.wait_until_held()
        scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        assert os.path.samestat(os.fstat(writes.fd), (disk.path / f"tmp.{NAME}").stat())
        writes.release.set()
    await assert_unchanged(disk, writes)


@pytest.mark.parametrize("piece", PIECES[:-1])
@pytest.mark.parametrize("error", [ValueError, trio.TooSlowError])
async def test_failed_caller_closes_the_file_after_its_last_write(disk, writes, piece, error):
    async def write_and_fail():
        async with disk.stream_atomic(NAME) as file:
            for chunk in CHUNKS[: 2 * (piece + 1)]:
                await file.write(chunk)
            if error is ValueError:
                raise ValueError
            with trio.fail_after(0):
                await trio.sleep_forever()

    async def expect_failure():
        with pytest.raises(error):
            await write_and_fail()

    writes.held = piece
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect_failure)
        await writes.wait_until_held()
        assert os.path.samestat(os.fstat(writes.fd), (disk.path / f"tmp.{NAME}").stat())
        writes.release.set()
    await assert_unchanged(disk, writes)


async def test_failure_of_the_last_piece_fails_the_snapshot(disk, writes, monkeypatch):
    monkeypatch.setattr(disk_module, "WRITEBACK_BYTES", 1 << 20)
    writes.failing, writes.error = 0, OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(DiskFull):
        await write_snapshot(disk, tree_of(1), Heard().events, 100)
    await assert_unchanged(disk, writes)


async def test_every_chunk_lets_other_tasks_run(disk):
    async with disk.stream_atomic(NAME) as file:
        for chunk in CHUNKS:
            with trio.testing.assert_checkpoints():
                await file.write(chunk)


async def test_large_chunk_is_not_copied(disk, writes):
    large = bytes(PIECE_BYTES)
    await stream(disk, [b"small", large, b"small"])
    assert writes.pieces[1] is large


async def test_memory_does_not_grow_with_the_file(disk):
    piece_bytes = disk_module.WRITEBACK_BYTES
    tracemalloc.start()
    try:
        await stream(disk, (bytes(piece_bytes // 8) for _ in range(8 * 10)))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 4 * piece_bytes
