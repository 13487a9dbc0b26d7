"""The reference of log events is generated from their classes, and describes the lines that a server writes."""

import io
import json
import re
from pathlib import Path

import pytest

from ops.ci import page_warnings
from ops.docgen import log_events
from trioquorum.events import SessionExpired
from trioquorum.server.process import log

ROOT = Path(__file__).parents[3]


@pytest.mark.completeness
def test_every_server_event_is_documented():
    sources = [file for file in (ROOT / "trioquorum").rglob("*.py") if "simulator" not in file.parent.parts[-2:]]
    declaration = re.compile(r'^class \w+\(\s*(?:\w+\.)?(?:Event|Refusal)\b[^)]*tag="(\w+)"', re.MULTILINE)
    declared = [tag for file in sources for tag in declaration.findall(file.read_text())]
    listed = re.findall(r"^\| `(\w+)` \| \w+ \|[^|]*\| \S", log_events.page(), re.MULTILINE)
    assert "established" in declared
    assert sorted(listed) == sorted(declared), "declare every event in trioquorum/events.py, with a docstring"


@pytest.mark.completeness
def test_web_page_has_the_current_list_of_warnings():
    assert page_warnings.MODULE.read_text("utf-8") == page_warnings.render(), "run ops/generate"


def test_log_line_has_documented_fields(monkeypatch):
    monkeypatch.setattr(log, "_output", log._Output())
    log.configure("info", json=True, stream=(stream := io.StringIO()))
    log.log_events(3)(SessionExpired(session=255, timeout_ms=4000))
    line = json.loads(stream.getvalue())
    assert line.keys() == {"timestamp", "level", "event", "server", "session", "timeout_ms"}
    assert (line["event"], line["server"], line["session"]) == ("session_expired", 3, "0xff")
    assert f"| `session_expired` | {line['level']} | `session`, `timeout_ms` |" in log_events.page()
