"""The commands that start servers on this machine: ``trioquorum ensemble`` and ``run``."""

import os
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from typer.testing import CliRunner

from tests.kit.launcher import WITHIN_S, wait_until
from trioquorum.cli import app
from trioquorum.config import PeerSpec, load_peers_toml, read_peers
from trioquorum.errors import ConfigError
from trioquorum.tools.local import ensemble

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# ``trioquorum ensemble``: ports, files, start, stop, and a peer that dies; peers are played by a little script.

PEER = """
import pathlib, signal, socket, sys, tomllib
options = dict(zip(sys.argv[3::2], sys.argv[4::2]))
peer = int(options["--id"])
if (code := pathlib.Path(options["--peers"]).with_name(f"die{peer}")).exists():
    print("cannot go on", file=sys.stderr)
    sys.exit(int(code.read_text()))
table = tomllib.loads(pathlib.Path(options["--peers"]).read_text())["peer"][peer - 1]
mode = "leader" if peer == 1 else "follower"
def stop(*_):
    with pathlib.Path(options["--peers"]).with_name("stopped").open("a") as file:
        file.write(f"{peer} ")
    sys.exit(0)
signal.signal(signal.SIGTERM, stop)
host, port = table["client"].removeprefix("tcp://").split(":")
server = socket.create_server((host, int(port)))
while True:
    connection, _ = server.accept()
    with connection:
        if connection.recv(4) == b"quit":
            sys.exit(5)
        connection.sendall(f"Zxid: 0x100000000\\nMode: {mode}\\n".encode())
"""

PYTHON = sys.executable


@pytest.fixture
def peer_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the command start the script ``PEER`` instead of real servers."""
    script = tmp_path / "peer.py"
    script.write_text(PEER)
    python = tmp_path / "python"
    # The command is `python -m trioquorum.tools.local.peer_process --id …`; this stand-in runs the script instead.
    python.write_text(f'#!/bin/sh\nexec {shlex.quote(PYTHON)} -S {shlex.quote(str(script))} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))


def test_default_layout_ports() -> None:
    specs = ensemble.assign_ports(2, 2181)
    assert [(s.id, str(s.client), str(s.quorum), str(s.election)) for s in specs] == [
        (1, "tcp://127.0.0.1:2181", "tcp://127.0.0.1:2881", "tcp://127.0.0.1:3881"),
        (2, "tcp://127.0.0.1:2182", "tcp://127.0.0.1:2882", "tcp://127.0.0.1:3882"),
    ]


def test_allocated_ports_are_distinct(tmp_path: Path) -> None:
    specs = ensemble.assign_ports(5, 0)
    file = tmp_path / "peers.toml"
    file.write_text(ensemble.peers_toml(specs))
    assert load_peers_toml(file, 3).peers == specs, "the loader refuses an address that is used twice"


@pytest.mark.parametrize(("count", "base_port"), [(0, 0), (-1, 0), (255, 0), (3, -1), (3, 65000), (3, 70000)])
def test_invalid_layout_is_rejected(count: int, base_port: int) -> None:
    with pytest.raises(ConfigError, match="choose 1 to"):
        ensemble.assign_ports(count, base_port)


@pytest.mark.slow
@pytest.mark.usefixtures("peer_script")
async def test_ensemble_stops_peers_in_order_when_cancelled(tmp_path: Path) -> None:
    served, said = trio.Event(), list[str]()
    specs = ensemble.assign_ports(3, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ensemble.run, specs, tmp_path / "data", "info", said.append, lambda _: served.set())
        with trio.fail_after(WITHIN_S):
            await served.wait()
        nursery.cancel_scope.cancel()
    assert said == []
    assert (tmp_path / "data" / "stopped").read_text().split() == ["3", "2", "1"]
    assert sorted(path.name for path in (tmp_path / "data").glob("*.log")) == ["peer1.log", "peer2.log", "peer3.log"]


def start_ensemble(monkeypatch: pytest.MonkeyPatch, data: Path, *words: str):
    """Run the command up to the start of its peers, and return its result and the peers."""
    started = []

    def stop(peers, *_):
        started.extend(peers)
        raise ConfigError("the peers would start now")

    monkeypatch.setattr(ensemble, "PeerProcesses", stop)
    return CliRunner().invoke(app, ["ensemble", "--data-dir", str(data), *words]), tuple(started)


EDITS = {
    "setting": lambda text: f"{text}\n[ensemble]\nextended_types_enabled = true\n",
    "comment": lambda text: f"# mine\n{text}",
    "port": lambda text: text.replace(":2882", ":2999"),
    "own file": lambda text: text.partition("\n")[2].replace(":2882", ":2999"),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("options", ["", "--peers 2 --base-port 0", "--peers 5", "--base-port 3000"])
def test_ensemble_keeps_and_obeys_edited_file(tmp_path, monkeypatch, edit, options) -> None:
    start_ensemble(monkeypatch, tmp_path, "--peers", "2")
    file = tmp_path / "peers.toml"
    file.write_text(text := EDITS[edit](file.read_text()))
    result, started = start_ensemble(monkeypatch, tmp_path, *options.split())
    assert file.read_text() == text
    if options in ("--peers 5", "--base-port 3000"):
        assert (started, f"{options} contradicts" in result.stderr) == ((), True)
    else:
        assert started == read_peers(file)


@pytest.mark.parametrize("edit", ["none", "setting", "one link"])
@pytest.mark.parametrize("before", ["tcp", "ws"])
@pytest.mark.parametrize("wanted", [None, "tcp", "ws"])
def test_transport_is_applied_or_refused_in_an_existing_directory(tmp_path, monkeypatch, edit, before, wanted) -> None:
    start_ensemble(monkeypatch, tmp_path, "--transport", before)
    file, other = tmp_path / "peers.toml", "ws" if before == "tcp" else "tcp"
    text, schemes = {
        "none": (file.read_text(), {wanted or "tcp"}),
        "setting": (EDITS["setting"](file.read_text()), {before}),
        "one link": (file.read_text().replace(f'election = "{before}', f'election = "{other}', 1), {before, other}),
    }[edit]
    file.write_text(text)
    result, started = start_ensemble(monkeypatch, tmp_path, *(["--transport", wanted] if wanted else []))
    if wanted is None or schemes == {wanted}:
        assert started == read_peers(file)
        assert {address.scheme for spec in started for address in (spec.quorum, spec.election)} == schemes
        assert {spec.client.scheme for spec in started} == {"tcp"}
    else:
        assert (started, file.read_text()) == ((), text)
        assert f"--transport {wanted} contradicts" in result.stderr


@pytest.mark.parametrize(
    ("name", "reason"), [("unxi", "installed transports: memory, tcp"), ("memory", "one process"), ("wss", "use ws")]
)
def test_unusable_transport_is_refused(tmp_path, monkeypatch, name, reason) -> None:
    result, started = start_ensemble(monkeypatch, tmp_path, "--transport", name)
    assert (result.exit_code, started, list(tmp_path.iterdir())) == (2, (), [])
    assert reason in " ".join(result.stderr.replace("│", "").split())


@pytest.mark.parametrize("written_by", ["this version", "an earlier version"])
def test_ensemble_replaces_its_own_file(tmp_path, monkeypatch, written_by) -> None:
    file = tmp_path / "peers.toml"
    if written_by == "this version":
        start_ensemble(monkeypatch, tmp_path, "--base-port", "0")
    else:
        file.write_text(ensemble.peers_toml(ensemble.assign_ports(3, 2181)))
    _, started = start_ensemble(monkeypatch, tmp_path, "--peers", "5", "--base-port", "3000")
    assert started == read_peers(file) == ensemble.assign_ports(5, 3000)


@pytest.mark.slow
@pytest.mark.usefixtures("peer_script")
async def test_peer_startup_failure_stops_ensemble(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "die2").write_text("14")
    said: list[str] = []
    served = trio.Event()
    with trio.fail_after(WITHIN_S):
        code = await ensemble.run(ensemble.assign_ports(3, 0), data, "info", said.append, lambda _: served.set())
    assert (code, served.is_set()) == (14, False)
    assert said == ["peer 2 exited with code 14; last log line: cannot go on"]


@pytest.mark.usefixtures("peer_script")
async def test_peer_exit_after_startup_keeps_others_running(tmp_path: Path) -> None:
    specs = ensemble.assign_ports(2, 0)
    said: list[str] = []
    served = trio.Event()
    codes: list[int] = []

    async def work() -> None:
        codes.append(await ensemble.run(specs, tmp_path / "data", "info", said.append, lambda _: served.set()))

    async def end(spec: PeerSpec) -> None:
        assert spec.client is not None
        async with await trio.open_tcp_stream(spec.client.host, spec.client.port) as stream:
            await stream.send_all(b"quit")
            await stream.receive_some()

    with trio.fail_after(WITHIN_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await served.wait()
            await end(specs[1])
            while not said:
                await trio.sleep(0.01)
            assert codes == [], "the other still runs"
            await end(specs[0])
    assert said == ["peer 2 exited with code 5", "peer 1 exited with code 5"]
    assert codes == [5]


@pytest.mark.slow
@pytest.mark.usefixtures("peer_script")
def test_ensemble_command_prints_addresses_and_stops_on_ctrl_c(tmp_path: Path) -> None:
    code = f"import sys; sys.executable = {sys.executable!r}; from trioquorum.cli import main; main()"
    command = [PYTHON, "-c", code, "ensemble", "--peers", "2", "--base-port", "0", "--data-dir", str(tmp_path / "data")]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        lines = [process.stdout.readline() for _ in range(6)]
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=WITHIN_S)
    finally:
        process.kill()
    assert lines[0].startswith("The ensemble serves. Clients connect to 127.0.0.1:")
    hosts = lines[0].split()[-1]
    assert f'KazooClient(hosts="{hosts}")' in lines[1]
    assert f"zkCli.sh -server {hosts}" in lines[2]
    assert f"trioquorum status --ensemble {hosts}" in lines[3]
    assert lines[4].startswith("  page    http://127.0.0.1:")
    assert lines[5] == "Ctrl-C stops it.\n"
    assert process.returncode == 0, err
    assert (tmp_path / "data" / "stopped").read_text().split() == ["2", "1"]


# ----------------------------------------------------------------------------------------------------------------------
# ``trioquorum run``: a command has a ZooKeeper, and what it says and does is its own.

PYTHON_C = [sys.executable, "-c"]
COMMAND = [sys.executable, "-m", "trioquorum", "run"]


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *words], capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_run_passes_hosts_in_environment() -> None:
    program = """
import os, sys
from kazoo.client import KazooClient
client = KazooClient(os.environ["ZOOKEEPER_HOSTS"])
client.start()
client.create("/a")
assert client.exists("/a")
client.stop()
print(os.environ["ZOOKEEPER_URL"] == "zookeeper://" + os.environ["ZOOKEEPER_HOSTS"], os.environ["MORE"], sys.argv[1:])
sys.exit(7)
"""
    ended = run(
        "--peers", "2", "--env", "MORE=<{host}>", "--set", "tick_time_ms=70", "--", *PYTHON_C, program, "-x", "--peers"
    )
    assert ended.returncode == 7, ended.stderr
    assert ended.stdout == "True <127.0.0.1> ['-x', '--peers']\n"


@pytest.mark.slow
def test_run_passes_trailing_options_to_command() -> None:
    assert run("echo", "--peers", "3").stdout == "--peers 3\n"


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["no-such-command"], 127, "command not found: no-such-command"),
        ([str(Path(__file__))], 126, "cannot be executed"),
        (["--set", "tick_tim_ms=5", "true"], 2, "did you mean tick_time_ms?"),
        (["--set", "tick_time_ms", "true"], 2, "expected NAME=VALUE"),
        (["--env", "A", "true"], 2, "expected NAME=TEXT"),
    ],
)
@pytest.mark.long
def test_run_reports_invalid_command(words: list[str], code: int, message: str) -> None:
    ended = run(*words)
    assert ended.returncode == code
    assert message in ended.stderr


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP", "SIGPIPE", "SIGKILL"])
def test_run_leaves_signal_to_command_and_stops_server(name: str) -> None:
    command = [*COMMAND, "sh", "-c", "echo $ZOOKEEPER_PORT; exec sleep 60"]
    number = getattr(signal, name)
    with subprocess.Popen(["env", "--default-signal", *command], stdout=subprocess.PIPE) as process:
        port = int(process.stdout.readline())
        assert is_listening(port)
        process.send_signal(number)
        assert process.wait(WITHIN_S) == -number
    wait_until("the server has stopped", lambda: not is_listening(port))


@pytest.mark.slow
def test_run_keeps_server_for_cleanup_after_ctrl_c() -> None:
    program = """
import os, signal, subprocess, sys
signal.signal(signal.SIGINT, lambda *_: print("interrupted", flush=True))
os.killpg(0, signal.SIGINT)
subprocess.run([sys.executable, "-m", "trioquorum", "ls"], check=True)
try:
    os.waitpid(-1, os.WNOHANG)
except ChildProcessError:
    print("no children")
"""
    ended = subprocess.run(
        [*COMMAND, *PYTHON_C, program], capture_output=True, text=True, start_new_session=True, check=True, timeout=40
    )
    detached = "no children\n" if sys.platform == "linux" else ""  # as ``start_companion`` documents
    assert (ended.stdout, ended.stderr) == (f"interrupted\nzookeeper\n{detached}", "")


@pytest.mark.slow
def test_run_passes_descriptors_to_script_without_shebang(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    script = tmp_path / "script"
    script.write_text(f"exec bash -c 'echo $0 >&{writer}; exec {writer}>&-; read; exit 9' \"$1\"\n")
    script.chmod(0o755)
    with subprocess.Popen([*COMMAND, script, "-1"], stdin=subprocess.PIPE, pass_fds=[writer]) as process:
        os.close(writer)
        with os.fdopen(reader) as pipe:
            assert pipe.read() == "-1\n", "the servers hold no copy of the descriptor"
    assert process.returncode == 9


@pytest.mark.slow
def test_run_stops_server_without_pidfd() -> None:
    code = "import os; vars(os).pop('pidfd_open', None); from trioquorum.system.platforms import libc; "
    code += "libc.LINUX = False; from trioquorum.cli import main; main()"
    command = [*PYTHON_C, code, "run", "sh", "-c", "echo $ZOOKEEPER_PORT"]
    ended = subprocess.run(command, capture_output=True, text=True, check=True, timeout=40)
    assert not is_listening(int(ended.stdout)), "the server holds standard error until it has stopped"
