"""The code paths for macOS, on a Linux that is made to answer single calls as macOS is documented to."""

import errno
import fcntl
import os
import resource
import select
import socket
import struct
from contextlib import ExitStack, closing

import pytest
import trio

from trioquorum.client.blocking import Client
from trioquorum.server.admin.metrics_text import of_this_process
from trioquorum.server.client_port.addresses import bind_socket
from trioquorum.system.platforms import memory, processes, sockets
from trioquorum.system.platforms.files import flush_data, flush_file
from trioquorum.system.platforms.sockets import new_wakeup
from trioquorum.testing import ZooKeeper
from trioquorum.tools.backup import archive
from trioquorum.transport import Address
from trioquorum_transports.tcp import TcpTransport

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_wakeup_is_set_and_cleared_without_blocking(has_eventfd, monkeypatch):
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd", raising=False)
    with closing(new_wakeup()) as wakeup:
        for _ in range(2):
            with pytest.raises(BlockingIOError):
                wakeup.clear()
            wakeup.set()
            assert select.select([wakeup.fd], [], [], 0)[0] == [wakeup.fd]
            wakeup.clear()


@pytest.mark.parametrize("flush", [flush_file, flush_data])
@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, ["full"])], ids=str
)
def test_flush_uses_f_fullfsync_where_supported(flush, error, calls, monkeypatch):
    found = []

    def full(fd, command):
        found.append(command)
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", lambda _: found.append("plain"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    if error == errno.EIO:
        with pytest.raises(OSError, match=os.strerror(error)):
            flush(0)
    else:
        flush(0)
    assert found == calls


def test_backups_are_flushed_with_f_fullfsync(tmp_path, monkeypatch):
    flushed = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda fd, _: flushed.append(os.fstat(fd).st_ino))
    archive.write_durably(tmp_path / "manifest", b"x")
    archive.flush(tmp_path)
    assert flushed[:3] == [each.stat().st_ino for each in (tmp_path / "manifest", tmp_path, tmp_path.parent)]


TCP_CLOSE = 7


@pytest.fixture(params=["no address", "options are rejected", "accept fails"])
def reset_connections(request, monkeypatch):
    """Makes ``accept`` treat connections that were really reset as macOS or Windows does, and lists them."""
    reset = []
    accept = socket.socket.accept

    class Unconfigurable(socket.socket):
        def setsockopt(self, *_):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    def imitation(listener):
        sock, address = accept(listener)
        if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != TCP_CLOSE:
            return sock, address
        reset.append(address)
        if request.param == "accept fails":
            sock.close()
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        return (sock, None) if request.param == "no address" else (Unconfigurable(fileno=sock.detach()), address)

    monkeypatch.setattr(socket.socket, "accept", imitation)
    return reset


def connect_and_reset(port):
    with socket.create_connection(("127.0.0.1", port)) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def test_client_port_survives_a_reset_before_accept(reset_connections):
    with ZooKeeper() as zookeeper:
        zookeeper.pause()
        connect_and_reset(zookeeper.port)
        zookeeper.resume()
        with Client(zookeeper.hosts) as client:
            assert client.create("/a") == "/a"
    assert len(reset_connections) == 1


async def test_peer_port_survives_a_reset_before_accept(reset_connections):
    transport = TcpTransport()
    listener = await transport.listen(Address("tcp", "127.0.0.1", 0), frame_bytes_max=10)
    connect_and_reset(listener.address.port)
    outbound = await transport.connect(listener.address, frame_bytes_max=10)
    with trio.fail_after(10):
        inbound = await listener.accept()
        await outbound.send(b"frame")
        assert await inbound.receive() == b"frame"
    for each in (inbound, outbound, listener):
        await each.aclose()
    assert len(reset_connections) == 1


@pytest.fixture
def not_linux(monkeypatch):
    monkeypatch.setattr(sockets, "LINUX", False)


@pytest.mark.usefixtures("not_linux")
def test_stopped_server_holds_no_tcp_socket_but_keeps_its_port_reserved():
    """macOS leaves a connection to a bound TCP socket that is not listening unanswered."""
    with ZooKeeper() as zookeeper:
        zookeeper.stop()
        with socket.socket() as exclusive:
            exclusive.bind((zookeeper.host, zookeeper.port))
        with pytest.raises(OSError, match="in use"):
            ZooKeeper(port=zookeeper.port)
        assert zookeeper.port < 32768, "an outgoing connection could take an ephemeral port"
        zookeeper.start()


@pytest.mark.usefixtures("not_linux")
@pytest.mark.parametrize(
    ("ours", "theirs", "conflict"),
    [
        ("127.0.0.1", "0.0.0.0", True),
        ("0.0.0.0", "127.0.0.1", True),
        ("0.0.0.0", "0.0.0.0", True),
        ("127.0.0.1", "127.0.0.1", True),
        ("127.0.0.1", "127.0.0.2", False),
    ],
)
def test_port_is_not_shared_with_a_listener_on_an_overlapping_address(ours, theirs, conflict, monkeypatch):
    def bind_as_bsd(_, address):  # With SO_REUSEADDR only an identical address conflicts.
        if address == (theirs, 2181):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))

    monkeypatch.setattr(socket.socket, "bind", bind_as_bsd)
    if conflict:
        with pytest.raises(OSError, match="in use"):
            bind_socket(ours, 2181)
    else:
        bind_socket(ours, 2181).close()


@pytest.mark.parametrize(
    ("soft", "hard", "granted", "expected"),
    [
        (256, resource.RLIM_INFINITY, 10_240, 10_240),
        (256, 4096, 10_240, 4096),
        (256, 1 << 40, 61_440, 10_240),
        (20_000, resource.RLIM_INFINITY, 61_440, 20_000),
    ],
)
def test_open_file_limit_is_raised_when_the_hard_limit_is_refused(soft, hard, granted, expected, monkeypatch):
    limits = [soft, hard]

    def set_as_macos(_, wanted):
        if not 0 <= wanted[0] <= granted:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", set_as_macos)
    processes.raise_open_file_limit()
    assert limits == [expected, hard]


@pytest.mark.long
def test_ensemble_accepts_many_clients_with_256_file_soft_limit():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, before[1]))
    try:
        with ZooKeeper() as zookeeper, ExitStack() as stack:
            for _ in range(150):
                last = stack.enter_context(socket.create_connection((zookeeper.host, zookeeper.port), 10))
            last.sendall(b"srvr")
            assert last.recv(100).startswith(b"Zookeeper version")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_process_metrics_without_proc(monkeypatch):
    def missing(path, *_, **__):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))

    monkeypatch.setattr(memory, "open", missing, raising=False)
    assert list(of_this_process()) == ["process_cpu_seconds_total"]
