"""The ``Disk`` contract on a real directory and in memory, and the system calls that the real disk makes."""

import ctypes
import errno
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from tests.server.storage.kit import OnDisk
from trioquorum.errors import DiskFailed, DiskFull, StorageError
from trioquorum.server.storage import disk as disk_module, disk as settling
from trioquorum.server.storage.disk import LOCK_FILE, RealDisk, make_durable, sync_directory
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.system import System
from trioquorum.system.platforms import WINDOWS, files
from trioquorum.testing.sim_disk import DiskFaults, SimDisk

# ----------------------------------------------------------------------------------------------------------------------
# What a ``Disk`` promises, on a real directory and in memory; and what only the real one does.

STEP = 1 << 16


@pytest.fixture(params=["real", "real, no sync, no preallocation", "memory", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    if request.param == "memory":
        yield MemoryDisk()
    elif request.param == "simulated":
        yield SimDisk(Random(1), DiskFaults(), Counter())
    elif request.param == "real":
        with RealDisk(tmp_path / "a" / "b", preallocate_bytes=STEP) as real:
            yield real
    else:
        with RealDisk(tmp_path, force_sync=False, preallocate_bytes=0) as real:
            yield real


@pytest.fixture
def real(tmp_path: Path) -> Iterator[RealDisk]:
    with RealDisk(tmp_path, preallocate_bytes=STEP) as disk:
        yield disk


@pytest.mark.realtime
async def test_append_and_read(disk: Disk) -> None:
    file = await disk.create("log.1")
    assert file.size == 0
    for part in (b"one", b"", b"two" * 50_000):
        await file.append(part)
    assert file.size == 150_003
    assert (await disk.read_at("log.1", 1, 4)) == b"netw"
    assert (await disk.read("log.1")).rstrip(b"\0") == b"one" + b"two" * 50_000
    await file.aclose()
    await file.aclose()
    assert await disk.read("log.1") == b"one" + b"two" * 50_000
    assert await disk.size("log.1") == 150_003
    assert await disk.read_at("log.1", 150_000, 99) == b"two"
    assert await disk.read_at("log.1", 150_004, 99) == b""
    with pytest.raises(DiskFailed):
        await disk.create("log.1")


@pytest.mark.realtime
async def test_open_append_truncates_first(disk: Disk) -> None:
    await disk.write_atomic("log.1", b"good and bad" + bytes(99))
    file = await disk.open_append("log.1", 5)
    assert file.size == 5
    assert (await disk.read("log.1")).rstrip(b"\0") == b"good "
    await file.append(b"enough")
    await file.aclose()
    assert await disk.read("log.1") == b"good enough"


async def test_atomic_writes_appear_complete(disk: Disk) -> None:
    await disk.write_atomic("currentEpoch", b"1")
    await disk.write_atomic("currentEpoch", b"22")
    async with disk.stream_atomic("snapshot.5") as file:
        await file.write(b"abc")
        assert "snapshot.5" not in await disk.list()
        await file.write(b"def")
    assert await disk.read("snapshot.5") == b"abcdef"
    assert await disk.list() == ["currentEpoch", "snapshot.5"]
    assert await disk.read("currentEpoch") == b"22"


async def test_prepared_write_is_invisible_until_committed(real: RealDisk) -> None:
    await real.write_atomic("currentEpoch", b"1")
    await real.prepare_write("currentEpoch", b"2")
    assert await real.read("currentEpoch") == b"1"
    await real.write_atomic("currentEpoch", b"2")
    assert await real.read("currentEpoch") == b"2"
    await real.prepare_write("currentEpoch", b"3")
    for epoch in (b"5", b"3"):  # Another one came, and what was ready is void.
        await real.write_atomic("currentEpoch", epoch)
        assert await real.read("currentEpoch") == epoch


async def test_prepared_write_saves_a_flush(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed: list[str] = []

    def note(fd: int) -> None:
        flushed.append(Path(f"/proc/self/fd/{fd}").readlink().name)
        os.fsync(fd)

    for module in (disk_module, files):
        monkeypatch.setattr(module, "flush_file", note)
    folder = real.path.name
    await real.prepare_write("currentEpoch", b"7")
    assert flushed == ["tmp.currentEpoch"]
    await real.write_atomic("currentEpoch", b"7")
    assert flushed == ["tmp.currentEpoch", folder]
    await real.write_atomic("currentEpoch", b"8")
    assert flushed == ["tmp.currentEpoch", folder, "currentEpoch.tmp", folder]


async def test_failed_prepare_falls_back_to_normal_write(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", full)
        await real.prepare_write("currentEpoch", b"7")
        with pytest.raises(DiskFull):
            await real.write_atomic("currentEpoch", b"7")
    await real.write_atomic("currentEpoch", b"7")
    assert await real.read("currentEpoch") == b"7"
    # The next one is begun over what is ready, and is not finished.
    await real.prepare_write("currentEpoch", b"8")
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", full)
        await real.prepare_write("currentEpoch", b"9")
    await real.write_atomic("currentEpoch", b"8")
    assert await real.read("currentEpoch") == b"8"


async def test_large_file_is_written_back_incrementally(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    advised: list[tuple[int, int]] = []
    advise = os.posix_fadvise

    def note(fd: int, start: int, size: int, advice: int) -> None:
        advise(fd, start, size, advice)
        advised.append((start, size))

    monkeypatch.setattr("os.posix_fadvise", note)
    monkeypatch.setattr(disk_module, "WRITEBACK_BYTES", 5000)
    chunks = [Random(size).randbytes(size) for size in (4000, 3000, 4999, 1, 6000, 100)]
    async with real.stream_atomic("snapshot.1") as file:
        for chunk in chunks:
            await file.write(chunk)
    assert advised == [(0, 7000), (7000, 5000), (12_000, 6000)]
    assert await real.read("snapshot.1") == b"".join(chunks)


async def test_failed_stream_keeps_old_file(disk: Disk) -> None:
    await disk.write_atomic("snapshot.5", b"old")
    with pytest.raises(StorageError, match=r"(?i)no such file"):
        await _copy(disk, "snapshot.4", "snapshot.5")
    with trio.CancelScope() as scope:
        async with disk.stream_atomic("snapshot.5") as file:
            await file.write(b"new")
            scope.cancel()
            await file.write(b"new")
    assert scope.cancelled_caught
    assert await disk.list() == ["snapshot.5"]
    assert await disk.read("snapshot.5") == b"old"


async def test_truncate_remove_and_missing_file(disk: Disk) -> None:
    await disk.write_atomic("log.1", b"abcdef")
    await disk.truncate("log.1", 2)
    assert await disk.read("log.1") == b"ab"
    await disk.remove("log.1")
    await disk.remove("log.1")
    assert await disk.list() == []
    for read in (disk.read("log.1"), disk.read_at("log.1", 0, 1), disk.size("log.1")):
        with pytest.raises(StorageError, match=r"log\.1 cannot be read"):
            await read
    assert await disk.free_bytes() > 1 << 20


@pytest.mark.realtime
async def test_cancelled_append_completes(disk: Disk) -> None:
    file = await disk.create("log.1")
    with trio.CancelScope() as scope:
        scope.cancel()
        await file.append(b"all of it")
        await trio.lowlevel.checkpoint()
    assert scope.cancelled_caught
    assert file.size == 9
    await file.append(b", and more")
    await file.aclose()
    assert await disk.read("log.1") == b"all of it, and more"


@pytest.mark.realtime
async def test_preallocation_is_trimmed_on_close(real: RealDisk) -> None:
    file = await real.create("log.1")
    sizes = []
    for size in (10, 100, STEP, 3 * STEP):
        await file.append(b"x" * size)
        sizes.append(await real.size("log.1"))
    assert sizes == [STEP, STEP, 2 * STEP, 5 * STEP]
    assert (await real.read("log.1"))[file.size :] == bytes(5 * STEP - file.size)
    await file.aclose()
    assert await real.size("log.1") == file.size


@pytest.mark.realtime
@pytest.mark.usefixtures("flushing_write")
async def test_single_flush_failure_is_fatal(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second flush would succeed without writing the lost data."""
    file = await real.create("log.1")
    await file.append(b"durable")
    with monkeypatch.context() as patch:
        _fail_flushes(patch, errno.EIO, times=1)
        with pytest.raises(DiskFailed, match="Input/output error"):
            await file.append(b", perhaps")
    assert file.size == 7
    await file.aclose()


def _reserve_nothing(patch: pytest.MonkeyPatch, error: int) -> None:
    def refuse(*_: int) -> int:
        ctypes.set_errno(error)
        return -1

    patch.setattr(files, "_FALLOCATE", refuse)


@pytest.mark.realtime
async def test_append_works_without_fallocate(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    _reserve_nothing(monkeypatch, errno.EOPNOTSUPP)
    file = await real.create("log.1")
    await file.append(b"abc")
    assert await real.size("log.1") == 3
    await file.aclose()


@pytest.mark.realtime
@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
async def test_partial_preallocation_is_released_on_a_full_disk(real, monkeypatch, error) -> None:
    """The call may fail after it has taken the remaining free space, which other files need."""

    def allocate_half(fd: int, _mode: int, at: int, size: int) -> int:
        os.ftruncate(fd, at + size // 2)
        ctypes.set_errno(error)
        return -1

    monkeypatch.setattr(files, "_FALLOCATE", allocate_half)
    file = await real.create("log.1")
    await file.append(b"abc")
    assert await real.size("log.1") == 3
    await file.aclose()


def _fail_flushes(patch: pytest.MonkeyPatch, error: int, times: int = sys.maxsize) -> None:
    """Make the next ``times`` flushes fail, including synchronous writes."""
    real = os.pwritev
    left = [times]

    def flush(fd: int) -> None:
        left[0] -= 1
        if left[0] >= 0:
            raise OSError(error, os.strerror(error), fd)

    def write(fd: int, buffers: Sequence[bytes], at: int, flags: int) -> int:
        written = real(fd, buffers, at)
        if flags:
            flush(fd)
        return written

    patch.setattr(os, "fdatasync", flush)
    patch.setattr(os, "pwritev", write)


def test_sync_write_flag_is_disabled_without_block_device() -> None:
    assert files.sync_write_flag(Path("/proc")) == 0


RWF_DSYNC = 2


@pytest.fixture
def pwritev2(monkeypatch):
    """Give ``os`` the C library's synchronous writes, which a Python that was built for an old glibc lacks."""

    def write(fd, buffers, at, flags=0):
        data = b"".join(buffers)
        vector = (ctypes.c_size_t * 2)(ctypes.cast(data, ctypes.c_void_p).value, len(data))
        if (written := ctypes.CDLL(None, use_errno=True).pwritev2(fd, vector, 1, ctypes.c_int64(at), flags)) < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        return written

    if not hasattr(os, "RWF_DSYNC"):
        monkeypatch.setattr(os, "RWF_DSYNC", RWF_DSYNC, raising=False)
        monkeypatch.setattr(os, "pwritev", write)


@pytest.mark.usefixtures("pwritev2")
@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM])
def test_kernel_without_pwritev2_gets_separate_flushes(tmp_path, monkeypatch, code) -> None:
    def unsupported(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "major", lambda _: 8)
    assert files.sync_write_flag(tmp_path) == os.RWF_DSYNC
    monkeypatch.setattr(os, "pwritev", unsupported)
    assert files.sync_write_flag(tmp_path) == 0


@pytest.fixture(params=[0, RWF_DSYNC], ids=["two calls", "one call"])
def flushing_write(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, pwritev2: None) -> int:
    """Run the test with and without synchronous writes, regardless of the temporary directory's file system."""
    flag: int = request.param
    monkeypatch.setattr(disk_module, "sync_write_flag", lambda _: flag)
    return flag


@pytest.mark.realtime
@pytest.mark.usefixtures("flushing_write")
async def test_failed_flush_is_never_retried(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    file = await real.create("log.1")
    await file.append(b"abc")
    with monkeypatch.context() as patch:
        _fail_flushes(patch, errno.EIO)
        with pytest.raises(DiskFailed, match=r"log\.1 cannot be written: Input/output error"):
            await file.append(b"def")
    with pytest.raises(DiskFailed, match="failed earlier"):
        await file.append(b"def")
    assert file.size == 3
    await file.aclose()


@pytest.mark.realtime
@pytest.mark.parametrize("force_sync", [True, False])
async def test_append_uses_sync_write_and_resumes_short_writes(
    tmp_path: Path, flushing_write: int, force_sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a short write, the append continues at the first unwritten byte."""
    calls: list[tuple[str, int]] = []
    write, flush = os.pwritev, os.fdatasync

    def noted_write(fd: int, buffers: Sequence[bytes], at: int, flags: int) -> int:
        calls.append(("write", flags))
        return write(fd, [buffers[0][:5]], at, flags)

    def noted_flush(fd: int) -> None:
        calls.append(("flush", 0))
        flush(fd)

    with RealDisk(tmp_path / "data", force_sync=force_sync, preallocate_bytes=STEP) as disk:
        file = await disk.create("log.1")
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwritev", noted_write)
            patch.setattr(os, "fdatasync", noted_flush)
            await file.append(b"all of it")
        await file.aclose()
        assert await disk.read("log.1") == b"all of it"
    flag = flushing_write if force_sync else 0
    assert calls == [("write", flag)] * 2 + [("flush", 0)] * (force_sync and not flag)


@pytest.mark.realtime
async def test_full_disk_is_reported(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwritev", full)
    _reserve_nothing(monkeypatch, errno.ENOSPC)
    for write in (real.write_atomic("currentEpoch", b"5"), _stream(real), _append(real)):
        with pytest.raises(DiskFull, match="cannot be written: No space left on device"):
            await write
    assert "tmp.snapshot.5" not in await real.list()


async def test_full_disk_can_be_opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwritev", full)
    with RealDisk(tmp_path / "data") as disk:
        assert await disk.list() == []


@pytest.mark.realtime
@pytest.mark.usefixtures("flushing_write")
async def test_enospc_on_flush_is_fatal(real: RealDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    _fail_flushes(monkeypatch, errno.ENOSPC)
    with pytest.raises(DiskFailed, match="No space left on device; this peer stops") as failure:
        await _append(real)
    assert not isinstance(failure.value, DiskFull)


@pytest.mark.realtime
@pytest.mark.parametrize(("keep_free_bytes", "size"), [(0, 1 << 20), (1 << 60, 3)])
async def test_preallocation_respects_keep_free_bytes(tmp_path: Path, keep_free_bytes: int, size: int) -> None:
    with RealDisk(tmp_path / "data", preallocate_bytes=1 << 20, keep_free_bytes=keep_free_bytes) as disk:
        file = await disk.create("log.1")
        await file.append(b"abc")
        assert await disk.size("log.1") == size
        await file.aclose()
        assert await disk.read("log.1") == b"abc"


async def _copy(disk: Disk, source: str, target: str) -> None:
    async with disk.stream_atomic(target) as file:
        await file.write(b"new")
        await file.write(await disk.read(source))


async def _stream(disk: Disk) -> None:
    async with disk.stream_atomic("snapshot.5") as file:
        await file.write(b"abc")


async def _append(disk: Disk) -> None:
    file = await disk.create("log.1")
    try:
        await file.append(b"abc")
    finally:
        await file.aclose()


@pytest.mark.realtime
async def test_logs_share_one_thread_that_exits_on_close(tmp_path: Path) -> None:
    with RealDisk(tmp_path) as disk:
        first, second = await disk.create("log.1"), await disk.create("log.2")
        await first.append(b"a")
        await second.append(b"b")
        assert [thread.name for thread in threading.enumerate()].count(f"log of {tmp_path}") == 1
        await first.aclose()
        await second.aclose()
    assert f"log of {tmp_path}" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.realtime
async def test_close_waits_for_in_flight_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cancelled task may have started a flush."""
    over: list[int] = []

    def flush(_: object, fd: int) -> None:
        threading.Event().wait(0.05)
        over.append(fd)

    monkeypatch.setattr(disk_module, "sync_write_flag", lambda _: 0)
    monkeypatch.setattr(System, "flush", flush)
    with RealDisk(tmp_path) as disk:
        file = await disk.create("log.1")
        assert file.nowait is not None
        file.nowait.start_write(b"a")
    assert len(over) == 1
    await file.aclose()


def _descriptors() -> set[Path]:
    return set(Path("/proc/self/fd").iterdir())


@pytest.mark.realtime
async def test_no_descriptor_leak(tmp_path: Path) -> None:
    before = _descriptors()
    with RealDisk(tmp_path) as disk:
        file = await disk.create("log.1")
        await file.append(b"a")
        await file.aclose()
        await disk.truncate("log.1", 0)
        await disk.write_atomic("myid", b"1")
        await disk.make_durable("log.1", 1)
        with pytest.raises(StorageError, match="in use by process"):
            RealDisk(tmp_path)
        await _stream(disk)
    disk.close()
    assert _descriptors() == before


@pytest.mark.slow
@pytest.mark.realtime
def test_directory_lock_is_exclusive(tmp_path: Path) -> None:
    with RealDisk(tmp_path):
        code = (
            "import sys, pathlib\nfrom trioquorum.server.storage.disk import RealDisk\n"
            "try:\n    RealDisk(pathlib.Path(sys.argv[1]))\nexcept Exception as error:\n    print(error)"
        )
        second = subprocess.run([sys.executable, "-c", code, str(tmp_path)], capture_output=True, text=True, check=True)
        assert f"is in use by process {os.getpid()}; stop that server" in second.stdout
        with pytest.raises(StorageError, match="in use by process"):
            RealDisk(tmp_path)
    (tmp_path / LOCK_FILE).write_text("a longer number than any process has\n")
    with RealDisk(tmp_path) as again:
        assert (tmp_path / LOCK_FILE).read_text() == f"{os.getpid()}\n"
        assert again.path == tmp_path


def test_file_as_data_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageError, match="choose another data directory"):
        RealDisk(tmp_path / "file")
    with pytest.raises(StorageError, match="choose another data directory"):
        RealDisk(tmp_path / "file" / "below")


async def test_lock_file_is_not_listed(real: RealDisk) -> None:
    assert await real.list() == []


async def test_crash_keeps_durable_data_and_prefix_of_unflushed_data(
    autojump_clock: trio.testing.MockClock,
) -> None:
    del autojump_clock
    disk = MemoryDisk(flush_latency_s=1)
    file = await disk.create("log.1")
    await file.append(b"durable")
    failed = []

    async def fail(write: Callable[[], Awaitable[None]]) -> None:
        with pytest.raises(DiskFailed, match="crashed"):
            await write()
        failed.append(write)

    await disk.write_atomic("currentEpoch", b"1")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fail, lambda: file.append(b" or not"))
        nursery.start_soon(fail, lambda: disk.write_atomic("currentEpoch", b"2"))
        await trio.sleep(0.5)
        after = disk.crash(torn_bytes=3)
    assert len(failed) == 2
    assert {name: bytes(data) for name, data in after.files.items()} == {"log.1": b"durable or", "currentEpoch": b"1"}
    with pytest.raises(DiskFailed):
        await file.append(b"later")
    again = await after.open_append("log.1", 10)
    await again.append(b".")
    assert await after.read("log.1") == b"durable or."


# What is found at a start


@pytest.mark.realtime
@pytest.mark.parametrize("doubtful_bytes", [0, 1, 100_000, 1 << 40])
async def test_make_durable_preserves_contents(disk: Disk, doubtful_bytes: int) -> None:
    file = await disk.create("log.1")
    await file.append(b"one" + bytes(5000) + b"two" * 50_000)
    await disk.write_atomic("currentEpoch", b"1")
    before = {name: await disk.read(name) for name in await disk.list()}
    await disk.make_durable("log.1", doubtful_bytes)
    await disk.make_durable("", 0)
    assert {name: await disk.read(name) for name in await disk.list()} == before
    await file.aclose()


@pytest.mark.parametrize(
    ("end", "doubtful_bytes", "begin"),
    [
        (5000, 1, 0),
        (3 * settling.PIECE_BYTES, 1 << 40, 0),
        (settling.ALIGNMENT_BYTES + 5000, 5000, settling.ALIGNMENT_BYTES),
        (settling.ALIGNMENT_BYTES + 5000, 5001, 0),
    ],
)
async def test_make_durable_rewrites_tail_up_to_preallocation(
    end: int, doubtful_bytes: int, begin: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[int] = []

    def noted(fd: int, data: bytes, at: int, flags: int = 0, system: object = None) -> None:
        assert os.pread(fd, len(data), at) == data
        written.extend((at, at + len(data)))

    with (tmp_path / "log.1").open("wb") as file:
        file.seek(end - 1)
        file.write(b"x")
        file.truncate(end + 2 * settling.PIECE_BYTES)
    with RealDisk(tmp_path) as disk:
        monkeypatch.setattr(settling, "write", noted)
        await disk.make_durable("log.1", doubtful_bytes)
    # Piece by piece, and nothing twice.
    assert (written[0], written[-1]) == (begin, end)
    assert written[1:-1:2] == written[2::2]


# ----------------------------------------------------------------------------------------------------------------------
# What a folder lists and what its files hold are on the disk when that is told.

needs_proc = pytest.mark.skipif(sys.platform != "linux", reason="/proc tells which file is flushed")


@pytest.fixture
def flushed(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Record the path of every file and directory that is flushed."""
    found: list[Path] = []
    fsync = os.fsync

    def noted(fd: int) -> None:
        fsync(fd)
        found.append(Path(f"/proc/self/fd/{fd}").readlink())

    monkeypatch.setattr(os, "fsync", noted)
    return found


def fail_flushes(monkeypatch, number):
    def fail(_fd):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(files, "flush_file", fail)


@needs_proc
def test_sync_directory_flushes_the_directory(tmp_path, flushed):
    assert sync_directory(tmp_path) is True
    assert flushed == [tmp_path]


flushes_directories = pytest.mark.skipif(WINDOWS, reason="not applicable: Windows cannot flush a directory")


@flushes_directories
@pytest.mark.parametrize("name", ["EINVAL", "ENOTSUP", "ENOSYS"])
def test_sync_directory_tolerates_a_file_system_that_cannot_flush_directories(tmp_path, monkeypatch, name):
    fail_flushes(monkeypatch, getattr(errno, name))
    assert sync_directory(tmp_path) is False


@flushes_directories
@pytest.mark.parametrize("name", ["EIO", "ENOSPC", "EROFS"])
def test_sync_directory_raises_if_the_flush_fails(tmp_path, monkeypatch, name):
    number = getattr(errno, name)
    fail_flushes(monkeypatch, number)
    with pytest.raises(OSError, match=os.strerror(number)):
        sync_directory(tmp_path)


@needs_proc
def test_parents_of_new_directory_are_flushed(tmp_path: Path, flushed: list[Path]) -> None:
    with RealDisk(tmp_path / "a" / "b" / "c"):
        assert {tmp_path, tmp_path / "a", tmp_path / "a" / "b"} <= set(flushed)
    flushed.clear()
    # Who made them may have been killed before that.
    with RealDisk(tmp_path / "a" / "b" / "c"):
        assert {tmp_path, tmp_path / "a", tmp_path / "a" / "b"} <= set(flushed)


@needs_proc
async def test_make_durable_flushes_all_files(tmp_path: Path, flushed: list[Path]) -> None:
    for name in ("acceptedEpoch", "snapshot.0", "log.1"):
        (tmp_path / name).write_bytes(b"copied a moment ago")
    with RealDisk(tmp_path) as disk:
        flushed.clear()
        await disk.make_durable("log.1", 1 << 20)
    assert set(flushed) == {
        tmp_path,
        *(tmp_path / name for name in ("acceptedEpoch", "snapshot.0", "log.1", LOCK_FILE)),
    }


async def create(disk: RealDisk) -> None:
    await (await disk.create("log.2")).aclose()


async def stream(disk: RealDisk) -> None:
    async with disk.stream_atomic("snapshot.1") as file:
        await file.write(b"large")


@pytest.mark.realtime
@needs_proc
@pytest.mark.parametrize(
    "change",
    [create, stream, lambda disk: disk.write_atomic("acceptedEpoch", b"2"), lambda disk: disk.remove("log.1")],
    ids=["create", "stream", "write", "remove"],
)
async def test_directory_changes_are_durable_on_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[RealDisk], Awaitable[None]]
) -> None:
    (tmp_path / "log.1").write_bytes(b"")
    durable: list[dict[str, int]] = []
    fsync = os.fsync

    def names() -> dict[str, int]:
        return {entry.name: entry.inode() for entry in os.scandir(tmp_path)}

    def noted(fd: int) -> None:
        before = names()
        fsync(fd)
        if Path(f"/proc/self/fd/{fd}").readlink() == tmp_path:
            durable.append(before)

    with RealDisk(tmp_path) as disk:
        before = names()
        monkeypatch.setattr(os, "fsync", noted)
        await change(disk)
        assert durable[-1] == names() != before


@pytest.mark.realtime
@needs_proc
async def test_truncation_is_durable(tmp_path: Path) -> None:
    """The leader's different history is appended right after the truncation."""
    (tmp_path / "log.1").write_bytes(b"good and bad")
    with OnDisk(tmp_path) as disk, RealDisk(tmp_path) as real:
        await real.truncate("log.1", 8)
        assert disk.left() == {"log.1": b"good and"}
        file = await real.open_append("log.1", 4)
        assert disk.left() == {"log.1": b"good"}
        await file.aclose()


@needs_proc
async def test_file_replacement_is_atomic_across_power_loss(tmp_path: Path) -> None:
    """At any moment the disk has either the old file or the new one."""
    for name in ("acceptedEpoch", "snapshot.1"):
        (tmp_path / name).write_bytes(b"old")
    with OnDisk(tmp_path) as disk, RealDisk(tmp_path) as real:
        await real.write_atomic("acceptedEpoch", b"new")
        await stream(real)
    assert {left["acceptedEpoch"] for left in disk.states} == {b"old", b"new"}
    assert {left["snapshot.1"] for left in disk.states} == {b"old", b"large"}
    assert disk.left() == disk.there()


# ----------------------------------------------------------------------------------------------------------------------
# A start trusts the disk, and not what memory holds of its files: in which order the system is asked.

needs_proc_for_calls = pytest.mark.skipif(sys.platform != "linux", reason="/proc tells which file a call is for")
LOG = "log.1"
SNAPSHOT = "snapshot.0"


@pytest.fixture
def calls(monkeypatch):
    """Record each file operation and its file; consecutive repeats count once."""
    found = []

    def noting(what, call):
        def noted(fd, *more):
            found.append((what, Path(f"/proc/self/fd/{fd}").readlink().name))
            return call(fd, *more)

        return noted

    for what, module, name in (
        ("read", os, "pread"),
        ("write", disk_module, "write"),
        ("flush", os, "fsync"),
        ("forget", os, "posix_fadvise"),
    ):
        monkeypatch.setattr(module, name, noting(what, getattr(module, name)))
    return found


@needs_proc_for_calls
def test_make_durable_rewrites_log_tail_and_drops_page_cache(tmp_path, calls):
    (tmp_path / LOG).write_bytes(b"x" * 3 * disk_module.PIECE_BYTES)
    make_durable(tmp_path, LOG, disk_module.PIECE_BYTES)
    steps = [("read", LOG), ("forget", LOG), ("write", LOG), ("flush", LOG), ("forget", LOG), ("flush", tmp_path.name)]
    assert [call for call, _ in groupby(calls)] == steps


@needs_proc_for_calls
def test_failed_flush_drops_page_cache(tmp_path, calls, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    (tmp_path / SNAPSHOT).write_bytes(b"x")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(DiskFailed, match=r"snapshot\.0 cannot be written: Input/output error"):
        make_durable(tmp_path, "", 0)
    assert calls == [("forget", SNAPSHOT)]
