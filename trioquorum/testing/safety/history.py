"""The single committed history, and the leader of each epoch."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final

from trioquorum.events import (
    Committed,
    DigestMismatch,
    Established,
    Event,
    PeerStarted,
    PhaseChanged,
    SyncReceived,
    TreeRestored,
)
from trioquorum.invariants import invariant
from trioquorum.storage.database import Database
from trioquorum.testing.safety.digests import check_digest
from trioquorum.wire.zxid import zxid_counter, zxid_epoch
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
        self._digests: dict[int, int] = {}
        self._reached: dict[int, int] = {}
        self._followed: set[tuple[int, int]] = set()  # (follower, epoch)
        self._after_gaps: set[int] = set()  # zxids whose predecessor has not been reported yet
        self._unreported: set[int] = set()  # last zxids of snapshots that were sent before being reported
        self._initial_zxids: dict[int, int] = {}  # peer → its last zxid at startup or after synchronization
        self._restored: dict[int, int] = {}  # peer → the zxid of its restored tree
        self._sync_epochs: dict[int, int] = {}  # peer → the epoch that it synchronizes in, if no later one had begun

    def reached(self, peer: int) -> int:
        """Return the last committed zxid that ``peer`` has delivered; 0 if there is none."""
        at = bisect_right(self.history, self._reached.get(peer, 0))
        return self.history[at - 1] if at else 0

    def is_overtaken(self, peer: int, epoch: int) -> bool:
        """Return whether a later term began while ``peer`` was synchronizing its learners for ``epoch``.

        It may still receive acknowledgements that were in flight. It then acts like any deposed leader that has not
        noticed yet: it commits nothing and answers no sync (client-protocol §20.4).
        """
        return self._sync_epochs.get(peer) == epoch and epoch not in self.leaders and epoch < self._newest

    def wiped(self, peer: int) -> None:
        """Forget the progress of ``peer``, whose disk was erased."""
        self._reached.pop(peer, None)
        self._restored.pop(peer, None)

    def event(self, peer: int, db: Database | None, event: Event) -> None:
        """Check the transactions that ``event`` reports as applied by ``peer``."""
        match event:
            case PhaseChanged(phase="synchronization", epoch=epoch) if epoch > self._newest:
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
            case TreeRestored(zxid=zxid):
                self._restored[peer] = zxid
                self._unreported.add(zxid)
            case SyncReceived(mode=mode, zxid=zxid):
                self._restored.pop(peer, None)
                self._initial_zxids[peer] = zxid
                reached = self._reached.get(peer, 0)
                invariant(zxid >= reached, "a sync never reverts a commit", peer=peer, mode=mode, to=zxid, had=reached)
                if mode == "SNAP" and zxid_counter(zxid):
                    self._reached[peer] = zxid
                    if zxid not in self._payloads:
                        self._unreported.add(zxid)
                elif mode == "SNAP":
                    # An epoch without transactions: its start is not part of the history, and another leader lacks it.
                    # The leader's own history may end in transactions that it got in a snapshot, and nobody reported.
                    at = bisect_right(self.history, zxid)
                    ends = (end for end in self.ends if end < zxid)
                    self._reached[peer] = max((self.history[at - 1] if at else 0, *ends))
            case PeerStarted(last_zxid=zxid):
                self._initial_zxids[peer] = zxid
                # A learner may apply what a quorum holds before its own log does, and lose it in a crash.
                self._reached[peer] = min(zxid, self._reached.get(peer, 0))
            case DigestMismatch(zxid=zxid):
                invariant(False, "trees match their recorded digests", peer=peer, zxid=zxid)

    def _new_leader(self, peer: int, db: Database, epoch: int) -> None:
        if peer in self._restored:
            self._reached[peer] = self._restored.pop(peer)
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
        if self.history and not self.lacks(peer):
            # A history with missing or extra transactions gives a different digest.
            expected = self._digests.get(self.history[-1])
            invariant(
                expected in (None, db.tree.digest), "a leader begins with all that is committed", epoch=epoch, peer=peer
            )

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
            previous = reached = zxid
        if not db.committed_log.records():
            # It has only a snapshot: one that survived corruption, or one from a leader that never finished
            # synchronizing and so never reported it. The tree may also be at the start of an epoch.
            last = db.tree.last_zxid
            reached = last if zxid_counter(last) else max(self._initial_zxids.get(peer, 0), self._reached.get(peer, 0))
            if reached not in self._payloads:
                if zxid_counter(reached):
                    self._reached[peer] = reached
                    self._unreported.add(reached)
                return
        self._reached[peer] = reached
        at = bisect_right(self.history, reached)
        # Reading the digest has side effects on the tree, so some ensembles run without digests.
        if at and db.tree.keeps_digest and not self.lacks(peer):
            zxid, digest = self.history[at - 1], db.tree.digest
            expected = self._digests.setdefault(zxid, digest)
            invariant(expected == digest, "equal histories make equal trees", peer=peer, zxid=zxid)
            if zxid % RECOMPUTE_INTERVAL == 1:
                check_digest(db.tree)

    def lacks(self, peer: int) -> bool:
        """Return whether the history of ``peer`` ends in unreported transactions, so that digests cannot be compared.

        The leader that sent them may have failed before it was established.
        """
        reached = self._reached.get(peer, 0)
        at = bisect_right(self.history, reached)
        last = self.history[at - 1] if at else 0
        return any(last < zxid <= reached for zxid in self._unreported)

    def _record_commit(self, peer: int, zxid: int, payload: bytes, previous: int | None) -> None:
        history = self.history
        at = bisect_left(history, zxid)
        if at == len(history) or (history[at] > zxid and history[at] in self._after_gaps):
            invariant(
                at < len(history) or zxid_epoch(zxid) >= self._newest or any(zxid <= end for end in self._unreported),
                "a leader has delivered all of earlier epochs",
                peer=peer,
                zxid=zxid,
                epoch=self._newest,
            )
            history.insert(at, zxid)
            self._payloads[zxid] = hash(payload)
            self._after_gaps.add(zxid)
            self._unreported.discard(zxid)
            self._delivered(zxid, payload)
        same = history[at] == zxid and self._payloads[zxid] == hash(payload)
        invariant(same, "all peers commit the same transactions", peer=peer, zxid=zxid, committed=history[at])
        if previous is not None:
            invariant(follows(zxid, previous), "delivered in the order of zxids", peer=peer, zxid=zxid, after=previous)
            before = history[at - 1] if at else None
            invariant(before == previous, "no peer skips a commit", peer=peer, zxid=zxid, had=previous, lacks=before)
            self._after_gaps.discard(zxid)
