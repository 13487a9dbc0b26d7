"""Real file systems: one whose device rejects writes for a while, and one that cannot preallocate space."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from os import SEEK_CUR
from pathlib import Path

import pytest

from tests.server.storage.kit import Heard, create
from trioquorum.errors import DiskFailed
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.txn_log import TxnLog

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(120)]

BLOCK_BYTES = 4096


def run(*command: object) -> str:
    return subprocess.run([str(word) for word in command], check=True, capture_output=True, text=True).stdout.strip()


class ThinDisk:
    """A thinly provisioned disk whose writes succeed until ``fill``. Remounting it simulates a power failure."""

    def __init__(self, folder: Path, stack: ExitStack, kind: str) -> None:
        self.folder = folder / "mounted"
        self._below = folder / "below"
        for each in (self.folder, self._below):
            each.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=48m", "trioquorum-test", self._below)
        stack.callback(run, "umount", "--lazy", self._below)
        image = self._below / "image"
        with image.open("wb") as file:
            file.truncate(300 << 20)
        options = ("-b", BLOCK_BYTES, "-J", "size=8", "-N", "128", "-E", "lazy_itable_init=0,nodiscard")
        run(f"mkfs.{kind}", "-q", "-F", *options, image)
        self._give_the_journal_room(image)
        self._device = run("losetup", "--find", "--show", image)
        stack.callback(run, "losetup", "--detach", self._device)
        run("mount", "-o", "errors=continue", self._device, self.folder)
        stack.callback(run, "umount", "--lazy", self.folder)

    def _give_the_journal_room(self, image: Path) -> None:
        """Allocate the journal's blocks, so that a full device fails only data writes and not the whole file system."""
        with image.open("r+b") as file:
            for block in run("debugfs", "-R", "blocks <8>", image).split():
                file.seek(int(block) * BLOCK_BYTES)
                data = file.read(BLOCK_BYTES)
                file.seek(-len(data), SEEK_CUR)
                file.write(data)

    def remount(self) -> None:
        run("umount", self.folder)
        run("mount", self._device, self.folder)

    def fill(self) -> None:
        run("sync", "--file-system", self.folder)
        with (self._below / "ballast").open("wb") as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
                file.flush()

    def make_room(self) -> None:
        (self._below / "ballast").unlink()


@pytest.fixture
def thin(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[ThinDisk]:
    with ExitStack() as stack:
        try:
            disk = ThinDisk(tmp_path, stack, getattr(request, "param", "ext4"))
        except (subprocess.CalledProcessError, FileNotFoundError) as error:
            pytest.skip(f"no file system can be mounted here: {error}")
        yield disk


async def test_append_after_failed_flush_survives_remount(thin: ThinDisk) -> None:
    """The next process finds the failed write in the page cache, and must persist it before appending."""
    folder = thin.folder / "data"
    with RealDisk(folder, preallocate_bytes=8 << 20) as disk:
        log = TxnLog(disk, Heard().events)
        await log.recover()
        # The next write must not begin in a block that has its room: a loop device calls half a write a whole one.
        begun = len(HEADER) + len(encode_records([create(1, "/before", b"")]))
        await log.append([create(1, "/before", bytes(-begun % BLOCK_BYTES))])
        thin.fill()
        with pytest.raises(DiskFailed, match="cannot be written"):
            await log.append([create(2, "/unflushed", b"x" * 40_000)])
        await log.aclose()
    thin.make_room()
    with RealDisk(folder, preallocate_bytes=8 << 20) as disk:
        log = TxnLog(disk, Heard().events)
        found = await log.recover()
        await log.append([create(found + 1, "/after")])
        await log.aclose()
    thin.remount()
    with RealDisk(folder) as disk:
        assert await TxnLog(disk, Heard().events).recover() == found + 1


@pytest.mark.parametrize("thin", ["ext3"], indirect=True)
async def test_preallocation_is_not_emulated_by_writing_zeros(thin: ThinDisk) -> None:
    """The C library emulates preallocation where it is unsupported, with tens of thousands of writes for a new log."""
    with RealDisk(thin.folder / "data", preallocate_bytes=24 << 20) as disk:
        log = TxnLog(disk, Heard().events)
        await log.recover()
        await log.append([create(1, "/a")])
        state = (thin.folder / "data" / "log.1").stat()
        assert state.st_size < 4096
        assert state.st_blocks * 512 < 65536
        await log.aclose()
