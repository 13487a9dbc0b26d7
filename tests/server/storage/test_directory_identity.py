"""A server stops before it writes into a directory that has replaced its own, and at no other time."""

import itertools
import shutil
from functools import partial

import pytest
import trio

import trioquorum
from trioquorum.client import connect_tcp
from trioquorum.errors import DiskFailed
from trioquorum.server.storage import directory_identity
from trioquorum.server.storage.disk import LOCK_FILE, RealDisk

pytestmark = pytest.mark.realtime


async def stream(disk):
    async with disk.stream_atomic("file") as file:
        await file.write(b"new")


async def open_quarantine(disk):
    async with disk.open_quarantine():
        pass


async def prepare_and_write(disk):
    await disk.prepare_write("file", b"new")
    await disk.write_atomic("file", b"new")


WRITES = {
    "write_atomic": lambda disk: disk.write_atomic("file", b"new"),
    "prepare_write": prepare_and_write,
    "stream_atomic": stream,
    "create": lambda disk: disk.create("log.1"),
    "open_append": lambda disk: disk.open_append("file", 1),
    "truncate": lambda disk: disk.truncate("file", 1),
    "remove": lambda disk: disk.remove("file"),
    "make_durable": lambda disk: disk.make_durable("file", 100),
    "open_quarantine": open_quarantine,
    "link_into_quarantine": lambda disk: disk.link_into_quarantine("file", "link"),
}


def move_and_create(path):
    path.rename(path.with_name("old"))
    path.mkdir()


def move_and_copy(path):
    shutil.copytree(path.rename(path.with_name("old")), path)


def delete_and_create(path):
    shutil.rmtree(path)
    path.mkdir()


def move_and_link(path):
    path.rename(path.with_name("old"))
    path.with_name("new").mkdir()
    path.symlink_to("new")


def read_files(path):
    return {each.name: each.is_file() and each.read_bytes() for each in path.iterdir()}


@pytest.mark.sampled(10)
@pytest.mark.parametrize("replace", [move_and_create, move_and_copy, delete_and_create, move_and_link])
@pytest.mark.parametrize("write", WRITES)
async def test_replacement_stays_unchanged(tmp_path, replace, write):
    path = tmp_path / "data"
    with RealDisk(path) as disk:
        replace(path)
        (path / "file").write_bytes(b"restored")
        restored = read_files(path)
        with pytest.raises(DiskFailed, match="was replaced"):
            await WRITES[write](disk)
    assert read_files(path) == restored


async def test_replaced_log_directory_stops_the_next_write_of_a_small_file(tmp_path):
    with RealDisk(tmp_path / "data") as disk, RealDisk(tmp_path / "logs") as disk.log_disk:
        move_and_create(tmp_path / "logs")
        with pytest.raises(DiskFailed, match="logs was replaced"):
            await disk.write_atomic("file", b"new")


async def test_open_log_is_still_flushed_and_closed(tmp_path):
    with RealDisk(tmp_path / "data", force_sync=False) as disk:
        log = await disk.create("log.1")
        await log.append(b"acknowledged")
        move_and_create(tmp_path / "data")
        await disk.flush_log()
        await log.aclose()
    assert (tmp_path / "old/log.1").read_bytes() == b"acknowledged"


async def test_missing_directory_is_not_called_a_broken_disk(tmp_path):
    with RealDisk(tmp_path / "data") as disk:
        (tmp_path / "data").rename(tmp_path / "old")
        with pytest.raises(DiskFailed, match="moved, deleted or unmounted"):
            await disk.write_atomic("file", b"new")


def delete_lock_file(path):
    (path / LOCK_FILE).unlink()


def move_and_link_back(path):
    path.symlink_to(path.rename(path.with_name("moved")))


def move_files_into_new_directory(path):
    move_and_create(path)
    for each in path.with_name("old").iterdir():
        each.rename(path / each.name)


@pytest.mark.parametrize("change", [delete_lock_file, move_and_link_back, move_files_into_new_directory])
async def test_harmless_change_stops_nothing(tmp_path, change):
    with RealDisk(tmp_path / "data") as disk:
        change(tmp_path / "data")
        await disk.write_atomic("file", b"new")
    assert (tmp_path / "data/file").read_bytes() == b"new"


async def test_unstable_inode_numbers_stop_nothing(tmp_path, monkeypatch):
    numbers = itertools.count()
    monkeypatch.setattr(directory_identity, "_read_identity", lambda _: (0, next(numbers)))
    with RealDisk(tmp_path) as disk:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(disk.write_atomic, str(number), b"new")
        delete_lock_file(tmp_path)
        await disk.write_atomic("last", b"new")
        assert len(await disk.list()) == 21


@pytest.mark.slow
async def test_server_stops_and_leaves_the_replacement_empty(tmp_path):
    async def serve_and_replace():
        async with trio.open_nursery() as nursery:
            hosts = await nursery.start(partial(trioquorum.serve, tmp_path))
            async with connect_tcp(hosts) as client:
                await client.create("/before")
                move_and_create(tmp_path / "version-2")
            await trio.sleep_forever()

    with pytest.RaisesGroup(
        pytest.RaisesExc(DiskFailed, match="was replaced"), allow_unwrapped=True, flatten_subgroups=True
    ):
        await serve_and_replace()
    assert read_files(tmp_path / "version-2") == {}
