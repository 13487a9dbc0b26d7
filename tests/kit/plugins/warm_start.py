"""``--warm-start``: fork ``python -m trioquorum serve`` from a process that has already imported the server.

Imports take most of the CPU time of a short-lived server. The forked server is still a real child process, with its
own signals and exit code. Three things differ: it shares memory pages and its hash seed with other servers, it starts
faster, and ``/proc`` shows the fork server's command line. A test that depends on one of them belongs in ``COLD``.

A server also starts cold if it needs something that a fork server cannot give it, such as another network namespace or
another version of the code. ``ops/nightly`` and CI's retries start every server cold.
"""

import ctypes
import inspect
import itertools
import json
import os
import re
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.kit.launcher import REPOSITORY, checkout_variables

COLD = (
    # These test the start itself, so they also find an import that works only in a certain order.
    "tests/cli/test_serve.py",
    "tests/project/deployment/",
    "tests/server/process/",
    # These measure the memory of a server.
    "tests/ageing/",
    "tests/compatibility/interop/test_fifty_megabytes.py",
    "tests/compatibility/interop/test_memory_limit.py",
    "tests/server/peer/upkeep/test_memory_monitor.py",
    "tests/project/bench/",
    "tests/robustness/",
)
"""The paths whose tests start their servers cold."""

FORK_SERVERS = 3
"""Requests go to the fork servers in turn, so that the peers of an ensemble have different hash seeds."""

_PROGRAMS = [[sys.executable, "-m", module] for module in ("trioquorum", "tests.kit.crashing")]
_READ_AT_START = ("PYTHON", "LD_", "LANG", "LC_", "TZ", "MALLOC_", "GLIBC_", "OPENSSL_")
_UNSUPPORTED = ("executable", "preexec_fn", "pass_fds", "shell", "start_new_session")
_STREAMS = ("p2cread", "c2pwrite", "errwrite")
_PIPE_ENDS = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
_THREAD = Path("/proc/thread-self")
_PR_SET_CHILD_SUBREAPER = 36
_execute_child = subprocess.Popen._execute_child


def pytest_addoption(parser):
    parser.addoption("--warm-start", action="store_true", help="fork trioquorum's servers after their imports")


def pytest_configure(config):
    if config.getoption("--warm-start") and sys.platform == "linux":
        starter = WarmStarter()
        config.pluginmanager.register(starter)
        config.add_cleanup(starter.close)


def _select_startup_variables(environment):
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


def _read_isolation():
    """Return the namespaces and the cgroup of the calling thread. A fork server must not keep those of a test alive."""
    return [(_THREAD / "ns" / kind).readlink() for kind in ("net", "mnt", "uts")], (_THREAD / "cgroup").read_text()


def _read_inherited_state():
    """Return the limits and masks that a child would inherit. Each such state gets its own fork servers."""
    status = re.findall(r"(?m)^(?:Umask|Uid|Gid|SigBlk|SigIgn|Cpus_allowed):.*", (_THREAD / "status").read_text())
    return *status, (_THREAD / "limits").read_text()


class WarmStarter:
    """Makes ``subprocess.Popen`` start servers through the fork servers, until it is closed."""

    def __init__(self):
        self._environment = dict(os.environ)
        self._variables = [_select_startup_variables(self._environment | it) for it in ({}, checkout_variables())]
        self._isolation = _read_isolation()
        self._fork_servers = {}
        self._turns = itertools.cycle(range(FORK_SERVERS))
        self._lock = threading.Lock()
        self.is_cold = False

        def execute_child(process, *arguments):
            self._execute(process, *arguments)

        self._patch = pytest.MonkeyPatch()
        self._patch.setattr(subprocess.Popen, "_execute_child", execute_child)

    def close(self):
        self._patch.undo()
        for process, channel in self._fork_servers.values():
            channel.shutdown(socket.SHUT_RDWR)  # A test's forked child may hold a copy of the socket.
            channel.close()
            process.wait()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        self.is_cold = item.nodeid.startswith(COLD)

    def _execute(self, process, *arguments):
        given = inspect.signature(_execute_child).bind(process, *arguments).arguments
        words = [str(word) for word in given["args"]] if isinstance(given["args"], list | tuple) else []
        if self.is_cold or words[:3] not in _PROGRAMS or "serve" not in words[3:5]:
            _execute_child(process, *arguments)
            return
        variables = os.environ if given["env"] is None else given["env"]
        environment = {name: os.fspath(value) for name, value in variables.items()}
        directory = Path(given["cwd"] or ".").resolve()
        streams = [number if given[name] < 0 else given[name] for number, name in enumerate(_STREAMS)]
        if not self._can_fork(given, environment, directory, streams):
            _execute_child(process, *arguments)
            return
        process.pid = self._fork(json.dumps([words, environment, str(directory)]).encode(), streams)
        process._child_created = True
        process._close_pipe_fds(*(given[name] for name in _PIPE_ENDS))

    def _can_fork(self, given, environment, directory, streams):
        """Return whether a forked server would have the same code and state as a newly started one."""
        has_other_version = directory != REPOSITORY and (directory / "trioquorum").exists()
        return (
            not any(given[name] for name in _UNSUPPORTED)
            and [given[name] for name in ("uid", "gid", "gids", "umask", "process_group")] == [None, None, None, -1, -1]
            and not any(map(os.isatty, streams))
            and not has_other_version
            and _select_startup_variables(environment) in self._variables
            and _read_isolation() == self._isolation
        )

    def _fork(self, request, streams):
        with self._lock:
            if (key := (next(self._turns), _read_inherited_state())) not in self._fork_servers:
                self._fork_servers[key] = self._start_fork_server()
            _, channel = self._fork_servers[key]
            prctl = ctypes.CDLL(None).prctl
            prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(channel, [request], streams)
                return int(channel.recv(32))
            except BaseException:
                # A late reply would be mistaken for that of the next request, so replace this fork server.
                process, _ = self._fork_servers.pop(key)
                channel.close()
                process.kill()
                process.wait()
                raise
            finally:
                prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def _start_fork_server(self):
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-m", "tests.kit.fork_server", str(theirs.fileno())]
            # Python decides at its start whether a standard stream is seekable or a terminal. A pipe is neither.
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            options = {"pass_fds": [theirs.fileno()], "env": self._environment, "cwd": REPOSITORY}
            process = subprocess.Popen(command, **options, **pipes)
        for pipe in (process.stdin, process.stdout, process.stderr):
            pipe.close()
        return process, ours
