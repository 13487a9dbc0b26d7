"""Renders the events of a run as lines of text, which are identical whenever the run is repeated."""

import hashlib
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final

import msgspec

from trioquorum.events import (
    Committed,
    Event,
    Proposed,
)

PAGE_LINES: Final = 40
"""Number of trace lines shown for a failure."""

KEPT_EVENTS: Final = 20_000

LineSink = Callable[[str], object]


class Trace:
    """Collects the events of a run and keeps the last ``KEPT_EVENTS``. ``digest`` covers every line so far.

    Lines are only rendered when needed: ``tell`` receives each line, and ``hashed`` enables the digest.
    """

    def __init__(self, tell: LineSink | None = None, *, hashed: bool = False) -> None:
        self._tail: deque[tuple[float, int, Event]] = deque(maxlen=KEPT_EVENTS)
        self._ended = False
        self._sink = tell
        self._hash = hashlib.sha256() if hashed else None

    def add(self, time_s: float, peer: int, event: Event) -> None:
        """Add an event of ``peer``, or of the nemesis (0)."""
        if not self._ended:
            self._tail.append((time_s, peer, event))
        if self._sink is None and self._hash is None:
            return
        line = render(time_s, peer, event)
        if self._sink is not None:
            self._sink(line)
        if self._hash is not None:
            self._hash.update(line.encode() + b"\n")

    def note_process(self, peer: int, state: str) -> None:
        """Note that a peer's process is now ``off``, ``paused`` or ``resumed``. Only a recording needs to know."""

    def end(self) -> None:
        """Stop keeping events after a failure: the shutdown that follows explains nothing."""
        self._ended = True

    def page(self, zxid: int | None = None, *, at_s: float | None = None) -> list[str]:
        """Return the last lines, or those around the first event about ``zxid``, or those around the time ``at_s``."""
        events = list(self._tail)
        end = len(events)
        if zxid is not None:
            end = next(
                (at + PAGE_LINES // 2 for at, (_, _, event) in enumerate(events) if concerns_zxid(event, zxid)), end
            )
        elif at_s is not None:
            end = bisect_left(events, at_s, key=itemgetter(0)) + PAGE_LINES // 2
        return [render(*entry) for entry in events[max(min(end, len(events)) - PAGE_LINES, 0) : end]]

    def time_of(self, zxid: int) -> float | None:
        """Return the time of the first kept event about transaction ``zxid``, or None."""
        return next((time_s for time_s, _, event in self._tail if concerns_zxid(event, zxid)), None)

    @property
    def digest(self) -> str:
        """The SHA-256 of all lines; empty unless ``hashed`` was set."""
        return self._hash.hexdigest() if self._hash is not None else ""


def render(time_s: float, peer: int, event: Event) -> str:
    """Format an event as one line: time, peer, event name and fields."""
    who = f"peer {peer}" if peer else "faults"
    tag = event.__struct_config__.tag
    fields = " ".join(f"{name}={_format_value(name, getattr(event, name))}" for name in event.__struct_fields__)
    return f"{time_s:11.6f}  {who:7}  {tag} {fields}".rstrip()


def _format_value(name: str, value: Any) -> str:
    if "zxid" in name and isinstance(value, int) and value >= 0:
        return f"{value:#x}"
    if isinstance(value, msgspec.Struct):
        return str(msgspec.structs.asdict(value))
    return repr(value) if isinstance(value, str) and (not value or " " in value) else str(value)


def concerns_zxid(event: Event, zxid: int) -> bool:
    """Whether the event is the proposal or the commit of this transaction."""
    if isinstance(event, Proposed):
        return event.first_zxid <= zxid <= event.last_zxid
    return isinstance(event, Committed) and event.zxid == zxid
