"""Placement of the ensembles that the command line sets up by itself."""

import os
import pty
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import trio
import trustme

from tests.kit.children import child_commands
from tests.kit.launcher import WITHIN_S, wait_until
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
        _, said = process.communicate(timeout=WITHIN_S)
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


# However and whenever it is stopped, the command leaves neither a peer nor its temporary directory behind.

STOPS = {
    "Ctrl-C twice": ("Ctrl-C stops it", [signal.SIGINT, signal.SIGINT]),
    "early Ctrl-C twice": ("starting", [signal.SIGINT, signal.SIGINT]),
    "early Ctrl-C": ("starting", [signal.SIGINT]),
    "hangup twice": ("Ctrl-C stops it", [signal.SIGHUP, signal.SIGHUP]),
    "early hangup": ("starting", [signal.SIGHUP]),
    "early SIGTERM": ("starting", [signal.SIGTERM]),
}


@contextmanager
def ensemble_process(temporary_dir, *, has_terminal):
    """Start ``trioquorum ensemble`` in a session of its own. It handles SIGHUP even if the tests run under nohup."""
    command = ["env", "--default-signal=HUP", f"TMPDIR={temporary_dir}", "setsid", *(["--ctty"] * has_terminal)]
    command += [sys.executable, "-m", "trioquorum", "ensemble", "--peers", "1", "--base-port", "0"]
    with ExitStack() as stack:
        for descriptor in (terminal := pty.openpty()):
            stack.callback(os.close, descriptor)
        options = {"stdin": terminal[1], "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        process = stack.enter_context(subprocess.Popen(command, **options))
        stack.callback(process.terminate)
        yield process


@pytest.mark.slow
def test_hangup_without_a_terminal_keeps_the_ensemble_and_its_data(tmp_path):
    with ensemble_process(tmp_path, has_terminal=False) as process:
        next(line for line in process.stdout if "starting" in line)
        process.send_signal(signal.SIGHUP)
        assert any("Ctrl-C stops it" in line for line in process.stdout)
        assert list(tmp_path.iterdir()) != []
        process.terminate()
        assert process.wait(60) == 0


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_signals_leave_nothing_behind(stop, tmp_path):
    moment, (first, *others) = STOPS[stop]
    with ensemble_process(tmp_path, has_terminal=True) as process:
        next(line for line in process.stdout if moment in line)
        peers = list(child_commands(process.pid))
        process.send_signal(first)
        for number in others:
            time.sleep(0.005)  # two signals that arrive together count as one
            process.send_signal(number)
        said, _ = process.communicate(timeout=60)
    assert "Traceback" not in said
    assert list(tmp_path.iterdir()) == []
    assert [pid for pid in peers if Path(f"/proc/{pid}").exists()] == []


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_interrupted_demo_removes_its_half_installed_environment(number, tmp_path):
    (tmp_path / "ops/ci").mkdir(parents=True)
    shutil.copy(Path(__file__).parents[3] / "ops/demo", tmp_path / "ops")
    (tmp_path / "ops/ci/find_python").write_text(f"#!/bin/sh\necho {sys.executable}\n")
    (tmp_path / "ops/ci/find_python").chmod(0o755)
    with subprocess.Popen([tmp_path / "ops/demo"], stderr=subprocess.PIPE, text=True, start_new_session=True) as demo:
        wait_until("the environment exists", (tmp_path / "build/demo/pyvenv.cfg").exists)
        os.killpg(demo.pid, number)
        _, said = demo.communicate(timeout=60)
    assert "Traceback" not in said
    assert not (tmp_path / "build/demo").exists()
