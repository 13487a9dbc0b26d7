"""Embedded servers: the data that they persist, and that they stop with the program that runs them."""

import asyncio
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

import trioquorum
from tests.kit.launcher import WITHIN_S
from trioquorum.client import connect_tcp
from trioquorum.config import load_peers_toml
from trioquorum.errors import ConfigError, StorageError
from trioquorum.events import Event, Events, PeerStarted
from trioquorum.server.storage.disk import LOCK_FILE

pytestmark = pytest.mark.realtime

ANYWHERE = "127.0.0.1:0"


async def test_serve_in_trio_persists_data_across_restart(tmp_path: Path) -> None:
    heard: list[Event] = []
    for expected in (None, b"1"):
        async with trio.open_nursery() as nursery:
            start = partial(trioquorum.serve, tmp_path / "data", ANYWHERE, events=Events(heard.append))
            hosts = await nursery.start(start)
            async with connect_tcp(hosts) as client:
                if expected is None:
                    await client.create("/a", b"1")
                assert (await client.get("/a"))[0] == b"1"
            nursery.cancel_scope.cancel()
    assert sum(isinstance(event, PeerStarted) for event in heard) == 2


def test_sync_and_async_server_use_same_data_dir(tmp_path: Path) -> None:
    async def main() -> bytes | None:
        async with trioquorum.Server(tmp_path, ANYWHERE) as server, connect_tcp(server.hosts) as client:
            return (await client.get("/a"))[0]

    async def write(hosts: str) -> None:
        async with connect_tcp(hosts) as client:
            await client.create("/a", b"1")

    with trioquorum.Server(tmp_path, ANYWHERE, settings={"tick_time_ms": 500}) as server:
        asyncio.run(write(server.hosts))
        with pytest.raises(StorageError, match="is in use by process"):
            trioquorum.Server(tmp_path, ANYWHERE).start()
    for _ in range(2):  # The first one has let go of the folder.
        assert asyncio.run(main()) == b"1"


def test_server_failure_is_reported_and_reraised_on_stop(tmp_path: Path) -> None:
    notified = threading.Event()
    server = trioquorum.Server(tmp_path, ANYWHERE, ended=lambda _: notified.set()).start()
    server._thread.call_soon(lambda: server._thread._nursery.start_soon(partial(_fail)))
    assert notified.wait(WITHIN_S), "too slow"
    with pytest.raises(RuntimeError, match="the reason"):
        server.stop()
    server.stop()


async def _fail() -> None:
    await trio.lowlevel.checkpoint()
    raise RuntimeError("the reason")


def test_server_accepts_config_and_validates_settings(tmp_path: Path) -> None:
    file = tmp_path / "peers.toml"
    peer = '[[peer]]\nid = 1\nquorum = "tcp://127.0.0.1:1"\nelection = "tcp://127.0.0.1:2"\n'
    file.write_text(peer + 'client = "tcp://127.0.0.1:0"\nadmin = "nonsense"\n')
    with pytest.raises(ConfigError, match="nonsense"):
        load_peers_toml(file, 1)
    with (
        pytest.raises(ConfigError, match="did you mean tick_time_ms"),
        trioquorum.Server(tmp_path, settings={"tick_time": 1}),
    ):
        pytest.fail("it started")
    with (
        pytest.raises(ConfigError, match="tick_time_ms"),
        trioquorum.Server(tmp_path, settings={"tick_time_ms": 0}),
    ):
        pytest.fail("it started")


def test_public_package_exports() -> None:
    assert sorted(trioquorum.__all__) == ["Server", "__version__", "cluster", "serve"]
    assert all(getattr(trioquorum, name) for name in trioquorum.__all__)
    with pytest.raises(AttributeError, match="no attribute 'Serve'"):
        trioquorum.Serve  # noqa: B018


async def test_the_server_does_not_share_the_programs_thread_limit(tmp_path: Path) -> None:
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    async with limiter, trio.open_nursery() as nursery:
        with trio.fail_after(30):
            hosts = await nursery.start(partial(trioquorum.serve, tmp_path, ANYWHERE))
            async with connect_tcp(hosts) as client:
                assert await client.create("/a") == "/a"
        nursery.cancel_scope.cancel()


def descriptors_of(file: Path) -> Iterator[int]:
    for entry in Path("/dev/fd").iterdir():
        with suppress(OSError):  # The descriptor was closed after it was listed.
            if entry.samefile(file):
                yield int(entry.name)


def test_a_child_process_does_not_keep_the_data_directory_locked(tmp_path: Path) -> None:
    with trioquorum.Server(tmp_path, ANYWHERE):
        # The child inherits the locks' descriptors, as a forked process does. Other files may be closed at any moment.
        descriptors = [fd for lock in tmp_path.rglob(LOCK_FILE) for fd in descriptors_of(lock)]
        assert descriptors
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=descriptors)
    with child, trioquorum.Server(tmp_path, ANYWHERE) as again:
        assert again.hosts
