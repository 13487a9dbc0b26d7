"""The transactions that an ensemble committed: the reference against which client observations are checked."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from trioquorum.invariants import invariant
from trioquorum.simulator.model import Change, Model, parent
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Acl, EventType, Op
from trioquorum.wire.txn import Txn
from trioquorum.wire.zxid import epoch_start_zxid, zxid_epoch

NEVER: Final = 1 << 63
"""A value greater than every zxid."""


class CommittedHistory:
    """Every committed transaction since the first, and the ``tree`` on which all peers converged.

    ``by_request`` maps (session, xid) to transactions: one, unless the session's xids restarted. ``lifetimes`` holds
    the sessions. ``changes`` are the events that watches report, with their zxids in ``change_zxids`` and the ACLs that
    govern their delivery in ``change_acls``. They are ordered within a transaction, except in the session closes listed
    in ``ends``. ``local`` is true if some sessions were local to one peer.

    Raises:
        InvariantViolation: the transactions contradict each other.
    """

    def __init__(self, txns: Iterable[tuple[int, Txn]], tree: DataTree | None = None, *, local: bool = False) -> None:
        self.local = local
        self.txns = list(txns)
        self._zxids = frozenset(zxid for zxid, _ in self.txns)
        self.tree = tree
        self.by_request: dict[tuple[int, int], list[Txn]] = {}
        self.lifetimes: dict[int, SessionLifetime] = {}
        self.model = Model(local=local)
        self.changes: list[Change] = []
        self.change_zxids: list[int] = []
        self.change_acls: list[list[Acl] | None] = []
        self.ends: set[int] = set()
        self._data: dict[str, tuple[list[int], list[EventType]]] = {}
        self._children: dict[str, tuple[list[int], list[EventType]]] = {}
        for zxid, txn in self.txns:
            invariant(zxid == txn.header.zxid, "a transaction has one zxid", filed=zxid, header=txn.header.zxid)
            changes = self.model.apply(txn)
            for change, acls in zip(changes, self.model.acls, strict=True):
                self._index(zxid, change, *acls)
            self._record_txn(txn)

    @property
    def last_zxid(self) -> int:
        """The zxid of the last committed transaction."""
        return self.model.zxid

    def is_committed(self, zxid: int) -> bool:
        """Whether a transaction with this zxid was committed."""
        return zxid in self._zxids

    def replay(self) -> Iterator[tuple[Txn, Model]]:
        """Yield each transaction with the model state before it. The next step applies it if the caller has not."""
        model = Model(local=self.local)
        for zxid, txn in self.txns:
            yield txn, model
            if model.zxid < zxid:
                model.apply(txn)

    def next_change(self, path: str, after: int, *, of_children: bool) -> tuple[int, EventType]:
        """Return the first change after zxid ``after`` that fires this kind of watch on ``path``; ``NEVER`` if none."""
        zxids, kinds = (self._children if of_children else self._data).get(path, _NO_CHANGES)
        at = bisect_right(zxids, after)
        return (zxids[at], kinds[at]) if at < len(zxids) else (NEVER, EventType.NODE_DELETED)

    def last_kind(self, path: str, zxid: int) -> EventType:
        """Return the last change that transaction ``zxid`` made to ``path``; a multi may create and delete a node."""
        zxids, kinds = self._data[path]
        return kinds[bisect_right(zxids, zxid) - 1]

    def _index(self, zxid: int, change: Change, acl: list[Acl] | None, parent_acl: list[Acl] | None) -> None:
        kind, path = change
        self.changes.append(change)
        self.change_acls.append(acl)
        if kind != EventType.NODE_DATA_CHANGED:
            self.changes.append((EventType.NODE_CHILDREN_CHANGED, parent(path)))
            self.change_acls.append(parent_acl)
        self.change_zxids += [zxid] * (len(self.changes) - len(self.change_zxids))
        _append(self._data, path, zxid, kind)
        if kind == EventType.NODE_DELETED:
            _append(self._children, path, zxid, kind)
        if kind != EventType.NODE_DATA_CHANGED:
            _append(self._children, parent(path), zxid, EventType.NODE_CHILDREN_CHANGED)

    def _record_txn(self, txn: Txn) -> None:
        header = txn.header
        lifetime = self.lifetimes.get(header.session)
        if header.type == Op.CREATE_SESSION:
            timeout_ms = self.model.sessions[header.session]
            self.lifetimes[header.session] = SessionLifetime(header.session, timeout_ms, header.zxid, header.time_ms)
        elif header.type == Op.CLOSE_SESSION and lifetime is not None and lifetime.closed is None:
            self.ends.add(header.zxid)
            lifetime.closed, lifetime.closed_ms, lifetime.expired = header.zxid, header.time_ms, header.cxid == 0
        elif lifetime is not None and lifetime.closed is None and header.type != Op.ERROR:
            lifetime.last_ms, lifetime.last_zxid = header.time_ms, header.zxid
        if header.cxid > 0:
            self.by_request.setdefault((header.session, header.cxid), []).append(txn)


class SessionLifetime(msgspec.Struct):
    """The lifetime of a session. ``closed`` is a zxid, or None while it lives; ``expired`` means that a leader closed
    it.

    Times are from the leaders' wall clocks; ``last_ms`` is the time of its last write, which a leader saw directly,
    and ``last_zxid`` identifies that write.
    """

    session: int
    timeout_ms: int
    created: int
    last_ms: int
    last_zxid: int = 0
    closed: int | None = None
    closed_ms: int = 0
    expired: bool = False


_NO_CHANGES: Final[tuple[list[int], list[EventType]]] = ([], [])


def _append(index: dict[str, tuple[list[int], list[EventType]]], path: str, zxid: int, kind: EventType) -> None:
    zxids, kinds = index.setdefault(path, ([], []))
    zxids.append(zxid)
    kinds.append(kind)


def committed(told: Iterable[int]) -> Iterator[int]:
    """Yield every committed zxid, given those that were reported: an epoch has no gaps up to its last commit."""
    last: dict[int, int] = {}
    for zxid in told:
        last[zxid_epoch(zxid)] = max(zxid, last.get(zxid_epoch(zxid), 0))
    for epoch in sorted(last):
        yield from range(epoch_start_zxid(epoch) + 1, last[epoch] + 1)
