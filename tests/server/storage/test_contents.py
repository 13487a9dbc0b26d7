"""A server refuses a new data directory next to other data, and says which directory was probably meant.

It also refuses a log directory that its snapshots were never used with.
"""

import os
import re
import stat
import sys
from contextlib import ExitStack

import pytest

from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import StorageError
from trioquorum.server.storage.contents import require_no_data_nearby
from trioquorum.server.storage.layout import open_layout


def create_servers(parent, count):
    for number in range(1, count + 1):
        (parent / str(number) / DATA_FOLDER).mkdir(parents=True)
        (parent / str(number) / DATA_FOLDER / "snapshot.0").touch()


def refusal(data_dir):
    """Return the message with which ``data_dir`` is refused, and check that nothing was created in it."""
    with ExitStack() as stack, pytest.raises(StorageError) as failure:
        open_layout(data_dir, data_dir, stack)
    assert not (data_dir / DATA_FOLDER).exists()
    return str(failure.value)


@pytest.mark.parametrize(
    ("count", "message"),
    [
        (1, r"data of 1 server, in .*; specify that directory,"),
        (2, r"data of 2 servers, in .*; specify one of them,"),
        (5, r"data of 5 servers, in .*5, which"),
        (6, r"data of 6 servers, in .*5, \.\.\., which"),
    ],
)
def test_directory_above_the_data_of_servers_is_refused(tmp_path, count, message):
    create_servers(tmp_path, count)
    assert re.search(message, refusal(tmp_path))


def test_directory_of_the_data_files_is_refused(tmp_path):
    create_servers(tmp_path, 1)
    assert f"specify {tmp_path / '1'} as the data directory" in refusal(tmp_path / "1" / DATA_FOLDER)


def create_files(parent, names):
    for name in names.split():
        (parent / name).parent.mkdir(parents=True, exist_ok=True)
        (parent / name).touch()


@pytest.mark.parametrize(
    ("files", "found"),
    [
        ("version-2/snapshot.0", "a server's data"),
        ("version-2/log.1", "a server's data"),
        ("version-2/snapshot.0 logs/version-2/log.1", "a server's data"),
        ("version-2/snapshot.0 .hidden/version-2/snapshot.0", "a server's data"),
        ("backup.json snapshot.5", "a backup"),
    ],
)
def test_new_directory_inside_other_data_is_refused(tmp_path, files, found):
    create_files(tmp_path, files)
    assert refusal(tmp_path / "new").startswith(f"{tmp_path} holds {found}, which")


@pytest.mark.parametrize(
    ("files", "log_dir"),
    [
        pytest.param("", "new", id="empty parent"),
        pytest.param("backup.json log.1", "new", id="files of another program"),
        pytest.param("other/version-2/snapshot.0", "new", id="data of a sibling"),
        pytest.param("version-2/snapshot.0 other/version-2/snapshot.0", "new", id="parent of other servers"),
        pytest.param("version-2/snapshot.0 new/myid", "new", id="directory with myid"),
        pytest.param("version-2/snapshot.0 new/version-2/snapshot.0", "new", id="second start"),
        pytest.param("version-2/log.1", ".", id="parent is the log directory"),
    ],
)
def test_directory_is_accepted_without_evidence_of_a_mistake(tmp_path, files, log_dir):
    create_files(tmp_path, files)
    require_no_data_nearby(tmp_path / "new", tmp_path / log_dir)


@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: Windows has no sticky bit")
def test_data_in_a_shared_directory_such_as_tmp_is_no_evidence_of_a_mistake(tmp_path):
    create_servers(tmp_path, 1)
    shared = tmp_path / "1"
    assert "holds a server's data" in refusal(shared / "new")
    shared.chmod(shared.stat().st_mode | stat.S_ISVTX)
    require_no_data_nearby(shared / "new", shared / "new")


BACKUP = "20260101T000000.000Z/backup.json 20260101T000000.000Z/snapshot.5"


@pytest.mark.parametrize("generated", ["myid", "myid zoo.cfg"])
@pytest.mark.parametrize(
    "data", ["a/version-2/snapshot.0", "a/version-2/snapshot.0 b/version-2/log.1", "backup.json snapshot.5", BACKUP]
)
def test_files_that_a_container_writes_do_not_hide_the_wrong_volume(tmp_path, data, generated):
    create_files(tmp_path, f"{data} {generated}")
    assert "would not use" in refusal(tmp_path)


def test_myid_shows_that_only_younger_data_was_moved_aside(tmp_path):
    create_files(tmp_path, "myid old/version-2/snapshot.0 old/version-2/log.1")
    os.utime(tmp_path / "myid", (2000, 2000))
    require_no_data_nearby(tmp_path, tmp_path)
    os.utime(tmp_path / "old/version-2/snapshot.0", (1000, 1000))  # Its server may have kept writing to the log.
    assert "holds the data of 1 server" in refusal(tmp_path)


def open_separate_directories(parent):
    with ExitStack() as stack:
        open_layout(parent / "data", parent / "logs", stack)


@pytest.mark.parametrize("log_files", ["", "logs/lost+found/file"], ids=["missing", "bare mount point"])
@pytest.mark.parametrize("names", ["snapshot.0", "snapshot.5.gz", "snapshot.100000005 currentEpoch acceptedEpoch"])
def test_log_directory_that_was_never_used_is_refused_until_it_is_created(tmp_path, names, log_files):
    create_files(tmp_path / "data" / DATA_FOLDER, names)
    create_files(tmp_path, log_files)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(StorageError, match="correct dataLogDir") as failure:
        open_separate_directories(tmp_path)
    assert set(tmp_path.rglob("*")) == before
    assert f"create the directory {tmp_path / 'logs' / DATA_FOLDER} " in str(failure.value)
    (tmp_path / "logs" / DATA_FOLDER).mkdir(parents=True)
    open_separate_directories(tmp_path)


@pytest.mark.parametrize(
    "files",
    [
        pytest.param("data/myid", id="first start"),
        pytest.param("data/version-2/acceptedEpoch", id="no snapshot"),
        pytest.param("data/version-2/snapshot.0 logs/version-2/log.1", id="ZooKeeper"),
        pytest.param("data/version-2/snapshot.5 data/version-2/origin", id="restored or imported"),
        pytest.param("data/version-2/snapshot.0 data/version-2/log.1", id="logs that recovery finds misplaced"),
    ],
)
def test_log_directory_is_accepted_without_evidence_of_a_mistake(tmp_path, files):
    create_files(tmp_path, files)
    open_separate_directories(tmp_path)
