"""A Trio release with other private names is reported as such."""

import subprocess
import sys
from operator import attrgetter
from pathlib import Path

import pytest

from trioquorum.events import Established
from trioquorum.server.process import readiness
from trioquorum.system.polling import backends
from trioquorum.testing.seeded import check_trio


def test_installed_trio_supports_the_simulator():
    check_trio()


@pytest.fixture
def _seeded_scheduler():
    """Disable the suite's own seeding, so that these tests start from an unmodified Trio."""


@pytest.mark.slow
@pytest.mark.parametrize(("module", "name"), [("trio._core._run", "_r"), ("trio._timeouts", "sleep_until")])
def test_simulate_reports_unsupported_trio_version(module, name):
    """Runs in a subprocess, because the servers of session fixtures need these names."""
    program = f"import {module} as module; from trioquorum.cli import app; del module.{name}; app()"
    result = subprocess.run(
        [sys.executable, "-c", program, "simulate", "--seed", "1"], capture_output=True, text=True, check=False
    )
    assert result.returncode == 2
    assert "does not support the internals of Trio" in result.stderr
    assert "--seed" not in result.stdout + result.stderr


@pytest.mark.parametrize("renamed", [False, True])
async def test_server_warns_about_the_slower_poller(renamed, monkeypatch):
    lines = []
    monkeypatch.setattr(
        readiness, "log_line", lambda level, text, **_: lines.append((level, "io_manager._epoll" in text))
    )
    if renamed:
        monkeypatch.setattr(backends, "_TRIOS_EPOLL", attrgetter("no_such_name"))
    readiness.log_when_ready(1, Path())(Established(role="leader", leader=1, epoch=1, zxid=0))
    assert lines == ([("warning", True)] if renamed else [])
