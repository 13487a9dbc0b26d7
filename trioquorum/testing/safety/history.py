"""The single committed history, and the leader of each epoch.

Only an established peer proves a commit. A leader sends its history before it is established, so a learner's snapshot
may contain proposals that the next leader discards.

Trees are compared by **position**, the zxid of the last transaction that they contain. The position need not be in
``history``, because a peer does not report the transactions that it received in a snapshot. The start of an epoch is
not a transaction: it has the position at which the epoch's leader began.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final

from trioquorum.events import Committed, DigestMismatch, Established, Event, PeerStarted, PhaseChanged, SyncReceived
from trioquorum.invariants import invariant
from trioquorum.server.storage.database import Database
from trioquorum.testing.safety.digests import check_digest
from trioquorum.wire.zxid import epoch_start_zxid, zxid_counter, zxid_epoch
from trioquorum.zab.learner import follows

RECOMPUTE_INTERVAL: Final = 25
"""Interval, in transactions, at which a tree's digest is recomputed from scratch."""


class DeliveryChecker:
    """Tracks and checks the transactions that peers deliver, across restarts.

    ``history`` holds the zxid of every committed transaction, in order. These are the transactions applied by
    established peers, because an established leader's history is that of a quorum. ``leaders`` maps each epoch to its
    leader. ``ends`` holds the last zxid of each leader's initial history: everything up to it is committed, including
    transactions that were never reported because the surviving peers got them in a snapshot. ``delivered`` is called
    for each transaction when the first peer applies it.
    """

    def __init__(self, delivered: Callable[[int, bytes], None]) -> None:
        self.history: list[int] = []
        self.leaders: dict[int, int] = {}
        self.ends: set[int] = set()
        self._delivered = delivered
        self._newest = -1
        self._payloads: dict[int, int] = {}
        self._digests: dict[int, int] = {}  # position → the digest of the tree
        self._last_commit = 0
        self._reached: dict[int, int] = {}  # peer → its last transaction that is known to be committed
        self._followed: set[tuple[int, int]] = set()  # (follower, epoch)
        self._after_gaps: set[int] = set()  # zxids whose predecessor has not been reported yet
        self._epoch_starts: dict[int, int] = {}  # the start of an established epoch → its position
        self._sync_positions: dict[int, int] = {}  # peer → its position when its last synchronization began
        self._sync_epochs: dict[int, int] = {}  # peer → the epoch that it synchronizes in, if no later one had begun

    def position(self, peer: int, db: Database) -> int:
        """Return the position that the tree of the established ``peer`` must have."""
        records = db.committed_log.records()
        return max(records[-1][0] if records else self._position_of(db.last_zxid), self._reached.get(peer, 0))

    def _position_of(self, zxid: int) -> int:
        """Return the position of a tree at ``zxid``. An epoch that began before the checks stands for itself."""
        return self._epoch_starts.get(zxid, zxid)

    def is_overtaken(self, peer: int, epoch: int) -> bool:
        """Return whether a later term began while ``peer`` was synchronizing its learners for ``epoch``.

        It may still receive acknowledgements that were in flight. It then acts like any deposed leader that has not
        noticed yet: it commits nothing and answers no sync (client-protocol §20.4).
        """
        return self._sync_epochs.get(peer) == epoch and epoch not in self.leaders and epoch < self._newest

    def wiped(self, peer: int) -> None:
        """Forget the progress of ``peer``, whose disk was erased."""
        self._reached.pop(peer, None)

    def event(self, peer: int, db: Database | None, event: Event) -> None:
        """Check the transactions that ``event`` reports as applied by ``peer``."""
        match event:
            case PhaseChanged(phase="synchronization", epoch=epoch):
                if db is not None:
                    self._sync_positions[peer] = self._position_of(db.last_zxid)
                if epoch > self._newest:
                    self._sync_epochs[peer] = epoch
            case Established(role="leader", epoch=epoch) if db is not None:
                self._new_leader(peer, db, epoch)
            case Established(role="standalone") if db is not None:
                self._compare(peer, db)
            case Established(epoch=epoch, leader=leader, master=master) if db is not None:
                found = self.leaders.get(epoch)
                if master in (-1, leader):
                    holds = found == leader
                    self._followed.add((peer, epoch))
                else:
                    # An observer behind an observer master may learn of the next leader before its master does.
                    holds = found is not None and (master, epoch) in self._followed
                facts = {"epoch": epoch, "peer": peer, "followed": leader, "led": found, "fed_by": master}
                invariant(holds, "learners follow the epoch's leader", **facts)
                self._compare(peer, db)
            case Committed() if db is not None:
                self._compare(peer, db)
            case SyncReceived(mode=mode, zxid=zxid):
                position, reached = self._position_of(zxid), self._reached.get(peer, 0)
                facts = {"peer": peer, "to": zxid, "had": reached}
                invariant(position >= reached, "a sync never reverts a commit", mode=mode, **facts)
                if mode == "SNAP":
                    self._reached[peer] = max(reached, self._last_commit_up_to(position))
            case PeerStarted(last_zxid=zxid):
                # A learner may apply what a quorum holds before its own log does, and lose it in a crash.
                self._reached[peer] = min(self._position_of(zxid), self._reached.get(peer, 0))
            case DigestMismatch(zxid=zxid):
                invariant(False, "trees match their recorded digests", peer=peer, zxid=zxid)

    def _last_commit_up_to(self, position: int) -> int:
        """Return the last transaction up to ``position`` that is known to be committed; 0 if there is none."""
        at = bisect_right(self.history, position)
        return max((self.history[at - 1] if at else 0, *(end for end in self.ends if end <= position)))

    def _new_leader(self, peer: int, db: Database, epoch: int) -> None:
        if peer in self._sync_positions:
            self._epoch_starts.setdefault(epoch_start_zxid(epoch), self._sync_positions[peer])
        if self.is_overtaken(peer, epoch):
            self._compare(peer, db)
            self.leaders[epoch] = peer
            return
        newest = max(self.leaders, default=-1)
        invariant(epoch > newest, "each term has an epoch of its own", epoch=epoch, newest=newest, leader=peer)
        self._compare(peer, db)
        self.leaders[epoch] = peer
        self.ends.add(self._reached.get(peer, 0))
        self._newest = epoch
        position = self.position(peer, db)
        facts = {"epoch": epoch, "peer": peer, "position": position, "committed": self._last_commit}
        invariant(position >= self._last_commit, "a leader begins with all that is committed", **facts)

    def _compare(self, peer: int, db: Database) -> None:
        """Check that the transactions applied by ``peer`` since the last check match or extend the history."""
        reached = self._reached.get(peer, 0)
        new: list[tuple[int, bytes]] = []
        previous = None  # unknown if more was applied at once than the committed log holds
        for zxid, payload in reversed(db.committed_log.records()):
            if zxid <= reached:
                previous = zxid
                break
            new.append((zxid, payload))
        for zxid, payload in reversed(new):
            self._record_commit(peer, zxid, payload, previous)
            previous = zxid
        position = self.position(peer, db)
        if zxid_counter(position):
            self._reached[peer] = position
            self._last_commit = max(self._last_commit, position)
        # Reading the digest has side effects on the tree, so some ensembles run without digests.
        if position and db.tree.keeps_digest:
            digest = db.tree.digest
            expected = self._digests.setdefault(position, digest)
            invariant(expected == digest, "equal histories make equal trees", peer=peer, zxid=position)
            if position % RECOMPUTE_INTERVAL == 1:
                check_digest(db.tree)

    def _record_commit(self, peer: int, zxid: int, payload: bytes, previous: int | None) -> None:
        history = self.history
        at = bisect_left(history, zxid)
        if at == len(history) or (history[at] > zxid and history[at] in self._after_gaps):
            invariant(
                at < len(history) or zxid_epoch(zxid) >= self._newest or zxid <= self._last_commit,
                "a leader has delivered all of earlier epochs",
                peer=peer,
                zxid=zxid,
                epoch=self._newest,
            )
            history.insert(at, zxid)
            self._payloads[zxid] = hash(payload)
            self._after_gaps.add(zxid)
            self._delivered(zxid, payload)
        same = history[at] == zxid and self._payloads[zxid] == hash(payload)
        invariant(same, "all peers commit the same transactions", peer=peer, zxid=zxid, committed=history[at])
        if previous is not None:
            invariant(follows(zxid, previous), "delivered in the order of zxids", peer=peer, zxid=zxid, after=previous)
            before = history[at - 1] if at else None
            invariant(before == previous, "no peer skips a commit", peer=peer, zxid=zxid, had=previous, lacks=before)
            self._after_gaps.discard(zxid)
