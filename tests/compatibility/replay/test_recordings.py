"""Every recording is used: the tests next to its directory name it, or load the whole directory."""

import re
from pathlib import Path
from typing import Final

import pytest

TESTS: Final = Path(__file__).parents[2]
NAMED: Final = [path for name in ("recorded", "vectors", "ensembles") for path in TESTS.rglob(name)]
FOLDERS: Final = sorted(path for path in NAMED if not any(path.glob("test_*.py")))
BETWEEN: Final = re.compile(r"^client-|^quorum-|-\d\d-")
"""Matches the prefixes and separators that loaders add to a recording's name."""


def unused(folder: Path, source: str) -> list[str]:
    """Recordings of ``folder`` that the code in ``source`` does not name."""
    files = [file for file in sorted(folder.iterdir()) if file.is_file()]
    return [
        file.name
        for file in files
        if f'"{file.name}"' not in source and f'glob("*{"".join(file.suffixes)}")' not in source
        if not all(f'"{part}"' in source for part in BETWEEN.split(file.name.partition(".")[0]) if part)
    ]


@pytest.mark.parametrize("folder", FOLDERS, ids=lambda folder: str(folder.relative_to(TESTS)))
def test_every_recording_is_replayed(folder: Path) -> None:
    package = next(parent for parent in folder.parents if any(parent.glob("test_*.py")))
    assert any(folder.iterdir())
    assert unused(folder, "".join(file.read_text() for file in sorted(package.glob("*.py")))) == []


def test_unused_recording_is_detected(tmp_path: Path) -> None:
    for name in ("client-create.txt", "leader-03-stat.txt", "leader-04-cons.txt", "all.jsonl.gz"):
        (tmp_path / name).touch()
    source = 'names = ("create", "leader", "stat"); files = folder.glob("*.jsonl.gz")'
    assert unused(tmp_path, source) == ["leader-04-cons.txt"]
