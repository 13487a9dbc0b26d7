"""Follows the guide to three servers, and runs ``ops/demo``, with the ports as shown, in a network namespace."""

import shutil
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.project.docs.machines import Namespaces
from tests.project.docs.pages import ROOT, all_blocks
from tests.project.docs.user import WITHIN_S, IsolatedUser

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not all(map(shutil.which, ("unshare", "nsenter", "ip", "openssl"))), reason="a tool is missing"),
]

GUIDE = "ops/docs/three-servers.md"


@pytest.fixture
def user(tmp_path):
    with closing(Namespaces("ip link set lo up")) as network:
        yield IsolatedUser(tmp_path, network, Path(sys.executable).parent)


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


@pytest.mark.daily
def test_demo_takes_the_default_ports_if_they_are_free(user):
    with user.start(f"{ROOT}/ops/demo >first.log 2>&1") as first:
        user.wait_logged("first.log", "Clients connect to 127.0.0.1:2181,")
        with user.start(f"{ROOT}/ops/demo --peers 1 >second.log 2>&1"):
            assert "a default port is in use" in user.wait_logged("second.log", "Ctrl-C stops it")
        first.send_signal(signal.SIGTERM)
        assert first.wait(WITHIN_S) == 0
