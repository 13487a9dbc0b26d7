"""Formatting of events as log lines."""

import io
import json
import re

import pytest
import structlog

from trioquorum.events import Committed, Elected, Events, SessionExpired, SlowFlush, StateChanged, VoteHeard
from trioquorum.server.process import log

ALL = [
    StateChanged(old="looking", new="leading", reason="peer 1 was elected"),
    Elected(leader=1, round=2, voters=(1, 2), duration_ms=210),
    SlowFlush(duration_ms=1200, size_bytes=64),
    SessionExpired(session=-2, timeout_ms=4000),
    VoteHeard(sender=2, state="looking", round=2, leader=1, zxid=-1, peer_epoch=1, outcome="counted"),
    Committed(zxid=0x100000005),
]


@pytest.fixture(autouse=True)
def private_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "_output", log._Output())


def lines(level: str, *, as_json: bool = True) -> list[str]:
    """Return the log lines that server 3 writes for the events in ``ALL``."""
    stream = io.StringIO()
    log.configure(level, json=as_json, stream=stream)
    events = Events(log.log_events(3, level))
    for event in ALL:
        events.emit(event)
    return stream.getvalue().splitlines()


@pytest.mark.parametrize(
    ("level", "names"),
    [
        ("error", []),
        ("warning", ["slow_flush"]),
        ("info", ["state_changed", "elected", "slow_flush", "session_expired"]),
        ("debug", ["state_changed", "elected", "slow_flush", "session_expired", "vote_heard"]),
        ("trace", ["state_changed", "elected", "slow_flush", "session_expired", "vote_heard", "committed"]),
    ],
)
def test_log_level_filters_events(level: str, names: list[str]) -> None:
    assert [json.loads(line)["event"] for line in lines(level)] == names


def test_json_line_includes_all_event_fields() -> None:
    found = [json.loads(line) for line in lines("trace")]
    assert all(line.pop("timestamp").endswith("Z") for line in found)
    assert found == [
        {
            "level": "info",
            "server": 3,
            "event": "state_changed",
            "old": "looking",
            "new": "leading",
            "reason": "peer 1 was elected",
        },
        {
            "level": "info",
            "server": 3,
            "event": "elected",
            "leader": 1,
            "round": 2,
            "voters": [1, 2],
            "duration_ms": 210,
        },
        {"level": "warning", "server": 3, "event": "slow_flush", "duration_ms": 1200, "size_bytes": 64, "done": True},
        {"level": "info", "server": 3, "event": "session_expired", "session": "0xfffffffffffffffe", "timeout_ms": 4000},
        {
            "level": "debug",
            "server": 3,
            "event": "vote_heard",
            "sender": 2,
            "state": "looking",
            "round": 2,
            "leader": 1,
            "zxid": "0xffffffffffffffff",
            "peer_epoch": 1,
            "outcome": "counted",
        },
        {"level": "trace", "server": 3, "event": "committed", "zxid": "0x100000005"},
    ]


def test_text_format() -> None:
    assert lines("info", as_json=False)[0].endswith(
        "[info     ] state_changed server=3 old=looking new=leading reason='peer 1 was elected'"
    )


@pytest.mark.parametrize("terminal", [False, True])
@pytest.mark.parametrize("level", log.LEVELS)
def test_text_format_matches_structlog(level: str, terminal: bool) -> None:
    values = ["", "a", "a b", "a=b", "it's", '"', "a\nb", "é\\", b"x", None, True, 1.5, (1, "a"), {"a": [1]}]
    fields = {f"f{number}": value for number, value in enumerate(values)}
    stream = io.StringIO()
    stream.isatty = lambda: terminal
    log.configure("trace", json=False, stream=stream)
    log.log_line(level, "some text", **fields)
    line, styles = re.subn(r"\x1b\[[0-9;]+m", "", stream.getvalue())
    entry = {"timestamp": line.split()[0], "level": level, "event": "some text", **fields}
    assert line == structlog.dev.ConsoleRenderer(0, colors=False, sort_keys=False)(None, level, entry) + "\n"
    assert bool(styles) == terminal


def test_control_characters_are_escaped() -> None:
    name = "a\x1b[2J\x7f\x9b\u202eb\udcff"
    stream = io.StringIO()
    for as_json in (True, False):
        log.configure("info", json=as_json, stream=stream)
        log.log_line("info", "seen", path=name, spaced=f"{name} c")
    assert stream.getvalue().replace("\n", "").isprintable()
    assert json.loads(stream.getvalue().splitlines()[0])["path"] == name


def test_broken_log_stream_does_not_raise_from_events() -> None:
    class Broken(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError(text)

    log.configure("info", json=True, stream=Broken())
    read = log.log_events(3)
    read(ALL[0])
    with pytest.raises(BrokenPipeError):
        log.log_line("info", "not an event")
