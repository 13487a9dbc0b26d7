"""The watches a client has set, by table as its server sees them (client-protocol §11). Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum

import msgspec

from trioquorum.wire.records import EventType, SetWatches, SetWatches2

SET_WATCHES_BYTES_MAX = 128 << 10  # path text in one re-registration, as Java's client splits it


class Watches:
    """Watchers by table and path. The same watcher, registered twice for one change, is called once."""

    def __init__(self) -> None:
        self._tables: dict[Table, dict[str, dict[Watcher, None]]] = {table: {} for table in Table}

    def add(self, table: Table, path: str, watcher: Watcher) -> None:
        """Remember ``watcher``; its server holds the watch."""
        self._tables[table].setdefault(path, {})[watcher] = None

    def forget(self, table: Table, path: str) -> None:
        """Nothing watches ``path`` in ``table`` any more; its server holds no watch."""
        self._tables[table].pop(path, None)
        if table is Table.DATA:  # servers have one table for both
            self._tables[Table.EXIST].pop(path, None)

    def remove(self, table: Table, path: str, watcher: Watcher) -> None:
        """Stop notifying ``watcher``; other watchers stay."""
        watchers = self._tables[table].get(path, {})
        watchers.pop(watcher, None)
        if not watchers:
            self._tables[table].pop(path, None)

    def one_time(self) -> frozenset[tuple[str, bool]]:
        """What has watchers for its next change: paths, and whether for their children."""
        tables = (Table.DATA, Table.EXIST, Table.CHILD)
        return frozenset((path, table is Table.CHILD) for table in tables for path in self._tables[table])

    def has(self, table: Table, path: str) -> bool:
        """Whether somebody watches."""
        return path in self._tables[table]

    def trigger(self, kind: EventType, path: str) -> list[Watcher]:
        """Return the watchers to call for ``kind`` on ``path``, in the order of registration within a table.

        One-time watchers are removed. Recursive watches see no change of children: that is a child's creation or
        end.
        """
        notified: dict[Watcher, None] = {}
        for table in _NOTIFIED[kind]:
            notified.update(self._tables[table].pop(path, {}))
        notified.update(self._tables[Table.PERSISTENT].get(path, {}))
        recursive = self._tables[Table.RECURSIVE]
        if recursive and kind != EventType.NODE_CHILDREN_CHANGED:
            notified.update(recursive.get(path, {}))
            while path != "/":
                path = path[: path.rfind("/")] or "/"
                notified.update(recursive.get(path, {}))
        return list(notified)

    def pop_all(self) -> list[tuple[str, list[Watcher]]]:
        """Remove and return everything, by path: the session is gone."""
        notified: dict[str, dict[Watcher, None]] = {}
        for watchers in self._tables.values():
            for path, of_path in watchers.items():
                notified.setdefault(path, {}).update(of_path)
            watchers.clear()
        return [(path, list(of_path)) for path, of_path in notified.items()]

    def persistent(self) -> Watches:
        """Those that last, by themselves."""
        kept = Watches()
        for table in LASTING:
            kept._tables[table] = {path: dict(watchers) for path, watchers in self._tables[table].items()}
        return kept

    def registrations(self, relative_zxid: int) -> Iterator[SetWatches | SetWatches2]:
        """What to send after a reconnect so that a server holds all of these again; nothing if there are none.

        Servers before 3.6 know no watches that last, nor the request for them: it is made only where there are any.
        """
        lasting = any(self._tables[table] for table in LASTING)
        paths: dict[Table, list[str]] = {table: [] for table in Table}
        size = 0
        for table, watchers in self._tables.items():
            for path in watchers:
                if size and size + len(path) > SET_WATCHES_BYTES_MAX:
                    yield _registration(relative_zxid, paths, lasting=lasting)
                    paths, size = {table: [] for table in Table}, 0
                paths[table].append(path)
                size += len(path)
        if size:
            yield _registration(relative_zxid, paths, lasting=lasting)


class WatchEvent(msgspec.Struct, frozen=True):
    """What a watcher receives: the change, or ``type`` None when the session was lost.

    Nobody knows then what happened meanwhile. Watches that last go on in the next session, if there is one; others are
    gone, and no change will come.
    """

    type: EventType | None
    path: str


Watcher = Callable[[WatchEvent], object]
"""Called synchronously, in order with replies; it must be quick. What it raises ends the ``connect`` block."""


class Table(Enum):
    """Where a watch is registered: EXIST is a watch on a node that was not there; the last two last until removed."""

    DATA = "data"
    EXIST = "exist"
    CHILD = "child"
    PERSISTENT = "persistent"
    RECURSIVE = "recursive"


LASTING = (Table.PERSISTENT, Table.RECURSIVE)


_NOTIFIED = {
    EventType.NODE_CREATED: (Table.DATA, Table.EXIST),
    EventType.NODE_DATA_CHANGED: (Table.DATA, Table.EXIST),
    EventType.NODE_DELETED: (Table.DATA, Table.EXIST, Table.CHILD),
    EventType.NODE_CHILDREN_CHANGED: (Table.CHILD,),
}


def _registration(relative_zxid: int, paths: dict[Table, list[str]], *, lasting: bool) -> SetWatches | SetWatches2:
    once = (paths[Table.DATA], paths[Table.EXIST], paths[Table.CHILD])
    if not lasting:
        return SetWatches(relative_zxid, *once)
    return SetWatches2(relative_zxid, *once, paths[Table.PERSISTENT], paths[Table.RECURSIVE])
