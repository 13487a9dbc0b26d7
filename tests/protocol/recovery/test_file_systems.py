"""File systems that lack a feature, and files that belong to another user."""

import errno
import os
import shutil
from functools import partial
from types import SimpleNamespace

import pytest
import trio

import trioquorum
from trioquorum.client import connect_tcp
from trioquorum.config import ServerConfig, Settings
from trioquorum.config.peers_toml import parse_tables
from trioquorum.errors import DiskFailed
from trioquorum.events import Events, FileSystemLimited
from trioquorum.server.peer.environment import disk_reserve
from trioquorum.server.storage import async_log_file, disk
from trioquorum.server.storage.disk import RealDisk

pytestmark = pytest.mark.realtime


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize(
    ("module", "name", "replacement", "feature"),
    [
        (disk, "flush_path", fail_with(errno.EINVAL), "directory fsync"),
        (disk, "lock_file", fail_with(errno.ENOLCK), "file locks"),
        (shutil, "disk_usage", lambda _: SimpleNamespace(total=0, free=0), "a reported size"),
        (shutil, "disk_usage", fail_with(errno.ENOSYS), "a reported size"),
    ],
)
async def test_missing_feature_is_reported_and_the_disk_works(
    module, name, replacement, feature, tmp_path, monkeypatch
):
    monkeypatch.setattr(module, name, replacement)
    with RealDisk(tmp_path / "data") as real:
        assert list(real.limitations()) == [feature]
        await real.write_atomic("file", b"data")
        assert await real.read("file") == b"data"
        assert await real.free_bytes() > 0


async def test_server_on_a_small_volume_without_locks_warns_and_writes(tmp_path, monkeypatch):
    size = Settings().disk_reserve_bytes
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=size, free=size // 2))
    monkeypatch.setattr(disk, "lock_file", fail_with(errno.ENOLCK))
    events = []
    async with trio.open_nursery() as nursery:
        hosts = await nursery.start(partial(trioquorum.serve, tmp_path, events=Events(events.append)))
        async with connect_tcp(hosts) as client:
            await client.create("/written")
        nursery.cancel_scope.cancel()
    assert [event.feature for event in events if isinstance(event, FileSystemLimited)] == ["file locks"]


@pytest.mark.parametrize(("given", "reserve"), [({}, 32 << 20), ({"disk_reserve_bytes": 128 << 20}, 128 << 20)])
def test_only_an_unset_reserve_shrinks_on_a_small_volume(given, reserve, tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=128 << 20))
    places = {"my_id": 0, "peers": (), "client_addresses": (), "data_dir": tmp_path, "data_log_dir": tmp_path}
    assert disk_reserve(ServerConfig(**places, **parse_tables(given).fields())) == reserve


async def test_failed_directory_fsync_is_still_fatal(tmp_path, monkeypatch):
    with RealDisk(tmp_path) as real:
        monkeypatch.setattr(disk, "flush_path", fail_with(errno.EIO))
        with pytest.raises(DiskFailed, match="repair the disk"):
            await real.write_atomic("file", b"data")


def test_file_of_another_user_is_named_with_the_fix(tmp_path, monkeypatch):
    (tmp_path / "log.1").touch()
    owner = (tmp_path / "log.1").stat().st_uid
    monkeypatch.setattr(async_log_file, "user_id", lambda: owner + 1)
    message = str(
        async_log_file.failure(tmp_path / "log.1", PermissionError(errno.EACCES, "denied"), out_of_space=False)
    )
    assert f"log.1 belongs to user {owner}" in message
    assert f"`chown -R {owner + 1} {tmp_path}`" in message
