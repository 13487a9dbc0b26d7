"""Writes data directories from the recorded images, and reads them back."""

from pathlib import Path

import trio

from tests.server.storage.kit import image
from trioquorum.tools.backup.directory import load_directory
from trioquorum.tree.data_tree import DataTree


def lay_out(name: str, folder: Path) -> Path:
    """Write the fixture image ``name`` into ``folder`` as a data directory."""
    (folder / "version-2").mkdir(parents=True)
    for file, content in image(name).items():
        (folder / "version-2" / file).write_bytes(content)
    return folder


def listing(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def loaded(folder: Path) -> DataTree:
    """Return the tree that a server would load from ``folder``."""
    return trio.run(load_directory, folder).tree
