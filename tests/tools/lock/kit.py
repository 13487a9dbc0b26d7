"""Runs ``trioquorum lock`` as a process of its own, which it needs because it reaps all children."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.kit.launcher import MODULE, WITHIN_S, wait_until
from tests.kit.lock_workers import find_watchdog
from trioquorum.client.blocking import Lock

PATH = "/locks/job"
PROGRAM = [sys.executable, *MODULE, "lock"]
LEFTOVERS = "trioquorum: processes that outlived the command were ended, so their work may be incomplete\n"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changing the user needs root")


class Wrappers(ExitStack):
    """Starts wrappers for the lock ``PATH``, and kills those that are left at the end of its block."""

    def __init__(self, hosts, client=None):
        super().__init__()
        self.hosts, self.client = hosts, client

    def command_line(self, *words, hosts=None, path=PATH):
        return [*PROGRAM, path, "-E", hosts or self.hosts, "--wait", "60", *map(str, words)]

    def start(self, *words, hosts=None, path=PATH, prefix=(), **options):
        """Start a wrapper in a new session, with pipes as its standard streams. The words ``prefix`` precede it."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [*prefix, *self.command_line(*words, hosts=hosts, path=path)]
        process = self.enter_context(subprocess.Popen(command, text=True, start_new_session=True, **pipes, **options))
        self.callback(process.kill)
        return process

    def run(self, *words, **options):
        """Run a wrapper to its end, and return its exit code, output and error output."""
        return finish(self.start(*words, **options))

    def wait_for_contenders(self, count):
        wait_until(f"{count} contenders", lambda: len(self.contenders()) == count)

    def contenders(self):
        return Lock(self.client, PATH).contenders()


def finish(process, text=None):
    """Send ``text`` to a wrapper, wait for its end, and return its exit code, output and error output."""
    output, errors = process.communicate(text, timeout=WITHIN_S)
    return process.returncode, output, errors


def signal_watchdog(wrapper, number):
    os.kill(find_watchdog(wrapper.pid), number)


def pause(process):
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED)


def read_state(pid):
    """Return the letter for a process's state, which is "X" if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except FileNotFoundError, ProcessLookupError:
        return "X"


def is_running(pid):
    """Return whether a process exists and is not a zombie."""
    return read_state(pid) not in "XZ"
