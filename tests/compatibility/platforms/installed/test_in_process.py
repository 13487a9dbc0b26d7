"""The fixtures, both clients and the portability layer, as installed on this platform."""

import os
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from trioquorum.client.blocking import Client, Lock, Schedule
from trioquorum.server.process.build import BUILD
from trioquorum.system.platforms import files, sockets
from trioquorum.testing import ServerFailed, ZooKeeper

pytestmark = [pytest.mark.long, pytest.mark.realtime]

SLOW_MACHINE = {"tick_time_ms": 500, "sync_limit_ticks": 6, "connect_timeout_ms": 5000}
"""Few heartbeats and long timeouts: under Wine every socket call is a round trip to a single-threaded server."""


def test_build_type_matches_expected():
    assert BUILD.endswith("+compiled") == (os.environ.get("TRIOQUORUM_EXPECT_COMPILED") == "1")


def test_kazoo_fixture_keeps_its_session_across_a_crash(zookeeper, zookeeper_client):
    zookeeper_client.create("/mine", b"1", ephemeral=True)
    zookeeper.crash()
    zookeeper.start()
    assert zookeeper_client.retry(zookeeper_client.get, "/mine")[0] == b"1"


def test_session_fixture_uses_chroot(zookeeper_session, zookeeper_client):
    zookeeper_client.create("/a", b"x" * 900_000)
    assert zookeeper_session.tree() == {"/a": b"x" * 900_000}


@pytest.mark.zookeeper(**SLOW_MACHINE)
def test_partitioned_leader_is_replaced(zookeeper_ensemble):
    zookeeper_ensemble.load({"/before": "1"})
    old = zookeeper_ensemble.leader
    zookeeper_ensemble.partition([old])
    assert zookeeper_ensemble.leader != old
    zookeeper_ensemble.heal()
    assert zookeeper_ensemble.tree() == {"/before": b"1"}


def test_blocking_client_takes_a_lock(zookeeper):
    with Client(zookeeper.hosts) as client, Lock(client, "/locks/report").held(timeout=30):
        assert len(client.get_children("/locks/report")) == 1


def test_schedule_knows_time_zones(zookeeper):
    """Windows has no database of time zones, so this needs the package tzdata."""

    def work(run):
        times.append(run.due.isoformat())
        schedule.stop()

    state = '"when": "0 3 * * *", "zone": "Asia/Tokyo", "previous": "2020-01-01T00:00:00Z"'
    zookeeper.load({"/job/schedule": f'{{"format": 1, {state}, "next_due": "2020-01-02T00:00:00Z"}}'})
    with Client(zookeeper.hosts) as client:
        schedule, times = Schedule(client, "/job", "0 3 * * *", zone="Asia/Tokyo"), []
        schedule.run(work)
    assert [each[10:] for each in times] == ["T03:00:00+09:00"]


@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_async_client(zookeeper, library):
    import anyio

    from trioquorum.client import connect_tcp

    async def main():
        async with connect_tcp(zookeeper.hosts) as client:
            await client.create("/a", b"1")

    anyio.run(main, backend=library)
    assert zookeeper.tree() == {"/a": b"1"}


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_start_fails_if_port_is_in_use(host):
    with socket.create_server((host, 0)) as other, pytest.raises((OSError, ServerFailed)):
        ZooKeeper(port=other.getsockname()[1]).start()


def test_stopped_server_refuses_connections_and_keeps_its_port(zookeeper):
    zookeeper.stop()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((zookeeper.host, zookeeper.port), 10)
    zookeeper.start()
    assert zookeeper.tree() == {}


def test_server_survives_connections_reset_before_accept(zookeeper, zookeeper_client):
    zookeeper.pause()
    linger = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)
    for _ in range(3):
        with socket.create_connection((zookeeper.host, zookeeper.port), 10) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    zookeeper.resume()
    with Client(zookeeper.hosts) as client:
        assert client.create("/a") == "/a"


def test_select_poll_handles_more_sockets_than_select_limit(monkeypatch):
    monkeypatch.setattr(sockets, "SELECT_SOCKETS_MAX", 2)
    poll = sockets.SelectPoll()
    with ExitStack() as stack:
        wakeups = [stack.enter_context(closing(sockets.new_wakeup())) for _ in range(5)]
        for wakeup in wakeups:
            poll.register(wakeup.fd, sockets.POLLIN)
        assert poll.poll(0) == []
        for wakeup in wakeups:
            wakeup.set()
        poll.modify(wakeups[0].fd, 0)
        poll.unregister(wakeups[1].fd)
        expected = [(wakeup.fd, sockets.POLLIN) for wakeup in wakeups[2:]]
        assert any(sorted(poll.poll(0)) == sorted(expected) for _ in range(10_000))


def test_private_file_can_be_opened_by_another_library():
    with files.private_file(b"a\nb") as path, Path(path).open("rb") as file:
        assert file.read() == b"a\nb"


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux has files in memory")
def test_private_file_needs_no_temporary_directory(tmp_path, monkeypatch):
    """The systemd unit has no writable one, and a Python that was built for an old glibc lacks ``os.memfd_create``."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with files.private_file(b"key") as path:
        assert Path(path).read_bytes() == b"key"
        assert not os.get_inheritable(int(Path(path).name))


def test_simulator_seed_matches_the_reference_platform():
    """``ops/ci/windows`` passes in the output of Linux. Without a reference, two runs on this platform are compared."""
    command = [sys.executable, Path(__file__).with_name("seed_digest.py")]
    here = subprocess.check_output(command, text=True).strip()
    assert here == (os.environ.get("TRIOQUORUM_SEED_DIGEST") or subprocess.check_output(command, text=True).strip())
