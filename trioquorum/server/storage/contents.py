"""Says what a directory holds: a server's data, several servers' data, a backup, a series of backups, or nothing.

These are easy to confuse. ``serve --data-dir`` names one server's directory and ``ensemble --data-dir`` its parent;
``backup`` creates a backup and ``backup --keep`` a directory of them. A command that gets the wrong kind names what
``inspect_directory`` found. A server would serve an empty tree instead, so it calls ``require_no_data_nearby``.

Refusing a legitimate start is as bad as the mistake, so that check is narrow:

- It applies only to the first start. A directory with ``version-2`` is known to be a server's. So is one with ``myid``,
  unless that file was added above existing data, as a container does with whatever volume it is given.
- It looks one level up and down, and not at the server's own log directory, at siblings, or at hidden directories.
- It needs positive evidence. Unreadable directories, and shared ones such as ``/tmp``, are no evidence.
"""

import json
import os
import re
import stat
from collections.abc import Collection
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import StorageError
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.provenance import ORIGIN_FILE
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid
from trioquorum.system.platforms.paths import exists
from trioquorum.system.platforms.processes import shell_quote

BACKUP_MANIFEST: Final = "backup.json"
"""Marks the directory of a backup, whose snapshot needs no log."""

ROTATED_NAME: Final = re.compile(r"\d{8}T\d{6}\.\d{3}Z")
"""The name that ``backup --keep`` gives to a backup."""

MY_ID: Final = "myid"

ENTRIES_MAX: Final = 10_000
"""Only this many entries of a directory are examined."""

_NAMES_SHOWN: Final = 5


class Kind(Enum):
    """The kinds of content of a directory. If several apply, the first one counts."""

    BACKUP = auto()
    SERVER = auto()
    SERVERS = auto()
    BACKUPS = auto()
    NOTHING = auto()


class Contents(msgspec.Struct, frozen=True):
    """The contents of the directory ``path``. As a string, it is a clause for messages.

    ``members`` are the subdirectories with the servers' data, by name, or with the backups, oldest first.
    """

    path: Path
    kind: Kind
    members: tuple[Path, ...] = ()

    def __str__(self) -> str:
        count = len(self.members)
        match self.kind:
            case Kind.BACKUP:
                return f"{self.path} holds a backup"
            case Kind.SERVER:
                return f"{self.path} holds a server's data"
            case Kind.SERVERS:
                names = ", ".join([*map(str, self.members[:_NAMES_SHOWN]), *["..."] * (count > _NAMES_SHOWN)])
                return f"{self.path} holds the data of {count} server{'s' * (count > 1)}, in {names}"
            case Kind.BACKUPS:
                return f"{self.path} holds {count} backup{'s' * (count > 1)}, the newest in {self.members[-1]}"
        return f"{self.path} holds neither a server's data nor a backup"

    @property
    def is_backup_store(self) -> bool:
        """Whether the directory is a backup, or holds only those of ``backup --keep`` and the files of a container."""
        if self.kind is Kind.BACKUPS:
            return all(ROTATED_NAME.match(name) or name in (MY_ID, "zoo.cfg") for name in _list_names(self.path))
        return self.kind is Kind.BACKUP

    def advise_data_dir(self) -> str:
        """Return the next step for a user who meant this directory as the data directory of one server."""
        if self.kind is Kind.SERVERS:
            return f"specify {'one of them' if len(self.members) > 1 else 'that directory'}"
        if self.kind in (Kind.BACKUP, Kind.BACKUPS):
            backup = shell_quote(str(self.members[-1] if self.members else self.path))
            return f"`trioquorum restore {backup} DATA_DIR` creates a data directory from it"
        if self.path.name != DATA_FOLDER and _is_data_folder(self.path):
            return f"rename it to {DATA_FOLDER} and specify the directory that contains it"
        return f"specify {self.path.parent if self.path.name == DATA_FOLDER else self.path} as the data directory"


def inspect_directory(path: Path, ignored: Collection[Path] = ()) -> Contents:
    """Return the contents of ``path``, without the subdirectories in ``ignored``. Unreadable data counts as absent."""
    if _is_backup(path):
        return Contents(path, Kind.BACKUP)
    if _data_kinds(path / DATA_FOLDER) or _is_data_folder(path):
        return Contents(path, Kind.SERVER)
    children = [path / name for name in _list_names(path)]
    servers = [each for each in children if _data_kinds(each / DATA_FOLDER) and not _is_among(each, ignored)]
    with_snapshots = [each for each in servers if SNAPSHOT in _data_kinds(each / DATA_FOLDER)]  # not log directories
    if servers:
        return Contents(path, Kind.SERVERS, tuple(with_snapshots or servers))
    backups = sorted(filter(_is_backup, children), key=_creation_time)
    return Contents(path, Kind.BACKUPS if backups else Kind.NOTHING, tuple(backups))


def explain_missing_data(folder: Path, wanted: str = "snapshot or log") -> StorageError:
    """Return the error for a ``folder`` that lacks the ``wanted`` files. It names what the folder holds instead."""
    found = inspect_directory(folder)
    if found.kind in (Kind.NOTHING, Kind.SERVER):
        return StorageError(Diagnosis(f"{folder}: no {wanted} found", Remedy.SPECIFY_DATA_DIR))
    return StorageError(f"no {wanted} found: {found}; {found.advise_data_dir()}")


def require_no_data_nearby(data_dir: Path, log_dir: Path) -> None:
    """Check that ``data_dir``, if it is new to its server, is not directly above or below other data.

    Raises:
        StorageError: it is, so the user has probably named the wrong level, or a backup.
    """
    if any(exists(each / DATA_FOLDER, follow_symlinks=False) for each in (data_dir, log_dir)):
        return
    found = inspect_directory(data_dir, [log_dir])
    if found.kind is not Kind.SERVER and not found.is_backup_store:
        if os.path.lexists(data_dir / MY_ID) and all(_was_moved_aside(each, data_dir) for each in found.members):
            return
        if found.kind is not Kind.SERVERS:
            parent = Path(os.path.realpath(data_dir)).parent
            if _is_among(parent, [log_dir]) or not _encloses_stray_server(parent):
                return
            found = inspect_directory(parent)
    raise StorageError(
        f"{found}, which a server with the data directory {data_dir} would not use; {found.advise_data_dir()}, or "
        f"create the directory {data_dir / DATA_FOLDER} if that is intended"
    )


def _was_moved_aside(member: Path, data_dir: Path) -> bool:
    """Return whether ``member`` has no ``myid`` of its own, and its data is newer than the ``myid`` in ``data_dir``."""
    with suppress(OSError):
        if any(each.stat().st_mtime <= (data_dir / MY_ID).stat().st_mtime for each in member.glob(f"{DATA_FOLDER}/*")):
            return False
    return not os.path.lexists(member / MY_ID)


def lacks_logs(data_dir: Path, log_dir: Path) -> bool:
    """Return whether there are another program's snapshots and no log. ``storage/verdict.py`` judges our own data."""
    folders = (data_dir / DATA_FOLDER, log_dir / DATA_FOLDER)
    has_marker = any(
        exists(each / name, follow_symlinks=False) for each in folders for name in (ORIGIN_FILE, COMPLETE_FILE)
    )
    return not has_marker and _data_kinds(folders[0]) == {SNAPSHOT} and LOG not in _data_kinds(folders[1])


def _encloses_stray_server(parent: Path) -> bool:
    """Return whether ``parent`` has data of its own, and is not known to be a place for data directories."""
    if not (_is_backup(parent) or _data_kinds(parent / DATA_FOLDER)):
        return False
    with suppress(OSError):
        if parent.stat().st_mode & stat.S_ISVTX:
            return False
    return not any(SNAPSHOT in _data_kinds(parent / name / DATA_FOLDER) for name in _list_names(parent))


def _list_names(folder: Path) -> list[str]:
    """Return the sorted names in ``folder``, without those that file systems and volume managers create."""
    with suppress(OSError), os.scandir(folder) as entries:
        names = sorted(entry.name for entry in islice(entries, ENTRIES_MAX))
        return [name for name in names if not name.startswith(".") and name != "lost+found"]
    return []


def _data_kinds(folder: Path) -> set[str]:
    """Return the kinds of data files that are directly in ``folder``: ``SNAPSHOT``, ``LOG``, both or none."""
    names = _list_names(folder)
    return {kind for kind in (SNAPSHOT, LOG) if any(parse_file_zxid(name, kind) is not None for name in names)}


def _is_data_folder(folder: Path) -> bool:
    """Return whether ``folder`` is a ``version-2`` or a copy of one. Any program may name a file ``log.1``."""
    kinds = _data_kinds(folder)
    return bool(kinds) if folder.name.startswith(DATA_FOLDER) else kinds == {SNAPSHOT, LOG}


def _is_backup(folder: Path) -> bool:
    """Return whether ``folder`` is a finished backup. Any program may name a file ``backup.json``."""
    is_finished = not folder.name.endswith(".partial")
    return is_finished and os.path.lexists(folder / BACKUP_MANIFEST) and SNAPSHOT in _data_kinds(folder)


def _is_among(path: Path, others: Collection[Path]) -> bool:
    return os.path.realpath(path) in map(os.path.realpath, others)


def _creation_time(backup: Path) -> str:
    """Return the time in a backup's manifest, in a format that sorts chronologically, or an empty string."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((backup / BACKUP_MANIFEST).read_bytes())["made"])
    return ""
