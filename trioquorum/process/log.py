"""Log lines: structlog on stderr, and the reader that turns each event into one of them."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, TextIO

from trioquorum.events import Event, Events, EventSink
from trioquorum.process.printable import json_line


@contextmanager
def _without(*names: str) -> Iterator[None]:
    """While structlog is imported: it takes along what it finds, for tracebacks and threads that are not logged here.

    With rich and greenlet that would be a fifth of a peer's start and 6 MiB of it. Modules that are loaded already
    stay.
    """
    hidden = [name for name in names if sys.modules.setdefault(name, None) is None]  # type: ignore[arg-type]
    yield
    for name in hidden:
        del sys.modules[name]


with _without("greenlet", "rich"):
    import structlog

LEVELS: Final = {"trace": 5, "debug": 10, "info": 20, "warning": 30, "error": 40}
"""Loudness by name; ``trace`` has a line for every batch of transactions."""


def configure(level: str, *, json: bool, stream: TextIO | None = None) -> None:
    """Set structlog up for the whole process: lines of ``level`` and louder, on stderr unless ``stream`` is given.

    With ``json`` a line is one JSON object, else text, coloured on a terminal.
    """
    stream = stream or sys.stderr
    renderers: list[structlog.typing.Processor]
    if json:
        renderers = [structlog.processors.JSONRenderer(serializer=_to_json)]
    else:
        renderers = [_printable, _console(stream)]
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            _add_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            *renderers,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(max(LEVELS[level], LEVELS["debug"])),
        logger_factory=structlog.PrintLoggerFactory(stream),
        cache_logger_on_first_use=False,
    )


def _console(stream: TextIO) -> structlog.dev.ConsoleRenderer:
    # The width of events has other names in other versions of structlog, so it goes by its place.
    return structlog.dev.ConsoleRenderer(0, colors=stream.isatty(), sort_keys=False)


def log_line(level: str, text: str, **facts: object) -> None:
    """Log a line that stands for no event; ``configure`` comes first."""
    getattr(structlog.get_logger(), level)(text, **facts)


def log_events(server: int, level: str = "info") -> EventSink:
    """A reader that writes events of ``level`` and louder as lines of ``server``; ``configure`` comes first.

    Zxids and sessions are written in hexadecimal, as ZooKeeper's own tools do. A line that stderr does not take is
    lost: a peer does not stop because its log is not read.
    """
    threshold = LEVELS[level]
    methods = structlog.get_logger().bind(server=server)
    write: dict[str, Callable[..., object]] = {
        "trace": methods.debug,
        "debug": methods.debug,
        "info": methods.info,
        "warning": methods.warning,
        "error": methods.error,
    }

    def read(event: Event) -> None:
        if LEVELS[event.level] < threshold:
            return
        fields = {name: _shown(name, getattr(event, name)) for name in event.__struct_fields__}
        if event.level == "trace":
            fields["level"] = "trace"
        try:
            write[event.level](event.__struct_config__.tag, **fields)
        except OSError:
            return

    return read


def logged_events(server: int, level: str) -> Events:
    """The events of ``server``, of which ``log_events`` writes those of ``level`` and louder."""
    events = Events()
    events.subscribe(log_events(server, level), traces=level == "trace")
    return events


def _shown(name: str, value: object) -> object:
    if isinstance(value, int) and (name == "session" or name.endswith("zxid")):
        return f"{value & (1 << 64) - 1:#x}"
    return value


def _add_level(_logger: object, method: str, line: structlog.typing.EventDict) -> structlog.typing.EventDict:
    line.setdefault("level", method)
    return line


class _Escaped:
    """Text whose ``repr`` is shown by every version of structlog, while some leave text itself as it is."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return repr(self._text)


def _printable(_logger: object, _method: str, line: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Text that a client chose must not steer a terminal."""
    for name, value in line.items():
        if isinstance(value, str) and not value.isprintable():
            line[name] = repr(value)[1:-1] if name == "event" else _Escaped(value)
    return line


def _to_json(line: object, **_options: object) -> str:
    return json_line(line)
