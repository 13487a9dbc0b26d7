"""Watches (client-protocol §11): which connections are notified of a change, and of which.

A watch belongs to one connection and exists on this peer only; it is no part of the replicated tree. A client that
connects again, to any peer, sets its watches again (``set_watches_slowly`` in ``tree/reads.py``).

``WatchTables`` has two tables, because clients watch two things: the data of a znode (getData, exists), and its list of
children (getChildren). Each maps a path to its watchers. A watcher can hold a path in several modes at once: once,
until removed, or until removed and for everything below it.

``tree/reads.py`` registers watches, in the same step as the read that they belong to. ``tree/apply.py`` calls
``created``, ``deleted`` and ``changed`` while it applies a transaction, and the event goes into the connection's outbox
in the same call. So it leaves before any answer that shows the change, which is what ZooKeeper promises.

What must never happen: a change between a read and its watch; a one-time watch that fires twice; an event for a client
that may not read the znode. In the last case the watch is used up all the same (CVE-2024-23944).

A dict of sets per path would be the obvious form, and costs hundreds of bytes for each watch. Nearly every watched path
has one watcher, and nearly every client watches one path, so both are held without a container until there is a second.
A connection with thousands of watches that ends is cleaned up in slices.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntFlag
from typing import Final, Protocol

from trioquorum.tree.acl import OPEN_ACL, AclList, Identity, allowed
from trioquorum.tree.paths import PathSet, walked, with_path
from trioquorum.wire.records import EventType, Perm

AT_ONCE: Final = 1000
"""How many watches of a closed connection are removed in one go."""


class Watcher(Protocol):
    """A connection."""

    @property
    def auth(self) -> Sequence[Identity]:
        """What the connection has proven to be; an event is delivered only if that may read its node."""

    def notify(self, event_type: int, path: str, zxid: int) -> None:
        """Send the event now, before every later reply."""


class Mode(IntFlag):
    """How long a watch lasts: once, until removed, or until removed and for everything below too."""

    STANDARD = 1
    PERSISTENT = 2
    RECURSIVE = 4
    ANY = 7


class WatchTable:
    """Path → watcher → modes. Watchers are notified in the order in which they registered."""

    __slots__ = ("_by_watcher", "_leaving", "_recursive", "by_path", "count")

    def __init__(self) -> None:
        self.by_path: dict[str, Watcher | _Watchers] = {}
        """Empty while nothing is watched, which every change asks.

        Nearly every watched path has one watcher with a one-time watch: that one is held bare, without a dict.
        """
        # So is the one path of a watcher: most clients watch one thing.
        self._by_watcher: dict[Watcher, str | PathSet] = {}
        self._leaving: list[tuple[Watcher, PathSet]] = []
        self._recursive = 0
        self.count = 0
        """How many (path, watcher) pairs there are."""

    def watched_by(self, watcher: Watcher) -> int:
        """How many paths one of them watches."""
        paths = self._by_watcher.get(watcher)
        return 0 if paths is None else 1 if isinstance(paths, str) else len(paths)

    def _at(self, path: str) -> _Watchers:
        found = self.by_path.get(path)
        if isinstance(found, _Watchers):
            return found
        watchers = _Watchers(path)
        if found is not None:
            watchers[found] = Mode.STANDARD
        return watchers

    def _put(self, path: str, watchers: _Watchers) -> None:
        if not watchers:
            self.by_path.pop(path, None)
        else:
            self.by_path[path] = watchers

    def add(self, path: str, watcher: Watcher, mode: int = Mode.STANDARD) -> None:
        """Watch; modes add up."""
        found = self.by_path.get(path)
        if found is watcher and mode == Mode.STANDARD:
            return
        held = 0
        if found is None and mode == Mode.STANDARD:
            self.by_path[path] = watcher
        else:
            watchers = self._at(path)
            held = watchers.get(watcher, 0)
            watchers[watcher] = held | mode
            path = watchers.path
            self.by_path[path] = watchers
        if mode & ~held & Mode.RECURSIVE:
            self._recursive += 1
        if not held:
            self.count += 1
            paths = self._by_watcher.get(watcher)
            if paths is None:
                self._by_watcher[watcher] = path
            elif isinstance(paths, str):
                self._by_watcher[watcher] = {paths, path}
            else:
                self._by_watcher[watcher] = with_path(paths, path)

    def modes(self, path: str, watcher: Watcher) -> int:
        """The modes in which this watcher holds the path; 0 if it does not."""
        return self._at(path).get(watcher, 0)

    def remove(self, path: str, watcher: Watcher, modes: int) -> bool:
        """Remove these modes; whether the watcher held any of them."""
        watchers = self._at(path)
        held = watchers.get(watcher, 0)
        if not held & modes:
            return False
        if held & modes & Mode.RECURSIVE:
            self._recursive -= 1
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
            return  # It is leaving, and counted no more.
        self.count -= 1
        if not isinstance(paths, str):
            paths.discard(path)
            if len(paths):
                return
        del self._by_watcher[watcher]

    def remove_watcher(self, watcher: Watcher) -> None:
        """Remove all watches of a watcher; of more than ``AT_ONCE`` the rest is left to ``give_up_some``."""
        paths = self._by_watcher.pop(watcher, None)
        if paths is None:
            return
        if isinstance(paths, str):
            self.count -= 1
            self._give_up(paths, watcher)
            return
        self.count -= len(paths)
        self._leaving.append((watcher, paths))
        if len(paths) <= AT_ONCE:
            self.give_up_some()

    @property
    def leaving(self) -> bool:
        """Whether there are watches of watchers that are gone."""
        return bool(self._leaving)

    def give_up_some(self) -> None:
        """Remove some of the watches of the watcher that left last; there must be one."""
        watcher, paths = self._leaving[-1]
        for _ in range(min(len(paths), AT_ONCE)):
            self._give_up(paths.pop(), watcher)
        if not len(paths):
            self._leaving.pop()

    def _give_up(self, path: str, watcher: Watcher) -> None:
        found = self.by_path.get(path)
        if found is watcher:
            del self.by_path[path]
        elif isinstance(found, _Watchers):
            if found.pop(watcher, 0) & Mode.RECURSIVE:
                self._recursive -= 1
            if not found:
                del self.by_path[path]

    def triggered(self, path: str) -> Sequence[Watcher]:
        """The watchers to notify of a change of ``path``; one-time watches on it are used up."""
        if not self._recursive:
            return self._triggered_here(path)
        found = dict.fromkeys(self._triggered_here(path))
        while path != "/":
            path = path[: path.rfind("/")] or "/"
            found.update({w: None for w, modes in self._at(path).items() if modes & Mode.RECURSIVE})
        return tuple(found)

    def _triggered_here(self, path: str) -> Sequence[Watcher]:
        found = self.by_path.get(path)
        if found is None:
            return ()
        if not isinstance(found, _Watchers):
            del self.by_path[path]
            self._forget(path, found)
            return (found,)
        notified = tuple(found)
        for watcher, modes in tuple(found.items()):
            if modes == Mode.STANDARD:
                del found[watcher]
                self._forget(path, watcher)
            else:
                found[watcher] = modes & ~Mode.STANDARD
        self._put(path, found)
        return notified

    def watchers(self) -> int:
        """How many watch anything."""
        return len(self._by_watcher)

    def walk(self) -> Iterator[tuple[Watcher, Iterator[str]]]:
        """Watchers and their paths, which may come and go meanwhile."""
        for watcher in list(self._by_watcher):
            paths = self._by_watcher.get(watcher)
            if paths is not None:
                yield watcher, iter((paths,)) if isinstance(paths, str) else walked(paths)

    def first_at(self, path: str) -> Watcher | None:
        """The first of those that watch this path."""
        found = self.by_path.get(path)
        return next(iter(found), None) if isinstance(found, _Watchers) else found

    def all_at(self, path: str) -> list[Watcher]:
        """All that watch this path."""
        return list(self._at(path))


class _Watchers(dict[Watcher, int]):
    """Watchers of ``path`` and their modes. All of them hold this one text of it: each request brings its own."""

    __slots__ = ("path",)

    def __init__(self, path: str) -> None:
        self.path = path


class WatchTables:
    """Both tables, and which change fires what.

    ``created``, ``deleted`` and ``changed`` get the ACL that decides which clients may be notified.
    """

    __slots__ = ("child", "data")

    def __init__(self) -> None:
        self.data = WatchTable()
        self.child = WatchTable()

    def add_data(self, path: str, watcher: Watcher) -> None:
        """What exists and getData register."""
        self.data.add(path, watcher)

    def add_child(self, path: str, watcher: Watcher) -> None:
        """What getChildren registers."""
        self.child.add(path, watcher)

    def add_persistent(self, path: str, watcher: Watcher, *, recursive: bool) -> None:
        """What addWatch registers."""
        if recursive:
            self.data.add(path, watcher, Mode.RECURSIVE)
        else:
            self.data.add(path, watcher, Mode.PERSISTENT)
            self.child.add(path, watcher, Mode.PERSISTENT)

    def remove_watcher(self, watcher: Watcher) -> None:
        """A connection is gone."""
        self.data.remove_watcher(watcher)
        self.child.remove_watcher(watcher)

    @property
    def leaving(self) -> bool:
        """Whether ``give_up_some`` has something to do, for connections that are gone."""
        return self.data.leaving or self.child.leaving

    def give_up_some(self) -> None:
        """Remove as many watches as can be removed in a millisecond or two."""
        for table in (self.data, self.child):
            if table.leaving:
                table.give_up_some()
                return

    @property
    def count(self) -> int:
        """How many watches there are."""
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

    def created(self, path: str, parent: str, zxid: int, acl: AclList, parent_acl: AclList) -> None:
        """A node is there."""
        if self.data.by_path:
            _notify(self.data.triggered(path), EventType.NODE_CREATED, path, zxid, acl)
        if self.child.by_path:
            _notify(self.child.triggered(parent), EventType.NODE_CHILDREN_CHANGED, parent, zxid, parent_acl)

    def deleted(self, path: str, parent: str, zxid: int, acl: AclList, parent_acl: AclList) -> None:
        """A node is gone; ``acl`` is the one it had. A watcher of both data and children is notified once."""
        notified: Sequence[Watcher] = ()
        if self.data.by_path:
            notified = self.data.triggered(path)
            _notify(notified, EventType.NODE_DELETED, path, zxid, acl)
        if self.child.by_path:
            known = frozenset(notified)
            others = [watcher for watcher in self.child.triggered(path) if watcher not in known]
            _notify(others, EventType.NODE_DELETED, path, zxid, acl)
            _notify(self.child.triggered(parent), EventType.NODE_CHILDREN_CHANGED, parent, zxid, parent_acl)

    def changed(self, path: str, zxid: int, acl: AclList) -> None:
        """A node has new data."""
        if self.data.by_path:
            _notify(self.data.triggered(path), EventType.NODE_DATA_CHANGED, path, zxid, acl)


KINDS: dict[int, tuple[int, int]] = {
    1: (0, Mode.STANDARD),
    2: (Mode.STANDARD, 0),
    3: (Mode.ANY, Mode.ANY),
    4: (Mode.PERSISTENT, Mode.PERSISTENT),
    5: (Mode.RECURSIVE, 0),
}
"""Watcher types of checkWatches and removeWatches → modes meant in the data and in the child table."""


def _notify(watchers: Sequence[Watcher], event: int, path: str, zxid: int, acl: AclList) -> None:
    if acl is OPEN_ACL:
        for watcher in watchers:
            watcher.notify(event, path, zxid)
        return
    for watcher in watchers:
        if allowed(acl, Perm.READ, watcher.auth):
            watcher.notify(event, path, zxid)
