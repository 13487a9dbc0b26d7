"""The replication model: discovery, synchronization, broadcast, sync, handover, reconfiguration and history transfer.

The election, which ``election.py`` checks, is replaced by its worst case: any voter with a history may consider itself
elected at any time, and any peer may follow it. Safety depends on only one of its decisions: which leader a voter
without an epoch joins (quorum-protocol §5.3). For that, this model runs the production ``Election``.

Links are FIFO. When one end closes a link, the other does not notice, and what was sent before can still arrive. A
timeout is a peer that takes another role, which it can do at any moment.
"""

from dataclasses import dataclass
from functools import cache
from itertools import combinations
from typing import NamedTuple

from msgspec.structs import replace

from tests.protocol.explorer.processes import Processes
from tests.protocol.explorer.replica import Leading, Replica, as_packet, configuration
from tests.protocol.explorer.search import Model, Violation, parse_action, require
from tests.zab.kit import show
from trioquorum.wire.election import PeerState
from trioquorum.wire.quorum import PacketType as P, QuorumPacket
from trioquorum.wire.zxid import epoch_start_zxid, zxid_counter, zxid_epoch
from trioquorum.zab import history_transfer, standing
from trioquorum.zab.election import Election
from trioquorum.zab.gaps import Gap
from trioquorum.zab.learner_handshake import LearnerHandshake, Stage
from trioquorum.zab.votes import Vote

BUDGETS = ("terms", "writes", "syncs", "heartbeats", "crashes", "rejoins", "lost_disks", "transfers", "handovers")
BUDGETS += ("refusals",)


class State(NamedTuple):
    """``up`` and ``down`` hold the frames of each open link by (learner, leader), as sorted pairs.

    The rest is what an observer of the whole system knows: the longest ``history`` that any peer has delivered, the
    ``leaders`` as (epoch, peer), the highest ``established`` epoch, and (peer, length of the history) for each sync.
    """

    peers: tuple
    up: tuple = ()
    down: tuple = ()
    budget: tuple = (99,) * (len(BUDGETS) + 1)
    history: tuple = ()
    leaders: tuple = ()
    established: int = 0
    syncs: tuple = ()


@dataclass(frozen=True)
class Replication:
    """The bounds of one search. It starts with peer 1 leading epoch 1, and one committed write at every peer.

    The budgets limit how often each action occurs, after the actions in ``setup``. ``instant`` names what is not
    interleaved but happens at once: ``up`` (frames to a leader), ``handshake`` (frames to a learner that does not serve
    yet), ``down`` (all frames to learners) and ``flush``. ``only`` restricts an action to some peers. A lost
    disk is empty afterwards, unless ``losses`` names the faults of ``losses.py`` that may strike it instead.
    With ``snapshots``, every synchronization is a SNAP. ``version`` is that of the first configuration; 0 means that
    reconfiguration is enabled but was never used. ``refusals`` counts the TRUNCs that a learner refuses. Its second
    connection may reach the same leader in the same term, or in a later one.

    Semicolons separate the actions in ``setup``, or commas if not even an instant step may come between them.

    With ``starts_empty``, the search starts before the first term instead, and peers without a transaction lead too.
    """

    voters: int = 3
    terms: int = 0
    writes: int = 0
    syncs: int = 0
    heartbeats: int = 0
    crashes: int = 0
    rejoins: int = 0
    lost_disks: int = 0
    transfers: int = 0
    handovers: int = 0
    refusals: int = 0
    reconfig: tuple = ()
    version: int = 1
    early_commit: bool = False
    snapshots: bool = False
    starts_empty: bool = False
    founding_wait_ms: int = 0
    losses: tuple = ()
    instant: tuple = ()
    only: tuple = ()
    setup: str = ""

    def model(self):
        return ReplicationModel(self)


class ReplicationModel(Model):
    def __init__(self, bounds):
        self.bounds = bounds
        self.voters = tuple(range(1, bounds.voters + 1))
        self.ids = tuple(sorted({*self.voters, *bounds.reconfig}))
        self.replicas = Processes()
        self._only = dict(bounds.only)
        self._recoverable = set()
        self._recoveries = {}
        self._election_joins = cache(election_joins)  # For this search only: a safeguard may have been removed.

    def initial(self):
        config = configuration(self.voters, self.bounds.version)
        peers = tuple(self.replicas.add(Replica(sid, config, self.bounds.founding_wait_ms)) for sid in self.ids)
        world = World(self, State(peers))
        if not self.bounds.starts_empty:
            world.start_term(1, self.ids)
            world.call(1, "on", "write")
            world.settle(EVERYTHING)
        for line in filter(None, self.bounds.setup.split(";")):
            for action in line.split(","):
                world.act(*parse_action(action.split()))
            world.settle(self.bounds.instant)
        assert not world.disabled
        world.budget = [*(getattr(self.bounds, name) for name in BUDGETS), int(bool(self.bounds.reconfig))]
        return world.state()

    def actions(self, state):
        only = self._only
        for action in self._actions(state):
            if action[0] not in only or action[1] in only[action[0]]:
                yield action

    def _actions(self, state):
        left = dict(zip((*BUDGETS, "reconfigs"), state.budget, strict=True))
        peers = [self.replicas[number] for number in state.peers]
        for (learner, leader), frames in state.up:
            if frames:
                yield "from", learner, leader
        for (learner, _), frames in state.down:
            if frames:
                yield "to", learner
                if left["refusals"] and frames[0][0][0] == P.TRUNC:
                    yield "refuse", learner
                if left["crashes"] and not peers[learner - 1].role.machine.serving:
                    yield from (("crash-during", learner, steps) for steps in (1, 2, 3))
        for peer in peers:
            yield from self._role_actions(peer, left)
            yield from self._fault_actions(peer, peers, left)
            if left["terms"] and self._may_lead(peer):
                yield "lead", peer.sid
            if peer.redials is not None and peers[peer.redials - 1].leads:
                yield "redial", peer.sid
            for other in peers:
                if other.leads and other is not peer and self._may_join(peer, other, peers):
                    yield "join", peer.sid, other.sid
                if peer.role is None and other.committed.version > peer.committed.version:
                    yield "learn-config", peer.sid, other.sid

    def _may_lead(self, peer):
        return peer.sid in peer.committed.voters and (peer.log or self.bounds.starts_empty)

    def _may_join(self, peer, leader, peers):
        """A voter without an epoch joins a leader that is still being elected, or else if its election decides so."""
        if peer.epoch or leader.role.epoch is None or peer.sid not in peer.committed.voters:
            return True
        following = [it.sid for it in peers if it.role and not it.leads and it.role.leader == leader.sid]
        following = tuple(sid for sid in following if sid in leader.role.learners and sid != peer.sid)
        voters, listed = peer.committed.voters, (leader.sid, *leader.role.learners)
        vote = Vote(leader.sid, leader.last_zxid, 1, leader.role.epoch)
        return self._election_joins(peer.sid, peer.last_zxid, voters, vote, frozenset(listed), following)

    def _role_actions(self, peer, left):
        sid, role = peer.sid, peer.role
        if peer.flushed < len(peer.log):
            yield "flush", sid
            if peer.leads and self.bounds.early_commit:
                serving = role.at(Stage.SERVING)
                yield from (("flush", sid, *some) for size in (1, 2) for some in combinations(serving, size))
        if role is None or not (role.serving if peer.leads else role.machine.serving):
            return
        if left["syncs"]:
            yield "sync", sid
        if not peer.leads:
            return
        if role.machine.accepts_proposals:
            yield from [("write", sid)] * bool(left["writes"]) + [("reconfig", sid)] * left["reconfigs"]
        if left["heartbeats"]:
            yield "heartbeat", sid
        if left["handovers"] or (role.candidates is not None and role.successor != -1):
            yield "hand-over", sid
        if peer.membership.supersedes_last_seen(role.machine.last_seen) or role.machine.decided is not None:
            yield "persist-config", sid

    def _fault_actions(self, peer, peers, left):
        if left["crashes"]:
            yield "crash", peer.sid
        if left["lost_disks"]:
            yield from [("lose", peer.sid, fault) for fault in self.bounds.losses] or [("lose-disk", peer.sid)]
        for source in peers if left["transfers"] else ():
            if may_fetch(peer, source):
                yield "transfer", peer.sid, source.sid
                for steps in (1, 2, 3):
                    yield "transfer", peer.sid, source.sid, steps, "leave"
                    if left["crashes"]:
                        yield "transfer", peer.sid, source.sid, steps, "crash"

    def step(self, state, action):
        world = World(self, state)
        world.act(*action)
        if not world.disabled:
            world.settle(self.bounds.instant)
        return None if world.disabled else world.state()

    def describe(self, state):
        return " | ".join(str(self.replicas[number]) for number in state.peers)

    # Durability and liveness

    def check(self, state):
        """Cut the power, restart only a quorum, and require that it gets a leader that has every delivered write."""
        call = self.replicas.call
        disks = tuple([call(number, "crash")[0] for number in state.peers])
        if (disks, state.history) in self._recoverable:
            return
        for group in self._healed_groups(disks):
            histories = self._recover(tuple(disks[sid - 1] if sid in group else None for sid in self.ids))
            require(histories, f"after a restart of {group} alone, no leader can be established")
            for leader, history in histories:
                lost = [show(record[0]) for record in state.history if record not in history]
                require(not lost, f"after a restart of {group} alone, {leader} leads without delivered writes {lost}")
        self._recoverable.add((disks, state.history))

    def _healed_groups(self, disks):
        """Return all peers, and each smallest group of peers with a history that is a quorum as far as it knows."""
        peers = [self.replicas[number] for number in disks]
        found = []
        for size in range(1, len(peers)):
            for group in filter(has_history, combinations(peers, size)):
                newest = max((peer.committed for peer in group), key=lambda config: config.version)
                pending = [peer.last_seen for peer in group if peer.last_seen.version > newest.version]
                ids = tuple(peer.sid for peer in group)
                is_quorum = all(config.contains_quorum(ids) for config in (newest, *pending))
                if is_quorum and not any(set(smaller) < set(ids) for smaller in found):
                    found.append(ids)
        return [*found, self.ids]

    def _recover(self, disks):
        """Return (leader, history) for each candidate that the running peers can establish."""
        if disks not in self._recoveries:
            group = [sid for sid in self.ids if disks[sid - 1] is not None]
            self._recoveries[disks] = [found for sid in group if (found := self._try_candidate(disks, group, sid))]
        return self._recoveries[disks]

    def _try_candidate(self, disks, group, sid):
        world = World(self, State(disks))
        newest = max(group, key=lambda other: world.peer(other).committed.version)
        for other in group:
            world.learn_config(other, newest)
        if not self._may_lead(world.peer(sid)):
            return None
        for other in group:
            # The election has the candidate fetch the history of a voter of a pending configuration (§5.3).
            me = world.peer(sid)
            if other in me.last_seen.voters - me.committed.voters and may_fetch(me, world.peer(other)):
                world.transfer(sid, other)
        # The first attempt may fail: on an epoch that a late joiner has promised, or by completing a reconfiguration.
        for _ in range(2):
            world.start_term(sid, sorted(group, key=lambda other: -world.peer(other).accepted))
            if world.peer(sid).leads and world.peer(sid).role.serving:
                return sid, world.peer(sid).log
        return None


def has_history(group):
    """Return whether each peer has a complete history."""
    return all(peer.complete and peer.current for peer in group)


def may_fetch(peer, source):
    mine, theirs = (peer.epoch, peer.last_zxid), (source.epoch, source.last_zxid)
    same_config = peer.committed.version == source.committed.version
    return peer is not source and same_config and history_transfer.may_fetch(mine, theirs)


def election_joins(sid, zxid, voters, vote, listed, following):
    """Return whether voter ``sid``, which reports epoch 0, joins the leader of ``vote``, in strict mode or not.

    It gets replies from that leader, which has ``listed`` its followers, and from the peers that are ``following`` it.
    """
    config = configuration(voters)
    for strict in (False, True):
        mine = Election(sid, config)
        mine.start_round(zxid, 0, strict=strict)
        for sender in (vote.leader, *following):
            theirs = Election(sender, config)
            theirs.settled(PeerState.LEADING if sender == vote.leader else PeerState.FOLLOWING, vote)
            theirs.set_followers(listed if sender == vote.leader else ())
            theirs.on_notification(sid, mine.current_notification())
            mine.on_notification(sender, theirs.current_notification())
        if mine.state is PeerState.FOLLOWING:
            return True
    return False


EVERYTHING = ("up", "down", "flush")
ACTIONS = {"from": "deliver_up", "to": "deliver_down", "crash-during": "deliver_down"}


class World:
    """A mutable copy of a state, on which one action runs. ``disabled`` is set if the action is not possible."""

    def __init__(self, model, state):
        self.model, self.replicas = model, model.replicas
        peers, up, down, budget, self.history, self.leaders, self.established, self.syncs = state
        self.peers, self.up, self.down, self.budget = list(peers), dict(up), dict(down), list(budget)
        self.disabled = False

    def state(self):
        up, down = tuple(sorted(self.up.items())), tuple(sorted(self.down.items()))
        return State(
            tuple(self.peers), up, down, tuple(self.budget), self.history, self.leaders, self.established, self.syncs
        )

    def peer(self, sid):
        return self.replicas[self.peers[sid - 1]]

    def act(self, name, *arguments):
        getattr(self, ACTIONS.get(name) or name.replace("-", "_"))(*arguments)

    def spend(self, name):
        at = BUDGETS.index(name) if name in BUDGETS else -1
        self.budget[at] -= 1
        self.disabled |= self.budget[at] < 0

    def call(self, sid, *call):
        self.peers[sid - 1], outputs = self.replicas.call(self.peers[sid - 1], *call)
        for name, *arguments in outputs:
            getattr(self, "on_" + name)(sid, *arguments)

    def settle(self, instant=EVERYTHING):
        """Do everything that is ``instant``, until nothing is left."""
        while instant and self._one_instant_step(instant):
            pass

    def _one_instant_step(self, instant):
        for link, frames in self.up.items() if "up" in instant else ():
            if frames:
                self.deliver_up(*link)
                return True
        for (learner, _), frames in self.down.items():
            if frames and (
                "down" in instant or ("handshake" in instant and not self.peer(learner).role.machine.serving)
            ):
                self.deliver_down(learner)
                return True
        for sid, number in enumerate(self.peers, 1) if "flush" in instant else ():
            if number is not None and self.replicas[number].flushed < len(self.replicas[number].log):
                self.flush(sid)
                return True
        return False

    def start_term(self, leader, group):
        for sid in group:
            self.call(sid, "leave")
        self.lead(leader)
        for sid in group:
            if sid != leader and self.peer(leader).leads:
                self.join(sid, leader)
        self.settle(EVERYTHING)

    # Actions

    def deliver_up(self, learner, leader):
        frames = self.up[learner, leader]
        self.up[learner, leader] = frames[1:]
        self.call(leader, "on", "receive", learner, frames[0])

    def deliver_down(self, learner, crash_after=None):
        link = learner, self.peer(learner).role.leader
        frames = self.down[link]
        self.down[link] = frames[1:]
        if crash_after is not None:
            self.spend("crashes")
        self.call(learner, "on", "receive", frames[0], crash_after)

    def lead(self, sid):
        self.spend("terms")
        self.call(sid, "lead", Leading, self.model.bounds.snapshots)

    def join(self, sid, leader):
        """Connect to a leader. Each peer may do so once in each term; ``rejoins`` limits further links."""
        if (sid, leader) in self.up:
            self.spend("rejoins")
        if not self.disabled:
            self.call(sid, "leave")
            self.up[sid, leader] = self.down[sid, leader] = ()
            position = () if self.peer(sid).complete else (self.peer(leader).epoch, self.peer(leader).last_zxid)
            self.call(sid, "join", leader, *position)
            self.deliver_up(sid, leader)

    def refuse(self, sid):
        """Refuse a TRUNC. If its leader is still in that term, a second connection must be enough for both to serve."""
        self.spend("refusals")
        leader = self.peer(sid).role.leader
        self.call(sid, "refuse_truncation")
        if (sid, leader) in self.up:
            healed = World(self.model, self.state())
            healed.redial(sid)
            healed.settle()
            role = healed.peer(sid).role
            require(role and role.machine.serving, f"{sid} refuses a TRUNC, and does not serve in the same term")

    def redial(self, sid):
        leader = self.peer(sid).redials
        self.up[sid, leader] = self.down[sid, leader] = ()
        self.call(sid, "redial")
        self.deliver_up(sid, leader)

    def learn_config(self, sid, source):
        config = self.peer(source).committed
        self.call(sid, "learn_config", config.voters, config.version)

    def flush(self, sid, *report_to):
        self.call(sid, "on", "flush", *report_to)

    def write(self, sid):
        self.spend("writes")
        self.call(sid, "on", "write")

    def reconfig(self, sid):
        self.spend("reconfigs")
        self.call(sid, "on", "write", self.model.bounds.reconfig)

    def persist_config(self, sid):
        self.call(sid, "on", "persist_config")

    def sync(self, sid):
        self.spend("syncs")
        self.syncs += ((sid, len(self.history)),)
        self.call(sid, "on", "sync")

    def heartbeat(self, sid):
        self.spend("heartbeats")
        self.call(sid, "on", "heartbeat")

    def hand_over(self, sid):
        if self.peer(sid).role.candidates is None:
            self.spend("handovers")
        self.call(sid, "on", "hand_over")

    def crash(self, sid):
        self.spend("crashes")
        self.call(sid, "crash")

    def lose_disk(self, sid):
        self.spend("lost_disks")
        self.call(sid, "lose_disk", self.model.voters, self.model.bounds.version)

    def lose(self, sid, fault):
        self.spend("lost_disks")
        self.call(sid, "lose", fault)

    def transfer(self, sid, source, steps=None, interruption="leave"):
        self.spend("transfers")
        if interruption == "crash":
            self.spend("crashes")
        self.call(source, "leave")
        peer = self.peer(source)
        _, history = peer.history_for(self.peer(sid).last_zxid, peer.log, self.model.bounds.snapshots)
        handshake = LearnerHandshake()
        leader_info = as_packet(handshake.announce_epoch(peer.current))
        handshake.receive([QuorumPacket(P.ACKEPOCH, self.peer(sid).last_zxid)])
        frame = leader_info, *history, as_packet(handshake.end_history(peer.membership, peer.current))
        self.call(sid, "fetch_history", source, peer.current, frame, steps, interruption)

    # Outputs of a peer, and the invariants of quorum-protocol §26

    def on_up(self, sid, leader, frame):
        if (sid, leader) in self.up and (sid, leader) in self.down:
            self.up[sid, leader] += (frame,)

    def on_down(self, sid, learner, frame):
        if (learner, sid) in self.down:
            self.down[learner, sid] += (frame,)

    def on_left(self, sid):
        self.down = {link: frames for link, frames in self.down.items() if link[0] != sid}
        self.up = {link: frames for link, frames in self.up.items() if link[1] != sid}
        self.syncs = tuple(sync for sync in self.syncs if sync[0] != sid)

    def on_rejected(self, sid, learner):
        if (learner, sid) in self.down:
            self.call(learner, "leave")

    def on_disabled(self, sid):
        self.disabled = True

    def on_began(self, sid, epoch):
        require(epoch not in dict(self.leaders), f"epoch {epoch} has a second leader, {sid}")
        self.leaders = tuple(sorted((*self.leaders, (epoch, sid))))

    def on_established(self, sid, epoch, log):
        lost = [show(record[0]) for record in self.history if zxid_epoch(record[0]) < epoch and record not in log]
        require(not lost, f"{sid} leads epoch {epoch} without delivered writes {lost}")
        self.established = max(self.established, epoch)
        self._require_followable(sid, epoch, log[-1][0] if log else 0)

    def _require_followable(self, sid, epoch, zxid):
        """No peer may object to a correct leader, even if its ``origin`` file records all that it could know."""
        leader = standing.LeaderInfo(epoch, zxid, gaps=[Gap(zxid, epoch_start_zxid(epoch))])
        for peer in (self.replicas[number] for number in self.peers if number is not None):
            if peer.accepted <= epoch:
                committed = max((record[0] for record in peer.log if record in self.history), default=0)
                known = replace(peer.standing, committed=committed, served_epoch=peer.current)
                objection = standing.may_follow(known, leader)
                require(objection is None, f"{peer.sid} refuses the established leader {sid}: {objection}")

    def on_delivered(self, sid, log):
        history = self.history
        if log[: len(history)] != history[: len(log)]:
            raise Violation(f"{sid} delivers a history that contradicts what was delivered before")
        for at in range(len(history), len(log)):
            zxid, previous = log[at][0], log[at - 1][0] if at else 0
            in_order = zxid == previous + 1 or (zxid_epoch(zxid) > zxid_epoch(previous) and zxid_counter(zxid) == 1)
            require(in_order, f"{sid} delivers {show(zxid)} after {show(previous)}")
            self.history = tuple(log)

    def on_discarded(self, sid, epoch, records):
        """A leader whose epoch is over may truncate what a later one delivered; a quorum has that regardless."""
        lost = [show(record[0]) for record in self.history if record in records]
        require(not lost or epoch < self.established, f"{sid} truncates delivered writes {lost}")

    def on_synced(self, sid, applied):
        at = next(at for at, sync in enumerate(self.syncs) if sync[0] == sid)
        missed = [show(record[0]) for record in self.history[applied : self.syncs[at][1]]]
        require(not missed, f"a sync at {sid} misses writes that were delivered before it began: {missed}")
        self.syncs = self.syncs[:at] + self.syncs[at + 1 :]

    def on_handed_over(self, sid, successor, log):
        peer = self.peer(successor)
        unchanged = (successor, sid) in self.down
        require(
            not unchanged or peer.log[: peer.flushed] == log, f"{sid} hands over to {successor}, which lacks writes"
        )
