"""Logging for server processes: text or JSON lines on stderr, and the subscriber that writes one line per event.

The formats are structlog's. The library is not used, because importing it adds 3 MiB and asyncio to every server.
"""

import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO, cast

from trioquorum.events import Audited, Event, Events, EventSink, OutputDropped
from trioquorum.server.process.output import AUDIT, LOG, QueuedStream
from trioquorum.server.process.program_log import LEVELS as LEVELS, LOGGER, level_of
from trioquorum.system.clocks import utc_timestamp
from trioquorum.system.platforms.files import open_file
from trioquorum.system.printable import json_line

_AUDIT_TAG: Final = str(Audited.__struct_config__.tag)
_NEEDS_QUOTES: Final = frozenset(" =\"'")
_ANSI_CODES: Final = {
    "timestamp": "2", "event": "1", "name": "36", "value": "35", "reset": "0",
    "trace": "2", "debug": "1;32", "info": "1;32", "warning": "1;33", "error": "1;31",
}  # fmt: skip
_COLOURED: Final = {part: f"\x1b[{code}m" for part, code in _ANSI_CODES.items()}
_PLAIN: Final = dict.fromkeys(_ANSI_CODES, "")
"""The text before each part of a text line, and before each level. That of ``reset`` follows each part."""


def configure(level: str, *, json: bool, stream: TextIO | None = None) -> None:
    """Configure the process to log ``level`` and above to ``stream``, stderr by default.

    With ``json`` each line is a JSON object; otherwise it is text, coloured on a terminal. The process's stderr is
    replaced by a ``QueuedStream``, so that neither the log nor a traceback can block the event loop.
    """
    if stream is None and sys.stderr is sys.__stderr__:
        queued = QueuedStream(sys.__stderr__ or _unwritable_stream())
        queued.queue.on_dropped = _report_dropped
        sys.stderr = cast("TextIO", queued)
    stream = stream or sys.stderr
    _output.stream, _output.threshold = stream, LEVELS[level]
    _output.render = json_line if json else partial(_text_line, style=_COLOURED) if stream.isatty() else _text_line
    LOGGER.getChild("transport").handlers = [_TransportHandler()]


class _TransportHandler(logging.Handler):
    """Writes the errors of transports, which cannot import this module, to the process's log."""

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):
            _write("error", record.getMessage(), {})


def _unwritable_stream() -> TextIO:
    """Return a stand-in for a stderr that was closed at startup. Writes fail, so their lines count as dropped."""
    return os.fdopen(open_file(Path(os.devnull), os.O_RDONLY), "w", encoding="utf-8")


def _report_dropped(output: str, lines: int) -> None:
    log_line(OutputDropped.level, str(OutputDropped.__struct_config__.tag), output=output, lines=lines)


def log_line(level: str, text: str, **facts: object) -> None:
    """Log a message that is not an event. Without ``configure``, as when embedded, it goes to ``logging``."""
    if _output.stream is None:
        LOGGER.log(LEVELS[level], "%s", text)
    elif LEVELS[level] >= _output.threshold:
        _write(level, text, facts)


def log_events(server: int, level: str = "info") -> EventSink:
    """Return a subscriber that logs the events of ``server`` at ``level`` and above, and all audit records.

    Zxids and session ids are written in hexadecimal, as by ZooKeeper's tools. A line that cannot be written is dropped:
    a broken log pipe must not stop a peer.
    """
    threshold = LEVELS[level]

    def read(event: Event) -> None:
        try:
            if type(event) is Audited:
                _write(event.level, _AUDIT_TAG, {"server": server, "line": event.line}, AUDIT)
            elif LEVELS[event.level] >= threshold:
                fields = {name: _format_field(name, getattr(event, name)) for name in event.__struct_fields__}
                _write(level_of(event), str(event.__struct_config__.tag), {"server": server, **fields})
        except OSError:
            return

    return read


def logged_events(server: int, level: str) -> Events:
    """Create an event bus for ``server`` that logs events at ``level`` and above."""
    events = Events()
    events.subscribe(log_events(server, level), traces=level == "trace")
    return events


def _format_field(name: str, value: object) -> object:
    if isinstance(value, int) and (name == "session" or name.endswith("zxid")):
        return f"{value & (1 << 64) - 1:#x}"
    return value


def _write(level: str, text: str, fields: dict[str, object], output: str = LOG) -> None:
    line = _output.render({**fields, "event": text, "level": level, "timestamp": utc_timestamp()})
    stream: Any = _output.stream or sys.stderr
    if type(stream) is QueuedStream:
        stream.queue_lines(f"{line}\n", output)
    else:
        stream.write(f"{line}\n")
        stream.flush()


def _text_line(line: dict[str, Any], style: Mapping[str, str] = _PLAIN) -> str:
    """Format a line as text. Control characters are escaped, so that clients cannot inject terminal sequences."""
    timestamp, level, event, reset = line.pop("timestamp"), line.pop("level"), line.pop("event"), style["reset"]
    event = event if event.isprintable() else repr(event)[1:-1]
    text = f"{style['timestamp']}{timestamp}{reset} [{style[level]}{level:9}{reset}] {style['event']}{event}{reset}"
    for name, value in line.items():
        bare = isinstance(value, str) and value.isprintable() and _NEEDS_QUOTES.isdisjoint(value)
        text += f" {style['name']}{name}{reset}={style['value']}{value if bare else repr(value)}{reset}"
    return text


class _Output:
    """The destination, level and format of the process's log. Until ``configure``, events go to stderr as text."""

    def __init__(self) -> None:
        self.stream: TextIO | None = None
        self.threshold = 0
        self.render: Callable[[dict[str, Any]], str] = _text_line


_output = _Output()
