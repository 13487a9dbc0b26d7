"""What an ensemble committed: the measure of what its clients saw."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Final

import msgspec
import trio

from trioquorum.invariants import invariant
from trioquorum.simulator.model import Change, Model, parent
from trioquorum.storage.disk import Disk
from trioquorum.storage.snapshot_files import LOG, sorted_by_zxid
from trioquorum.storage.txn_log import FileReader
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Acl, EventType, Op
from trioquorum.wire.txn import Txn, decode_txn
from trioquorum.wire.zxid import epoch_of, first_of

NEVER: Final = 1 << 63
"""Behind every zxid."""


class CommittedHistory:
    """Every committed transaction from the first one on, and the ``tree`` that all peers came to.

    ``by_request`` finds the transactions of a session's request, one unless its numbers begin anew; ``lifetimes`` are the
    sessions. ``changes`` are what watches tell, each with its zxid in ``change_zxids``, and in ``change_acls`` what
    decides who may hear of it: of one transaction in order, but for those of ``ends``, in which a session leaves.
    ``local``: some sessions were known to one peer alone.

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
            self._note(txn)

    @property
    def last_zxid(self) -> int:
        """Of the last transaction."""
        return self.model.zxid

    def is_committed(self, zxid: int) -> bool:
        """Whether there is such a transaction."""
        return zxid in self._zxids

    def replay(self) -> Iterator[tuple[Txn, Model]]:
        """Each transaction with the one model in front of it; apply it, or the next step does."""
        model = Model(local=self.local)
        for zxid, txn in self.txns:
            yield txn, model
            if model.zxid < zxid:
                model.apply(txn)

    def next_change(self, path: str, after: int, *, of_children: bool) -> tuple[int, EventType]:
        """The first change behind zxid ``after`` that a watch of this kind on ``path`` tells; ``NEVER`` if none."""
        zxids, kinds = (self._children if of_children else self._data).get(path, _NO_CHANGES)
        at = bisect_right(zxids, after)
        return (zxids[at], kinds[at]) if at < len(zxids) else (NEVER, EventType.NODE_DELETED)

    def last_kind(self, path: str, zxid: int) -> EventType:
        """How transaction ``zxid``, which changed ``path``, left it: one may make a node and delete it."""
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

    def _note(self, txn: Txn) -> None:
        header = txn.header
        lifetime = self.lifetimes.get(header.session)
        if header.type == Op.CREATE_SESSION:
            timeout_ms = self.model.sessions[header.session]
            self.lifetimes[header.session] = SessionLifetime(
                header.session, timeout_ms, header.zxid, header.time_ms, header.time_ms
            )
        elif header.type == Op.CLOSE_SESSION and lifetime is not None and lifetime.closed is None:
            self.ends.add(header.zxid)
            lifetime.closed, lifetime.closed_ms, lifetime.expired = header.zxid, header.time_ms, header.cxid == 0
        elif lifetime is not None and lifetime.closed is None and header.type != Op.ERROR:
            lifetime.last_ms = header.time_ms
        if header.cxid > 0:
            self.by_request.setdefault((header.session, header.cxid), []).append(txn)


class SessionLifetime(msgspec.Struct):
    """A session from its creation on. ``closed`` is a zxid, None while it lives; ``expired``: a leader closed it.

    Times are the leaders' wall clocks; ``last_ms`` is that of its last write, which a leader heard of itself.
    """

    session: int
    timeout_ms: int
    created: int
    created_ms: int
    last_ms: int
    closed: int | None = None
    closed_ms: int = 0
    expired: bool = False


_NO_CHANGES: Final[tuple[list[int], list[EventType]]] = ([], [])


def _append(index: dict[str, tuple[list[int], list[EventType]]], path: str, zxid: int, kind: EventType) -> None:
    zxids, kinds = index.setdefault(path, ([], []))
    zxids.append(zxid)
    kinds.append(kind)


async def read_logs(
    *disks: Disk, committed: Container[int] | None = None, proposed: Callable[[bytes], bytes] = bytes
) -> list[tuple[int, Txn]]:
    """The transactions in the logs of peers that are down or idle, each once, in order.

    A log may end in what was never committed, and hold it on below a later snapshot: ``committed`` says which zxids
    count, all without it. Peers hold the whole history only if nothing was purged. ``proposed`` makes of what is logged
    what was proposed, should that be something else.

    Raises:
        InvariantViolation: two logs hold different transactions of one zxid.
        CorruptLog: damage.
    """
    payloads: dict[int, bytes] = {}
    for number, disk in enumerate(disks):
        for _, name in sorted_by_zxid(await disk.list(), LOG):
            reader = FileReader(disk, name)  # A log that a snapshot was taken over has a gap.
            while batch := await reader.next_batch():
                for zxid, logged in batch:
                    if committed is None or zxid in committed:
                        payload = proposed(logged)
                        same = payloads.setdefault(zxid, payload) == payload
                        invariant(same, "all logs hold the same", zxid=zxid, disk=number)
    await trio.lowlevel.checkpoint()
    return [(zxid, decode_txn(payloads[zxid])) for zxid in sorted(payloads)]


def committed(told: Iterable[int]) -> Iterator[int]:
    """Every committed zxid, from those that were told of: of an epoch all up to the last one are, without a gap."""
    last: dict[int, int] = {}
    for zxid in told:
        last[epoch_of(zxid)] = max(zxid, last.get(epoch_of(zxid), 0))
    for epoch in sorted(last):
        yield from range(first_of(epoch) + 1, last[epoch] + 1)
