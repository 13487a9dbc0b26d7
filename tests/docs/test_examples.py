"""The commands and programs that the pages show are run, and give what is shown."""

import os
import re
import select
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.kit.processes import free_ports, mode, wait_until
from tests.kit.samples import a_few
from trioquorum import cli
from trioquorum.cli.znodes import ClientExit
from trioquorum.testing import ZooKeeper

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# The README's first screen works as printed, in a new checkout and a new virtual environment. Only ports are replaced.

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


def clean_environment() -> dict[str, str]:
    """The environment of somebody who has installed nothing: no virtual environment is active."""
    active = Path(sys.executable).parent
    path = [folder for folder in os.environ["PATH"].split(os.pathsep) if Path(folder) != active]
    kept = {name: value for name, value in os.environ.items() if name not in ("VIRTUAL_ENV", "PYTHONPATH")}
    return {**kept, "PATH": os.pathsep.join(path), "TRIOQUORUM_COMPILE": ""}


@contextmanager
def running(command: str, checkout: Path) -> Iterator[subprocess.Popen[str]]:
    """Run a command in the new environment, and stop it with Ctrl-C."""
    words = [*SHELL, f"{ACTIVATE}exec {command}"]
    with subprocess.Popen(words, cwd=checkout, env=clean_environment(), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=60)


@pytest.mark.long
def test_first_screen_works_as_printed(checkout: Path) -> None:
    (_, start), (_, tests), (_, run_tests), (_, service) = first_screen()
    install, ensemble = start.splitlines()
    (checkout / "test_config.py").write_text(tests)
    script = f"{sys.executable} -m venv .venv; {ACTIVATE}{install}; mkdir user; mv test_config.py user; cd user"
    # An empty pytest.ini keeps pytest from reading the checkout's configuration.
    script += f"; touch pytest.ini; {run_tests}"
    subprocess.run([*SHELL, script], cwd=checkout, env=clean_environment(), check=True)

    with running(f"{ensemble} --base-port 0", checkout) as process:
        assert any("http://" in line for line in process.stdout)
    assert process.returncode == 0

    members = [f"127.0.0.1:{port}" for port in free_ports(3)]
    (checkout / "service.py").write_text(re.sub(r"members = .*", f"members = {members}", service))
    with ExitStack() as stack:
        outputs = [stack.enter_context(running(f"python service.py {me}", checkout)).stdout for me in members]
        (leader,), _, _ = select.select(outputs, [], [], 120)
        assert leader.readline().startswith(f"{members[outputs.index(leader)]} leads with fencing token")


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


@pytest.mark.parametrize("name", a_few(programs(), list(programs())[::4]))
def test_documented_program_runs(name: str, tmp_path: Path) -> None:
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


def test_terminal_transcript_matches_output():
    (shown,) = re.findall(r"^```console\n(.*?)^```", TERMINAL_PAGE, re.DOTALL | re.MULTILINE)
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", shown, re.MULTILINE)
    assert len(steps) > 8
    with ZooKeeper() as zookeeper:
        for line, output in steps:
            found = typed(line, zookeeper.hosts)
            assert found.rstrip("\n") == output.rstrip("\n"), line


def test_every_exit_code_is_documented():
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


@pytest.mark.long
def test_history_transcript_matches_output(tmp_path: Path) -> None:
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
