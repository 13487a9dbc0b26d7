"""Opening a server's data directories, and fitting its configuration to its memory limit."""

from contextlib import ExitStack
from functools import partial

import msgspec
import pytest

from trioquorum.config import ServerConfig
from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import StorageError
from trioquorum.limits import Limits
from trioquorum.server.peer.environment import Surroundings, fit_to_memory, open_disks
from trioquorum.server.process.memory import MemoryUsage
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE
from trioquorum.server.storage.layout import find_layout
from trioquorum.server.storage.provenance import INITIALIZE_MARKER as INITIALIZE
from trioquorum.server.storage.set_aside import RESYNC_MARKER as RESYNC, RESYNC_SUFFIX

MIB = 1 << 20


def config(data, logs):
    return ServerConfig(my_id=0, peers=(), client_addresses=(), data_dir=data, data_log_dir=logs)


@pytest.mark.parametrize("log_folder", ["data", "logs"])
def test_configured_data_and_log_dirs_are_opened_and_locked(tmp_path, log_folder):
    data, logs = tmp_path / "data", tmp_path / log_folder
    opening = partial(open_disks, config(data, logs))
    for _ in range(2):
        with ExitStack() as stack:
            disks = opening(stack)
            assert [disk.path for disk in disks] == [data / DATA_FOLDER, logs / DATA_FOLDER]
            with ExitStack() as second, pytest.raises(StorageError, match="in use by process"):
                opening(second)


def test_interrupted_resync_is_resumed(tmp_path):
    """With an empty directory, the peer would have forgotten its promised epoch."""
    fresh = tmp_path / f"{DATA_FOLDER}{RESYNC_SUFFIX}"
    fresh.mkdir()
    for name, text in ((ACCEPTED_EPOCH_FILE, "7"), (RESYNC, "")):
        (fresh / name).write_text(text)
    with ExitStack() as stack:
        open_disks(config(tmp_path, tmp_path), stack)
    assert (tmp_path / DATA_FOLDER / ACCEPTED_EPOCH_FILE).read_text() == "7"
    assert (tmp_path / DATA_FOLDER / RESYNC).exists()


def test_initialize_marker_applies_to_log_dir(tmp_path):
    logs = tmp_path / "logs"
    logs.mkdir()
    (logs / INITIALIZE).touch()
    with ExitStack() as stack:
        open_disks(config(tmp_path / "data", logs), stack)
    assert (logs / DATA_FOLDER / INITIALIZE).exists()


def test_server_refuses_to_forget_its_log_directory(tmp_path):
    data, logs = tmp_path / "data", tmp_path / "logs"
    with ExitStack() as stack:
        open_disks(config(data, logs), stack)
    (logs / DATA_FOLDER / "log.1").touch()
    with ExitStack() as stack, pytest.raises(StorageError, match=f"set dataLogDir to {logs}, or move all files"):
        open_disks(config(data, data), stack)
    for file in (logs / DATA_FOLDER).iterdir():
        file.replace(data / DATA_FOLDER / file.name)
    with ExitStack() as stack:
        open_disks(config(data, data), stack)
    assert find_layout(data).logs == data / DATA_FOLDER


@pytest.mark.parametrize(
    ("configured", "usage", "limit_bytes"),
    [
        pytest.param(None, MemoryUsage(MIB, 64 * MIB, "the cgroup"), 64 * MIB, id="limit of the system"),
        pytest.param(None, MemoryUsage(MIB), 0, id="no limit"),
        pytest.param(96 * MIB, MemoryUsage(MIB, 96 * MIB, "memory_bytes_max"), 96 * MIB, id="configured limit"),
        pytest.param(96 * MIB, None, 96 * MIB, id="configured limit and failed measurement"),
        pytest.param(None, None, 0, id="failed measurement"),
    ],
)
def test_caches_and_queues_are_sized_for_the_memory_limit(tmp_path, configured, usage, limit_bytes):
    limits = Limits(memory_bytes_max=configured)
    given = msgspec.structs.replace(config(tmp_path, tmp_path), limits=limits)
    fitted = fit_to_memory(given, Surroundings(measure_memory=lambda: usage))
    assert fitted.limits == limits.within_memory(limit_bytes)
    assert (fitted != given) == bool(limit_bytes)
