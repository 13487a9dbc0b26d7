"""Watches (client-protocol §11): which connections are notified of which changes. ZooKeeper: WatchManager.

A watch belongs to one connection and exists on this peer only; it is not replicated. A client that reconnects, to any
peer, sets its watches again (``set_watches_in_slices`` in ``tree/reads.py``).

``WatchTables`` has two tables: one for data watches (getData, exists) and one for child watches (getChildren). Each
maps a path to its watchers. A watcher can watch a path in several modes at once: one-shot, persistent, and persistent
recursive.

``tree/reads.py`` registers a watch atomically with its read. ``tree/apply.py`` calls ``created``, ``deleted`` and
``changed`` while it applies a transaction, and the same call queues the event in the connection's outbox. So the event
is sent before any reply that reflects the change, as ZooKeeper guarantees. A transaction that is applied in slices
collects its events in batches instead, and sends them all before any client can read its changes.

Consecutive transactions often notify the same watchers, as when a client deletes a subtree with pipelined requests.
Between ``begin_merging`` and ``end_merging``, such events are collected, and each watcher gets them in one piece. The
caller must use ``send_merged`` or ``merged.send_to`` before it sends a client anything else.

Invariants: no change falls between a read and its watch; a one-shot watch never fires twice; a client gets no event for
a znode that it may not read. In the last case the watch is still consumed (CVE-2024-23944).

A dict of sets per path would be the obvious structure, but costs hundreds of bytes per watch. Nearly every watched path
has one watcher, and nearly every client watches one path, so both are stored without a container until there is a
second. The watches of a closed connection are removed in slices if there are thousands.

A change must not pay for the watches that it does not trigger. So recursive watches have an index of their own, and the
other watchers of a znode's ancestors are never visited. ``WatchTables.events`` counts the triggered watches, so that
``pipeline/slices.py`` can serve other clients between changes that have thousands of watchers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntFlag
from itertools import islice
from typing import Final, Protocol

from trioquorum.tree.acl import OPEN_ACL, AclList, Identity, allowed
from trioquorum.tree.growth import WATCH_BYTES
from trioquorum.tree.paths import ROOT, AncestorSearch, PathSet, add_path, iter_paths, parent_of
from trioquorum.wire.client import event_frame
from trioquorum.wire.records import EventType, Perm

WATCHES_PER_SLICE: Final = 1000
"""Number of watches of a closed connection that are removed per slice."""
SAMPLED_PATHS: Final = 32
MERGED_WATCHERS_MIN: Final = 16
"""An event with fewer watchers is sent at once, because merging would save less than it costs."""
MERGED_BYTES_MAX: Final = 32 << 10
"""No further event is merged into this many bytes, because sending them to all watchers is not split into slices."""

# Listing this many watchers, or sending this many bytes of a batch, takes about as long as queueing one event.
_LOOKUPS_PER_EVENT: Final = 64
_BYTES_PER_EVENT: Final = 400


class Watcher(Protocol):
    """A client connection that can receive watch events."""

    @property
    def auth(self) -> Sequence[Identity]:
        """The connection's identities; an event is delivered only if they may read its node."""

    def notify(self, event_type: int, path: str, zxid: int) -> None:
        """Queue the event now, ahead of every later reply."""

    def notify_all(self, frames: bytes, count: int) -> None:
        """Queue ``count`` encoded events now, ahead of every later reply."""


class Mode(IntFlag):
    """Watch modes: one-shot, persistent, and persistent recursive."""

    STANDARD = 1
    PERSISTENT = 2
    RECURSIVE = 4
    ANY = 7


# Plain ints: an operation on an ``IntFlag`` takes fifty times as long.
_STANDARD: Final = int(Mode.STANDARD)
_PERSISTENT: Final = int(Mode.PERSISTENT)
_RECURSIVE: Final = int(Mode.RECURSIVE)
_ANY: Final = int(Mode.ANY)
_CREATED: Final = int(EventType.NODE_CREATED)
_DELETED: Final = int(EventType.NODE_DELETED)
_DATA_CHANGED: Final = int(EventType.NODE_DATA_CHANGED)
_CHILDREN_CHANGED: Final = int(EventType.NODE_CHILDREN_CHANGED)


class WatchTable:
    """Path → watcher → modes. Watchers are notified in the order in which they registered."""

    __slots__ = ("_by_watcher", "_recursive", "_stale", "by_path", "count", "subtrees")

    def __init__(self) -> None:
        self.by_path: dict[str, Watcher | _Watchers] = {}
        """Watchers by path. Every change first tests whether this is empty.

        Nearly every watched path has one watcher with a one-shot watch, which is stored directly, without a dict.
        """
        # A watcher's only path is stored directly too: most clients watch one path.
        self._by_watcher: dict[Watcher, str | PathSet] = {}
        self._stale: list[tuple[Watcher, PathSet]] = []
        self._recursive: dict[str, dict[Watcher, None]] = {}
        self.subtrees = AncestorSearch(self._recursive)
        """The search for a recursive watch at or above a path."""
        self.count = 0
        """Number of (path, watcher) pairs."""

    def watched_by(self, watcher: Watcher) -> int:
        """Return the number of paths that ``watcher`` watches."""
        paths = self._by_watcher.get(watcher)
        return 0 if paths is None else 1 if isinstance(paths, str) else len(paths)

    def estimated_bytes(self, watcher: Watcher) -> int:
        """Estimate the memory of the watches of ``watcher``, from a sample of their paths."""
        paths = self._by_watcher.get(watcher)
        if paths is None or isinstance(paths, str):
            return 0 if paths is None else WATCH_BYTES + len(paths)
        sample = list(islice(iter(paths) if isinstance(paths, set) else paths.walk(), SAMPLED_PATHS))
        return self.watched_by(watcher) * (WATCH_BYTES + sum(map(len, sample)) // max(len(sample), 1))

    def _at(self, path: str) -> _Watchers:
        found = self.by_path.get(path)
        if isinstance(found, _Watchers):
            return found
        watchers = _Watchers(path)
        if found is not None:
            watchers[found] = _STANDARD
            watchers.may_have_one_shots = True
        return watchers

    def _put(self, path: str, watchers: _Watchers) -> None:
        if not watchers:
            self.by_path.pop(path, None)
        else:
            self.by_path[path] = watchers

    def add(self, path: str, watcher: Watcher, mode: int = _STANDARD) -> None:
        """Register a watch, in addition to any other modes that the watcher has on this path."""
        found = self.by_path.get(path)
        if found is watcher and mode == _STANDARD:
            return
        held = 0
        if found is None and mode == _STANDARD:
            self.by_path[path] = watcher
        else:
            watchers = self._at(path)
            held = watchers.get(watcher, 0)
            watchers[watcher] = held | mode
            if mode & _STANDARD:
                watchers.may_have_one_shots = True
            path = watchers.path
            self.by_path[path] = watchers
        if mode & ~held & _RECURSIVE:
            self._add_recursive(path, watcher)
        if not held:
            self.count += 1
            paths = self._by_watcher.get(watcher)
            if paths is None:
                self._by_watcher[watcher] = path
            elif isinstance(paths, str):
                self._by_watcher[watcher] = {paths, path}
            else:
                self._by_watcher[watcher] = add_path(paths, path)

    def _add_recursive(self, path: str, watcher: Watcher) -> None:
        if path not in self._recursive:
            self._recursive[path] = {}
            self.subtrees.reset()
        self._recursive[path][watcher] = None

    def _remove_recursive(self, path: str, watcher: Watcher) -> None:
        watchers = self._recursive[path]
        del watchers[watcher]
        if not watchers:
            del self._recursive[path]

    def modes(self, path: str, watcher: Watcher) -> int:
        """The modes in which this watcher holds the path; 0 if it does not."""
        return self._at(path).get(watcher, 0)

    def remove(self, path: str, watcher: Watcher, modes: int) -> bool:
        """Remove these modes from a watch; return whether the watcher held any of them."""
        watchers = self._at(path)
        held = watchers.get(watcher, 0)
        if not held & modes:
            return False
        if held & modes & _RECURSIVE:
            self._remove_recursive(path, watcher)
        if held & ~modes:
            watchers[watcher] = held & ~modes
        else:
            del watchers[watcher]
            self._forget(path, watcher)
        self._put(path, watchers)
        return True

    def _forget(self, path: str, watcher: Watcher) -> None:
        paths = self._by_watcher.get(watcher)
        if paths is None:
            return  # The watcher is being removed and is no longer counted.
        self.count -= 1
        if not isinstance(paths, str):
            paths.discard(path)
            if len(paths):
                return
        del self._by_watcher[watcher]

    def remove_watcher(self, watcher: Watcher) -> None:
        """Remove all watches of a watcher; if there are many, leave them to ``remove_stale_slice``."""
        paths = self._by_watcher.pop(watcher, None)
        if paths is None:
            return
        if isinstance(paths, str):
            self.count -= 1
            self._remove_stale(paths, watcher)
            return
        self.count -= len(paths)
        self._stale.append((watcher, paths))
        if len(paths) <= WATCHES_PER_SLICE:
            self.remove_stale_slice()

    @property
    def leaving(self) -> bool:
        """Whether watches of closed connections remain to be removed."""
        return bool(self._stale)

    def remove_stale_slice(self) -> None:
        """Remove one slice of the watches of the most recently closed connection; there must be one."""
        watcher, paths = self._stale[-1]
        for _ in range(min(len(paths), WATCHES_PER_SLICE)):
            self._remove_stale(paths.pop(), watcher)
        if not len(paths):
            self._stale.pop()

    def _remove_stale(self, path: str, watcher: Watcher) -> None:
        found = self.by_path.get(path)
        if found is watcher:
            del self.by_path[path]
        elif isinstance(found, _Watchers):
            if found.pop(watcher, 0) & _RECURSIVE:
                self._remove_recursive(path, watcher)
            if not found:
                del self.by_path[path]

    def is_watched(self, path: str, parent: str = "") -> bool:
        """Return whether a change of ``path`` has watchers. A caller that knows its ``parent`` saves deriving it."""
        if path in self.by_path:
            return True
        if not self._recursive:
            return False
        parent = parent or path[: path.rfind("/")] or ROOT
        return parent not in self.subtrees.misses and self.subtrees.covers(parent)

    def triggered(self, path: str) -> tuple[Watcher, ...]:
        """Return the watchers to notify of a change of ``path``, and consume its one-shot watches."""
        found = self._triggered_here(path)
        while self._recursive and path != ROOT:
            path = parent_of(path)
            inherited = self._recursive.get(path)
            if inherited is not None:
                found = tuple(dict.fromkeys(found) | inherited if found else inherited)
        return found

    def _triggered_here(self, path: str) -> tuple[Watcher, ...]:
        found = self.by_path.get(path)
        if found is None:
            return ()
        if not isinstance(found, _Watchers):
            del self.by_path[path]
            self._forget(path, found)
            return (found,)
        notified = tuple(found)
        if found.may_have_one_shots:
            self._consume_one_shots(path, found)
        return notified

    def _consume_one_shots(self, path: str, watchers: _Watchers) -> None:
        for watcher, modes in tuple(watchers.items()):
            if modes == _STANDARD:
                del watchers[watcher]
                self._forget(path, watcher)
            elif modes & _STANDARD:
                watchers[watcher] = modes & ~_STANDARD
        watchers.may_have_one_shots = False
        self._put(path, watchers)

    def watchers(self) -> int:
        """Return the number of watchers that have at least one watch."""
        return len(self._by_watcher)

    def walk(self) -> Iterator[tuple[Watcher, Iterator[str]]]:
        """Yield each watcher with its paths, tolerating concurrent changes."""
        for watcher in list(self._by_watcher):
            paths = self._by_watcher.get(watcher)
            if paths is not None:
                yield watcher, iter((paths,)) if isinstance(paths, str) else iter_paths(paths)

    def first_watcher(self, path: str) -> Watcher | None:
        """Return the first watcher of ``path``, or None."""
        found = self.by_path.get(path)
        return next(iter(found), None) if isinstance(found, _Watchers) else found

    def all_watchers(self, path: str) -> list[Watcher]:
        """Return all watchers of ``path``."""
        return list(self._at(path))


class _Watchers(dict[Watcher, int]):
    """The watchers of ``path`` and their modes. They share one ``path`` string instead of each request's copy."""

    __slots__ = ("may_have_one_shots", "path")

    def __init__(self, path: str) -> None:
        self.path = path
        self.may_have_one_shots = False


class EventBatch:
    """Consecutive events of one transaction that have the same watchers and the same ACL.

    Deleting a subtree sends the same events to all of its recursive watchers. Each gets them in one piece, so the work
    grows with the sum of the znodes and the watchers instead of their product.
    """

    __slots__ = ("acl", "frames", "watchers")

    def __init__(self, watchers: tuple[Watcher, ...], acl: AclList, frame: bytes) -> None:
        self.watchers = watchers
        self.acl = acl
        self.frames = [frame]


class MergedEvents:
    """Consecutive events, of any number of transactions, that have the same watchers and the same ACL.

    ``sent`` has the number of frames that each watcher has already got, because a reply had to follow them.
    """

    __slots__ = ("acl", "frames", "sent", "size_bytes", "watchers")

    def __init__(self, watchers: tuple[Watcher, ...], acl: AclList) -> None:
        self.watchers = watchers
        self.acl = acl
        self.frames: list[bytes] = []
        self.size_bytes = 0
        self.sent: dict[Watcher, int] = dict.fromkeys(watchers, 0)

    def accepts(self, watchers: tuple[Watcher, ...], acl: AclList) -> bool:
        """Return whether an event with these watchers and this ACL may be added."""
        return self.acl is acl and self.size_bytes < MERGED_BYTES_MAX and self.watchers == watchers

    def add(self, frame: bytes) -> None:
        """Append an encoded event."""
        self.frames.append(frame)
        self.size_bytes += len(frame)

    def send_to(self, watcher: Watcher) -> None:
        """Send a client the events that it lacks, if it is one of the watchers and may read their znodes."""
        count = len(self.frames)
        sent = self.sent.get(watcher, count)
        if sent < count:
            self.sent[watcher] = count
            if _may_read(watcher, self.acl):
                watcher.notify_all(b"".join(self.frames[sent:]), count - sent)

    def send_to_all(self) -> None:
        """Send each watcher the events that it lacks. Most lack all of them, and share one copy."""
        frames, count = b"".join(self.frames), len(self.frames)
        for watcher, sent in self.sent.items():
            if sent:
                self.send_to(watcher)
            elif _may_read(watcher, self.acl):
                watcher.notify_all(frames, count)


class WatchTables:
    """The data and child watch tables, and the events that each kind of change triggers.

    ``created``, ``deleted`` and ``changed`` take the ACL that decides which clients may be notified.
    """

    __slots__ = ("_merging", "batches", "child", "data", "events", "merged", "past_events")

    def __init__(self) -> None:
        self.data = WatchTable()
        self.child = WatchTable()
        self.events = 0
        """The work for watches since applying last paused, counted in events. ``end_slice`` resets it."""
        self.past_events = 0
        """The sum of ``events`` over all slices that have ended."""
        self.batches: list[EventBatch] | None = None
        """While this is a list, events are added to it instead of being sent. ``LongTxn`` sets it during its slices."""
        self.merged: MergedEvents | None = None
        """The events that have not been sent yet, between ``begin_merging`` and ``end_merging``."""
        self._merging = 0

    def add_data(self, path: str, watcher: Watcher) -> None:
        """Register a one-shot data watch (exists, getData)."""
        self.data.add(path, watcher)

    def add_child(self, path: str, watcher: Watcher) -> None:
        """Register a one-shot child watch (getChildren)."""
        self.child.add(path, watcher)

    def add_persistent(self, path: str, watcher: Watcher, *, recursive: bool) -> None:
        """Register a persistent watch (addWatch)."""
        if recursive:
            self.data.add(path, watcher, _RECURSIVE)
        else:
            self.data.add(path, watcher, _PERSISTENT)
            self.child.add(path, watcher, _PERSISTENT)

    def remove_watcher(self, watcher: Watcher) -> None:
        """Remove all watches of a closed connection."""
        self.data.remove_watcher(watcher)
        self.child.remove_watcher(watcher)

    @property
    def leaving(self) -> bool:
        """Whether watches of closed connections remain for ``remove_stale_slice`` to remove."""
        return self.data.leaving or self.child.leaving

    def remove_stale_slice(self) -> None:
        """Remove one slice of the watches of closed connections, which takes a millisecond or two."""
        for table in (self.data, self.child):
            if table.leaving:
                table.remove_stale_slice()
                return

    @property
    def count(self) -> int:
        """The total number of watches."""
        return self.data.count + self.child.count

    def holds(self, path: str, watcher: Watcher, kind: int) -> bool:
        """checkWatches: whether there is a watch of this kind; the kinds are the keys of ``KINDS``."""
        data, child = KINDS[kind]
        return bool(self.data.modes(path, watcher) & data or self.child.modes(path, watcher) & child)

    def remove(self, path: str, watcher: Watcher, kind: int) -> bool:
        """removeWatches: remove the watches of this kind; whether there were any."""
        data, child = KINDS[kind]
        removed = self.data.remove(path, watcher, data)
        return self.child.remove(path, watcher, child) or removed

    def __bool__(self) -> bool:
        return bool(self.data.by_path or self.child.by_path)

    def events_per_change_max(self) -> int:
        """Return an upper bound on the events of one change. A child watcher can get two for a deletion."""
        return len(self.data._by_watcher) + 2 * len(self.child._by_watcher)

    def is_watched(self, path: str, parent: str) -> bool:
        """Return whether creating or deleting ``path`` may trigger a watch."""
        data, child = self.data, self.child
        if parent in child.by_path or path in child.by_path or path in data.by_path:
            return True
        return parent not in data.subtrees.misses and data.is_watched(path, parent)

    def created(self, path: str, parent: str, zxid: int, acl: AclList, parent_acl: AclList) -> None:
        """Trigger the watches for a created node."""
        if self.data.by_path:
            self._send(self._trigger(self.data, path), _CREATED, path, zxid, acl)
        if parent in self.child.by_path:
            self._send(self._trigger(self.child, parent), _CHILDREN_CHANGED, parent, zxid, parent_acl)

    def deleted(self, path: str, parent: str, zxid: int, acl: AclList, parent_acl: AclList) -> None:
        """Trigger the watches for a deleted node, whose ACL was ``acl``. A data and child watcher is notified once."""
        watchers = self._trigger(self.data, path) if self.data.by_path else ()
        if path in self.child.by_path:
            watchers = tuple(dict.fromkeys(watchers + self._trigger(self.child, path)))
        self._send(watchers, _DELETED, path, zxid, acl)
        if parent in self.child.by_path:
            self._send(self._trigger(self.child, parent), _CHILDREN_CHANGED, parent, zxid, parent_acl)

    def changed(self, path: str, zxid: int, acl: AclList) -> None:
        """Trigger the watches for a node whose data has changed."""
        self._send(self._trigger(self.data, path), _DATA_CHANGED, path, zxid, acl)

    def _trigger(self, table: WatchTable, path: str) -> tuple[Watcher, ...]:
        """Return the watchers of a change, and count the work of finding them and of consuming one-shot watches."""
        count = table.count
        watchers = table.triggered(path)
        self.events += count - table.count + len(watchers) // _LOOKUPS_PER_EVENT
        return watchers

    def _send(self, watchers: tuple[Watcher, ...], event: int, path: str, zxid: int, acl: AclList) -> None:
        """Send an event to its watchers, or add it to ``batches`` or ``merged``."""
        if not watchers:
            return
        batches, merged = self.batches, self.merged
        if merged is not None:
            if merged.accepts(watchers, acl):
                merged.add(event_frame(event, path, zxid))
                return
            self.send_merged()
        if batches is None:
            if self._merging and len(watchers) >= MERGED_WATCHERS_MIN:
                self.merged = merged = MergedEvents(watchers, acl)
                merged.add(event_frame(event, path, zxid))
            else:
                _notify(watchers, event, path, zxid, acl)
        elif batches and batches[-1].acl is acl and batches[-1].watchers == watchers:
            batches[-1].frames.append(event_frame(event, path, zxid))
            return
        else:
            batches.append(EventBatch(watchers, acl, event_frame(event, path, zxid)))
        self.events += len(watchers)

    def end_slice(self) -> None:
        """Begin a new count of ``events``, because applying pauses."""
        self.past_events += self.events
        self.events = 0

    def begin_merging(self) -> None:
        """Merge consecutive events that have the same watchers, until ``end_merging``. These calls may be nested."""
        self._merging += 1

    def end_merging(self) -> None:
        """Send the merged events, and undo one ``begin_merging``."""
        self._merging -= 1
        if self.merged is not None:
            self.send_merged()

    def send_merged(self) -> None:
        """Send the merged events, if there are any, to all their watchers."""
        merged, self.merged = self.merged, None
        if merged is not None:
            merged.send_to_all()
            self.events += len(merged.watchers) * (merged.size_bytes // _BYTES_PER_EVENT)

    def send_in_slices(self, batch: EventBatch, slice_events: int) -> Iterator[None]:
        """Send a batch to the watchers that may read its znodes, yielding whenever ``events`` fills a slice."""
        frames, acl = b"".join(batch.frames), batch.acl
        for watcher in batch.watchers:
            if self.events >= slice_events:
                yield
            if _may_read(watcher, acl):
                watcher.notify_all(frames, len(batch.frames))
            self.events += 1 + len(frames) // _BYTES_PER_EVENT


KINDS: dict[int, tuple[int, int]] = {
    1: (0, _STANDARD),
    2: (_STANDARD, 0),
    3: (_ANY, _ANY),
    4: (_PERSISTENT, _PERSISTENT),
    5: (_RECURSIVE, 0),
}
"""Maps the watcher types of checkWatches and removeWatches to their modes in the data and the child table."""


def _may_read(watcher: Watcher, acl: AclList) -> bool:
    return acl is OPEN_ACL or allowed(acl, Perm.READ, watcher.auth)


def _notify(watchers: Sequence[Watcher], event: int, path: str, zxid: int, acl: AclList) -> None:
    for watcher in watchers:
        if acl is OPEN_ACL or allowed(acl, Perm.READ, watcher.auth):
            watcher.notify(event, path, zxid)
