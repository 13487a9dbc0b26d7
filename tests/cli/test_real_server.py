"""The command with the real server behind it: what an operator sees when it starts, stops, or cannot."""

import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from trioquorum.local.ensemble import free_ports
from trioquorum.process.build import BUILD

pytestmark = [pytest.mark.interop, pytest.mark.slow]

Process = subprocess.Popen[str]


@pytest.fixture
def started() -> Iterator[list[Process]]:
    """Processes that are gone at the end of the test, whatever happens."""
    processes: list[Process] = []
    yield processes
    for process in processes:
        process.kill()
        process.communicate()


def serve(started: list[Process], *options: str) -> Process:
    command = [sys.executable, "-m", "trioquorum", "serve", *options]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
    started.append(process)
    return process


def await_line(process: Process, part: str) -> str:
    """The first line of the log with ``part`` in it."""
    assert process.stderr is not None
    lines: list[str] = []
    for line in process.stderr:
        if part in line:
            return line
        lines.append(line)
    raise AssertionError(f"no {part!r} in {lines}")


def ending(process: Process) -> tuple[int, str]:
    """Exit code and last line."""
    _, err = process.communicate(timeout=20)
    return process.returncode, err.splitlines()[-1]


def test_a_standalone_server_answers_and_stops(started: list[Process], tmp_path: Path) -> None:
    process = serve(started, "--client", "tcp://127.0.0.1:0", "--data-dir", str(tmp_path))
    port = int(await_line(process, "clients_listening").rpartition(":")[2])
    ready = await_line(process, "ready")
    assert f"ready, clients connect to 127.0.0.1:{port} " in ready
    assert f"data_dir={tmp_path}" in ready
    assert ("+compiled" if "+" in BUILD else "plain Python, which is slower") in ready
    files = [tmp_path / "version-2", *(tmp_path / "version-2").iterdir()]
    assert [file.name for file in files if file.stat().st_mode & 0o077] == [], "others can read what clients stored"
    status = [sys.executable, "-m", "trioquorum", "status", "--hosts", f"127.0.0.1:{port}"]
    asked = subprocess.run(status, check=False, capture_output=True, text=True, timeout=20)
    assert (asked.returncode, asked.stderr) == (0, "")
    assert "standalone" in asked.stdout
    process.send_signal(signal.SIGTERM)
    code, last = ending(process)
    assert code == 0
    assert "peer_stopped" in last


def test_it_is_ready_with_an_admin_port_too(started: list[Process], tmp_path: Path) -> None:
    process = serve(started, "--port", "0", "--data-dir", str(tmp_path), "--admin", "http://127.0.0.1:0")
    assert "ready, clients connect to 127.0.0.1:" in await_line(process, "ready")


def test_prometheus_is_served_where_zookeeper_serves_it(started: list[Process], tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free, socket.create_server(("127.0.0.1", 0)) as other:
        client, metrics = free.getsockname()[1], other.getsockname()[1]
    (tmp_path / "zoo.cfg").write_text(
        f"dataDir={tmp_path}\nclientPort={client}\nclientPortAddress=127.0.0.1\n"
        "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider\n"
        f"metricsProvider.httpHost=127.0.0.1\nmetricsProvider.httpPort={metrics}\n"
    )
    await_line(serve(started, "--config", str(tmp_path / "zoo.cfg")), "ready")
    asked = urllib.request.Request(f"http://127.0.0.1:{metrics}/metrics", headers={"Host": "zk1.example:7000"})
    with urllib.request.urlopen(asked, timeout=20) as answer:
        assert b"\nznode_count " in answer.read()
    for path in ("/", "/commands/conf", "/peers.json"):
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(f"http://127.0.0.1:{metrics}{path}", timeout=20)


def test_a_directory_belongs_to_one_server(started: list[Process], tmp_path: Path) -> None:
    first = serve(started, "--client", "tcp://127.0.0.1:0", "--data-dir", str(tmp_path))
    await_line(first, "established")
    code, last = ending(serve(started, "--client", "tcp://127.0.0.1:0", "--data-dir", str(tmp_path)))
    assert code == 3
    assert last.startswith(f"trioquorum: {tmp_path}")
    assert f"in use by process {first.pid}" in last


def test_a_port_in_use_is_named(started: list[Process], tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        process = serve(started, "--client", f"tcp://127.0.0.1:{port}", "--data-dir", str(tmp_path))
        assert ending(process) == (
            14,
            f"trioquorum: port {port} of 127.0.0.1 is already in use; stop what listens there or choose another",
        )


def test_a_data_dir_that_is_a_file(started: list[Process], tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    code, last = ending(serve(started, "--client", "tcp://127.0.0.1:0", "--data-dir", str(tmp_path / "file")))
    assert code == 3
    assert last.startswith(f"trioquorum: {tmp_path / 'file'}")


def test_a_server_does_without_its_ports_for_operators_while_they_are_taken(
    started: list[Process], tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        file = tmp_path / "zoo.cfg"
        file.write_text(
            f"dataDir={tmp_path}\nclientPort={free_ports(1)[0]}\nadmin.serverPort={port}\nmetricsProvider.httpPort={port}\n"
            "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider\n"
        )
        process = serve(started, "--config", str(file))
        assert f"http://0.0.0.0:{port} is taken" in await_line(process, "there is no metrics port")
        assert f"http://127.0.0.1:{port} is taken" in await_line(process, "there is no admin port")
        await_line(process, "ready")
        other.close()
        # Only one of them can have it.
        await_line(process, "port is open")
        process.send_signal(signal.SIGTERM)
        assert ending(process)[0] == 0
