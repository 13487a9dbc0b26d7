"""Persists events in a file next to the peer's data, so that they survive a restart or crash.

``admin/server.py`` keeps two such files: one for elections, which pages request, and one for client sessions, which
``past/history.py`` reads. Both hold one JSON object per line, oldest first.

A running peer touches the election file every few seconds, so its mtime shows when a killed peer died even if no other
peer noticed. Nothing depends on these files: they may be read, truncated or removed at any time, they are never synced,
and lines that cannot be written are dropped and counted.
"""

import math
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from trioquorum.events import Event, OutputDropped
from trioquorum.server.admin import feed
from trioquorum.server.admin.feed import (
    EventFrame,
    encode,
)
from trioquorum.system.platforms.files import open_file
from trioquorum.system.polling.timers import aligned_deadline

PAST_FILE: Final = "elections.jsonl"
"""The name of the election event file in a peer's data directory."""

UNNUMBERED: Final = -1
PENDING_LINES_MAX: Final = 4096
"""The maximum number of events queued for writing; beyond it the oldest are dropped."""

FRAME_EVENTS: Final = 1000
"""The maximum number of events per ``Past`` frame."""

ALIVE_S: Final = 5.0
"""The interval at which a running peer touches its event file. The page assumes the same value (`model/log.js`)."""

ALIVE: Final = "was_alive"
"""The name of the synthetic event that marks the last time a process was known to be alive."""

BATCH_S: Final = 0.05
"""Events within this interval are batched into one write."""

STOP_TIMEOUT_S: Final = 0.5
"""How long a stopping peer waits for the last write."""


class EventFile:
    """A size-bounded event file. ``add`` appends events, and ``before`` reads those of earlier processes."""

    def __init__(self, file: Path, bytes_max: int, began_ms: int, *, tracks_liveness: bool = False) -> None:
        """``began_ms`` is this process's start time. ``tracks_liveness`` also records when each process died."""
        self.known = file.is_file()
        """Whether the file has events from an earlier process."""
        self.on_dropped: Callable[[Event], object] = lambda event: None
        """Receives the count of lost lines after the next successful write."""
        self._dropped = 0
        self._writing = threading.Lock()
        self._file = file
        self._bytes_max = bytes_max
        self._began_ms = began_ms
        self._pending_lines: deque[bytes] = deque(maxlen=PENDING_LINES_MAX)
        self._has_pending = trio.Event()
        self._tracks_liveness = tracks_liveness
        if tracks_liveness and (seen_ms := _mtime_ms(file)) is not None:
            self.add(seen_ms, {"event": ALIVE})

    async def before(self) -> list[EventFrame]:
        """Read the events of earlier processes, oldest first."""
        return await trio.to_thread.run_sync(read_past, self._file, self._bytes_max, self._began_ms)

    def add(self, wall_ms: int, fact: object) -> None:
        """Queue an event, or an equivalent mapping, for writing. Never blocks."""
        self._dropped += len(self._pending_lines) == PENDING_LINES_MAX
        self._pending_lines.append(msgspec.json.encode(Line(wall_ms, fact)) + b"\n")
        self._has_pending.set()

    async def run(self) -> None:
        """Write queued events until cancelled, then flush the rest."""
        try:
            while True:
                with trio.move_on_at(aligned_deadline(ALIVE_S) if self._tracks_liveness else math.inf):
                    await self._has_pending.wait()
                    await trio.sleep(BATCH_S)
                self._has_pending = trio.Event()
                had_lines = bool(self._pending_lines)
                # In a thread, so that a stalled disk blocks neither the peer nor its shutdown.
                lost = await trio.to_thread.run_sync(self._write_pending, abandon_on_cancel=True)
                self._dropped += lost
                if self._dropped and had_lines and not lost:
                    lines, self._dropped = self._dropped, 0
                    self.on_dropped(OutputDropped(output=self._file.name, lines=lines))
        finally:
            if self._pending_lines or self._writing.locked():
                last = threading.Thread(target=self._write_pending, name="event file", daemon=True)
                last.start()
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(last.join, STOP_TIMEOUT_S)

    def _write_pending(self) -> int:
        """Write the queued events, or touch the file if there are none. Return the number of lines lost to an error."""
        with self._writing:
            lines = [self._pending_lines.popleft() for _ in range(len(self._pending_lines))]
            try:
                self._write(b"".join(lines))
            except OSError:  # The file is only a diagnostic aid; an error must not affect the peer.
                return len(lines)
            return 0

    def _write(self, data: bytes) -> None:
        if not data:
            os.utime(self._file)
            return
        with open(self._file, "ab", opener=open_file) as opened:
            opened.write(data)
            size = opened.tell()
        if size > 2 * self._bytes_max:
            self._truncate()

    def _truncate(self) -> None:
        """Truncate the file to its newest half."""
        with self._file.open("rb") as opened:
            opened.seek(-self._bytes_max, os.SEEK_END)
            kept = opened.read().partition(b"\n")[2]
        fresh = self._file.with_suffix(".new")
        with open(fresh, "wb", opener=open_file) as opened:
            opened.write(kept)
        fresh.replace(self._file)


class Line(msgspec.Struct, frozen=True):
    """One line of an event file: an event of ``trioquorum/events.py`` as a map, with the peer's wall-clock time."""

    wall_ms: int
    fact: Any


_lines: Final = msgspec.json.Decoder(Line)


def read_past(file: Path, bytes_max: int, before_ms: float = math.inf) -> list[EventFrame]:
    """Read the intact events older than ``before_ms`` from the last ``bytes_max`` bytes of ``file``, if it exists.

    Without ``before_ms`` the peer is assumed dead, and an ``ALIVE`` event with the file's mtime is appended.
    """
    try:
        with file.open("rb") as opened:
            touched_ms = int(os.fstat(opened.fileno()).st_mtime * 1000)
            size = opened.seek(0, os.SEEK_END)
            opened.seek(max(0, size - bytes_max))
            data = opened.read(bytes_max)
    except OSError:
        return []
    lines = [line for line in _decode_lines(data.split(b"\n")) if line.wall_ms < before_ms]
    if before_ms == math.inf:
        lines.append(Line(touched_ms, {"event": ALIVE}))
    return [EventFrame(seq=UNNUMBERED, wall_ms=line.wall_ms, mono_us=0, fact=line.fact) for line in lines]


def _mtime_ms(file: Path) -> int | None:
    """Return the mtime of ``file`` in milliseconds, or ``None`` if it does not exist."""
    try:
        return int(file.stat().st_mtime * 1000)
    except OSError:
        return None


def _decode_lines(texts: list[bytes]) -> Iterator[Line]:
    for text in texts:
        try:
            yield _lines.decode(text)
        except msgspec.DecodeError, UnicodeDecodeError:
            continue  # The line was cut by our seek or by a crash, or edited by hand.


def past_frames(peer: int, events: Sequence[EventFrame]) -> Iterator[bytes]:
    """Encode events as ``feed.Past`` frames. Always yields at least one frame, possibly empty."""
    for at in range(0, max(1, len(events)), FRAME_EVENTS):
        part = events[at : at + FRAME_EVENTS]
        yield encode(feed.Past(peer=peer, events=list(part), last=at + FRAME_EVENTS >= len(events)))
