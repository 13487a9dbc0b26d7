"""Long operations, run in slices of a few milliseconds so that other clients are served in between.

All clients of a peer share one event loop, and most requests take microseconds. A few may take seconds: a multi with
20,000 operations, closing a session with as many ephemerals, listing 100,000 children. Run in one piece, they would
block every client and the heartbeats between peers, so that a leader could lose its quorum.

``Slices`` is the mechanism. A step function does a few milliseconds of work and returns whether it has finished. Until
then ``busy`` is set, and a task of the role (``run_slices`` in ``peer/clients/slices.py``) calls ``run_slice`` once per
turn of the loop. Calls that must follow the operation are queued with ``in_order``.

A service has three instances:

- ``preparing`` (leader only, ``pipeline/leader.py``) validates a long write. Later writes wait for it.
- ``SlicedApply`` applies a long transaction. Later commits wait, and so do reads that could observe it half applied.
  Other reads continue, since the znodes that it does not touch are the same before and after. It also
  pauses between short transactions, once they have triggered a slice's worth of watch events.
- ``SlicedReplies`` restores thousands of watches after a reconnect (client-protocol §11). Each watch is set
  independently, so the tree may change meanwhile. A long read must reflect a single state of the tree, so it runs in
  ``SlicedApply``, and commits wait for it. They do not wait for reads that have not started, except after a pause for
  watch events: the waiting reads then go first, up to the first one that needs more than one slice. The client is not
  read from until it has its reply.

A thread would not help: the tree has no locks, and a CPU-bound thread needs the same interpreter lock.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

from trioquorum.errors import Code, PeerProtocolError, RequestFailed, RequestTooLong
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.reads import BODY_OFFSET, decode_path, path_of
from trioquorum.server.pipeline.throttling import HeldClients
from trioquorum.server.storage.applier import Applier
from trioquorum.tree.apply import Applied
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import ROOT
from trioquorum.tree.reads import multi_read, read_in_slices, set_watches_in_slices
from trioquorum.wire.client import decode_path_watch, long_reply_head, reply
from trioquorum.wire.long_txn import BYTES_PER_SLICE
from trioquorum.wire.records import Op, SetWatches, SetWatches2
from trioquorum.wire.txn import Txn

DEFERRED_PER_SLICE: Final = 100
"""Maximum number of deferred calls run in one slice."""
LONG_CALL_COST: Final = 10
"""A deferred call that starts a large write or a long read counts as this many calls."""
DEFERRED_COMMITS_MAX: Final = 10_000
"""Maximum number of commits that wait for a slice. Further commits block the event loop until there is capacity."""
PAUSED_COMMITS_MAX: Final = 50
"""Replaces ``DEFERRED_COMMITS_MAX`` after a pause for watch events, because each commit may then take milliseconds.

The clients of other peers can keep the queue full, and this peer's writes and lease renewals then wait for all of it.
So the limit is low, although a longer burst of such commits blocks reads.
"""


class Slices:
    """Runs one long operation at a time. While ``busy``, a task must call ``run_slice``; ``on_busy`` wakes that task.

    Without ``on_busy``, operations run to completion synchronously.
    """

    def __init__(self) -> None:
        self.busy = False
        self.on_busy: Callable[[], object] | None = None
        """``run_slices`` in ``peer/clients/slices.py`` sets this callback to wake itself."""
        self._step: Callable[[], bool] | None = None
        self._deferred: deque[Callable[[], object]] = deque()
        self._low_priority: deque[Callable[[], object]] = deque()
        self._in_slice = False

    @property
    def has_work(self) -> bool:
        """Like ``busy``, but also true during a deferred call if more of them are queued."""
        return self.busy or bool(self._deferred)

    def begin(self, step: Callable[[], bool]) -> None:
        """Start an operation; none may be in progress. ``step`` runs one slice and returns true when finished."""
        self.busy, self._step = True, step
        if self._in_slice:
            return  # Called from ``run_slice``, which continues with it; recursing could nest thousands deep.
        self.run_slice()
        if self.on_busy is None:
            self.finish()
        elif self.busy:
            self.on_busy()

    def begin_in_order(self, step: Callable[[], bool]) -> None:
        """Start an operation after all running and deferred work."""
        self.in_order(partial(self.begin, step))

    def begin_low_priority(self, step: Callable[[], bool]) -> None:
        """Start an operation once no other work is pending. Calls passed to ``in_order`` meanwhile overtake it."""
        if self.has_work:
            self._low_priority.append(partial(self.begin, step))
        else:
            self.begin(step)

    def in_order(self, call: Callable[[], object]) -> None:
        """Run ``call`` after all running and deferred work."""
        if self.busy:
            self._deferred.append(call)
        else:
            call()

    def run_slice(self) -> None:
        """Run one slice of the current operation and, if it finishes, some of the deferred calls."""
        left = DEFERRED_PER_SLICE
        self._in_slice = True
        while self._step is None or self._step():
            self.busy, self._step = False, None
            queue = self._deferred or self._low_priority
            if not queue or left <= 0:
                break
            queue.popleft()()
            left -= LONG_CALL_COST if self.busy and self._is_costly() else 1
        self._in_slice = False
        self.busy = self._step is not None or bool(self._deferred or self._low_priority)

    def _is_costly(self) -> bool:
        """Return whether the operation that has just started counts as ``LONG_CALL_COST`` calls."""
        return True

    def finish(self) -> None:
        """Run all remaining work synchronously."""
        while self.busy:
            self.run_slice()


# Long transactions

LONG_TXN_TYPES: Final = (int(Op.CLOSE_SESSION), int(Op.MULTI))  # mypyc inlines the search of a tuple.
"""Transaction types that may be long. So may the creation of a quota, and any type if ``any_type`` is set."""

_SINGLE_NODE_READS: Final = frozenset(map(int, (Op.EXISTS, Op.GET_DATA, Op.GET_ACL, Op.GET_CHILDREN, Op.GET_CHILDREN2)))
_NEVER_HELD_OPS: Final = frozenset(
    map(int, (Op.PING, Op.WHO_AM_I, Op.MULTI_READ, Op.GET_EPHEMERALS, Op.GET_ALL_CHILDREN_NUMBER))
)
"""Requests that read no znode, or that ``SlicedReplies`` queues itself, with low priority."""


class ApplyTarget(Protocol):
    """The part of ``Service`` that ``SlicedApply`` uses."""

    def apply(self, txn: Txn) -> None:
        """Apply the next committed transaction."""

    def applied(self, txn: Txn, applied: Applied) -> None:
        """Reply to the write of a transaction that has been applied."""

    def drain(self, client: ClientState) -> None:
        """Answer the client's queued requests that no longer have to wait."""


class SlicedApply(Slices):
    """Applies the long transactions of one service in slices.

    Consecutive commits merge their watch events. Any other work may send a reply, so it starts through ``begin`` or
    ``in_order``, which send those events first.
    """

    def __init__(self, applier: Applier, service: ApplyTarget, request_bytes_max: int) -> None:
        super().__init__()
        self.any_type = request_bytes_max > BYTES_PER_SLICE
        self._applier = applier
        self._service = service
        self._deferred_commits = 0
        self._commits_max = DEFERRED_COMMITS_MAX

    @property
    def _has_backlog(self) -> bool:
        """Whether more commits wait than a pause for events allows, as after a large transaction or a long read.

        A backlog is applied without such pauses, in slices of ``DEFERRED_PER_SLICE`` calls. A pause would lower the
        limit, and the next commit would then block the event loop for the whole backlog.
        """
        return self._deferred_commits > PAUSED_COMMITS_MAX

    def begin(self, step: Callable[[], bool]) -> None:
        """Start an operation with the usual limit of deferred commits, so that they do not make a large one block."""
        self._commits_max = DEFERRED_COMMITS_MAX
        self._applier.tree.watches.send_merged()
        super().begin(step)

    def in_order(self, call: Callable[[], object]) -> None:
        """Run ``call`` after all running and deferred work, and after the watch events of that work."""
        super().in_order(partial(self._call_after_events, call))

    def _call_after_events(self, call: Callable[[], object]) -> None:
        self._applier.tree.watches.send_merged()
        call()

    def run_slice(self) -> None:
        """Run one slice, and send all of its watch events before returning."""
        watches = self._applier.tree.watches
        watches.begin_merging()
        try:
            super().run_slice()
        finally:
            watches.end_merging()

    def _is_costly(self) -> bool:
        """Count a short transaction as one call, like those that are not applied in slices."""
        unfinished = self._applier.unfinished
        return unfinished is None or unfinished.is_large

    def accept(self, txn: Txn) -> bool:
        """Take over a committed transaction if it is long or must wait for one in progress. Otherwise return false."""
        if self.busy:
            self._defer_commit(txn)
            return True
        if not self._applier.start_sliced(txn):
            return False
        self.begin(self._apply_next_slice)
        return True

    def _defer_commit(self, txn: Txn) -> None:
        """Queue a commit. If the queue is full, block the event loop, so that no further commit is received."""
        self._deferred_commits += 1
        self._deferred.append(partial(self._apply_deferred, txn))
        while self._deferred_commits > self._commits_max and not self._in_slice:
            self.run_slice()

    def _apply_deferred(self, txn: Txn) -> None:
        self._deferred_commits -= 1
        self._service.apply(txn)

    def pause(self) -> None:
        """Serve other clients before the next commit, because the last ones have filled a slice with watch events."""
        if not self.busy and not self._has_backlog:
            self.begin(self._reset_events)

    def _limit_lag(self) -> None:
        """Lower the limit of deferred commits, and let waiting reads overtake them. Called at each pause for events.

        The clients of other peers may write faster than this peer sends events. Commits are then always waiting, so a
        read with low priority would never start.
        """
        if self._commits_max == PAUSED_COMMITS_MAX:
            return  # This transaction has paused before.
        self._commits_max = PAUSED_COMMITS_MAX
        if self._low_priority:
            self._deferred.appendleft(self._answer_waiting_reads)

    def _answer_waiting_reads(self) -> None:
        """Answer a slice's worth of the reads with low priority, but stop at one that needs further slices."""
        for _ in range(DEFERRED_PER_SLICE):
            if not self._low_priority:
                return
            self._low_priority.popleft()()
            step = self._step
            if step is not None and not step():
                return
            self.busy, self._step = False, None

    def _reset_events(self) -> bool:
        """The step of ``pause``: the first call ends the slice, and the second one finishes the pause."""
        watches = self._applier.tree.watches
        events = watches.events
        if events:
            watches.end_slice()
            self._limit_lag()
        return not events

    def holds(self, client: ClientState, op: int, payload: bytes) -> bool:
        """Return whether a read must wait for the transaction in progress, and if so, schedule it for afterwards."""
        unfinished = self._applier.unfinished
        if op in _NEVER_HELD_OPS or (
            op in _SINGLE_NODE_READS and (unfinished is None or (path_of(payload) or ROOT) not in unfinished.touched)
        ):
            return False
        self.in_order(partial(self._service.drain, client))
        return True

    def _apply_next_slice(self) -> bool:
        unfinished = self._applier.unfinished
        if unfinished is None:
            return False
        while (applied := self._applier.apply_slice()) is None:
            if unfinished.is_large:
                return False
            if not self._has_backlog:
                self._limit_lag()
                return False
        self._service.applied(unfinished.txn, applied)
        return True


# Long replies

_MULTI_READ: Final = int(Op.MULTI_READ)
SET_WATCHES: Final = frozenset(map(int, (Op.SET_WATCHES, Op.SET_WATCHES2)))


class ReplyHost(Protocol):
    """The part of ``Service`` that ``SlicedReplies`` uses."""

    tree: DataTree
    held: HeldClients
    sliced_apply: SlicedApply

    def too_long(self, client: ClientState, bytes_max: int) -> None:
        """Log that the reply to a multiRead would exceed ``bytes_max``."""

    def suspend(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Keep a request at the head of its client's queue, and start no later one, until it is answered."""

    def dequeue(self, client: ClientState, xid: int) -> None:
        """Check the order of the reply that is about to be sent, and remove its request from the client's queue."""


class SlicedReplies(Slices):
    """Builds long replies in slices. setWatches uses this object's queue; reads use that of ``SlicedApply``."""

    def __init__(
        self, service: ReplyHost, multi_read_bytes_max: int, ops_max: int = 0, data_bytes_max: int = 0
    ) -> None:
        super().__init__()
        self._service = service
        self._bytes_max = multi_read_bytes_max
        self._ops_max = ops_max
        self._data_bytes_max = data_bytes_max

    def answer(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Start a long request, and send its reply when it is complete."""
        tree = self._service.tree
        slices: Iterator[bytes]
        try:
            if op in SET_WATCHES:
                kind = SetWatches if op == Op.SET_WATCHES else SetWatches2
                slices = set_watches_in_slices(tree, kind.decode_from(payload, BODY_OFFSET)[0], client)
            elif op == _MULTI_READ:
                slices = multi_read(
                    tree, payload, BODY_OFFSET, client.auth, self._bytes_max, self._ops_max, self._data_bytes_max
                )
            else:
                watches = op in (Op.GET_CHILDREN, Op.GET_CHILDREN2)
                path, watch = decode_path_watch(payload, BODY_OFFSET) if watches else (decode_path(payload), False)
                slices = read_in_slices(tree, op, path, client.auth, client.session, client if watch else None)
        except PeerProtocolError:
            self._service.dequeue(client, xid)
            client.send(reply(xid, tree.last_zxid, Code.MARSHALLINGERROR))
            return
        step = partial(self._continue_answer, client, xid, slices, [])
        if client.started > 1:
            while not step():  # A later write is already in flight, and must not commit before this read ends.
                pass
            return
        sliced_apply = self._service.sliced_apply
        if op in SET_WATCHES:
            if not step():
                self._service.suspend(client, op, xid, payload)
                self.begin_in_order(step)
        elif sliced_apply.has_work:
            self._service.suspend(client, op, xid, payload)
            sliced_apply.begin_low_priority(step)
        elif not step():
            # Once part of a list has been read, no commit may change it before the rest is read.
            self._service.suspend(client, op, xid, payload)
            sliced_apply.begin(step)

    def _continue_answer(self, client: ClientState, xid: int, slices: Iterator[bytes], pieces: list[bytes]) -> bool:
        """Build one slice of the reply. Return true once the reply has been sent."""
        zxid = self._service.tree.last_zxid
        try:
            if not client.closing:
                for piece in slices:
                    if not piece:
                        return False
                    pieces.append(piece)
                self._service.dequeue(client, xid)
                _send_pieces(client, xid, zxid, pieces)
        except RequestFailed as failure:
            if isinstance(failure, RequestTooLong):
                self._service.too_long(client, self._bytes_max)
            self._service.dequeue(client, xid)
            client.send(reply(xid, zxid, failure.code))
        self._service.held.resume_reading(client)
        return True


def _send_pieces(client: ClientState, xid: int, zxid: int, pieces: list[bytes]) -> None:
    """Queue a reply whose body is in ``pieces``, without copying them."""
    client.send(long_reply_head(xid, zxid, sum([len(piece) for piece in pieces])))
    for piece in pieces:
        client.send(piece)
    client.sent -= len(pieces)
