"""Turns a peer's events into the feed: numbers them, retains them for a while, and queues them for every open page.

``Hub`` subscribes to the peer's events. ``Ring`` is the bounded history that a page can request, and ``Page`` is the
bounded send queue of one page: a slow page loses frames and is told how many, but never blocks the peer.

While no page is open, an event costs one dictionary lookup, plus one encoding for the few that are retained (state
changes, elections, links). Session events are encoded only while a page is open, and transaction batches only while a
page traces them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Final

import msgspec
import trio

from trioquorum import events as kinds
from trioquorum.events import Event
from trioquorum.server.admin.feed import (
    EVENT_KINDS,
    US_PER_S,
    Dropped,
    EventFrame,
    HistoryFrame,
    Sample,
    encode,
    pack_frames,
)
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.server.metrics.backups import is_backup_event
from trioquorum.wire.election import PeerState


class Hub:
    """Broadcasts one peer's events to all open pages. Subscribe ``read`` to the events."""

    def __init__(self, limits: AdminLimits, wall_ms: Callable[[], int]) -> None:
        self.limits = limits
        self.wall_ms = wall_ms
        self.started_wall_ms = wall_ms()
        self.next_seq = 0
        self._started_at = trio.current_time()
        self._dropped = 0
        self._is_looking = True
        self._pages: dict[Page, None] = {}
        self._tracing: dict[Page, None] = {}
        self._elections = Ring(limits.election_events_max, limits.election_bytes_max)
        self._other_events = Ring(limits.other_events_max, limits.other_bytes_max, limits.kept_s)
        self._samples = Ring(limits.samples_max, limits.samples_bytes_max, limits.kept_s)

    @property
    def pages(self) -> int:
        """The number of open pages."""
        return len(self._pages)

    @property
    def dropped(self) -> int:
        """The total number of frames dropped for slow pages."""
        return self._dropped + sum(page.dropped for page in self._pages)

    @property
    def oldest_seq(self) -> int:
        """The oldest sequence number from which the history is complete."""
        return max(self._elections.lost_seq, self._other_events.lost_seq) + 1

    def mono_us(self) -> int:
        """Return the microseconds since the feed started."""
        return int((trio.current_time() - self._started_at) * US_PER_S)

    def read(self, event: Event) -> None:
        """Retain and broadcast one event, if the feed carries its kind."""
        wanted = _POLICIES.get(type(event))
        if wanted is None or self.is_routine(event):
            return
        if isinstance(event, kinds.StateChanged):
            self._is_looking = event.new == LOOKING
        if wanted is FeedPolicy.TRACED:
            self.read_traced(event)
        elif wanted is not FeedPolicy.WATCHED or self._pages:
            self._record(event, self._elections if wanted is FeedPolicy.ELECTION else self._other_events)

    def is_routine(self, event: Event) -> bool:
        """Return whether ``event`` reports a backup, or a vote between two peers of which neither is LOOKING.

        Such votes are link probes. Both recur for as long as a leader serves, and would evict its election.
        """
        if isinstance(event, kinds.VoteHeard):
            return not self._is_looking and event.state != LOOKING
        return is_backup_event(event)

    def _record(self, event: Event, ring: Ring) -> None:
        seq, self.next_seq = self.next_seq, self.next_seq + 1
        frame = self._framed(seq, event)
        ring.add(RetainedFrame(trio.current_time(), seq, frame))
        for page in self._pages:
            page.queue(frame)

    def read_traced(self, event: Event) -> None:
        """Broadcast one ``TRACED`` event to the pages that are tracing."""
        if self._tracing:
            frame = self._framed(NO_SEQ, event)
            for page in self._tracing:
                page.queue(frame)

    def _framed(self, seq: int, event: Event) -> bytes:
        return encode(EventFrame(seq=seq, wall_ms=self.wall_ms(), mono_us=self.mono_us(), fact=event))

    def add_sample(self, sample: Sample) -> None:
        """Retain a sample, and queue it for every page."""
        frame = encode(sample)
        self._samples.add(RetainedFrame(trio.current_time(), NO_SEQ, frame))
        for page in self._pages:
            page.queue(frame)

    @contextmanager
    def open_page(self) -> Iterator[Page]:
        """Register a page's send queue for the duration of the block."""
        page = Page(self.limits)
        self._pages[page] = None
        try:
            yield page
        finally:
            del self._pages[page]
            self._dropped += page.dropped
            self._tracing.pop(page, None)

    def trace(self, page: Page, *, on: bool) -> bool:
        """Turn transaction tracing on or off for ``page``; return false if too many pages are tracing already."""
        if not on:
            self._tracing.pop(page, None)
            return True
        if page not in self._tracing and len(self._tracing) >= self.limits.tracing_pages_max:
            return False
        self._tracing[page] = None
        return True

    def history(self, since_seq: int) -> Iterator[bytes]:
        """Return encoded ``history`` frames from event ``since_seq`` on, as retained at the time of the call."""
        now = trio.current_time()
        self._other_events.forget(now)
        self._samples.forget(now)
        complete = since_seq >= self.oldest_seq
        rings = (self._elections, self._other_events)
        events = sorted((item for ring in rings for item in ring.since(since_seq)), key=lambda item: item.seq)
        return _chunks(events, self._samples.all(), complete=complete)


class RetainedFrame(msgspec.Struct, frozen=True, gc=False):
    """A retained frame: its monotonic time, its sequence number (-1 if it has none) and its encoded bytes."""

    at_s: float
    seq: int
    data: bytes


class Ring:
    """A ring buffer of frames, bounded by count (``items_max``), total size (``bytes_max``) and age (``kept_s``)."""

    def __init__(self, items_max: int, bytes_max: int, kept_s: float | None = None) -> None:
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._retention_s = kept_s
        self._items: deque[RetainedFrame] = deque()
        self._bytes = 0
        self.lost_seq = -1
        """The sequence number of the last evicted event."""

    def __len__(self) -> int:
        return len(self._items)

    @property
    def size_bytes(self) -> int:
        """The total size of the retained frames."""
        return self._bytes

    def add(self, item: RetainedFrame) -> None:
        """Append a frame, and evict the oldest ones that exceed a bound."""
        self._items.append(item)
        self._bytes += len(item.data)
        while self._bytes > self._bytes_max or len(self._items) > self._items_max:
            self._drop()
        self.forget(item.at_s)

    def forget(self, now: float) -> None:
        """Evict the frames that are older than ``kept_s``."""
        if self._retention_s is not None:
            while self._items and self._items[0].at_s < now - self._retention_s:
                self._drop()

    def _drop(self) -> None:
        gone = self._items.popleft()
        self._bytes -= len(gone.data)
        self.lost_seq = gone.seq

    def since(self, seq: int) -> Iterator[RetainedFrame]:
        """Yield the frames with a sequence number of at least ``seq``, oldest first."""
        return (item for item in self._items if item.seq >= seq)

    def all(self) -> list[RetainedFrame]:
        """Return all frames, oldest first."""
        return list(self._items)


NO_SEQ: Final = -1
LOOKING: Final = PeerState.LOOKING.name.lower()

HISTORY_CHUNK_BYTES: Final = 256 << 10
"""The approximate size of one ``HistoryFrame``."""


class FeedPolicy(Enum):
    """The condition under which an event is sent on the feed."""

    ELECTION = "always, and kept whatever its age"
    ALWAYS = "always"
    WATCHED = "while a page is open"
    TRACED = "while a page asks for it"


ELECTION_EVENTS: Final = frozenset(
    (
        kinds.PeerStarted,
        kinds.PeerStopped,
        kinds.StateChanged,
        kinds.PhaseChanged,
        kinds.RoundStarted,
        kinds.CandidacyWithdrawn,
        kinds.VoteChanged,
        kinds.VoteHeard,
        kinds.Elected,
        kinds.Established,
        kinds.ConnectionsKept,
        kinds.MembershipProposed,
        kinds.MembershipChanged,
        kinds.ReadOnlyBegan,
        kinds.LearnerSyncing,
        kinds.LearnerSynced,
        kinds.LearnerLeft,
    )
)
"""Election events, which are retained regardless of their age."""
_BY_LEVEL: Final = {"trace": FeedPolicy.TRACED, "debug": FeedPolicy.WATCHED}
_POLICIES: Final = {kind: _BY_LEVEL.get(kind.level, FeedPolicy.ALWAYS) for kind in EVENT_KINDS} | dict.fromkeys(
    ELECTION_EVENTS, FeedPolicy.ELECTION
)

TRACED: Final = frozenset(kind for kind, wanted in _POLICIES.items() if wanted is FeedPolicy.TRACED)
"""Per-batch transaction events, which make up nearly all events of a busy peer."""


_CLIENT_EVENTS: Final = (
    kinds.ClientRefused,
    kinds.ClientsRefused,
    kinds.ClientFrameRefused,
    kinds.ClientAhead,
    kinds.SessionRolledBack,
)
"""The events whose ``address`` is that of a client."""


def anonymize(event: Event) -> Event:
    """Return ``event`` without a session id or a client's address, for a server whose word list excludes ``cons``."""
    hidden: dict[str, object] = {"session": 0} if "session" in event.__struct_fields__ else {}
    hidden |= {"address": "a client"} if isinstance(event, _CLIENT_EVENTS) else {}
    return msgspec.structs.replace(event, **hidden) if hidden else event


class Page:
    """The bounded send queue of one open page. Frames that do not fit are dropped and counted."""

    def __init__(self, limits: AdminLimits) -> None:
        self.dropped = 0
        self.waiting = trio.Event()
        self._limits = limits
        self._frames: deque[bytes] = deque()
        self._bytes = 0
        self._missing = 0

    def queue(self, frame: bytes) -> None:
        """Queue an encoded frame without blocking."""
        limits = self._limits
        if len(self._frames) >= limits.page_frames_max or self._bytes + len(frame) > limits.page_bytes_max:
            self._missing += 1
            self.dropped += 1
            return
        self._frames.append(frame)
        self._bytes += len(frame)
        self.waiting.set()

    def next_message(self) -> bytes:
        """Dequeue as many frames as fit into one message; return empty bytes if the queue is empty."""
        message: list[bytes] = []
        size = 0
        while self._frames and (not message or size + len(self._frames[0]) <= self._limits.message_bytes_max):
            frame = self._frames.popleft()
            size += len(frame)
            message.append(frame)
        self._bytes -= size
        if not self._frames:
            if self._missing:
                message.append(encode(Dropped(frames=self._missing, total=self.dropped)))
                self._missing = 0
            self.waiting = trio.Event()
        return pack_frames(message) if message else b""


def _chunks(events: list[RetainedFrame], samples: list[RetainedFrame], *, complete: bool) -> Iterator[bytes]:
    """Encode events, then samples, into ``history`` frames of about ``HISTORY_CHUNK_BYTES``."""
    parts: tuple[list[msgspec.Raw], list[msgspec.Raw]] = ([], [])
    size = 0
    for part, items in zip(parts, (events, samples), strict=True):
        for item in items:
            if size > HISTORY_CHUNK_BYTES:
                yield encode(HistoryFrame(events=list(parts[0]), samples=list(parts[1]), complete=complete, last=False))
                parts[0].clear()
                parts[1].clear()
                size = 0
            part.append(msgspec.Raw(item.data))
            size += len(item.data)
    yield encode(HistoryFrame(events=list(parts[0]), samples=list(parts[1]), complete=complete, last=True))
