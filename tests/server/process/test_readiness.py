"""A server's notifications to systemd."""

import os
import signal
import socket
import subprocess
import sys

import pytest
import trio

from trioquorum.events import PeerStarted
from trioquorum.server.process import readiness


@pytest.mark.slow
@pytest.mark.realtime
def test_server_notifies_systemd_of_readiness_and_status(tmp_path):
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address)
        manager.settimeout(30)
        words = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", str(tmp_path), "--port", "0"]
        with subprocess.Popen(words, env=os.environ | {"NOTIFY_SOCKET": address}) as server:
            try:
                while b"EXTEND_TIMEOUT_USEC" in (message := manager.recv(1000)):
                    continue
                assert message == b"READY=1\nSTATUS=starting"
                assert manager.recv(1000) == b"STATUS=standalone, epoch 0"
            finally:
                server.send_signal(signal.SIGTERM)
    assert server.returncode == 0


async def test_startup_timeout_is_extended_only_on_progress(tmp_path, autojump_clock, monkeypatch):
    work = iter([(0.0, 0), (4.0, 0), (4.0, 9), (4.01, 9), (8.0, 9)])
    monkeypatch.setattr(readiness, "_resource_usage", lambda: next(work))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as listener:
        listener.bind(str(tmp_path / "notify"))

        def read_messages():
            try:
                return [listener.recv(1000)]
            except BlockingIOError:
                return []

        manager = readiness.ServiceManager(str(tmp_path / "notify"))
        more = b"EXTEND_TIMEOUT_USEC=60000000\nSTATUS=reading the data directory"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(manager.extend_startup_timeout)
            for expected in ([more], [more], [more], [], [more]):
                await trio.sleep(2.5 if trio.current_time() < 1 else readiness.EXTEND_INTERVAL_S)
                assert read_messages() == expected
            manager.read(PeerStarted(peer=1, last_zxid=0, accepted_epoch=0, current_epoch=0))
        assert read_messages() == [b"READY=1\nSTATUS=starting"]


@pytest.mark.slow
@pytest.mark.realtime
def test_missing_notify_socket_is_ignored(tmp_path):
    words = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", str(tmp_path), "--port", "0"]
    environment = os.environ | {"NOTIFY_SOCKET": f"@trioquorum-nobody-{os.getpid()}"}
    with subprocess.Popen(words, env=environment, stderr=subprocess.PIPE, text=True) as server:
        for line in server.stderr:
            if "ready" in line:
                server.send_signal(signal.SIGTERM)
    assert server.returncode == 0
