"""Locates a server's two directories: the one with its snapshots, and the one with its logs (disk-format §1).

A snapshot without its log is an old but plausible state. A command that takes "no log here" for "no transactions"
writes an empty backup, or recovers nothing. So the server and every command get both directories from this module:

- ``open_layout`` is for the server, which knows both from its configuration. It locks them and records them in a
  ``layout`` file in each. ZooKeeper and earlier versions ignore that file.
- ``find_layout`` is for commands, which may be given the data directory alone. It follows the record, and fails unless
  there is positive evidence of where the logs are.

The record is copied and moved with its directory, so a path in it proves nothing by itself: a copy of a data directory
must never lead to the logs of the original, which ``purge`` would then delete. A record is followed only if the log
directory has the matching one, and both directories are where they were recorded, or were relocated together.
"""

import errno
import json
import os
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Final, Literal

import msgspec

from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import StorageError
from trioquorum.server.process.lifecycle import notice
from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.contents import BACKUP_MANIFEST, explain_missing_data, lacks_logs, require_no_data_nearby
from trioquorum.server.storage.disk import RealDisk, sync_directory
from trioquorum.server.storage.provenance import ORIGIN_FILE
from trioquorum.server.storage.set_aside import finish_set_aside
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.system.platforms.files import flush_file, open_file
from trioquorum.system.platforms.paths import exists, find_status, is_dir
from trioquorum.system.platforms.processes import shell_quote

LAYOUT_FILE: Final = "layout"


class Layout(msgspec.Struct, frozen=True):
    """The directories that hold a server's ``snapshots`` and ``logs``. They are equal unless the logs are separate."""

    snapshots: Path
    logs: Path

    @property
    def directories(self) -> tuple[Path, ...]:
        """The one or two distinct directories, snapshots first."""
        return tuple(dict.fromkeys((self.snapshots, self.logs)))

    @property
    def configured(self) -> tuple[Path, Path]:
        """The data directory and the log directory as a configuration names them, without ``version-2``.

        Pass these to a function that locates the files again. Given ``snapshots`` or ``logs``, it would descend into a
        stray copy of ``version-2`` inside them, which the server does not read.
        """
        data, logs = (each.parent if each.name == DATA_FOLDER else each for each in (self.snapshots, self.logs))
        return data, logs

    def as_arguments(self) -> str:
        """Return the quoted command-line arguments that name these directories: ``DATA_DIR [--log-dir DIR]``."""
        return " --log-dir ".join(shell_quote(str(each)) for each in dict.fromkeys(self.configured))

    def lock(self, stack: ExitStack, open_disk: Callable[[Path], RealDisk] = RealDisk) -> tuple[RealDisk, RealDisk]:
        """Lock both directories until ``stack`` closes, and return the snapshot disk and the log disk.

        Raises:
            StorageError: a directory cannot be used, or a server is running there.
        """
        disks = [stack.enter_context(open_disk(each)) for each in self.directories]
        return disks[0], disks[-1]


def open_layout(
    data_dir: Path, log_dir: Path, stack: ExitStack, open_disk: Callable[[Path], RealDisk] = RealDisk
) -> tuple[RealDisk, RealDisk]:
    """Create, lock and record a server's configured directories. Return the snapshot disk and the log disk.

    Raises:
        StorageError: a directory cannot be used, it is new and next to other data, or the logs are not in the
            configured directory.
    """
    finish_set_aside(data_dir / DATA_FOLDER)
    require_no_data_nearby(data_dir, log_dir)
    layout = _layout_of(data_dir / DATA_FOLDER, log_dir / DATA_FOLDER)
    record = _read_record(layout.snapshots)
    former = None if record is None else _recorded_log_dir(layout.snapshots, record)
    if former is not None and has_files(former, LOG) and not has_files(layout.logs, LOG):
        raise StorageError(
            f"the logs of {data_dir} are in {former}, but the configured log directory {layout.logs} has none; set "
            f"dataLogDir to {former.parent}, or move all files from {former} to {layout.logs}"
        )
    if not exists(layout.logs, follow_symlinks=False) and lacks_logs(
        data_dir, log_dir
    ):  # ZooKeeper creates it at every start.
        raise StorageError(
            f"{data_dir} has snapshots, but its log directory {layout.logs} was not found, so the latest writes would "
            f"be missing; mount it or correct dataLogDir, or create the directory {layout.logs} if there are no logs"
        )
    disks = layout.lock(stack, open_disk)
    try:
        record_layout(layout)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # A server on a full disk must start, in order to purge.
            raise
    return disks


def missing_log_warnings(data_dir: Path, log_dir: Path) -> list[str]:
    """Return a warning if a server is about to start from another program's snapshots without any log.

    The log directory is then probably omitted. This is not an error, because a ZooKeeper that never had a write has no
    log either.
    """
    snapshots, logs = data_dir / DATA_FOLDER, log_dir / DATA_FOLDER
    warning = (
        f"no log found in {logs}, so any transactions after the newest snapshot in {snapshots} are missing; if the "
        f"logs are in another directory, stop this server, move {snapshots / ORIGIN_FILE} and the logs and snapshots "
        "written since this start elsewhere, and correct dataLogDir"
    )
    return [warning] if exists(logs, follow_symlinks=False) and lacks_logs(data_dir, log_dir) else []


def find_layout(data_dir: Path, log_dir: Path | None = None) -> Layout:
    """Return the directories of the data in ``data_dir``. Both may be given with or without ``version-2``.

    Raises:
        StorageError: a directory is missing, the two do not belong together, or the location of the logs is unknown.
    """
    snapshots = _require_directory(data_dir)
    record = _read_record(snapshots)
    if record is not None and record.holds == "logs" and not has_files(snapshots, SNAPSHOT):
        raise StorageError(
            f"{data_dir} is a log directory; specify its data directory, which was {Path(record.data).parent}"
        )
    if log_dir is None:
        return Layout(snapshots, _find_log_dir(snapshots, record))
    layout = _layout_of(snapshots, _require_directory(log_dir))
    other = _read_record(layout.logs)
    if record is not None and other is not None and record.id and other.id and record.id != other.id:
        raise StorageError(
            f"{layout.logs} has the logs of another server, not those of {snapshots}; correct --log-dir, or remove "
            f"{layout.logs / LAYOUT_FILE} if the two do belong together"
        )
    return layout


def record_layout(layout: Layout) -> None:
    """Durably record ``layout`` in its directories, unless it is recorded already.

    Raises:
        OSError: a record cannot be written.
    """
    if layout.logs == layout.snapshots:
        _write_record(layout.snapshots, _Record("all"))
        return
    old = _read_record(layout.snapshots)
    pair = (old is not None and old.id) or uuid.uuid4().hex
    data, logs = (str(each.resolve()) for each in layout.directories)
    _write_record(layout.logs, _Record("logs", pair, data, logs))
    _write_record(layout.snapshots, _Record("snapshots", pair, data, logs))


def resolve_data_dir(data_dir: Path) -> Path:
    """Return the directory that holds the data files. ``data_dir`` may be given with or without ``version-2``."""
    if not is_dir(data_dir / DATA_FOLDER):
        return data_dir
    _warn_if_nested(data_dir.resolve())
    return data_dir / DATA_FOLDER


@cache  # A command may locate its files several times.
def _warn_if_nested(outer: Path) -> None:
    """Warn if the ``version-2`` inside ``outer`` hides data. The inner one wins, since ``outer`` may be a dataDir."""
    inner = outer / DATA_FOLDER
    with suppress(OSError):  # The command reports a directory that it needs and cannot read.
        if outer.name == DATA_FOLDER and all(has_files(it, LOG) or has_files(it, SNAPSHOT) for it in (outer, inner)):
            notice(f"{outer} and {inner} both hold data; using the latter; specify {outer.parent} for the former")


def _require_directory(given: Path) -> Path:
    if not is_dir(folder := resolve_data_dir(given)):
        raise StorageError(f"{folder}: no such directory")
    return folder


def _layout_of(snapshots: Path, logs: Path) -> Layout:
    return Layout(snapshots, snapshots if logs.resolve() == snapshots.resolve() else logs)


def _find_log_dir(snapshots: Path, record: "_Record | None") -> Path:
    """Return the directory with the logs that belong to ``snapshots``, or raise ``StorageError``."""
    recorded = None if record is None else _recorded_log_dir(snapshots, record)
    if has_files(snapshots, LOG):
        if recorded is not None and has_files(recorded, LOG):
            raise StorageError(f"both {snapshots} and {recorded} have logs; specify the current ones with --log-dir")
        return snapshots
    if recorded is not None:
        return recorded
    if not has_files(snapshots, SNAPSHOT):
        raise explain_missing_data(snapshots)
    if record is None or record.holds != "snapshots":
        has_marker = any(exists(snapshots / name) for name in (COMPLETE_FILE, BACKUP_MANIFEST))
        if record is not None or has_marker or _is_freshly_restored(snapshots):
            return snapshots
        reason = "it has snapshots but no log"
    elif Path(record.data) != snapshots.resolve():
        reason = f"it was moved or copied from {record.data}, whose logs were in {record.logs}"
    else:
        find_status(Path(record.logs, LAYOUT_FILE))  # A directory that cannot be examined is not missing.
        reason = f"its log directory {record.logs} is missing, not mounted, or used by another server"
    raise StorageError(
        f"cannot find the logs of {snapshots}: {reason}; specify the log directory (dataLogDir) with --log-dir; if "
        "the logs are lost for good, specify the data directory there"
    )


def _recorded_log_dir(snapshots: Path, record: "_Record") -> Path | None:
    """Return the separate log directory that ``record`` names, if it provably belongs to ``snapshots``."""
    if record.holds != "snapshots":
        return None
    logs, here = Path(record.logs), snapshots.resolve()
    if here != Path(record.data):
        try:
            logs = (here / os.path.relpath(record.logs, record.data)).resolve()
        except ValueError:  # They were on different drives.
            return None
        if logs == Path(record.logs):
            return None
    return logs if _read_record(logs) == msgspec.structs.replace(record, holds="logs") else None


def has_files(folder: Path, prefix: str) -> bool:
    """Return True if ``folder`` exists and has a file of the kind ``LOG`` or ``SNAPSHOT``."""
    return is_dir(folder) and bool(sorted_by_zxid((file.name for file in folder.iterdir()), prefix))


def _is_freshly_restored(folder: Path) -> bool:
    """Return True if ``restore`` or ``recover`` wrote the directory, and no server has started on it since."""
    with suppress(OSError, msgspec.DecodeError):
        origin = msgspec.json.decode((folder / ORIGIN_FILE).read_bytes(), type=dict[str, object])
        return origin.get("rolled_back") is True and not origin.get("tracked")
    return False


class _Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """JSON schema of the ``layout`` file. Two directories share an ``id``, and name both absolute paths."""

    holds: Literal["all", "snapshots", "logs"]
    id: str = ""
    data: str = ""
    logs: str = ""


def _read_record(folder: Path) -> _Record | None:
    """Return the record in ``folder``. An unreadable one counts as absent, which is no evidence of anything."""
    try:
        return msgspec.convert(json.loads((folder / LAYOUT_FILE).read_bytes()), _Record)
    except OSError, ValueError, msgspec.ValidationError:
        return None


def _write_record(folder: Path, record: _Record) -> None:
    if _read_record(folder) == record:
        return
    temporary = folder / f"{LAYOUT_FILE}.tmp"
    with open(temporary, "wb", opener=open_file) as file:
        # Not msgspec's encoder, which rejects paths that are not valid UTF-8.
        file.write(json.dumps(msgspec.to_builtins(record)).encode())
        file.flush()
        flush_file(file.fileno())
    temporary.replace(folder / LAYOUT_FILE)
    sync_directory(folder)
