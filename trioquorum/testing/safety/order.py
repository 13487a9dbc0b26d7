"""Ordering invariants (design §4): the state that must be durable before each packet is sent."""

from bisect import bisect_right
from collections.abc import Sequence

from trioquorum.invariants import invariant
from trioquorum.testing.safety.terms import Memberships, SafetyView, Terms
from trioquorum.wire.zxid import zxid_counter, zxid_epoch


class Order:
    """Checks each packet's durability preconditions as it is sent; ``history`` holds the zxids committed so far."""

    def __init__(self, view: SafetyView, terms: Terms, memberships: Memberships, history: Sequence[int]) -> None:
        self.view = view
        self.terms = terms
        self._memberships = memberships
        self._history = history
        self._durable = -1  # everything up to this zxid was durable on a quorum when it was committed
        self._acked: dict[int, int] = {}  # learner → the last proposal or history that it acknowledged
        self._forgotten: dict[int, int] = {}  # the same, for peers that have since lost their disk

    def wiped(self, peer: int) -> None:
        """Record that ``peer`` lost its disk. The leader cannot know, so its acknowledgements count until it rejoins.

        The commit could as well have preceded the loss, and voters without data never vouch for a history
        (guarantees.md, Lost disks).
        """
        if peer in self._acked:  # A damaged disk may be wiped again before the peer rejoins.
            self._forgotten[peer] = self._acked.pop(peer)

    # The leader

    def check_leader_info(self, leader: int, epoch: int) -> None:
        """Check LEADERINFO: the leader's acceptedEpoch is durable."""
        accepted = self.view.accepted(leader)
        invariant(accepted >= epoch, "acceptedEpoch first, then LEADERINFO", leader=leader, epoch=epoch, disk=accepted)
        self.terms.record_epoch_proposal(epoch, leader)

    def check_sync_start(self, leader: int, epoch: int) -> None:
        """Check DIFF, TRUNC or SNAP: a quorum has promised to follow."""
        self.terms.check_promised(epoch, leader)

    def check_truncation(self, learner: int, last_zxid: int, zxid: int) -> None:
        """Check that resetting a learner's log from ``last_zxid`` to ``zxid`` discards no committed transaction."""
        at = bisect_right(self._history, zxid)
        lost = self._history[at] if at < len(self._history) else None
        invariant(
            lost is None or lost > last_zxid,
            "a sync never truncates a commit",
            learner=learner,
            last=last_zxid,
            to=zxid,
            lost=lost,
        )

    def check_new_leader(self, leader: int, epoch: int) -> None:
        """Check NEWLEADER: the leader's currentEpoch is durable."""
        current = self.view.current(leader)
        invariant(current == epoch, "currentEpoch first, then NEWLEADER", leader=leader, epoch=epoch, disk=current)

    def check_uptodate(self, leader: int, epoch: int) -> None:
        """Check UPTODATE: a quorum has synchronized."""
        self.terms.check_synced(epoch, leader)

    def check_proposal(self, leader: int, zxid: int) -> None:
        """Check a PROPOSAL or INFORM of the leader's own epoch: the leader has proposed it."""
        proposed = self.terms.proposed.get(zxid_epoch(zxid), -1)
        invariant(zxid <= proposed, "only what a leader proposed is sent", leader=leader, zxid=zxid, proposed=proposed)

    def check_commit(self, leader: int, epoch: int, zxid: int) -> None:
        """Check COMMIT or INFORM: a quorum has it on disk. A new leader's initial history is committed by NEWLEADER."""
        lacking = self._undecided(leader, epoch, zxid)
        invariant(not lacking, "a quorum's disks first, then COMMIT", leader=leader, **lacking)

    def answers(self, peer: int, leader: int, epoch: int, zxid: int) -> None:
        """Check a client response of ``peer``, which serves in ``epoch``: a quorum has ``zxid`` on disk."""
        lacking = self._undecided(leader, epoch, zxid)
        invariant(not lacking, "a quorum's disks first, then the answer", peer=peer, leader=leader, **lacking)

    def check_logged(self, leader: int, learner: int, epoch: int, zxid: int) -> None:
        """Check LOGGED, which lets the learner commit whatever its own log also holds."""
        logged = self.view.logged(leader)
        invariant(logged >= zxid, "the leader's log first, then LOGGED", leader=leader, zxid=zxid, logged=logged)
        deciding = self._memberships.deciding(leader, zxid)
        two = self.view.is_quorum(leader, {leader, learner}, deciding)
        invariant(
            two and zxid_epoch(zxid) == epoch and self.terms.of(epoch, leader).established,
            "LOGGED needs a quorum of two",
            leader=leader,
            learner=learner,
            epoch=epoch,
            zxid=zxid,
            deciding=deciding,
        )

    def _undecided(self, leader: int, epoch: int, zxid: int) -> dict[str, object]:
        """Describe the first transaction up to ``zxid`` that is not durable on a quorum; empty if all are."""
        term = self.terms.of(epoch, leader)
        if zxid <= self._durable or not term.established:
            return {}
        for last in self._memberships.steps(self._durable, zxid):
            holders = self.view.holders(last) | {peer for peer, acked in self._forgotten.items() if acked >= last}
            # A configuration pending at proposal time may be in effect by now: a new leader's own decides its history.
            old = zxid_epoch(last) < epoch and term.configs
            deciding = term.configs if old else self._memberships.deciding(leader, last)
            if not self.view.is_quorum(leader, holders, deciding):
                return {"zxid": last, "on_disk_of": sorted(holders), "deciding": deciding}
        self._durable = zxid
        return {}

    # The learner

    def check_ack_epoch(self, learner: int, leader: int, epoch: int, zxid: int, *, counts: bool) -> None:
        """Check ACKEPOCH: the learner's acceptedEpoch and reported history are durable."""
        accepted, logged = self.view.accepted(learner), self.view.logged(learner)
        invariant(
            accepted >= epoch and self.view.holds(learner, zxid),
            "acceptedEpoch first, then ACKEPOCH",
            learner=learner,
            epoch=epoch,
            disk=accepted,
            zxid=zxid,
            logged=logged,
        )
        if zxid_epoch(zxid) == epoch and learner in self.terms.of(epoch, leader).synced:
            self._acked[learner] = zxid  # A rejoining follower's position counts as an ACK (quorum-protocol §27).
        if counts:
            self.terms.promised(epoch, leader, learner)

    def check_new_leader_ack(self, learner: int, leader: int, epoch: int, zxid: int) -> None:
        """Check and record the ACK of NEWLEADER for a history that ends at ``zxid``."""
        self.check_sync_durable(learner, epoch, zxid)
        self._forgotten.pop(learner, None)
        if zxid >= 0:  # The ACK of UPTODATE names no history.
            self._acked[learner] = zxid
        self.terms.synced(epoch, leader, learner)

    def check_sync_durable(self, learner: int, epoch: int, zxid: int) -> None:
        """Check that the learner's history and currentEpoch are durable."""
        current, logged = self.view.current(learner), self.view.logged(learner)
        if zxid_counter(zxid) == 0:
            at = bisect_right(self._history, zxid)
            zxid = self._history[at - 1] if at else 0
        invariant(
            current == epoch and logged >= zxid,
            "history and currentEpoch first, then the ACK of NEWLEADER",
            learner=learner,
            epoch=epoch,
            disk=current,
            history=zxid,
            logged=logged,
        )

    def check_membership_durable(self, learner: int, version: int) -> None:
        """Check the ACK of NEWLEADER: the membership in it is durable, since this ACK may commit a pending one."""
        disk = self.view.membership(learner)
        invariant(
            disk >= version, "the membership first, then the ACK of NEWLEADER", learner=learner, disk=disk, told=version
        )

    def check_reconfig_ack(self, learner: int, version: int) -> None:
        """Check the ACK of a reconfiguration: it is durable, so the learner requires its quorum after a restart."""
        disk = self.view.membership(learner)
        invariant(disk >= version, "a proposed membership first, then its ACK", peer=learner, disk=disk, told=version)

    def check_ack(self, learner: int, zxid: int) -> None:
        """Check the ACK of a proposal: it is durable in the learner's log."""
        logged = self.view.logged(learner)
        invariant(logged >= zxid, "the log first, then ACK", learner=learner, zxid=zxid, logged=logged)
        self._acked[learner] = zxid


# Ordering invariants for an observer master, which acts on behalf of an established leader.


class ObserverMasterOrder:
    """The counterpart of ``Order`` for an observer master and its observers."""

    def __init__(self, order: Order) -> None:
        self._order = order

    def check_leader_info(self, master: int, epoch: int) -> None:
        """Check LEADERINFO: it carries the established epoch in which the master is following."""
        current = self._order.view.current(master)
        established = self._order.terms.has_begun(epoch)
        invariant(
            current == epoch and established,
            "an observer master serves its own epoch",
            master=master,
            epoch=epoch,
            disk=current,
            established=established,
        )

    def check_sync_start(self, master: int, epoch: int) -> None:
        """Accept DIFF, TRUNC or SNAP: an observer master needs no promises."""

    def check_truncation(self, learner: int, last_zxid: int, zxid: int) -> None:
        """Check the reset of an observer's log, as for a leader."""
        self._order.check_truncation(learner, last_zxid, zxid)

    def check_new_leader(self, master: int, epoch: int) -> None:
        """Check NEWLEADER, as for a leader."""
        self._order.check_new_leader(master, epoch)

    def check_uptodate(self, master: int, epoch: int) -> None:
        """Accept UPTODATE: a quorum has already synchronized with the leader."""

    def check_proposal(self, master: int, zxid: int) -> None:
        """Check PROPOSAL or INFORM, as for a leader."""
        self._order.check_proposal(master, zxid)

    def check_commit(self, master: int, epoch: int, zxid: int) -> None:
        """Accept COMMIT or INFORM; ``Links`` checks it against the leader's commits."""

    def check_ack_epoch(self, learner: int, master: int, epoch: int, zxid: int, *, counts: bool) -> None:
        """Check ACKEPOCH, as for a leader; an observer's promise never counts."""
        self._order.check_ack_epoch(learner, master, epoch, zxid, counts=counts)

    def check_new_leader_ack(self, learner: int, master: int, epoch: int, zxid: int) -> None:
        """Check the ACK of NEWLEADER: the observer's history is durable."""
        self._order.check_sync_durable(learner, epoch, zxid)

    def check_ack(self, learner: int, zxid: int) -> None:
        """Accept the ACK of a proposal; ``Links`` checks that an observer never sends one."""
