"""A subtree's values as a directory, which ``deploy`` reads and ``export --directory`` writes.

A file is a znode without children. A directory is a znode whose value is in its file ``.value``, or else is empty. All
other names that begin with a dot, such as ``.git``, are skipped.

In a file name, ``%`` and two hexadecimal digits stand for one byte of the znode's name in UTF-8. The writer escapes
everything that is special on Linux, macOS or Windows, so that the directory can be checked out on any of them.
"""

import os
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from trioquorum.bulk.types import TargetZnode
from trioquorum.client.walk import join
from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import ConfigError
from trioquorum.server.storage.contents import BACKUP_MANIFEST, Kind, inspect_directory
from trioquorum.system.platforms.files import flush_file, flush_path, open_file
from trioquorum.tree.paths import parent_of, validate_path

VALUE_FILE: Final = ".value"

FILE_BYTES_MAX: Final = 512 << 20
"""The largest ``jute.maxbuffer``. A larger file is refused without being read."""

_SPECIAL: Final = re.compile(
    r'[%<>:"\\|?*]|\A\.|[. ]\Z|\A(?=(con|prn|aux|nul|com[0-9¹²³]|lpt[0-9¹²³]|conin\$|conout\$) *(\.|\Z)).',
    re.IGNORECASE,
)
"""The characters that are always escaped. The last case is the first letter of a device name of Windows."""

_FOLDABLE: Final = re.compile(r"[A-Z]|[^\x00-\x7f]")
"""The characters that are also escaped if siblings differ only in case or in their Unicode normalization."""


def read_directory(folder: Path, top: str) -> dict[str, TargetZnode]:
    """Return the znodes at and below ``top`` that ``folder`` describes, parents first, without ACLs.

    Raises:
        ConfigError: the directory has no files, or a name, link or file that cannot become a znode.
        OSError: something cannot be read.
    """
    root = folder.resolve()
    values: dict[str, bytes | None] = {top: None}
    pending: list[tuple[Path, str, tuple[Path, ...]]] = [(folder, top, (root,))]
    while pending:
        directory, parent, ancestors = pending.pop()
        for entry in _list_entries(directory):
            if entry.is_symlink():
                if not (linked := Path(os.path.realpath(entry))).is_relative_to(root):
                    raise ConfigError(f"{entry.path} is a link that leads outside {folder}; replace it with a copy")
                if ".git" in linked.relative_to(root).parts:
                    raise ConfigError(f"{entry.path} is a link into .git, which can hold credentials; remove it")
            if entry.name == VALUE_FILE:
                values[parent] = _read_file(entry)
                continue
            name = unquote(entry.name, errors="surrogateescape")
            if "/" in name or not validate_path(path := join(parent, name)):
                raise ConfigError(f"{entry.path!r} is not a valid name for a znode; rename it")
            if path in values:
                raise ConfigError(f"{entry.path} and another file both stand for the znode {path}; remove one")
            values[path] = None if entry.is_dir() else _read_file(entry)
            if entry.is_dir():
                if (resolved := Path(entry.path).resolve()) in ancestors:
                    raise ConfigError(f"{entry.path} is a link to a directory that contains it; remove it")
                pending.append((Path(entry.path), path, (*ancestors, resolved)))
    if all(value is None for value in values.values()):
        raise ConfigError(f"{folder} has no files; check its name, or create an empty file {VALUE_FILE} in it")
    return {path: TargetZnode(path=path, data=value or b"", acl=None) for path, value in values.items()}


def _list_entries(directory: Path) -> list[os.DirEntry[str]]:
    """Return the entries that are not skipped, by name. Refuse a backup or a server's data, which have all secrets."""
    with os.scandir(directory) as listing:
        entries = [entry for entry in listing if entry.name == VALUE_FILE or not entry.name.startswith(".")]
    is_suspect = any(entry.name in (BACKUP_MANIFEST, DATA_FOLDER) for entry in entries)
    if is_suspect and (found := inspect_directory(directory)).kind is not Kind.NOTHING:
        raise ConfigError(f"{found}, not the values of znodes; `trioquorum export` reads it with --backup or --at")
    return sorted(entries, key=lambda entry: entry.name)


def _read_file(entry: os.DirEntry[str]) -> bytes:
    if not entry.is_file():
        raise ConfigError(f"{entry.path} is not a regular file, or is a broken link; remove it")
    if (size := entry.stat().st_size) > FILE_BYTES_MAX:
        raise ConfigError(f"{entry.path} has {size:,} bytes, which is too large for a znode")
    with open(entry, "rb", buffering=0) as file:  # noqa: PTH123  (a Path for each file doubles the time)
        return file.read()


def write_directory(top: str, nodes: Mapping[str, TargetZnode], folder: Path) -> None:
    """Create and flush ``folder`` with the values of ``top`` and its descendants. Only its owner can read it.

    Raises:
        OSError: it cannot be written. No file is ever replaced, whatever names the file system considers equal.
    """
    children: defaultdict[str, list[str]] = defaultdict(list)
    for path in nodes:
        if path != top:
            children[parent_of(path)].append(path.rpartition("/")[2])
    pending = [(top, folder)]
    while pending:
        parent, directory = pending.pop()
        directory.mkdir(0o700)
        if nodes[parent].data or not children[parent]:
            _write_file(directory / VALUE_FILE, nodes[parent].data)
        for name, file_name in _encode_names(children[parent]):
            if (path := join(parent, name)) in children:
                pending.append((path, directory / file_name))
            else:
                _write_file(directory / file_name, nodes[path].data)
    for written, _, _ in os.walk(folder):
        flush_path(Path(written))


def _encode_names(siblings: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each name with its file name. No two file names are equal, even if case and normalization are ignored."""
    counts = Counter(map(_fold, siblings))
    for name in siblings:
        escaped = {match.start() for match in _SPECIAL.finditer(name)}
        if counts[_fold(name)] > 1:
            escaped.update(match.start() for match in _FOLDABLE.finditer(name))
        yield name, "".join(_escape(character) if at in escaped else character for at, character in enumerate(name))


def _fold(name: str) -> str:
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).upper().casefold())


def _escape(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode())


def _write_file(file: Path, data: bytes | None) -> None:
    with open(file, "xb", opener=open_file) as opened:
        opened.write(data or b"")
        opened.flush()
        flush_file(opened.fileno())
