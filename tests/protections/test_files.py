"""The commands create private files under any umask, and keep the permissions of existing directories."""

import os
import stat

import pytest
from typer.testing import CliRunner

import trioquorum
from trioquorum.cli.commands import app
from trioquorum.client.blocking import Client
from trioquorum.server.storage.set_aside import set_aside

pytestmark = pytest.mark.realtime


def run(*words):
    result = CliRunner().invoke(app, [str(each) for each in words])
    assert result.exit_code == 0, result.output


def modes(top):
    return {str(each.relative_to(top)): stat.S_IMODE(each.stat().st_mode) for each in top.rglob("*")}


@pytest.fixture
def top(tmp_path, monkeypatch):
    """The working directory, with a server's data, its backup and an export. Nothing can change the umask 0."""
    monkeypatch.chdir(tmp_path)
    set_umask = os.umask
    before = set_umask(0)
    monkeypatch.setattr(os, "umask", lambda _: 0)
    try:
        with trioquorum.Server("new/parent/data", "127.0.0.1:0") as server, Client(server.hosts) as client:
            client.create("/password", b"secret")
            run("export", "/", "export.json", "--ensemble", server.hosts)
        run("backup", "backups/first", "--data-dir", "new/parent/data")
        yield tmp_path
    finally:
        set_umask(before)


def resync(data_dir):
    set_aside(data_dir / "version-2", data_dir / "version-2")


WRITERS = {
    "backup": lambda _: run("backup", "target", "--data-dir", "new/parent/data"),
    "backup --keep": lambda _: run("backup", "target", "--keep", 2, "--data-dir", "new/parent/data"),
    "restore": lambda _: run("restore", "backups/first", "target"),
    "import": lambda _: run("import", "new/parent/data", "--to", "target"),
    "recover": lambda top: (run("restore", "backups/first", "target"), run("recover", "target", "--go")),
    "resync": lambda top: (run("restore", "backups/first", "target"), resync(top / "target")),
    "Server": lambda _: trioquorum.Server("target", "127.0.0.1:0").start().stop(),
}


@pytest.mark.slow
@pytest.mark.parametrize("writer", WRITERS)
def test_new_files_and_directories_are_private(top, writer):
    WRITERS[writer](top)
    found = modes(top)
    assert any(name.startswith("target/") for name in found)
    assert {name: oct(mode) for name, mode in found.items() if mode & 0o077} == {}


@pytest.mark.slow
@pytest.mark.parametrize("writer", WRITERS)
def test_existing_directories_keep_their_permissions(top, writer):
    existing = ["target"] if writer.startswith("backup") else ["target", "target/version-2"]
    for name in existing:
        (top / name).mkdir(0o750)
    WRITERS[writer](top)
    found = modes(top)
    assert [found[name] for name in existing] == [0o750] * len(existing)
    assert [name for name, mode in found.items() if mode & 0o077 and (top / name).is_file()] == []
