"""Follows the guide to three servers, and runs ``ops/demo``, with the ports as shown, in a network namespace."""

import shutil
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.kit.launcher import wait_until
from tests.project.docs.machines import Namespaces
from tests.project.docs.pages import ROOT, all_blocks, blocks
from tests.project.docs.user import User

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not all(map(shutil.which, ("unshare", "nsenter", "ip", "openssl"))), reason="a tool is missing"),
]

GUIDE = "ops/docs/three-servers.md"
WITHIN_S = 90


class IsolatedUser(User):
    """A user whose commands run in a network of their own, where every port is free."""

    def __init__(self, directory, network):
        super().__init__(directory, Path(sys.executable).parent)
        self._enter = f"nsenter --target={network.pid} --net"

    def run(self, script):
        (self.directory / "script.sh").write_text(script)
        return super().run(f"{self._enter} bash -e script.sh")

    def start(self, command):
        return super().start(f"{self._enter} {command}")

    def wait_logged(self, name, text):
        file = self.directory / name
        wait_until(f"{name} has {text}", lambda: file.exists() and text in file.read_text(), WITHIN_S)
        return file.read_text()


@pytest.fixture
def user(tmp_path):
    with closing(Namespaces("ip link set lo up")) as network:
        yield IsolatedUser(tmp_path, network)


def test_three_servers_over_tcp_and_then_over_websocket(user):
    peers, over_tcp, use, convert, over_websocket, use_again = (text for _, text in all_blocks(GUIDE))
    (user.directory / "peers.toml").write_text(peers)
    with ExitStack() as stack:
        for number, command in enumerate(over_tcp.splitlines(), 1):
            stack.enter_context(user.start(f"{command} 2>tcp{number}.log"))
            if number == 1:
                log = user.wait_logged("tcp1.log", "waiting for peer 2 at tcp://127.0.0.1:3882, peer 3 at")
                assert "the web page is at http://127.0.0.1:8081/" in log
                assert "admin://" not in log
        for number in (1, 2, 3):
            user.wait_logged(f"tcp{number}.log", "ready, clients connect")
        user.replay(use)
    user.run(convert)
    with ExitStack() as stack:
        for number, command in enumerate(over_websocket.splitlines(), 1):
            stack.enter_context(user.start(f"{command} 2>ws{number}.log"))
        for number in (1, 2, 3):
            log = user.wait_logged(f"ws{number}.log", "ready, clients connect")
            assert any("link_up" in line and "ws://" in line for line in log.splitlines())
        user.replay(use_again)


def test_demo_takes_the_default_ports_if_they_are_free(user):
    with user.start(f"{ROOT}/ops/demo >first.log 2>&1") as first:
        user.wait_logged("first.log", "Clients connect to 127.0.0.1:2181,")
        user.save(blocks("README.md", "python")[0])
        assert user.run("python hello.py; trioquorum ls /locks") == "only one process at a time gets here\nhello\n"
        with user.start(f"{ROOT}/ops/demo --peers 1 >second.log 2>&1"):
            assert "a default port is in use" in user.wait_logged("second.log", "Ctrl-C stops it")
        first.send_signal(signal.SIGTERM)
        assert first.wait(WITHIN_S) == 0
