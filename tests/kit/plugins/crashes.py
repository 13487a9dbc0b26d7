"""Fails a test if one of its server processes crashes, even if the test no longer needs that server.

The plugin watches ``subprocess.Popen``, so it covers ``trioquorum serve`` and ``trioquorum ensemble`` however a test
starts them. A process is judged after the test during which it ended. A test that provokes a crash needs the mark
``server_crashes``. Servers inside the test's process need no plugin, because they raise their error when they close.
"""

import signal
import subprocess
from pathlib import Path

import pytest

from tests.kit.plugins.retry import CRASH
from trioquorum.server.process.lifecycle import Exit

_CRASH_CODES = {Exit.UNEXPECTED, -signal.SIGSEGV, -signal.SIGABRT, -signal.SIGBUS, -signal.SIGILL, -signal.SIGFPE}
_FORCED_EXIT = "; exiting "
"""Part of the messages of a server that does not finish its shutdown. Its exit code is that of a crash."""

_servers = []


class _ServerProcess:
    def __init__(self, process, words, output):
        self.process = process
        self._words = words
        self._log = Path(str(getattr(output, "name", "")))
        self._log_offset = self._log.stat().st_size if self._log.is_file() else 0

    def describe_crash(self):
        """Return how the ended process crashed, or an empty string if it did not."""
        output = self._log.read_bytes()[self._log_offset :].decode(errors="replace") if self._log.is_file() else ""
        if match := CRASH.search(output):
            return f"{self._log}: {output[match.start() :][:2000]}"
        # The exit code of a wrapper, such as a container runtime, says nothing about the server.
        is_server = "serve" in self._words and Path(self._words[0]).name.startswith(("python", "trioquorum"))
        if is_server and self.process.returncode in _CRASH_CODES and _FORCED_EXIT not in output:
            return f"exit code {self.process.returncode} of {' '.join(self._words)}\n{output[-2000:]}"
        return ""


def pytest_configure(config):
    original = subprocess.Popen.__init__

    def start_and_watch(process, args, *more, **options):
        words = [str(word) for word in args] if isinstance(args, list | tuple) else []
        server = None
        if {"serve", "ensemble"} & {*words} and "trioquorum" in " ".join(words):
            output = options.get("stdout" if options.get("stderr") == subprocess.STDOUT else "stderr")
            server = _ServerProcess(process, words, output)
        original(process, args, *more, **options)
        if server is not None:
            _servers.append(server)

    patch = pytest.MonkeyPatch()
    patch.setattr(subprocess.Popen, "__init__", start_and_watch)
    config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    try:
        return (yield)
    finally:
        ended = [server for server in _servers if server.process.poll() is not None]
        for server in ended:
            _servers.remove(server)
        crashes = [crash for server in ended if (crash := server.describe_crash())]
        if crashes and not item.get_closest_marker("server_crashes"):
            pytest.fail(f"a server crashed: {crashes[0]}", pytrace=False)
