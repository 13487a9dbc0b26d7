"""Root works in a directory that belongs to somebody else: what it leaves there belongs to that one too.

Else the service, which runs as a user of its own, could not read what ``sudo trioquorum restore`` has written.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def keeping_owners(*folders: Path | None) -> Iterator[None]:
    """Files that are made in ``folders`` meanwhile get the owner of their folder, whether all goes well or not.

    One that is not there yet gets that of the folder in which it is made.
    """
    if os.geteuid() != 0:
        yield
        return
    owners = {folder: _owner(folder) for folder in folders if folder is not None}
    foreign = {entry for folder, owner in owners.items() for entry, _ in _of_others(folder, owner)}
    try:
        yield
    finally:
        for folder, owner in owners.items():
            for entry, path in _of_others(folder, owner):
                if entry not in foreign:
                    with suppress(OSError):  # removed meanwhile, or a root that may not do that
                        os.chown(path, *owner, follow_symlinks=False)


def remarks_on_root(folder: Path) -> list[str]:
    """A warning if this process is root's, and serves data of another user."""
    uid, _ = _owner(folder)
    if os.geteuid() != 0 or uid == 0:
        return []
    said = (
        f"this server runs as root, and {folder} belongs to user {uid}: if it is killed, its files stay root's and the "
    )
    return [f"{said}service of that user cannot read them; start it as that user"]


def _owner(folder: Path) -> tuple[int, int]:
    there = next(each for each in (folder, *folder.absolute().parents) if each.exists())
    found = there.stat()
    return found.st_uid, found.st_gid


def _of_others(folder: Path, owner: tuple[int, int]) -> Iterator[tuple[tuple[int, int], Path]]:
    """Device and number, and path, of what is in ``folder``, itself included, and not its owner's."""
    for path in (folder, *folder.rglob("*")):
        with suppress(OSError):
            found = path.lstat()
            if found.st_uid != owner[0]:
                yield (found.st_dev, found.st_ino), path
