"""The page connects to every peer, whatever the peers are called, and even if they request client certificates."""

from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import CHROMIUM
from tests.kit.certificates import Authority
from tests.kit.launcher import Server, free_ports, peer_table, serve_command

pytestmark = [pytest.mark.realtime, pytest.mark.long, pytest.mark.interop]

TOKEN = "a-long-enough-token"


@pytest.mark.daily
def test_page_reaches_peers_with_underscores_and_client_certificates(browser, tmp_path):
    ca, ports, ids = Authority(tmp_path), iter(free_ports(8)), (1, 2)
    text = f'[tls]\nkey_file = "{ca.issue("server.pem")}"\ntrust_file = "{ca.file}"\n'
    admin, servers = {i: next(ports) for i in ids}, {i: Server(tmp_path / f"log{i}", next(ports)) for i in ids}
    for i in ids:
        links = {kind: f"tcp://127.0.0.1:{next(ports)}" for kind in ("quorum", "election")}
        text += peer_table(i, client=f"tcp://127.0.0.1:{servers[i].port}", admin=f"https://zk_{i}:{admin[i]}", **links)
    (tmp_path / "peers.toml").write_text(text)
    (tmp_path / "token").write_text(TOKEN)
    with ExitStack() as stack:
        for i, server in servers.items():
            options = "--id", i, "--peers", tmp_path / "peers.toml", "--data-dir", tmp_path / f"data{i}"
            own = "--admin", f"https://127.0.0.1:{admin[i]}", "--admin-token-file", tmp_path / "token"
            server.launch(serve_command(*options, *own))
            stack.callback(server.stop)
        for server in servers.values():
            server.wait_serving()
        arguments = ["--host-resolver-rules=MAP zk_* 127.0.0.1", "--no-proxy-server", "--ignore-certificate-errors"]
        page = stack.enter_context(browser.browser_type.launch(executable_path=CHROMIUM, args=arguments)).new_page()
        page.goto(f"https://zk_1:{admin[1]}/#token={TOKEN}")
        expect(page.locator(".peer.serving:not(.gone)")).to_have_count(len(ids))
