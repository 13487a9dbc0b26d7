"""A design that was tried and not adopted: elect any peer that reaches a quorum, and let it copy the best history of
that quorum during discovery, instead of transferring a history before the election (quorum-protocol §5.3).
"""

from dataclasses import dataclass

from tests.protocol.explorer.election import ElectionModel, Elections
from tests.protocol.explorer.processes import Constant
from tests.protocol.explorer.replica import Leading
from tests.protocol.explorer.replication import Replication, ReplicationModel, World
from trioquorum.zab.election import Election
from trioquorum.zab.reachability import Reachability
from trioquorum.zab.standing import knowledge
from trioquorum.zab.votes import Vote


@dataclass(frozen=True)
class CopyingElections(Elections):
    """``upgraded`` are the peers that use this design; the others run the production election."""

    upgraded: tuple = ()

    def model(self):
        return CopyingElectionModel(self)


class CopyingReachability(Reachability):
    def may_exchange_history(self, view):
        return False

    def best_linked(self, view):
        """Vote for the best peer with a quorum, even if its history is worse than this peer's."""
        linked = {sid: it for sid, it in self.reports.items() if self._is_linked(view, sid)}
        able = [(it.peer_epoch, it.zxid, sid) for sid, it in linked.items() if it.has_quorum]
        if not able or self.has_quorum(view, self.received_from):
            able.append((view.initial.peer_epoch, view.initial.zxid, self._my_id))
        epoch, zxid, sid = max(able)
        return Vote(sid, zxid, view.round, epoch)


class CopyingElection(Election):
    def __init__(self, my_id, *configs, **options):
        super().__init__(my_id, *configs, **options)
        self._reachability = CopyingReachability(my_id, oracle=False)


class CopyingElectionModel(ElectionModel):
    def new_machine(self, sid):
        return super().new_machine(sid, CopyingElection if sid in self.bounds.upgraded else Election)

    def outranks(self, sid, leader):
        return False  # Electing a peer with a worse history is the point of this design.

    def history_for_rule_a(self, leader, peer):
        return leader.history if leader.sid in self.bounds.upgraded else peer.history


@dataclass(frozen=True)
class CopyingReplication(Replication):
    def model(self):
        return CopyingReplicationModel(self)


class CopyingLeading(Leading):
    """Before it counts the promise of a voter with a better history, the leader takes that history and its epoch."""

    def on_promise(self, peer, sid, current, zxid):
        if self.machine is None and current > 0 and knowledge(current, zxid) > knowledge(peer.current, peer.last_zxid):
            peer.outputs.append(("copy", sid, current, zxid))
        else:
            super().on_promise(peer, sid, current, zxid)

    def copied(self, peer, sid, current, zxid, log):
        peer.replace_log(log, current)
        peer.set_epochs(peer.accepted, current)
        self.applied = len(log)
        self.agreement.set_leader_summary(current, zxid)
        super().on_promise(peer, sid, current, zxid)
        self.advance(peer)


class CopyingWorld(World):
    def on_copy(self, leader, sid, current, zxid):
        if (sid, leader) in self.down:
            self.call(leader, "on", "copied", sid, current, zxid, Constant(self.peer(sid).log))


class CopyingReplicationModel(ReplicationModel):
    leader_role = CopyingLeading

    def world(self, state):
        return CopyingWorld(self, state)
