"""Applying committed transactions to the tree, in the order of the log; and keeping the newest of them for learners.

``Applier`` is the only way into the tree, for every role and for replay after a restart. It makes sure of two things:
each transaction is applied once, and it is the next one that was logged. A tree that skips one would differ from the
others, and nobody would notice until much later.

``CommittedLog`` holds the transactions that are logged and not applied yet, and the last few hundred that are. A
learner that was away for a moment gets these from memory, without a read of the log on disk (``zab/sync_plan.py``).

``DigestCheck`` compares the tree with the digests that the leader adds to some transactions, and that snapshots have
(disk-format §4, §7). A difference is counted and reported; the peer goes on, as ZooKeeper does. A tree that comes from
a fuzzy snapshot is not exact at first, so there is nothing to compare until it has caught up.
"""

import sys
from collections import deque
from collections.abc import Sequence
from typing import Final

from trioquorum.events import DigestMismatch, Events
from trioquorum.invariants import broken
from trioquorum.limits import Limits
from trioquorum.storage.snapshot_format import SnapshotDigest
from trioquorum.tree.apply import Applied, LongTxn, apply_txn, is_long
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import VERSION
from trioquorum.wire.txn import Txn, TxnDigest, decode_txn
from trioquorum.wire.zxid import epoch_of

HISTORY_EVERY: Final = 128
HISTORY_MAX: Final = 1024


class DigestCheck:
    """Compares after each transaction. A difference is counted and reported.

    ``exact`` says whether the tree is as it was after its last transaction: one that comes from a fuzzy snapshot is
    not at first. ``history`` are digests at every 128th zxid, the newest of them, as (zxid, digest).
    """

    def __init__(self, events: Events) -> None:
        self.mismatches = 0
        self.exact = True
        self.history: deque[tuple[int, int]] = deque(maxlen=HISTORY_MAX)
        self._events = events
        self._exact_from = sys.maxsize
        self._awaited: SnapshotDigest | None = None
        self._differs = False

    def start_from_snapshot(self, tree: DataTree, expected: SnapshotDigest | None) -> None:
        """``tree`` comes from a snapshot; ``expected`` is the digest at the end of that, if any."""
        self.start_from_leader()
        self._awaited = expected if expected and expected.zxid >= tree.last_zxid else None
        self.exact = tree.last_zxid == 0
        self._check_awaited(tree)

    def start_from_leader(self) -> None:
        """The tree is a leader's, fuzzy, and came without a digest."""
        self._awaited = None
        self._exact_from = sys.maxsize
        self.exact = self._differs = False
        self.history.clear()

    def set_exact_from(self, zxid: int) -> None:
        """A tree that has applied everything up to ``zxid`` is exact, whatever it was taken over from."""
        self._exact_from = zxid

    def applied(self, tree: DataTree, expected: TxnDigest | None) -> None:
        """The tree has applied one more transaction; ``expected`` is the digest in that, if any."""
        if not tree.keeps_digest:
            return
        zxid = tree.last_zxid
        if zxid % HISTORY_EVERY == 0 and self.exact:
            self.history.append((zxid, tree.digest))
        if self._awaited is not None:
            self._check_awaited(tree)
        elif expected is not None and expected.version == VERSION:
            self._compare(tree, expected.tree_digest)

    def _check_awaited(self, tree: DataTree) -> None:
        """Compare once with the snapshot's digest; until replay comes by there the tree is not exact."""
        awaited = self._awaited
        if awaited is not None and tree.last_zxid >= awaited.zxid:
            self._awaited = None
            self.exact = True
            if tree.last_zxid == awaited.zxid and tree.keeps_digest:
                self._compare(tree, awaited.digest)

    def _compare(self, tree: DataTree, expected: int) -> None:
        """While the tree is not exact nothing is meant to agree; once something does, all of it does."""
        if tree.digest == expected:
            self.exact = True
            self._differs = False
            return
        if tree.last_zxid >= self._exact_from:
            self.exact = True
        if self.exact:
            self.mismatches += 1
            # One difference stays in every later digest, so it is reported once.
            if not self._differs:
                self._differs = True
                self._events.emit(DigestMismatch(zxid=tree.last_zxid, expected=expected, found=tree.digest))


Record = tuple[int, bytes]
"""(zxid, payload)."""

BYTES_MAX: Final = Limits().committed_log_bytes_max


class CommittedLog:
    """The newest of the log in memory: what is not applied yet, and the last ``txns_max`` transactions that are.

    The latter serve learners that are only a little behind; they are fewer where all would take over ``bytes_max``.
    """

    def __init__(self, txns_max: int, bytes_max: int = BYTES_MAX) -> None:
        self._txns_max = txns_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._records: list[Record] = []
        self._applied = 0
        self._last = 0

    def logged(self, records: Sequence[Record], size: int) -> None:
        """These come next, ``size`` bytes of payload together."""
        spare = self._applied - self._txns_max
        if spare > 0:
            self._forget(spare)
        self._records += records
        self._bytes += size
        if self._bytes > self._bytes_max:
            self._make_room()

    def _forget(self, count: int) -> None:
        del self._records[:count]
        self._applied -= count

    def _make_room(self) -> None:
        """``_bytes`` counts what was forgotten since the last look, too: to subtract that each time takes longer."""
        size = sum([len(payload) for _, payload in self._records])
        count = 0
        while size > self._bytes_max and count < self._applied:
            size -= len(self._records[count][1])
            count += 1
        self._forget(count)
        self._bytes = size

    def advance(self, zxid: int) -> None:
        """``zxid`` is applied next; a hole would be served to others (ZOOKEEPER-4925)."""
        at, last = self._applied, self._last
        logged = self._records[at][0] if at < len(self._records) else -1
        if logged != zxid:
            raise broken("commits are applied in the order of the log", committed=zxid, logged=logged)
        if last and zxid != last + 1 and epoch_of(zxid) <= epoch_of(last):
            raise broken("the committed log has no hole", zxid=zxid, last=last)
        self._applied, self._last = at + 1, zxid

    def records(self) -> Sequence[Record]:
        """(zxid, payload) of what is applied, oldest first."""
        return self._records[max(self._applied - self._txns_max, 0) : self._applied]

    def unapplied(self) -> Sequence[Record]:
        """(zxid, payload) of what is logged and not applied."""
        return self._records[self._applied :]

    def clear(self) -> None:
        """Forget all of them."""
        self._records.clear()
        self._applied = self._last = self._bytes = 0


class Applier:
    """``tree`` is what is applied, ``committed_log`` the newest transactions.

    ``digests`` compares the tree with other replicas. ``unfinished`` is a transaction with thousands of parts that was
    begun: ``apply_slice`` comes next.
    """

    def __init__(self, tree: DataTree, committed_log: CommittedLog, events: Events) -> None:
        self.tree = tree
        self.committed_log = committed_log
        self.digests = DigestCheck(events)
        self.unfinished: LongTxn | None = None

    def replace_tree(self, tree: DataTree) -> None:
        """Go on from another tree, which takes over the watches."""
        tree.watches = self.tree.watches
        self.tree = tree
        self.committed_log.clear()
        self.unfinished = None

    def apply(self, txn: Txn) -> Applied:
        """Apply the next committed transaction, which was logged before."""
        tree = self.tree
        self._advance(txn.header.zxid)
        applied = apply_txn(tree, txn)
        self.digests.applied(tree, txn.digest)
        return applied

    def start_long(self, txn: Txn) -> bool:
        """Begin to apply the next transaction in slices; false, and nothing is done, if it is not that long."""
        if not is_long(self.tree, txn):
            return False
        self._advance(txn.header.zxid)
        self.unfinished = LongTxn(self.tree, txn)
        return True

    def apply_slice(self) -> Applied | None:
        """A few milliseconds of what is ``unfinished``; what it did, when that was the last of it."""
        long = self.unfinished
        if long is None or not long.apply_slice():
            return None
        self.unfinished = None
        self.digests.applied(self.tree, long.txn.digest)
        return long.applied

    def _advance(self, zxid: int) -> None:
        self.committed_log.advance(zxid)
        if zxid <= self.tree.last_zxid:
            raise broken("transactions are applied once", zxid=zxid, last=self.tree.last_zxid)

    def apply_logged(self) -> None:
        """Apply everything that is logged."""
        while self.unfinished is not None:
            self.apply_slice()
        for _, payload in self.committed_log.unapplied():
            self.apply(decode_txn(payload))
