"""A command run as root leaves no root-owned files in another user's data directory."""

import os
from pathlib import Path

import pytest

from trioquorum.server.process.file_ownership import preserve_ownership, root_warnings

NOBODY = 65534

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a data directory that another user owns, with one file owned by root."""
    made = tmp_path / "data"
    (made / "version-2").mkdir(parents=True)
    for path in (made, made / "version-2"):
        os.chown(path, NOBODY, NOBODY)
    (made / "roots").touch()
    return made


def owners(folder: Path) -> dict[str, int]:
    return {str(path.relative_to(folder)): path.lstat().st_uid for path in folder.rglob("*")}


def test_new_files_inherit_directory_owner(folder: Path) -> None:
    def fill() -> None:
        (folder / "version-2/log.1").touch()
        (folder / "not/there").mkdir(parents=True)
        (folder / "not/there/file").touch()
        (folder / "link").symlink_to("/etc/passwd")
        raise OSError("full")

    with pytest.raises(OSError, match="full"), preserve_ownership(folder, None, folder / "not/there"):
        fill()
    made = ("version-2", "version-2/log.1", "not", "not/there", "not/there/file", "link")
    assert owners(folder) == {"roots": 0, **dict.fromkeys(made, NOBODY)}
    assert Path("/etc/passwd").stat().st_uid == 0


def test_running_as_root_in_foreign_directory_warns(folder: Path, tmp_path: Path) -> None:
    assert f"{folder} belongs to user {NOBODY}" in root_warnings(folder)[0]
    assert root_warnings(tmp_path) == []
