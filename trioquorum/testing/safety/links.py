"""Checks each packet between leader and learner as it is sent: its phase, its zxid, and the state of the disks."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from struct import Struct
from typing import Final
from zlib import adler32

import msgspec

from trioquorum.invariants import invariant
from trioquorum.testing.safety.order import HandingOn, Order
from trioquorum.testing.safety.terms import FEEDS, LEADS, LEARNS, Roles
from trioquorum.wire.quorum import (
    PacketType,
    QuorumPacket,
    decode_ack_epoch,
    decode_packets,
    decode_request,
    decode_successor,
)
from trioquorum.wire.records import Op
from trioquorum.wire.txn import payload_head
from trioquorum.wire.zxid import counter_of, epoch_of, first_of
from trioquorum.zab.learner import follows
from trioquorum.zab.learner_effects import STEPS, Phase
from trioquorum.zab.reconfig import parse_config

INTRODUCTIONS: Final = (PacketType.FOLLOWERINFO, PacketType.OBSERVERINFO)
LEARNER_STEPS: Final[Mapping[int, tuple[Phase, ...]]] = {
    PacketType.FOLLOWERINFO: (),
    PacketType.OBSERVERINFO: (),
    PacketType.ACKEPOCH: (Phase.CHOOSING,),
    PacketType.NEWEREPOCH: (Phase.CHOOSING,),
    PacketType.ACK: (Phase.ACKING, Phase.SERVING),
    PacketType.PING: (Phase.SERVING,),
    PacketType.REQUEST: (Phase.SERVING,),
    PacketType.REVALIDATE: (Phase.SERVING,),
    PacketType.HANDOVER: (Phase.SERVING,),
}
"""The leader's phases in which a learner may send each packet type; FOLLOWERINFO and OBSERVERINFO only open a link."""

LEADER_KINDS: Final = frozenset(kind for _, kind in STEPS)
COMMITS: Final = frozenset(
    (PacketType.COMMIT, PacketType.INFORM, PacketType.COMMITANDACTIVATE, PacketType.INFORMANDACTIVATE)
)
_AUTHOR: Final = Struct(">qi")
"""The session id and cxid at the start of a transaction."""


class Links:
    """Checks the links to quorum ports and observer masters. Each frame is checked in its sender, as it is sent."""

    def __init__(self, roles: Roles, order: Order) -> None:
        self._roles = roles
        self._order = order
        self._handing_on = HandingOn(order)
        self._links: dict[int, Conversation] = {}
        self._following: dict[int, Conversation] = {}
        self._fingerprints: dict[int, int] = {}
        self._lent: set[int] = set()

    def knows(self, link: int) -> bool:
        """Return whether a learner has identified itself on this link."""
        return link in self._links

    def frame(self, link: int, learner: int, leader: int, frame: bytes, *, learner_sends: bool, fed: bool) -> None:
        """Check a frame sent on ``link``; ``fed`` is true for a link to an observer master."""
        talk = self._links.get(link)
        if talk is None and (link in self._lent or decode_packets(frame)[0].type == PacketType.HISTORY):
            # A history transfer involves no leader and no promise: its result is checked in the next term.
            self._lent.add(link)
        elif talk is None:
            talk = self._links[link] = self._begin(learner, leader, decode_packets(frame)[0], learner_sends, fed)
        elif learner_sends:
            self._roles.speaks(learner, talk.learner_role, LEARNS, leader=leader)
            for packet in decode_packets(frame):
                self._learner_says(talk, packet)
        elif talk.phase is Phase.LOADING:
            self._speaks(talk)
            if not frame:
                talk.phase = Phase.SYNCING
        else:
            self._speaks(talk)
            highest = -1
            for packet in decode_packets(frame):
                kind = packet.type
                self._leader_says(talk, packet)
                if kind in COMMITS and packet.zxid > highest:
                    highest = packet.zxid
            if highest > talk.floor:
                self._of(talk).commits(talk.leader, talk.epoch, highest)

    def applied(self, peer: int, zxid: int) -> None:
        """Check that a follower has applied only committed transactions, up to ``zxid``.

        Those are the ones that its leader committed, or that both their logs hold if the two form a quorum.
        """
        talk = self._following.get(peer)
        if talk is not None:
            self._check_applied(talk, zxid, self._committed(talk))

    def _committed(self, talk: Conversation) -> int:
        """Return the highest zxid that the learner knows to be committed."""
        return max(talk.committed, min(talk.reported, self._order.view.logged(talk.learner)))

    def took_over(self, peer: int, zxid: int) -> None:
        """Check that after NEWLEADER ``peer`` has applied only transactions committed before it, whatever the leader
        has sent since (ZOOKEEPER-1549).
        """
        talk = self._following.get(peer)
        if talk is not None:
            self._check_applied(talk, zxid, talk.acked)

    def _check_applied(self, talk: Conversation, zxid: int, committed: int) -> None:
        if talk.learner_role == self._roles.of(talk.learner).number:
            invariant(
                zxid <= max(committed, talk.floor) or not counter_of(zxid),
                "a learner applies only commits",
                learner=talk.learner,
                leader=talk.leader,
                applied=zxid,
                committed=committed,
            )

    def _begin(self, learner: int, leader: int, packet: QuorumPacket, learner_sends: bool, fed: bool) -> Conversation:
        role = self._roles.of(learner)
        invariant(
            learner_sends and packet.type in INTRODUCTIONS and not (fed and packet.type == PacketType.FOLLOWERINFO),
            "packets come in their phase",
            learner=learner,
            leader=leader,
            first=packet.type,
        )
        self._roles.speaks(learner, role.number, LEARNS, leader=leader)
        talk = Conversation(learner, leader, packet.type == PacketType.OBSERVERINFO, fed, role.number)
        if not fed:
            self._following[learner] = talk
        return talk

    def _of(self, talk: Conversation) -> Order | HandingOn:
        """Return the ordering checks for the learner's replication source: a leader or an observer master."""
        return self._handing_on if talk.fed else self._order

    def _speaks(self, talk: Conversation) -> None:
        """Check that the leader is still in the role in which it first sent on this link."""
        if talk.leader_role < 0:
            talk.leader_role = self._roles.of(talk.leader).number
        self._roles.speaks(talk.leader, talk.leader_role, FEEDS if talk.fed else LEADS, learner=talk.learner)

    # Packets from the leader

    def _leader_says(self, talk: Conversation, packet: QuorumPacket) -> None:
        kind, zxid = packet.type, packet.zxid
        following = STEPS.get((talk.phase, kind))
        if following is None:
            self._refuse(talk, kind, LEADER_KINDS, talk.leader)
            return
        match kind:
            case PacketType.PROPOSAL:
                self._as_learner(talk, kind, observer=False)
                self._propose(talk, zxid, packet.data or b"")
            case PacketType.COMMIT:
                self._as_learner(talk, kind, observer=False)
                self._commit(talk, zxid)
            case PacketType.INFORM:
                self._as_learner(talk, kind, observer=True)
                self._propose(talk, zxid, packet.data or b"")
                self._commit(talk, zxid)
            case PacketType.COMMITANDACTIVATE:
                self._as_learner(talk, kind, observer=False)
                self._commit(talk, zxid)
            case PacketType.INFORMANDACTIVATE:
                self._as_learner(talk, kind, observer=True)
                self._propose(talk, zxid, (packet.data or b"")[8:])  # after the designated leader's id
                self._commit(talk, zxid)
            case PacketType.LEADERINFO:
                talk.epoch = epoch_of(zxid)
                self._of(talk).sends_epoch(talk.leader, talk.epoch)
            case PacketType.DIFF | PacketType.TRUNC | PacketType.SNAP:
                self._synchronise(talk, kind, zxid)
            case PacketType.NEWLEADER:
                self._new_leader(talk, zxid)
                talk.membership = parse_config(packet.data.decode()).version if packet.data else 0
            case PacketType.UPTODATE:
                self._of(talk).serves(talk.leader, talk.epoch)
            case PacketType.HANDOVER if packet.data:
                self._hand_over(talk, decode_successor(packet.data), zxid)
            case PacketType.LOGGED:
                self._as_learner(talk, kind, observer=False)
                self._order.reports(talk.leader, talk.learner, talk.epoch, zxid)
                talk.reported = zxid
            case PacketType.PING if talk.phase is Phase.SERVING:  # Earlier pings get no response.
                talk.pings += 1
            case PacketType.SYNC if talk.syncs:
                talk.synced = talk.syncs.popleft()
        talk.phase = following

    def _refuse(self, talk: Conversation, kind: int, known: frozenset[int], sender: int) -> None:
        facts = {"sender": sender, "learner": talk.learner, "type": kind, "phase": talk.phase.value}
        invariant(kind in known, "every packet has a branch that handles it", **facts)
        invariant(False, "packets come in their phase", **facts)

    def _as_learner(self, talk: Conversation, kind: int, *, observer: bool) -> None:
        """Check the packet type against the learner's role: observers get PROPOSAL and COMMIT only during sync."""
        invariant(
            talk.observer == observer or (talk.phase is Phase.SYNCING and not observer),
            "observers get INFORM, followers PROPOSAL",
            learner=talk.learner,
            type=kind,
            phase=talk.phase.value,
        )

    def _synchronise(self, talk: Conversation, kind: int, zxid: int) -> None:
        self._of(talk).synchronises(talk.leader, talk.epoch)
        self._may_hand_on(talk, zxid)
        talk.target = zxid
        talk.queued = talk.committed = talk.learner_zxid
        if kind == PacketType.DIFF:
            return
        if kind == PacketType.TRUNC:
            invariant(
                zxid <= talk.learner_zxid,
                "TRUNC stays within the log",
                learner=talk.learner,
                last=talk.learner_zxid,
                to=zxid,
            )
        else:
            talk.floor = zxid
        self._of(talk).takes_back(talk.learner, talk.learner_zxid, zxid)
        talk.queued = talk.committed = zxid

    def _propose(self, talk: Conversation, zxid: int, payload: bytes) -> None:
        if zxid <= talk.floor:
            return
        invariant(
            follows(zxid, talk.queued),
            "a learner is sent the next proposal",
            learner=talk.learner,
            zxid=zxid,
            last=talk.queued,
        )
        fingerprint = adler32(payload)
        inside, kind = payload_head(payload)
        if kind == Op.RECONFIG and talk.phase is not Phase.SYNCING:
            talk.reconfig = zxid
        invariant(
            inside == zxid and self._fingerprints.setdefault(zxid, fingerprint) == fingerprint,
            "one zxid, one transaction",
            leader=talk.leader,
            zxid=zxid,
        )
        if epoch_of(zxid) == talk.epoch:
            self._of(talk).proposes(talk.leader, zxid)
        talk.queued = zxid
        talk.pending.append(zxid)
        session, cxid = _AUTHOR.unpack_from(payload)
        invariant(
            talk.fed or talk.writes.pop((session, cxid), talk.synced) >= talk.synced,
            "a sync is answered after earlier writes",
            learner=talk.learner,
            leader=talk.leader,
            session=session,
            cxid=cxid,
            zxid=zxid,
        )

    def _commit(self, talk: Conversation, zxid: int) -> None:
        if zxid <= talk.floor:
            return
        pending, last = talk.pending, -1
        while pending and pending[0] <= zxid:
            last = pending.popleft()
        invariant(
            last == zxid,
            "commits follow proposal order",
            learner=talk.learner,
            zxid=zxid,
            committed=talk.committed,
            queued=talk.queued,
        )
        self._may_hand_on(talk, zxid)
        talk.committed = zxid

    def _may_hand_on(self, talk: Conversation, zxid: int) -> None:
        """Check that an observer master forwards only transactions that its leader has committed."""
        if talk.fed and counter_of(zxid):
            own = self._following[talk.leader]
            committed = self._committed(own)
            invariant(
                own.epoch == talk.epoch and zxid <= max(committed, own.floor),
                "observers receive only commits",
                learner=talk.learner,
                master=talk.leader,
                zxid=zxid,
                epoch=talk.epoch,
                followed=own.epoch,
                committed=committed,
            )

    def _hand_over(self, talk: Conversation, successor: int, zxid: int) -> None:
        """Check a HANDOVER. A leader names itself as the successor to start a new epoch with a restored tree."""
        itself = successor == talk.leader
        held = talk if itself else self._following[successor]
        invariant(
            held.leader == talk.leader and (itself or held.acked >= zxid or not counter_of(zxid)) and not talk.pending,
            "a successor has acknowledged every proposal",
            leader=talk.leader,
            learner=talk.learner,
            successor=successor,
            zxid=zxid,
            acked=held.acked,
        )

    def _new_leader(self, talk: Conversation, zxid: int) -> None:
        invariant(
            zxid == first_of(talk.epoch) and (talk.committed >= talk.target or not counter_of(talk.target)),
            "NEWLEADER comes after the history",
            learner=talk.learner,
            zxid=zxid,
            epoch=talk.epoch,
            target=talk.target,
            committed=talk.committed,
        )
        talk.acked = talk.committed
        self._of(talk).begins_epoch(talk.leader, talk.epoch)

    # Packets from the learner

    def _learner_says(self, talk: Conversation, packet: QuorumPacket) -> None:
        kind, zxid = packet.type, packet.zxid
        if talk.phase not in LEARNER_STEPS.get(kind, ()):
            self._refuse(talk, kind, frozenset(LEARNER_STEPS), talk.learner)
        elif kind == PacketType.REQUEST:
            session, cxid, op, _ = decode_request(packet.data or b"")
            talk.asked += 1
            if op == Op.SYNC:
                talk.syncs.append(talk.asked)
            else:
                talk.writes[session, cxid] = talk.asked
        elif kind == PacketType.PING:
            self._check_acknowledged(talk)
        elif kind == PacketType.HANDOVER:
            invariant(zxid <= talk.acked, "acknowledgements match sent packets", learner=talk.learner, zxid=zxid)
        elif kind == PacketType.ACKEPOCH:
            self._promise(talk, zxid, decode_ack_epoch(packet.data or b""))
        elif kind == PacketType.ACK:
            if counter_of(zxid):
                self._ack(talk, zxid)
            else:
                self._ack_new_leader(talk, zxid)

    def _check_acknowledged(self, talk: Conversation) -> None:
        """Check that everything in a follower's log at one ping response is acknowledged by the response to a later
        ping.

        Responses to earlier pings may already have been queued ahead of the ACK.
        """
        log = self._roles.of(talk.learner).log
        talk.pongs += 1
        if talk.observer or talk.acks < 2 or log is None or talk.pongs <= talk.held_at:
            return
        invariant(
            talk.held <= talk.acked,
            "a follower acknowledges all that it logs",
            learner=talk.learner,
            leader=talk.leader,
            logged=talk.held,
            acknowledged=talk.acked,
        )
        talk.held, talk.held_at = log.last_flushed, talk.pings

    def _promise(self, talk: Conversation, zxid: int, current: int) -> None:
        invariant(not talk.promised, "packets come in their phase", learner=talk.learner, type="second ACKEPOCH")
        talk.promised = True
        talk.learner_zxid = zxid
        counts = current != -1 and zxid != -1
        self._of(talk).promises(talk.learner, talk.leader, talk.epoch, zxid, counts=counts)

    def _ack_new_leader(self, talk: Conversation, zxid: int) -> None:
        talk.acks += 1
        invariant(
            zxid == first_of(talk.epoch) and (talk.acks == 1 or (talk.acks == 2 and talk.phase is Phase.SERVING)),
            "acknowledgements match sent packets",
            learner=talk.learner,
            zxid=zxid,
            epoch=talk.epoch,
            times=talk.acks,
        )
        self._order.takes_membership(talk.learner, talk.membership)
        # Its history ends where it did at NEWLEADER: later commits are acknowledged by their own zxids.
        self._of(talk).takes_over(talk.learner, talk.leader, talk.epoch, talk.acked if talk.acks == 1 else -1)

    def _ack(self, talk: Conversation, zxid: int) -> None:
        invariant(not talk.observer, "observers acknowledge no proposal", learner=talk.learner, zxid=zxid)
        invariant(
            talk.acks == 2 and talk.acked < zxid <= talk.queued and zxid in self._fingerprints,
            "acknowledgements match sent packets",
            learner=talk.learner,
            zxid=zxid,
            acked=talk.acked,
            sent=talk.queued,
        )
        if talk.acked < talk.reconfig <= zxid:
            self._order.acknowledges_reconfig(talk.learner, talk.reconfig)
        talk.acked = zxid
        self._of(talk).acknowledges(talk.learner, zxid)


class Conversation(msgspec.Struct):
    """The state of one link between a learner and its leader; ``phase`` follows from the leader's packets.

    ``fed`` is true if the "leader" is an observer master. ``queued`` and ``committed`` are the last zxids proposed and
    committed to the learner, and ``pending`` holds those in between. ``reported`` is the last zxid in LOGGED, and
    ``floor`` the last zxid of the learner's snapshot. ``acks`` counts acknowledgements of NEWLEADER, which carried the
    version ``membership``; ``reconfig`` is the last reconfiguration proposed since. The learner has answered ``pongs``
    of ``pings``; ``held`` is its last durable zxid at the time of ping number ``held_at``. ``asked`` counts forwarded
    requests; ``writes`` maps the session and cxid of each forwarded write to its sequence number. ``syncs`` holds the
    sequence numbers of unanswered syncs, and ``synced`` that of the last answered one.
    """

    learner: int
    leader: int
    observer: bool
    fed: bool
    learner_role: int
    leader_role: int = -1
    phase: Phase = Phase.JOINING
    epoch: int = -1
    learner_zxid: int = -1
    target: int = -1
    floor: int = -1
    queued: int = -1
    committed: int = -1
    reported: int = -1
    acked: int = -1
    acks: int = 0
    held: int = -1
    held_at: int = 0
    pings: int = 0
    pongs: int = 0
    membership: int = 0
    reconfig: int = 0
    promised: bool = False
    pending: deque[int] = msgspec.field(default_factory=deque)
    asked: int = 0
    writes: dict[tuple[int, int], int] = msgspec.field(default_factory=dict)
    syncs: deque[int] = msgspec.field(default_factory=deque)
    synced: int = 0
