"""A file that the user cannot examine is reported as such, and is never taken for a missing one."""

import errno
import os
import re
import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from typer.testing import CliRunner

import trioquorum
from trioquorum.cli import app
from trioquorum.client.blocking import Client
from trioquorum.system.platforms import paths
from trioquorum.tools.monitor.discovery import read_ensemble_file
from trioquorum.tools.takeover.checks import read_file

pytestmark = [pytest.mark.realtime, pytest.mark.skipif(sys.platform == "win32", reason="not applicable: POSIX modes")]

ORDINARY_USER = 65534
ZOO_CFG = "initLimit=5\nsyncLimit=5\nserver.1=127.0.0.1:1:2;3\nserver.2=127.0.0.1:4:5;6\nadmin.enableServer=false\n"
INCLUDE = "[ -f {closed}/options ] && . {closed}/options\n"


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A server's data directory and a backup of it."""
    top = tmp_path_factory.mktemp("template")
    with trioquorum.Server(top / "data", "127.0.0.1:0") as server, Client(server.hosts) as client:
        client.create("/kept")
    (top / "data/myid").write_text("1\n")
    assert run("backup", top / "backup", "--data-dir", top / "data").exit_code == 0
    return top


@pytest.fixture
def site(template, monkeypatch):
    """A working directory that the ordinary user owns, whose subdirectory ``closed`` has a copy of everything."""
    with tempfile.TemporaryDirectory() as name:  # Only its owner may enter pytest's own directory.
        top = Path(name)
        for each in (top, top / "closed"):
            shutil.copytree(template, each, dirs_exist_ok=True)
            (each / "options").write_text('SERVER_JVMFLAGS="-Dzookeeper.skipACL=no"\n')
        (top / "zoo.cfg").write_text(f"dataDir={top}/data\n{ZOO_CFG}")
        (top / "other.cfg").write_text(f"dataDir={top}/closed/data\n{ZOO_CFG}")
        monkeypatch.chdir(top)
        yield top
        monkeypatch.undo()


@contextmanager
def as_ordinary_user(site):
    """Take away the access to ``closed``. Root ignores modes, so it also changes its effective user."""
    is_root = os.geteuid() == 0
    if is_root:
        for each in (site, *site.rglob("*")):
            if each != site / "closed":
                os.lchown(each, ORDINARY_USER, -1)
    (site / "closed").chmod(0)
    try:
        if is_root:
            os.seteuid(ORDINARY_USER)
        yield
    finally:
        if is_root:
            os.seteuid(0)
        (site / "closed").chmod(0o700)


def run(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def run_denied(site, line):
    """Run a command without access to ``closed``. A first run imports its modules, which the user may not read."""
    with tempfile.TemporaryDirectory() as name:
        shutil.copytree(site, name, dirs_exist_ok=True, symlinks=True)
        os.chdir(name)
        run(*line.split())
        os.chdir(site)
    with as_ordinary_user(site):
        return run(*line.split())


def assert_denied(done):
    assert done.exit_code != 0, done.output
    assert "Permission denied" in done.output, done.output
    assert not re.search("missing|no such|not exist|empty|not found|unexpected", done.output), done.output


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "check other.cfg",
        "check other.cfg --id 1 --set datadir.autocreate=false",
        "recover data closed/data --dry-run",
        "recover data --log-dir closed/data --dry-run",
        "backup new --data-dir closed/data",
        "backup new --data-dir data --log-dir closed/data",
        "backup closed/new --data-dir data",
        "restore closed/backup new",
        "restore backup closed/new --dry-run",
        "import closed/data --dry-run",
        "import closed/data --overwrite",
        "diff ./closed/backup ./backup",
        "import data --to closed/new",
        "log verify closed/data",
        "log dump closed/data",
        "log dump closed/data --log-dir data",
        "snapshot verify closed/data",
        "purge closed/data",
        "history / --data-dir closed/data",
    ],
)
def test_command_reports_an_unreachable_path(site, line):
    assert_denied(run_denied(site, line))


@pytest.mark.slow
def test_restore_does_not_ignore_the_epoch_of_unreadable_old_data(site):
    (site / "new").mkdir()
    (site / "new/version-2.old").symlink_to("../closed/data/version-2")
    assert_denied(run_denied(site, "restore backup new"))


@pytest.mark.parametrize("script", ["java.env", "zookeeper-env.sh", "environment"])
@pytest.mark.parametrize("is_link", [False, True])
def test_unreachable_options_stop_the_server_but_not_its_clients(site, script, is_link):
    if is_link:
        (site / script).symlink_to(site / "closed/options")
    else:
        (site / script).write_text(INCLUDE.format(closed=site / "closed"))
    assert_denied(run_denied(site, "check zoo.cfg"))
    with as_ordinary_user(site):
        assert len(read_ensemble_file(site / "zoo.cfg").peers) == 2


def test_takeover_says_that_it_could_not_check_the_data(site):
    trio.run(read_file, site / "other.cfg")  # It imports the modules that the user may not read.
    with as_ordinary_user(site):
        found = trio.run(read_file, site / "other.cfg")
    assert any("Permission denied, so this server's data" in line for line in found.warnings)


@pytest.mark.parametrize("test", [paths.exists, paths.is_dir, paths.is_file, paths.list_entries])
def test_only_absence_is_false(tmp_path, test):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert not any(test(tmp_path / name) for name in ("none", "none/below", "file/below", "a\0b"))
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        test(tmp_path / "loop")
