"""Preserves file ownership when root works in another user's directory.

Otherwise a service that runs as its own user could not read the files written by ``sudo trioquorum restore``.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from trioquorum.system.platforms.files import set_owner
from trioquorum.system.platforms.processes import user_id


@contextmanager
def preserve_ownership(*folders: Path | None) -> Iterator[None]:
    """Give files created in ``folders`` during the block the owner of their directory, even if the block fails.

    A directory that does not exist yet gets the owner of its nearest existing ancestor.
    If ``version-2`` in it is a symbolic link, the target keeps its owner too.
    """
    if user_id() != 0:
        yield
        return
    given = [folder for folder in folders if folder is not None]
    linked = [link.resolve() for folder in given if (link := folder / "version-2").is_symlink()]
    owners = {folder: _owner(folder) for folder in (*given, *linked)}
    foreign = {entry for folder, owner in owners.items() for entry, _ in _foreign_entries(folder, owner)}
    try:
        yield
    finally:
        for folder, owner in owners.items():
            for entry, path in _foreign_entries(folder, owner):
                if entry not in foreign:
                    with suppress(OSError):  # removed in the meantime, or root lacks the capability
                        set_owner(path, *owner)


def root_warnings(folder: Path) -> list[str]:
    """Return a warning if this process runs as root on a data directory that another user owns."""
    uid, _ = _owner(folder)
    if user_id() != 0 or uid == 0:
        return []
    said = (
        f"this server runs as root, and {folder} belongs to user {uid}: if it is killed, its files stay root's and the "
    )
    return [f"{said}service of that user cannot read them; start it as that user"]


def _owner(folder: Path) -> tuple[int, int]:
    there = next(each for each in (folder, *folder.absolute().parents) if each.exists())
    found = there.stat()
    return found.st_uid, found.st_gid


def _foreign_entries(folder: Path, owner: tuple[int, int]) -> Iterator[tuple[tuple[int, int], Path]]:
    """Yield (device, inode) and path of each entry under ``folder``, itself included, that ``owner`` does not own."""
    for path in (folder, *folder.rglob("*")):
        with suppress(OSError):
            found = path.lstat()
            if found.st_uid != owner[0]:
                yield (found.st_dev, found.st_ino), path
