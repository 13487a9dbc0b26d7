"""A Trio release with other private names is reported as such."""

from operator import attrgetter
from pathlib import Path

import pytest
import trio._core._run as scheduler
import trio._timeouts as timeouts
from typer.testing import CliRunner

from trioquorum.cli import app
from trioquorum.events import Established
from trioquorum.polling import backends
from trioquorum.process import readiness
from trioquorum.testing.seeded import check_trio


def test_installed_trio_supports_the_simulator():
    check_trio()


@pytest.fixture
def _seeded_scheduler():
    """Disable the suite's own seeding, so that these tests start from an unmodified Trio."""


@pytest.mark.parametrize(("module", "name"), [(scheduler, "_r"), (timeouts, "sleep_until")])
def test_simulate_reports_unsupported_trio_version(module, name, monkeypatch):
    monkeypatch.delattr(module, name)
    result = CliRunner().invoke(app, ["simulate", "--seed", "1"])
    assert result.exit_code == 2
    assert "does not support the internals of Trio" in result.output
    assert "--seed" not in result.output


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
