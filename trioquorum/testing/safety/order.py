"""The order of truth on disk and on the wire (design §4): what disks hold when a packet leaves."""

from bisect import bisect_right
from collections.abc import Sequence

from trioquorum.invariants import invariant
from trioquorum.testing.safety.terms import Memberships, SafetyView, Terms
from trioquorum.wire.zxid import counter_of, epoch_of


class Order:
    """Asked when the packet leaves; ``history`` is what was committed by then."""

    def __init__(self, view: SafetyView, terms: Terms, memberships: Memberships, history: Sequence[int]) -> None:
        self.view = view
        self.terms = terms
        self._memberships = memberships
        self._history = history
        self._durable = -1  # up to here a quorum held everything when it was committed
        self._acked: dict[int, int] = {}  # by each learner, of proposals
        self._forgotten: dict[int, int] = {}  # what peers had acknowledged that have lost their disks since

    def wiped(self, peer: int) -> None:
        """``peer`` has lost its disk. No leader can know: what it had acknowledged counts until it joins again.

        The commit might as well have come before the loss, and voters without data never vouch for a history.
        """
        self._forgotten[peer] = self._acked.pop(peer, -1)

    # The leader

    def sends_epoch(self, leader: int, epoch: int) -> None:
        """LEADERINFO."""
        accepted = self.view.accepted(leader)
        invariant(accepted >= epoch, "acceptedEpoch first, then LEADERINFO", leader=leader, epoch=epoch, disk=accepted)
        self.terms.proposes_epoch(epoch, leader)

    def synchronises(self, leader: int, epoch: int) -> None:
        """DIFF, TRUNC or SNAP."""
        self.terms.check_promised(epoch, leader)

    def takes_back(self, learner: int, last_zxid: int, zxid: int) -> None:
        """The log of a learner, up to ``last_zxid``, is replaced by one that goes to ``zxid``."""
        at = bisect_right(self._history, zxid)
        lost = self._history[at] if at < len(self._history) else None
        invariant(
            lost is None or lost > last_zxid,
            "no sync cuts what is committed",
            learner=learner,
            last=last_zxid,
            to=zxid,
            lost=lost,
        )

    def begins_epoch(self, leader: int, epoch: int) -> None:
        """NEWLEADER."""
        current = self.view.current(leader)
        invariant(current == epoch, "currentEpoch first, then NEWLEADER", leader=leader, epoch=epoch, disk=current)

    def serves(self, leader: int, epoch: int) -> None:
        """UPTODATE."""
        self.terms.check_synced(epoch, leader)

    def proposes(self, leader: int, zxid: int) -> None:
        """PROPOSAL or INFORM of the leader's own epoch."""
        proposed = self.terms.proposed.get(epoch_of(zxid), -1)
        invariant(zxid <= proposed, "only what a leader proposed is sent", leader=leader, zxid=zxid, proposed=proposed)

    def commits(self, leader: int, epoch: int, zxid: int) -> None:
        """COMMIT or INFORM. What a new leader hands on of its history is committed by NEWLEADER's quorum later."""
        lacking = self._undecided(leader, epoch, zxid)
        invariant(not lacking, "a quorum's disks first, then COMMIT", leader=leader, **lacking)

    def answers(self, peer: int, leader: int, epoch: int, zxid: int) -> None:
        """A client of ``peer``, which serves in ``epoch``, is told of transaction ``zxid``."""
        lacking = self._undecided(leader, epoch, zxid)
        invariant(not lacking, "a quorum's disks first, then the answer", peer=peer, leader=leader, **lacking)

    def reports(self, leader: int, learner: int, epoch: int, zxid: int) -> None:
        """LOGGED: the learner commits what its own log holds as well."""
        logged = self.view.logged(leader)
        invariant(logged >= zxid, "the leader's log first, then LOGGED", leader=leader, zxid=zxid, logged=logged)
        deciding = self._memberships.deciding(leader, zxid)
        two = self.view.is_quorum(leader, {leader, learner}, deciding)
        invariant(
            two and epoch_of(zxid) == epoch and self.terms.of(epoch, leader).established,
            "a follower counts where two decide",
            leader=leader,
            learner=learner,
            epoch=epoch,
            zxid=zxid,
            deciding=deciding,
        )

    def _undecided(self, leader: int, epoch: int, zxid: int) -> dict[str, object]:
        """The first transaction up to ``zxid`` that the disks of quorums do not hold; nothing if all are held."""
        term = self.terms.of(epoch, leader)
        if zxid <= self._durable or not term.established:
            return {}
        for last in self._memberships.steps(self._durable, zxid):
            holders = self.view.holders(last) | {peer for peer, acked in self._forgotten.items() if acked >= last}
            # What was pending when it was proposed may be in force since: a new leader's history is decided by its own.
            old = epoch_of(last) < epoch and term.configs
            deciding = term.configs if old else self._memberships.deciding(leader, last)
            if not self.view.is_quorum(leader, holders, deciding):
                return {"zxid": last, "on_disk_of": sorted(holders), "deciding": deciding}
        self._durable = zxid
        return {}

    # The learner

    def promises(self, learner: int, leader: int, epoch: int, zxid: int, *, counts: bool) -> None:
        """ACKEPOCH."""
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
        if counts:
            self.terms.promised(epoch, leader, learner)

    def takes_over(self, learner: int, leader: int, epoch: int, zxid: int) -> None:
        """ACK of NEWLEADER, behind a history that ends with ``zxid``."""
        self.check_taken_over(learner, epoch, zxid)
        self._forgotten.pop(learner, None)
        self.terms.synced(epoch, leader, learner)

    def check_taken_over(self, learner: int, epoch: int, zxid: int) -> None:
        """The history and its epoch are on disk."""
        current, logged = self.view.current(learner), self.view.logged(learner)
        if counter_of(zxid) == 0:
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

    def takes_membership(self, learner: int, version: int) -> None:
        """ACK of NEWLEADER, which told of this one: proposed or not, it may have been decided by that."""
        disk = self.view.membership(learner)
        invariant(
            disk >= version, "the membership first, then the ACK of NEWLEADER", learner=learner, disk=disk, told=version
        )

    def acknowledges_reconfig(self, learner: int, version: int) -> None:
        """ACK of a proposed membership: after a restart the learner must ask for its quorum too."""
        disk = self.view.membership(learner)
        invariant(disk >= version, "a proposed membership first, then its ACK", peer=learner, disk=disk, told=version)

    def acknowledges(self, learner: int, zxid: int) -> None:
        """ACK of a proposal."""
        logged = self.view.logged(learner)
        invariant(logged >= zxid, "the log first, then ACK", learner=learner, zxid=zxid, logged=logged)
        self._acked[learner] = zxid


# The order of truth where a follower feeds observers: it stands for a leader that others have made one.


class HandingOn:
    """What ``Order`` is for a leader, for a master: asked when the packet leaves, or the learner's answer does."""

    def __init__(self, order: Order) -> None:
        self._order = order

    def sends_epoch(self, master: int, epoch: int) -> None:
        """LEADERINFO: of the epoch in which it follows."""
        current = self._order.view.current(master)
        established = self._order.terms.has_begun(epoch)
        invariant(
            current == epoch and established,
            "a master feeds in the epoch it follows in",
            master=master,
            epoch=epoch,
            disk=current,
            established=established,
        )

    def synchronises(self, master: int, epoch: int) -> None:
        """DIFF, TRUNC or SNAP: needs no promise."""

    def takes_back(self, learner: int, last_zxid: int, zxid: int) -> None:
        """The log of an observer is replaced: as with a leader."""
        self._order.takes_back(learner, last_zxid, zxid)

    def begins_epoch(self, master: int, epoch: int) -> None:
        """NEWLEADER: as with a leader."""
        self._order.begins_epoch(master, epoch)

    def serves(self, master: int, epoch: int) -> None:
        """UPTODATE: a quorum took over the history long ago."""

    def proposes(self, master: int, zxid: int) -> None:
        """PROPOSAL or INFORM: as with a leader."""
        self._order.proposes(master, zxid)

    def commits(self, master: int, epoch: int, zxid: int) -> None:
        """COMMIT or INFORM: what the leader said before, which ``Links`` knows."""

    def promises(self, learner: int, master: int, epoch: int, zxid: int, *, counts: bool) -> None:
        """ACKEPOCH: as with a leader; an observer never counts."""
        self._order.promises(learner, master, epoch, zxid, counts=counts)

    def takes_over(self, learner: int, master: int, epoch: int, zxid: int) -> None:
        """ACK of NEWLEADER: on its own disk first."""
        self._order.check_taken_over(learner, epoch, zxid)

    def acknowledges(self, learner: int, zxid: int) -> None:
        """ACK of a proposal: an observer never sends one, which ``Links`` knows."""
