"""The commands and programs that the pages show are run, and give what is shown."""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.kit.processes import free_ports, mode, wait_until
from trioquorum import cli
from trioquorum.cli.znodes import ClientExit
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# What the README's first screen tells a newcomer to type works, in a checkout and an environment that are new.
#
# It installs plain Python, which takes seconds: ``ops/wheels`` tries what is compiled. The last commands, ``ops/demo``
# and ``ops/test``, are only looked at.

ROOT = Path(__file__).parents[2]
SHELL = ["bash", "-eu", "-c"]
ACTIVATE = ". .venv/bin/activate; "


def first_screen() -> list[tuple[str, str]]:
    """The blocks of the section "Start", each with its language."""
    section = (ROOT / "README.md").read_text().split("\n## ")[1]
    assert section.startswith("Start")
    return re.findall(r"^```(\w+)\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """The files that git knows, and nothing else."""
    names = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, check=True, capture_output=True).stdout
    there = subprocess.run(
        ["tar", "--create", "--null", "--files-from=-", "--ignore-failed-read"],
        cwd=ROOT,
        input=names,
        check=True,
        stdout=subprocess.PIPE,
    )
    subprocess.run(["tar", "--extract", "--directory", tmp_path], input=there.stdout, check=True)
    return tmp_path


def initial_identities() -> dict[str, str]:
    """The environment of somebody who has installed nothing: no virtual environment is active."""
    active = Path(sys.executable).parent
    path = [folder for folder in os.environ["PATH"].split(os.pathsep) if Path(folder) != active]
    kept = {name: value for name, value in os.environ.items() if name not in ("VIRTUAL_ENV", "PYTHONPATH")}
    return {**kept, "PATH": os.pathsep.join(path), "TRIOQUORUM_COMPILE": ""}


def is_free(port: int) -> bool:
    """Whether a server can have ``port``. Nothing is sent to one that has it."""
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def python(program: str, checkout: Path) -> bytes:
    """What a shown program prints."""
    run = [*SHELL, f"{ACTIVATE}exec python -"]
    ran = subprocess.run(
        run, cwd=checkout, env=initial_identities(), input=program.encode(), check=True, stdout=subprocess.PIPE
    )
    return ran.stdout


def serve_to(client: str, command: str, checkout: Path) -> None:
    """Start the server that the first screen shows, run the client that it shows, and stop the server."""
    command = f"{ACTIVATE}exec {command}"
    with subprocess.Popen([*SHELL, command], cwd=checkout, env=initial_identities(), stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        assert any(b"established" in line for line in process.stderr), "the server ended"
        try:
            assert python(client, checkout) == b"['report']\n"
        finally:
            process.send_signal(signal.SIGTERM)
            process.stderr.read()
    assert process.returncode == 0


@pytest.mark.long
@pytest.mark.timeout(900)  # an index far away
def test_the_first_screen_works_as_printed(checkout: Path) -> None:
    (_, install), (_, program), (_, serve), (_, client), (_, scripts) = first_screen()
    subprocess.run([*SHELL, install], cwd=checkout, env=initial_identities(), check=True)
    assert python(program, checkout) == b"['leader-0000000000']\n"
    if is_free(2181):  # else this machine has a server, which is left alone
        serve_to(client, serve.strip(), checkout)
    assert re.findall(r"^ops/\w+", scripts, re.MULTILINE) == ["ops/demo", "ops/test"]


# ----------------------------------------------------------------------------------------------------------------------
# The programs that the pages about tests, embedding and the client show are run.
#
# A first line that is a comment names the file.

PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p trioquorum.testing.pytest_plugin -p anyio"}


def programs() -> dict[str, str]:
    """File name → text."""
    pages = [ROOT / "ops/docs" / name for name in ("testing.md", "embedding.md", "client.md")]
    blocks = [
        block
        for page in pages
        for block in re.findall(r"^```python\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    ]
    first = [block.split("\n", 1)[0] for block in blocks]
    names = [line[2:] if line.startswith("# ") else f"program{i}.py" for i, line in enumerate(first)]
    return dict(zip(names, blocks, strict=True))


@pytest.mark.parametrize("name", programs())
def test_a_shown_program_runs(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(programs()[name])
    command = [sys.executable, "-W", "error", *(["-m", "pytest", "-q"] if name.startswith("test_") else []), name]
    path = os.pathsep.join((str(ROOT), str(ROOT / "transports")))
    ran = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | PLUGINS | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr


# ----------------------------------------------------------------------------------------------------------------------
# What the page about the terminal shows comes out.

TERMINAL_PAGE = (Path(__file__).parents[2] / "ops/docs/terminal.md").read_text()


def typed(line, hosts):
    """What a command line prints; each part of a pipe that is not ours is the shell's."""
    sent = b""
    errors = ""
    for part in line.split(" | "):
        words = shlex.split(part)
        if words[0] == "trioquorum":
            done = CliRunner().invoke(cli.app, words[1:], input=sent, env={"ZOOKEEPER_HOSTS": hosts})
            sent, errors = done.stdout_bytes, errors + done.stderr
        else:
            sent = subprocess.run(["sh", "-c", part], input=sent, capture_output=True, check=True).stdout
    return errors + sent.decode()


def test_the_session_is_as_shown():
    (shown,) = re.findall(r"^```console\n(.*?)^```", TERMINAL_PAGE, re.DOTALL | re.MULTILINE)
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", shown, re.MULTILINE)
    assert len(steps) > 8
    with ZooKeeper() as zookeeper:
        for line, output in steps:
            found = typed(line, zookeeper.hosts)
            assert found.rstrip("\n") == output.rstrip("\n"), line


def test_every_exit_code_is_listed():
    listed = [int(code) for code in re.findall(r"(\d) [a-z]", TERMINAL_PAGE[TERMINAL_PAGE.index("## Exit codes") :])]
    assert listed == [0, 1, 2, *sorted(ClientExit)[1:]]


# ----------------------------------------------------------------------------------------------------------------------
# What the page about the past shows comes out, on a server that runs.

HISTORY_PAGE = (Path(__file__).parents[2] / "ops/docs/history.md").read_text()
VARYING = (
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}", "TIME"),
    (r"session 0x[0-9a-f]+ from 127\.0\.0\.1:\d+", "SESSION"),
    (r"--ensemble 127\.0\.0\.1:\d+", "ENSEMBLE"),
)


def steady(text: str) -> str:
    for pattern, name in VARYING:
        text = re.sub(pattern, name, text)
    return text.strip()


def test_the_past_is_as_shown(tmp_path: Path) -> None:
    (shown,) = re.findall(r"^```console\n(.*?)^```", HISTORY_PAGE, re.DOTALL | re.MULTILINE)
    steps = re.findall(r"^\$ trioquorum (.*)\n((?:[^$].*\n)*)", shown, re.MULTILINE)
    assert len(steps) == 9
    port, admin = free_ports(2)
    url = f"http://127.0.0.1:{admin}"
    serve = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", tmp_path, "--port", str(port), "--admin", url]
    with subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until("it serves", lambda: mode(port) == "standalone")
            for line, output in steps:
                words = shlex.split(line)
                done = CliRunner().invoke(cli.app, words, env={"TRIOQUORUM_ENSEMBLE": f"127.0.0.1:{port}"})
                assert steady(done.output) == steady(output), line
        finally:
            server.terminate()
