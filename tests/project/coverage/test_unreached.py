"""The list of statements that no seed runs."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.project.coverage import unreached

SOURCE = '''\
LIMIT = 3


class Box:
    def fill(self, size):
        """Its contract."""
        if size > LIMIT:
            raise ValueError(size)
        elif size:
            return [size for _ in range(size)]
        try:
            return None
        except OSError:
            return []
'''


def test_executed_statements_are_marked() -> None:
    names: dict[str, Any] = {}
    marks = unreached.run_marked(SOURCE, "box.py", names)
    assert not any(marks)
    assert names["Box"]().fill(2) == [2, 2]
    assert names["Box"].fill.__doc__ == "Its contract."
    assert [line for line, mark in enumerate(marks) if mark] == [7, 9, 10]
    assert unreached.statements(SOURCE) == dict.fromkeys((7, 8, 9, 10, 11, 12, 14), "Box.fill")


def test_reports_list_unreached_statements(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "trioquorum/zab").mkdir(parents=True)
    (tmp_path / "trioquorum/zab/box.py").write_text(SOURCE)
    monkeypatch.setattr(unreached, "ROOT", tmp_path)
    measured = unreached.Measured("", lines={"trioquorum/zab/box.py": {7, 9, 10}})
    assert "| `zab` | 7 | 4 | `box.py` 4 |" in unreached.short_list(measured)
    assert list(unreached.long_list(measured)) == ["trioquorum/zab/box.py Box.fill: 4 (lines 8, 11, 12, 14)"]


@pytest.mark.realtime
@pytest.mark.long
def test_measurement_resumes_unless_sources_changed(tmp_path: Path) -> None:
    saved = tmp_path / "reached.json"
    saved.write_bytes(msgspec.json.encode(unreached.Measured("other sources", seeds=5, failed=[2])))
    first = unreached.measure(1, 1, saved)
    assert (first.seeds, first.failed) == (1, [])
    assert first.lines["trioquorum/tree/data_tree.py"]
    first.lines["kept.py"] = {1}
    saved.write_bytes(msgspec.json.encode(first))
    second = unreached.measure(2, 1, saved)
    assert (second.seeds, second.lines["kept.py"]) == (2, {1})
