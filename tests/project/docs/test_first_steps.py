"""Follows the README and the tutorial as a new user would, in a new virtual environment. Only ports are replaced."""

import os
import re
import select
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.kit.processes import free_ports
from tests.project.docs.pages import ROOT, all_blocks, blocks, file_name, normalize, steps

pytestmark = [pytest.mark.realtime, pytest.mark.long, pytest.mark.timeout(300)]

README = "README.md"
TUTORIAL = "ops/docs/tutorial.md"
TUTORIAL_HOSTS = "127.0.0.1:2181,127.0.0.1:2182,127.0.0.1:2183"
ZXID = r"0x[0-9a-f]+"


class User:
    """A user's terminals: one working directory, and one environment for all commands."""

    def __init__(self, directory, *first_on_path):
        self.directory = directory
        self.zxids = {}
        """Maps the zxids in the page's transcripts to those that the commands really printed."""
        path = [each for each in os.environ["PATH"].split(os.pathsep) if Path(each) != Path(sys.executable).parent]
        self.env = {name: value for name, value in os.environ.items() if name not in ("VIRTUAL_ENV", "PYTHONPATH")}
        self.env |= {"PATH": os.pathsep.join([*map(str, first_on_path), *path]), "TRIOQUORUM_COMPILE": ""}

    def run(self, script):
        done = subprocess.run(
            ["bash", "-e", "-c", script],
            cwd=self.directory,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout

    @contextmanager
    def start(self, command):
        """Run a command in another terminal, and stop it with Ctrl-C."""
        words = ["bash", "-c", f"exec {command}"]
        with subprocess.Popen(words, cwd=self.directory, env=self.env, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.send_signal(signal.SIGINT)
                process.communicate(timeout=60)

    def save(self, program):
        (self.directory / file_name(program)).write_text(program, "utf-8")
        return file_name(program)

    def replay(self, transcript):
        """Run each command and compare its output, in which ``...`` stands for any text."""
        for line, shown in steps(transcript):
            if exported := re.fullmatch(r"export (\w+)=(\S+)", line):
                self.env[exported[1]] = exported[2]
                continue
            output = normalize(self.run(re.sub(ZXID, lambda zxid: self.zxids[zxid[0]], line)))
            parts = [re.sub(ZXID, f"({ZXID})", re.escape(part.strip())) for part in normalize(shown).split("...")]
            found = re.fullmatch(".*".join(parts), output, re.DOTALL)
            assert found, f"$ {line}\n{output}"
            self.zxids |= zip(re.findall(ZXID, normalize(shown)), found.groups(), strict=True)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """Run the tutorial's installation in a copy of the tracked files, and return the environment's ``bin``."""
    checkout, commands = tmp_path_factory.mktemp("checkout"), tmp_path_factory.mktemp("bin")
    copy = 'git ls-files -z | tar --create --null --files-from=- --ignore-failed-read | tar --extract --directory "$0"'
    subprocess.run(["sh", "-c", copy, checkout], cwd=ROOT, check=True)
    (commands / "python3").symlink_to(Path(sys.executable).resolve())
    User(checkout, commands).run(blocks(TUTORIAL, "sh")[0])
    return checkout / ".venv/bin"


def test_readme(installed, tmp_path):
    user = User(tmp_path, installed)
    start, tests, run_tests, service = (text for _, text in all_blocks(README))
    install, ensemble = start.splitlines()
    assert install in blocks(TUTORIAL, "sh")[0].splitlines()

    with user.start(f"{ensemble} --base-port 0") as process:
        assert any("http://" in line for line in process.stdout)
    assert process.returncode == 0

    assert user.save(tests) == "test_config.py"
    assert "2 passed" in user.run(run_tests)

    members = [f"127.0.0.1:{port}" for port in free_ports(3)]
    user.save(re.sub(r"members = .*", f"members = {members}", service))
    with ExitStack() as stack:
        outputs = [stack.enter_context(user.start(f"python service.py {me}")).stdout for me in members]
        (leader,), _, _ = select.select(outputs, [], [], 120)
        assert leader.readline().startswith(f"{members[outputs.index(leader)]} leads with fencing token")


def next_token(worker):
    return next(int(line.split()[-1]) for line in worker.stdout if line.startswith("leading"))


def kill_peer(ensemble, peer):
    """Send SIGKILL to one child process of ``trioquorum ensemble``, as the web page's button does."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_child = f"PPid:\t{ensemble.pid}\n" in (process / "status").read_text()
            if is_child and re.search(rf"--id.{peer}\x00", (process / "cmdline").read_text()):
                return os.kill(int(process.name), signal.SIGKILL)
    raise LookupError(f"peer {peer} is not running")


def test_tutorial(installed, tmp_path):
    user = User(tmp_path, installed)
    _, start, store, sell, sell_twice, worker, run_worker, status, mistake, undo, test, run_test = (
        text for _, text in all_blocks(TUTORIAL)
    )
    with ExitStack() as stack:
        ensemble = stack.enter_context(user.start(f"{start.strip()} --base-port 0"))
        hosts = next(line for line in ensemble.stdout if "Clients connect to" in line).split()[-1]
        user.replay(store)

        assert user.save(sell.replace(TUTORIAL_HOSTS, hosts)) == "sell.py"
        user.replay(sell_twice)

        assert user.save(worker.replace(TUTORIAL_HOSTS, hosts)) == "worker.py"
        with user.start(run_worker) as first:
            first_token = next_token(first)
            second = stack.enter_context(user.start(run_worker))
            assert second.stdout.readline() == "standing by\n"
        assert first.returncode == 0
        token = next_token(second)
        assert token > first_token

        (leader,) = re.findall(r"^(\d) .* leader ", user.run(status), re.MULTILINE)
        kill_peer(ensemble, leader)
        assert next_token(second) == token

        user.replay(mistake)
        user.replay(undo)
    assert second.returncode == 0
    assert (tmp_path / "data/peers.toml").exists()

    assert user.save(test) == "test_lock.py"
    user.replay(run_test)
