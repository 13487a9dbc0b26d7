"""The server process: its limit on open files, and how its termination is reported."""

import errno
import os
import pty
import resource
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.kit.launcher import WITHIN_S
from trioquorum.errors import ConfigError, CorruptLog, DiskFailed, LinkClosed, StorageError
from trioquorum.invariants import InvariantViolation
from trioquorum.server.process.lifecycle import Exit, explain

# ----------------------------------------------------------------------------------------------------------------------
# What ends a server becomes an exit code and one line that says what to do.


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (ConfigError("peers.toml: peer[0].id is missing; add it"), 2, "peers.toml: peer[0].id is missing; add it"),
        (StorageError("data is locked by process 7"), 3, "data is locked by process 7"),
        (CorruptLog("log.1: bad checksum"), 10, "log.1: bad checksum"),
        (DiskFailed("log.1: no space left"), 10, "log.1: no space left"),
        (OSError(errno.ENOSPC, "No space left"), 3, "No space left; free some space or choose a different location"),
        (
            OSError(errno.EADDRINUSE, "Address already in use", "tcp://127.0.0.1:2181"),
            14,
            "port 2181 of 127.0.0.1 is already in use; stop what listens there or choose another",
        ),
        (
            OSError(errno.EACCES, "Permission denied", "tcp://127.0.0.1:80"),
            14,
            "port 80 of 127.0.0.1 requires privileges; choose one above 1023",
        ),
        (
            OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address", "tcp://10.9.9.9:2181"),
            14,
            "10.9.9.9 is not an address of this machine; correct tcp://10.9.9.9:2181 in the configuration",
        ),
        (
            OSError(-2, "Name or service not known", "tcp://nowhere:2181"),
            14,
            "cannot listen on tcp://nowhere:2181: Name or service not known; choose another address",
        ),
        (
            OSError(errno.EINVAL, "wss:// needs a certificate", "wss://here:2888"),
            14,
            "cannot listen on wss://here:2888: wss:// needs a certificate, or pass --link-certificate",
        ),
        (
            OSError(errno.EADDRINUSE, "Address already in use"),
            14,
            "a port is already in use: [Errno 98] Address already in use; stop what listens there or choose another",
        ),
        (
            PermissionError(errno.EACCES, "Permission denied", "/data/version-2"),
            3,
            "/data/version-2: Permission denied; fix that or choose a different location",
        ),
        (NotADirectoryError(errno.ENOTDIR, "Not a directory", b"/data"), 3, "/data: Not a directory; fix that"),
        (InvariantViolation("the log only grows: txn=1"), 1, "a safety rule broke, so this server stopped: the log"),
        (LinkClosed("gone"), 1, "stopped by an unexpected LinkClosed: gone"),
        (ValueError("two\nlines"), 1, "stopped by an unexpected ValueError: two lines"),
        (OSError(errno.EPIPE, "Broken pipe"), 1, "stopped by an unexpected BrokenPipeError: [Errno 32] Broken pipe"),
        (KeyError(), 1, "stopped by an unexpected KeyError: KeyError"),
    ],
)
def test_error_maps_to_exit_code_and_one_line_message(error: BaseException, code: int, line: str) -> None:
    found_code, found_line = explain(error)
    assert found_code == code
    assert found_line.startswith(line)
    assert "\n" not in found_line


def test_most_severe_error_in_group_is_reported() -> None:
    disk = DiskFailed("log.1: write failed")
    broken = InvariantViolation("rule: a=1")
    inner = BaseExceptionGroup("inner", [LinkClosed("gone"), KeyboardInterrupt()])
    assert explain(ExceptionGroup("g", [ValueError("x"), disk]))[0] is Exit.STORAGE
    assert explain(BaseExceptionGroup("g", [inner, disk]))[0] is Exit.STORAGE
    assert explain(ExceptionGroup("g", [disk, broken]))[1].startswith("a safety rule broke")
    assert "LinkClosed" in explain(inner)[1]


# SIGHUP ends a server with its terminal, in order, and no service.


SERVE = [sys.executable, "-m", "trioquorum", "serve", "--port", "0"]


def wait_ready(log: Path) -> None:
    deadline = time.monotonic() + 40
    while "ready" not in log.read_text():
        assert time.monotonic() < deadline, f"too slow: {log.read_text()}"
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.realtime
def test_sighup_is_ignored_without_terminal(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with (
        log.open("w") as out,
        subprocess.Popen([*SERVE, "--data-dir", str(tmp_path)], stderr=out, start_new_session=True) as server,
    ):
        wait_ready(log)
        server.send_signal(signal.SIGHUP)
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(0.5)
        server.send_signal(signal.SIGTERM)
        assert server.wait(WITHIN_S) == 0


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.skipif(shutil.which("setsid") is None, reason="setsid gives a process a terminal")
def test_terminal_hangup_stops_server_cleanly(tmp_path: Path) -> None:
    log = tmp_path / "log"
    ours, theirs = pty.openpty()
    # These tests may themselves run without regard to hang-ups, as behind nohup.
    command = ["env", "--default-signal=HUP", "setsid", "--ctty", *SERVE, "--data-dir", str(tmp_path)]
    with log.open("w") as out, subprocess.Popen(command, stdin=theirs, stderr=out) as server:
        os.close(theirs)
        wait_ready(log)
        os.close(ours)
        try:
            assert server.wait(WITHIN_S) == 0
        finally:
            server.kill()


# ----------------------------------------------------------------------------------------------------------------------
# A server opens as many files as the system lets it, whatever it was started with.

SHOW = """
import resource
from trioquorum.system.platforms.processes import raise_open_file_limit
raise_open_file_limit()
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""


@pytest.mark.slow
@pytest.mark.realtime
def test_open_file_limit_is_raised() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    command = ["prlimit", f"--nofile=256:{hard}", sys.executable, "-c", SHOW]
    found = subprocess.run(command, capture_output=True, text=True, check=True)
    assert found.stdout.split() == [str(hard), str(hard)]
