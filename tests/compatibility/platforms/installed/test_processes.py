"""Durable servers and the commands, as installed on this platform."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

import pytest
import trio
from kazoo.client import KazooClient
from typer.testing import CliRunner

from trioquorum.cli import app
from trioquorum.errors import StorageError
from trioquorum.server.storage.disk import RealDisk
from trioquorum.system.platforms.processes import python_executable
from trioquorum.tools.local.ensemble import PeerProcesses, assign_ports, peers_toml

pytestmark = [pytest.mark.long, pytest.mark.realtime]

COMMAND = [sys.executable, "-m", "trioquorum"]
VALUE = b"a\nb\r\n\x1a"
"""Bytes that a file in Windows text mode would change."""
TIMEOUT_S = 180
RELEASE_TIMEOUT_S = 20


def cli(*words, code=0):
    ran = subprocess.run([*COMMAND, *map(str, words)], input=b"", capture_output=True, timeout=TIMEOUT_S, check=False)
    assert ran.returncode == code, ran.stderr
    return ran.stdout + ran.stderr


def get(url):
    """Return the response body, or "". Not with urllib, whose opener loads the whole certificate store on Windows."""
    parts = urlsplit(url)
    try:
        with closing(HTTPConnection(parts.netloc, timeout=5)) as connection:
            connection.request("GET", parts.path)
            response = connection.getresponse()
            return response.read().decode() if response.status == HTTPStatus.OK else ""
    except OSError, HTTPException:
        return ""


def role(spec):
    return json.loads(get(f"{spec.admin}/commands/monitor") or "{}").get("server_state")


def wait_for(condition, timeout_s=TIMEOUT_S):
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, "too slow"
        time.sleep(0.2)
    return result


def leader_of(specs, processes=()):
    """Wait until these peers are one leader and its followers. Fail at once if one of ``processes`` exits."""

    def leader():
        assert all(process.poll() is None for process in processes), "a server has exited"
        roles = {spec: role(spec) for spec in specs}
        settled = sorted(map(str, roles.values())) == ["follower"] * (len(specs) - 1) + ["leader"]
        return settled and next(spec for spec in specs if roles[spec] == "leader")

    return wait_for(leader)


def has_free_ports(spec):
    try:
        for address in (spec.client, spec.quorum, spec.election):
            socket.create_server((address.host, address.port)).close()
    except OSError:
        return False
    return True


def kill(process, spec):
    """Kill a server, and wait until the system has released its ports.

    Wine 8 occasionally never closes the sockets of a process that is killed inside ``select``. The wait then times out,
    which allows a retry.
    """
    process.kill()
    process.wait()
    wait_for(lambda: has_free_ports(spec), RELEASE_TIMEOUT_S)


@contextmanager
def connected(*specs):
    client = KazooClient([f"{spec.client.host}:{spec.client.port}" for spec in specs], timeout=30)
    client.start(TIMEOUT_S)
    try:
        yield client
    finally:
        client.stop()
        client.close()


@pytest.fixture
def serve(tmp_path):
    """Starts ``trioquorum serve`` for a peer of ``tmp_path/peers.toml``, and kills all of them afterwards."""
    processes = []
    # Not the launcher of a Windows virtual environment: its server would still hold the ports after kill() and wait().
    python, variables = python_executable()

    def start(spec):
        options = ["--id", spec.id, "--peers", tmp_path / "peers.toml", "--data-dir", tmp_path / f"data {spec.id}"]
        command = [python, "-m", "trioquorum", "serve", *map(str, options)]
        with (tmp_path / f"{len(processes)}.log").open("wb") as log:
            processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=os.environ | variables)
            )
        return processes[-1]

    yield start
    for number, process in enumerate(processes):
        process.kill()
        process.communicate()
        print((tmp_path / f"{number}.log").read_text("utf-8"))


def test_three_durable_peers_survive_a_killed_leader(tmp_path, serve):
    specs = assign_ports(3, 0)
    (tmp_path / "peers.toml").write_text(f"{peers_toml(specs)}\n[limits]\nsnap_count = 20\n")
    processes = {spec: serve(spec) for spec in specs}
    old = leader_of(specs, processes.values())
    with connected(*specs) as client:
        client.create("/session", ephemeral=True)
        paths = [client.create(f"/before-{number}", VALUE) for number in range(40)]
        # Snapshots are taken in the background. The leader must recover from one, and from the log after it.
        wait_for(lambda: (tmp_path / f"{specs.index(old)}.log").read_bytes().count(b"snapshot_taken") > 1)
        paths += [client.create(f"/before-{number}", VALUE) for number in range(40, 50)]
        kill(processes[old], old)
        leader_of([spec for spec in specs if spec != old])
        wait_for(lambda: client.connected)
        assert client.retry(client.exists, "/session").ephemeralOwner == client.client_id[0]
        paths.append(client.create("/after", VALUE))
    processes[old] = serve(old)
    leader_of(specs, processes.values())
    for spec, process in processes.items():
        kill(process, spec)
    leader_of(specs, [serve(spec) for spec in specs])
    with connected(old) as client:
        assert [client.get(path)[0] for path in paths] == [VALUE] * len(paths)
    assert "znode_count" in get(f"{old.admin}/metrics")
    assert len(list((tmp_path / f"data {old.id}").rglob("snapshot.*"))) > 1


def test_running_server_holds_its_data_directory_and_can_be_backed_up(tmp_path, serve):
    (spec,) = assign_ports(1, 0)
    (tmp_path / "peers.toml").write_text(peers_toml([spec]))
    serve(spec)
    wait_for(lambda: role(spec))
    with connected(spec) as client:
        client.create("/a", VALUE)
    with pytest.raises(StorageError, match=r"is in use by process \d+"):
        RealDisk(tmp_path / "data 1" / "version-2")
    options = ["--data-dir", tmp_path / "data 1", tmp_path / "backup"]
    result = CliRunner().invoke(app, ["backup", *map(str, options)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert list((tmp_path / "backup").rglob("snapshot.*"))


def test_znode_commands(zookeeper):
    server = ("--hosts", zookeeper.hosts, "--wait", 60)
    cli("create", "/žluťoučký-鍵", "значение", *server)
    assert zookeeper.tree() == {"/žluťoučký-鍵": "значение".encode()}
    assert "žluťoučký-鍵" in cli("tree", "/", *server).decode()
    zookeeper.load({"/raw": VALUE})
    assert cli("get", "/raw", *server) == VALUE


def test_run_passes_the_address_and_the_exit_code():
    program = "import os, socket; socket.create_connection(('127.0.0.1', os.environ['ZOOKEEPER_PORT'])); exit(7)"
    cli("run", "--", sys.executable, "-c", program, code=7)


ENSEMBLE = """
import signal, sys, threading
from trioquorum.cli import main
from trioquorum.tools.local import ensemble

ensemble.START_TIMEOUT_S = 180  # Processes start slowly under Wine on a busy machine.

def interrupt():  # Ctrl-C, which cannot be sent to another process on Windows
    sys.stdin.readline()
    signal.raise_signal(signal.SIGINT)

threading.Thread(target=interrupt, daemon=True).start()
main()
"""


def test_ensemble_serves_and_stops_its_peers_cleanly(tmp_path):
    command = [sys.executable, "-c", ENSEMBLE, "ensemble", "--peers", "2", "--base-port", "0", "--data-dir", tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            hosts = re.search(r"connect to (\S+)", process.stdout.readline())[1]
            client = KazooClient(hosts)
            client.start(TIMEOUT_S)
            client.create("/a", VALUE)
            client.stop()
            client.close()
        finally:
            process.communicate("\n", TIMEOUT_S)
    assert process.returncode == 0
    assert ["peer_stopped" in (tmp_path / f"peer{peer}.log").read_text("utf-8") for peer in (1, 2)] == [True, True]


def test_peer_process_can_be_paused_resumed_and_stopped_while_paused(tmp_path):
    specs = assign_ports(1, 0)
    (tmp_path / "peers.toml").write_text(peers_toml(specs))
    live = f"{specs[0].admin}/live"

    async def main():
        peers = PeerProcesses(specs, tmp_path / "peers.toml", tmp_path, "info", print)
        await peers.start_all()
        try:
            wait_for(lambda: get(live))
            peers._pause_or_resume(1, go=False)
            wait_for(lambda: not get(live))
            peers._pause_or_resume(1, go=True)
            wait_for(lambda: get(live))
            peers._pause_or_resume(1, go=False)
        finally:
            await peers.stop_all()  # noqa: ASYNC102  (nothing cancels this task)
        assert peers.exit_code(1) == 0

    trio.run(main)
