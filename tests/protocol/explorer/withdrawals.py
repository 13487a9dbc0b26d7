"""The election model with blocked quorum ports, withdrawals (quorum-protocol §5.4), and lost or rolled-back disks.

A withdrawal hides a history from the other voters, so this model also requires that every established leader has the
last acknowledged write. The production ``RetryPolicy`` decides who withdraws. The model has no clock: a withdrawal
ends at the peer's second timeout, which the search places before, during and after the others' election.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from tests.protocol.explorer.election import ElectionModel, Elections, Network, Voter, linked
from tests.protocol.explorer.search import require
from tests.zab.kit import zx
from trioquorum.wire.election import PeerState
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.retry_policy import EXTRA_SETTLE_MS_FIRST, RetryPolicy, RoleOutcome
from trioquorum.zab.timeouts import Timeouts
from trioquorum.zab.votes import NO_VOTE

WITHDRAWAL_TIMEOUTS = 2


@dataclass(frozen=True)
class Withdrawals(Elections):
    """``blocked`` peers accept no connection on their quorum port, and ``withdrawn`` peers begin after a failed term.

    ``acknowledged`` is the last acknowledged write. ``histories`` describes the disks after their faults, so that less
    than a quorum may still have it. The peers in ``zookeeper`` ignore withdrawn votes, never withdraw, and count empty
    voters like any other. With ``heals``, the cuts can end whenever no notification is in flight. The
    peers in ``waiting_longer`` begin after a term whose quorum was not enough (§5.5).
    """

    blocked: tuple = ()
    withdrawn: tuple = ()
    acknowledged: str = "1.1"
    zookeeper: tuple = ()
    heals: bool = False
    waiting_longer: tuple = ()

    def model(self):
        return WithdrawalModel(self)


class WithdrawingVoter(Voter):
    """A voter that withdraws after a failure, and stops waiting for a leader that has begun another election."""

    def __init__(self, sid, zxid, machine):
        super().__init__(sid, zxid, machine)
        self.policy = RetryPolicy(Timeouts(0, 0, 0, 0, 0))
        self.timeouts_left = 0

    def fail_term(self, waited_for_disks):
        self._record(RoleOutcome(began_at=0, term_began_at=0, met_obstacle=waited_for_disks))

    def fail_transfer(self):
        self._record(RoleOutcome(began_at=0, transfer_unanswered=True))
        self.look()

    def reach_leader(self):
        """Record that the elected leader has proposed its epoch, but that this voter will not serve under it."""
        vote = self.machine.current_vote
        self._record(RoleOutcome(began_at=0, reached_outdated_leader=(vote.peer_epoch, vote.zxid) < self.history))

    def _record(self, outcome):
        self.policy.record(outcome, 1, len(self.machine.others))
        self.policy._backoff_s = 0.0  # Without a clock, states that differ only in their pause are the same.
        self.policy.extra_settle_ms = min(self.policy.extra_settle_ms, EXTRA_SETTLE_MS_FIRST)

    def look(self, strict=False):
        withdrawn = self.policy.take_withdrawal(0) is not None
        self.timeouts_left = WITHDRAWAL_TIMEOUTS * withdrawn
        strict, self.strict_next = strict or self.strict_next, False
        epoch, extra_ms = zxid_epoch(self.zxid), self.policy.extra_settle_ms
        self.perform(
            self.machine.start_round(self.zxid, epoch, strict=strict, withdrawn=withdrawn, extra_settle_ms=extra_ms)
        )

    def receive(self, sender, note):
        super().receive(sender, note)
        follows = self.machine.state is PeerState.FOLLOWING and self.machine.current_vote.leader == sender
        if follows and self.machine.is_later_election(note):
            self.look()

    def time_out(self):
        if self.timer and self.timeouts_left:
            self.timeouts_left -= 1
            if not self.timeouts_left:
                self.perform(self.machine.end_withdrawal(self.zxid, zxid_epoch(self.zxid)))
                return
        super().time_out()


class WithdrawalModel(ElectionModel):
    def new_voter(self, sid):
        kind = Voter if sid in self.bounds.zookeeper else WithdrawingVoter
        voter = kind(sid, self.zxids[sid], self.new_machine(sid))
        if sid in self.bounds.withdrawn:
            voter.fail_term(False)
        if sid in self.bounds.waiting_longer:
            voter.fail_term(True)
        return voter

    def network(self, state):
        return WithdrawalNetwork(self, state)

    def actions(self, state):
        yield from super().actions(state)
        if self.bounds.heals and state.cut and not state.wire and self.leader(state) is None:
            yield ("heal",)

    def step(self, state, action):
        if action[0] != "heal":
            return super().step(state, action)
        network = self.network(state)
        network.heal()
        return network.state()

    def followers(self, state, leader):
        return [] if leader.sid in self.bounds.blocked else super().followers(state, leader)

    def _accepts(self, leader, followers):
        if leader.sid in self.bounds.zookeeper:
            return self.config.contains_quorum([it.sid for it in (leader, *followers) if it.zxid <= leader.zxid])
        return super()._accepts(leader, followers)

    def check(self, state):
        if (leader := self.leader(state)) is not None:
            has_write = self.voters[state.peers[leader - 1]].zxid >= zx(self.bounds.acknowledged)
            require(has_write, f"{leader} is established without an acknowledged write")
        super().check(state)

    def _some_peer_reaches_a_quorum(self, cut):
        """A blocked peer cannot lead, nor send its history, so it counts only for a peer that is as up to date."""
        blocked, zxids = self.bounds.blocked, {sid: zxid for sid, zxid in self.zxids.items() if zxid}
        return any(
            self.config.contains_quorum(
                [it for it in zxids if linked(cut, sid, it) and (it not in blocked or zxids[it] <= zxids[sid])]
            )
            for sid in zxids.keys() - blocked
        )


class WithdrawalNetwork(Network):
    def time_out(self, sid):
        me = self.peer(sid)
        if me.machine.state is PeerState.FOLLOWING and self._waits_for_data(self.peer(me.machine.current_vote.leader)):
            return  # The leader's timeout began earlier than that of its followers.
        if me.machine.state is PeerState.LEADING and sid not in self.model.bounds.zookeeper:
            self.call(sid, "fail_term", self._waits_for_data(me))
        super().time_out(sid)

    def call(self, sid, method, *arguments):
        if method in ("time_out", "receive") and self._leaves_reachable_leader(self.peer(sid), *arguments):
            super().call(sid, "reach_leader")
        super().call(sid, method, *arguments)

    def _leaves_reachable_leader(self, me, sender=None, note=None):
        """Return whether a timeout, or the ``note`` of ``sender``, ends a follower's role under an unblocked leader."""
        bounds, leader = self.model.bounds, me.machine.current_vote.leader
        if me.machine.state is not PeerState.FOLLOWING or me.sid in bounds.zookeeper or leader in bounds.blocked:
            return False
        return note is None or (sender == leader and me.machine.is_later_election(note))

    def _waits_for_data(self, leader):
        """Return whether a quorum has connected to ``leader``, but cannot vouch for its history."""
        if leader.machine.state is not PeerState.LEADING:
            return False
        agreement, _ = self.model.run_discovery(leader, self.model.followers(self.state(), leader))
        return agreement.obstacle() is not None

    def on_send(self, sid, receiver, note):
        zookeeper = self.model.bounds.zookeeper
        if sid in zookeeper or receiver in zookeeper:
            note = replace(note, connectivity=None)
        if note.leader != NO_VOTE or receiver not in zookeeper:
            super().on_send(sid, receiver, note)

    def on_done(self, sid, leader, voters):
        require(leader != NO_VOTE, f"{sid} ends its election without a leader")
        super().on_done(sid, leader, voters)

    def on_fetch(self, sid, source):
        if source in self.model.bounds.blocked:
            self.call(source, "fail_transfer")
            self.call(sid, "look")
        else:
            super().on_fetch(sid, source)
