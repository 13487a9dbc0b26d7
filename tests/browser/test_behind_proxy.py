"""The page, its feed, its sessions and the commands work behind nginx with TLS, configured as in the manual."""

import re
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
import trustme
from playwright.sync_api import Browser, expect

from tests.browser.conftest import Watched
from tests.browser.kit import expect_write
from tests.kit.launcher import WITHIN_S, wait_until
from trioquorum.tools.local.ensemble import free_ports

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
pytestmark = [
    pytest.mark.realtime,
    pytest.mark.long,
    pytest.mark.interop,
    pytest.mark.skipif(NGINX is None, reason="there is no nginx"),
]

DOCS = Path(__file__).parents[2] / "ops/docs/admin-port.md"
TOKEN = "let-me-in.0123456789"


def configuration(folder: Path, tls_port: int, admin_port: int, path: str) -> str:
    """Return the manual's nginx configuration, with this test's ports, files and path."""
    found = re.search(r"```nginx\n(.*?)```", DOCS.read_text(), re.DOTALL)
    assert found is not None
    text = found[1]
    places = {
        "listen 443": f"listen 127.0.0.1:{tls_port}",
        "zk.example.org;": "localhost;",
        "/etc/ssl/zk.example.org.": f"{folder}/proxy.",
        "location / {": f"location {path}/ {{",
        "10.0.0.1:8081": f"127.0.0.1:{admin_port}",
    }
    for written, here in places.items():
        assert written in text
        text = text.replace(written, here)
    own = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return (
        f"daemon off; master_process off; pid {folder}/nginx.pid; error_log stderr; events {{ }}\n"
        f"http {{\naccess_log off; {own}\n{text}}}\n"
    )


@contextmanager
def running(port: int, log: Path, *command: str) -> Iterator[None]:
    """Run a process for the duration of the block, once it listens on ``port``."""

    def listens() -> bool:
        assert process.poll() is None, log.read_text()
        with socket.socket() as caller:
            return caller.connect_ex(("127.0.0.1", port)) == 0

    with log.open("wb") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            wait_until(f"{command[0]} listens", listens)
            yield
        finally:
            process.terminate()


@pytest.fixture
def path() -> str:
    """The path below which nginx serves the admin port."""
    return ""


@pytest.fixture
def proxy(tmp_path: Path, path: str, request: pytest.FixtureRequest) -> Iterator[tuple[str, ssl.SSLContext]]:
    """A standalone server behind nginx: the URL, and a context that trusts its certificate."""
    authority, (tls_port, admin_port) = trustme.CA(), free_ports(2)
    issued, context = authority.issue_cert("localhost"), ssl.create_default_context()
    authority.configure_trust(context)
    (tmp_path / "proxy.pem").write_bytes(b"".join(each.bytes() for each in issued.cert_chain_pems))
    (tmp_path / "proxy.key").write_bytes(issued.private_key_pem.bytes())
    (tmp_path / "nginx.conf").write_text(configuration(tmp_path, tls_port, admin_port, path))
    (tmp_path / "token").write_text(TOKEN)
    url = f"https://localhost:{tls_port}"
    serve = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", str(tmp_path / "data"), "--port", "0"]
    serve += ["--admin", f"http://127.0.0.1:{admin_port}", "--admin-origin", url]
    serve += ["--admin-token-file", str(tmp_path / "token")] if getattr(request, "param", "token") == "token" else []
    with (
        running(admin_port, tmp_path / "server.log", *serve),
        running(tls_port, tmp_path / "nginx.log", str(NGINX), "-p", str(tmp_path), "-c", str(tmp_path / "nginx.conf")),
    ):
        yield url + path, context


@pytest.mark.parametrize("proxy", ["no token"], indirect=True)
def test_proxied_requests_are_not_local_if_the_token_was_forgotten(proxy: tuple[str, ssl.SSLContext]) -> None:
    url, trust = proxy
    with urlopen(f"{url}/metrics", context=trust, timeout=WITHIN_S) as answer:
        assert answer.status == 200
    for headers in ({}, {"Host": "127.0.0.1"}):
        with pytest.raises(HTTPError, match="403") as refused:
            urlopen(Request(f"{url}/commands/connections", headers=headers), context=trust, timeout=WITHIN_S)
        refused.value.close()


def test_proxy_accepts_large_restore_upload(proxy: tuple[str, ssl.SSLContext]) -> None:
    url, trust = proxy
    headers = {"Authorization": f"Bearer {TOKEN}"}
    with pytest.raises(HTTPError) as refused:
        urlopen(Request(f"{url}/commands/restore", bytes(3 << 20), headers), context=trust, timeout=WITHIN_S)
    with refused.value as answer:
        assert answer.code != 413
        assert b'"command": "restore"' in answer.read()


@pytest.mark.parametrize("path", ["", "/zookeeper"])
def test_page_and_commands_work_through_tls_proxy(proxy: tuple[str, ssl.SSLContext], browser: Browser) -> None:
    url, trust = proxy
    with urlopen(f"{url}/live", context=trust, timeout=WITHIN_S) as answer:
        assert answer.status == 200
    with pytest.raises(HTTPError, match="401") as refused:
        urlopen(f"{url}/commands/connections", context=trust, timeout=WITHIN_S)
    refused.value.close()
    bearer = {"Authorization": f"Bearer {TOKEN}"}
    with urlopen(Request(f"{url}/commands/connections", headers=bearer), context=trust, timeout=WITHIN_S) as answer:
        assert b'"error": null' in answer.read()
    with pytest.raises(HTTPError, match="403") as refused:
        urlopen(Request(f"{url}/peers.json", headers=bearer | {"Origin": "https://elsewhere.test"}), context=trust)
    refused.value.close()

    context = browser.new_context(ignore_https_errors=True)
    watched = Watched(context.new_page())
    requests = watched.record_requests()
    watched.page.goto(f"{url}/#token={TOKEN}")
    watched.page.wait_for_selector('.peer[data-role="standalone"].serving')
    watched.tab("tree")
    expect(watched.page.locator(".at-session")).to_contain_text("session 0x")
    expect(watched.page.locator('.label[data-path="/zookeeper"]')).to_be_visible()
    watched.page.click('.label[data-path="/"]')
    watched.page.fill(".child-name", "made")
    watched.page.click(".creation button")
    watched.page.click('.label[data-path="/made"]')
    watched.page.click("#znode-history")
    expect(watched.page.locator(".changes li")).to_have_count(1)
    watched.page.click("#znode-data")
    watched.page.get_by_role("button", name="Delete…").click()
    watched.page.get_by_role("button", name="Delete 1 znode").click()
    expect_write(watched.page, "1 znode deleted")
    context.close()
    assert watched.problems == []
    assert [each for each in requests if not each.startswith(f"{url}/")] == []
