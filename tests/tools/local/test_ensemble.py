"""Placement of the ensembles that the command line sets up by itself."""

import secrets
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trustme

from trioquorum.config import read_peers
from trioquorum.tools.local import ensemble

pytestmark = pytest.mark.realtime


def test_free_ports_are_distinct_and_below_ephemeral_range() -> None:
    found = ensemble.free_ports(40)
    assert len(set(found)) == 40
    lowest_dynamic = int(ensemble._EPHEMERAL_RANGE.read_text().split()[0])
    if lowest_dynamic > ensemble.LOWEST:  # else the whole range is the system's
        assert all(ensemble.LOWEST <= port < lowest_dynamic for port in found)
    with socket.create_server((ensemble.LOOPBACK, found[0])):
        pass


def test_free_ports_skips_port_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server((ensemble.LOOPBACK, 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(ensemble, "LOWEST", port)
        draws = iter([0, 0, 1, 2, 3, 4, 5, 6])
        monkeypatch.setattr(secrets, "randbelow", lambda _: next(draws))
        monkeypatch.setattr(ensemble, "_EPHEMERAL_RANGE", Path("/nowhere"))
        monkeypatch.setattr(ensemble, "_EPHEMERAL_START", port + 10)
        found = ensemble.free_ports(1)
        assert port not in found
        assert len(found) == 1


def test_free_ports_raises_when_exhausted(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server((ensemble.LOOPBACK, 0)) as taken:
        monkeypatch.setattr(ensemble, "LOWEST", taken.getsockname()[1])
        monkeypatch.setattr(ensemble, "_EPHEMERAL_RANGE", Path("/nowhere"))
        monkeypatch.setattr(ensemble, "_EPHEMERAL_START", taken.getsockname()[1] + 1)
        with pytest.raises(OSError, match="cannot find 1 free ports"):
            ensemble.free_ports(1)


# Peers of ``trioquorum ensemble`` run the package that started them, whatever the working directory holds.


@pytest.mark.slow
def test_package_in_working_directory_is_not_imported(tmp_path: Path) -> None:
    (tmp_path / "trioquorum").mkdir()
    (tmp_path / "trioquorum/__init__.py").write_text("raise SystemExit('this is another trioquorum')")
    command = [Path(sys.executable).with_name("trioquorum"), "ensemble", "--peers", "1", "--base-port", "0"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert "The ensemble serves." in process.stdout.readline()
        process.send_signal(signal.SIGINT)
        _, said = process.communicate(timeout=20)
    assert process.returncode == 0, said


@pytest.mark.slow
async def test_peers_that_require_a_client_certificate_keep_running(tmp_path, monkeypatch, nursery):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    text = ensemble.peers_toml(ensemble.assign_ports(1, 0)).replace('client = "tcp', 'secure_client = "tls')
    (tmp_path / "peers.toml").write_text(f'{text}[tls]\nkey_file = "server.pem"\ntrust_file = "ca.pem"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(ensemble, "START_TIMEOUT_S", 1)
    send, messages = trio.open_memory_channel(10)
    peers = read_peers(tmp_path / "peers.toml")
    nursery.start_soon(ensemble.run, peers, tmp_path, "info", send.send_nowait, send.send_nowait)
    assert "check with `trioquorum status`" in await messages.receive()
    with trio.fail_after(30):
        while "established" not in await trio.Path(tmp_path / "peer1.log").read_text():  # noqa: ASYNC110
            await trio.sleep(0.1)
    assert nursery.child_tasks
