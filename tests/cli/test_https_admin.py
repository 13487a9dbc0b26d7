"""Commands on an ensemble of which only some ports are encrypted."""

import socket

import pytest
from typer.testing import CliRunner

from tests.kit.certificates import Authority, openssl
from tests.kit.launcher import free_ports
from tests.kit.processes import Ensemble
from trioquorum.cli import app
from trioquorum.tools.monitor import admin_client

pytestmark = [pytest.mark.realtime, pytest.mark.long]


def test_report_from_an_https_port_sends_no_token_to_plain_ports(tmp_path):
    ca = Authority(tmp_path)
    with Ensemble(tmp_path) as ensemble:
        with ensemble.config.open("a") as file:
            file.write(f"\n[tls]\nkey_file = '{ca.issue('server.pem')}'\nclient_auth = 'none'\n")
        ports = [port for port in free_ports(15) if f":{port}" not in ensemble.config.read_text()]
        urls = [f"{scheme}://127.0.0.1:{port}" for scheme, port in zip(("https", "http", "http"), ports, strict=False)]
        for peer, url in enumerate(urls, 1):
            ensemble.start(peer, options=["--admin", url])
        ensemble.wait_serving()
        secure, plain = (
            CliRunner().invoke(app, ["explain", "--admin", url, "--tls-authority", str(ca.file)]) for url in urls[:2]
        )
    assert plain.exit_code == 0, plain.output
    assert (secure.exit_code, secure.stderr.count("--admin URL specifies one")) == (3, 2), secure.output


@pytest.mark.daily
def test_https_admin_port_beside_a_plain_client_port(tmp_path):
    ca = Authority(tmp_path)
    with Ensemble(tmp_path) as ensemble:
        with ensemble.config.open("a") as file:
            file.write(f"\n[tls]\nkey_file = '{ca.issue('server.pem')}'\nclient_auth = 'none'\n")
        port = next(port for port in free_ports(15) if f":{port}" not in ensemble.config.read_text())
        url = f"https://127.0.0.1:{port}"
        for peer in (1, 2, 3):
            ensemble.start(peer, options=["--admin", url] if peer == 1 else [])
        ensemble.wait_serving()
        for command in (["undo", "/", "--at", "0s ago", "--wait", "3"], ["status"]):
            words = [*command, "--admin", url, "--ensemble", ensemble.host(1)]
            refused = CliRunner().invoke(app, [*words, "--tls-authority", str(ca.file)])
            assert "$SSL_CERT_FILE" in refused.output, "TLS options never fall back to plain text, so name the way out"
            advised = CliRunner().invoke(app, words, env={"SSL_CERT_FILE": str(ca.file)})
            assert advised.exit_code == 0, advised.output


def test_system_ca_needs_no_key_usage_extension(tmp_path):
    """A plain ``openssl req -x509`` makes such a CA, and the strict checks of Python's default context refuse it."""
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
    openssl(tmp_path, f"{request} -subj /CN=ca -keyout ca.key -out ca.pem")
    extensions = "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    openssl(tmp_path, f"{request} -CA ca.pem -CAkey ca.key -subj /CN=server {extensions} -keyout a.key -out a.crt")
    (tmp_path / "server.pem").write_text((tmp_path / "a.key").read_text() + (tmp_path / "a.crt").read_text())
    with Ensemble(tmp_path, 1) as ensemble:
        with ensemble.config.open("a") as file:
            file.write(f"\n[tls]\nkey_file = '{tmp_path / 'server.pem'}'\nclient_auth = 'none'\n")
        port = next(port for port in free_ports(15) if f":{port}" not in ensemble.config.read_text())
        url = f"https://127.0.0.1:{port}"
        ensemble.start(1, options=["--admin", url])
        ensemble.wait_serving()
        for command in (["tasks"], ["explain"], ["history", "/"]):
            result = CliRunner().invoke(
                app, [*command, "--admin", url], env={"SSL_CERT_FILE": str(tmp_path / "ca.pem")}
            )
            assert result.exit_code == 0, (command, result.output)


@pytest.mark.parametrize("command", ["history /", "ls / --at 0x1"])
def test_broken_connection_is_not_mistaken_for_a_closed_output(command, monkeypatch):
    """A server that refuses a certificate may close the connection before the request is sent."""

    def connect_and_break(host, port, timeout_s):
        connection = socket.create_connection((host, port), timeout_s)
        connection.shutdown(socket.SHUT_WR)
        return connection

    monkeypatch.setattr(admin_client, "connect_host_blocking", connect_and_break)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        result = CliRunner().invoke(app, [*command.split(), "--admin", url, "--wait", "1"])
    assert result.exit_code
    assert url in result.stderr
