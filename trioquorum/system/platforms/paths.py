"""Tests for the existence of files, which never take an unknown answer for "missing".

``Path.exists``, ``is_dir``, ``is_file`` and ``glob`` hide every error, such as a directory that the user may not enter.
Use these functions wherever a missing file changes a decision or a message. Each raises ``OSError`` if the answer is
unknown.
"""

import os
import stat
from pathlib import Path


def find_status(path: Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    """Return the status of ``path``, or None if it does not exist. Raise ``OSError`` if that is unknown."""
    try:
        return path.stat(follow_symlinks=follow_symlinks)
    except FileNotFoundError, NotADirectoryError, ValueError:  # No file has a name with a NUL character.
        return None


def exists(path: Path, *, follow_symlinks: bool = True) -> bool:
    """Return whether ``path`` exists. Raise ``OSError`` if that is unknown."""
    return find_status(path, follow_symlinks=follow_symlinks) is not None


def is_dir(path: Path) -> bool:
    """Return whether ``path`` is a directory. Raise ``OSError`` if that is unknown."""
    return (status := find_status(path)) is not None and stat.S_ISDIR(status.st_mode)


def is_file(path: Path) -> bool:
    """Return whether ``path`` is a regular file. Raise ``OSError`` if that is unknown."""
    return (status := find_status(path)) is not None and stat.S_ISREG(status.st_mode)


def list_entries(folder: Path, prefix: str = "") -> list[Path]:
    """Return the entries of ``folder`` whose names begin with ``prefix``; none if the directory does not exist.

    Raises:
        OSError: the directory cannot be listed.
    """
    return [each for each in folder.iterdir() if each.name.startswith(prefix)] if is_dir(folder) else []
