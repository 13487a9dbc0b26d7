"""Follows a page of the manual as its reader would: saves the programs, types the commands, and compares the output."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from tests.kit.launcher import wait_until
from tests.project.docs.pages import file_name, steps

WITHIN_S = 90


def assert_shown(output, shown):
    """Compare real output with a page's, in which ``...`` stands for any text.

    Fencing tokens and the widths of columns may differ.
    """
    output, shown = (re.sub(r"token \d+", "token N", re.sub(r"(?<=\S) +", " ", it.strip())) for it in (output, shown))
    parts = [re.escape(part.strip()) for part in shown.split("...")]
    found = re.fullmatch(".*".join(parts), output, re.DOTALL)
    assert found, f"the page shows:\n{shown}\nthe output is:\n{output}"


def read_lines(process, shown):
    """Return as many lines of a running program's output as ``shown`` has."""
    return "".join(process.stdout.readline() for _ in shown.splitlines())


def expect(process, shown):
    """Compare the next lines of a running program's output with ``shown``, and return them."""
    output = read_lines(process, shown)
    assert_shown(output, shown)
    return output


def fetch(port, path, method="GET"):
    """Return the JSON response of a local web service, or None if the request fails."""
    request = Request(f"http://127.0.0.1:{port}{path}", method=method)
    with suppress(OSError):
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
                return json.load(response)
        except HTTPError as refusal:
            refusal.close()
    return None


class User:
    """A user's terminals: one working directory, and one environment for all commands."""

    def __init__(self, directory, *first_on_path):
        self.directory = directory
        path = [each for each in os.environ["PATH"].split(os.pathsep) if Path(each) != Path(sys.executable).parent]
        self.env = {name: value for name, value in os.environ.items() if name not in ("VIRTUAL_ENV", "PYTHONPATH")}
        self.env |= {"PATH": os.pathsep.join([*map(str, first_on_path), *path]), "TRIOQUORUM_COMPILE": ""}
        self.env["PYTHONUNBUFFERED"] = "1"  # Programs print to a pipe as promptly as to a terminal.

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
        """Run a command in another terminal. If it is still running after the block, Ctrl-C must stop it cleanly."""
        words = ["bash", "-c", f"exec {command}"]
        with subprocess.Popen(words, cwd=self.directory, env=self.env, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                was_running = process.poll() is None
                process.send_signal(signal.SIGINT)
                process.communicate(timeout=60)
        assert not was_running or process.returncode == 0, f"Ctrl-C ended {command} with code {process.returncode}"

    def save(self, program):
        (self.directory / file_name(program)).write_text(program, "utf-8")
        return file_name(program)

    def replay(self, transcript):
        """Run each command to its end, and compare its output."""
        for line, shown in steps(transcript):
            if exported := re.fullmatch(r"export (\w+)=(\S+)", line):
                self.env[exported[1]] = exported[2]
                continue
            assert_shown(self.run(line), shown)


class IsolatedUser(User):
    """A user whose commands run in a network of their own, where every port is free."""

    def __init__(self, directory, network, *first_on_path):
        super().__init__(directory, *first_on_path)
        self._enter = f"nsenter --target={network.pid} --net"

    def run(self, script):
        return super().run(f"{self._enter} bash -e -c {shlex.quote(script)}")

    def start(self, command):
        return super().start(f"{self._enter} {command}")

    def wait_logged(self, name, text):
        file = self.directory / name
        wait_until(f"{name} has {text}", lambda: file.exists() and text in file.read_text(), WITHIN_S)
        return file.read_text()
