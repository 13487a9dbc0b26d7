"""Executes a learner's effects for each frame from its master during broadcast (quorum-protocol §11–§13).

``flushed`` corresponds to ZooKeeper's SendAckRequestProcessor.

``zab/learner.py`` turns packets into effects. ``LearnerEffects`` executes the non-blocking ones, which are nearly all:
``Log`` goes to the log queue, ``Commit`` to the tree and waiting clients, and packets to the master. ``flushed`` sends
the ACK after each flush and never before, because an ACK promises durability. It also commits early where this log and
the leader's form a quorum.

``peer/learner/following.py`` creates it and passes it each frame. An effect that has to wait for a disk, such as a
membership change, is moved to ``deferred`` with all later effects, and ``peer/learner/following.py`` continues from
there in order.

This module is compiled, so all blocking code is in ``peer/learner/following.py``.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from trioquorum.errors import LocalProtocolError
from trioquorum.events import Committed, Events
from trioquorum.server.pipeline.learner import LearnerService
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.log_queue import LogQueue
from trioquorum.wire.clock import encode_clock
from trioquorum.wire.quorum import (
    LOW_DISK_SPACE,
    PacketType,
    QuorumPacket,
    decode_packets,
    encode_packets,
    encode_touched,
)
from trioquorum.wire.txn import decode_txn
from trioquorum.zab.ensemble_clock import FollowerClock
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_effects import (
    Activate,
    AnswerPing,
    AskedToLead,
    Commit,
    Confirmed,
    Effect,
    HandedOver,
    Heard,
    KeepTime,
    Log,
    Moved,
    Revalidated,
    SendPacket,
    SetLastSeen,
    SyncDone,
    TakeConfig,
)
from trioquorum.zab.parking import LeaderContact

RECONFIG_EFFECTS: Final = (SetLastSeen, TakeConfig, Activate, HandedOver)


class LearnerEffects:
    """Executes the effects of ``machine`` during one role; ``put`` sends a frame to the master.

    ``service`` is ``None`` until the leader is established. ``received_at`` is the ``clock`` time of the last frame.
    ``deferred`` holds a frame's effects from the first blocking one on. ``caught_up`` means that all effects of
    earlier frames are finished; only then may a flush commit early, or it would overtake them.
    """

    def __init__(
        self,
        machine: Learner,
        db: Database,
        stats: ServerStats,
        events: Events,
        clock: Callable[[], float],
        disk_full: Callable[[], bool],
        put: Callable[[bytes], None],
    ) -> None:
        self.service: LearnerService | None = None
        self.received_at = 0.0
        self.on_asked_to_lead: Callable[[], None] = _ignore
        """Called for a handover query. ``Following._answer_handover_queries`` sets it to wake itself."""
        self.on_moved: Callable[[Moved], None] | None = None
        """Called when the master reports sessions that have reconnected. Set to ``Following._record_moves``."""
        self.ensemble_clock: FollowerClock | None = None
        """Keeps the leader's time. ``Following`` sets it."""
        self.contact = LeaderContact(clock())
        self.deferred: deque[Effect] = deque()
        self.caught_up = False
        self._machine = machine
        self._db = db
        self._log: LogQueue = db.log
        self._stats = stats
        self._events = events
        self._clock = clock
        self._disk_full = disk_full
        self._put = put

    def on_frame(self, frame: bytes) -> bool:
        """Process one frame; return false if effects were deferred or the log must catch up."""
        self.received_at = self._clock()
        todo = self._machine.receive_batch(decode_packets(frame))
        for index, effect in enumerate(todo):
            kind = type(effect)
            if kind is not Log and kind is not Commit and isinstance(effect, RECONFIG_EFFECTS):
                self.deferred.extend(todo[index:])
                self.caught_up = False
                return False
            self.do(effect)
        self._commit_early()
        return self._log.has_capacity

    def do(self, effect: Effect) -> None:
        """Execute a non-blocking effect."""
        service = self.service
        if type(effect) is Log:
            records = effect.records
            self._stats.learner_proposals += len(records)
            self._db.append(records)
        elif type(effect) is Commit:
            self._commit(effect.records)
        elif isinstance(effect, SendPacket):
            self.send(effect.packet)
        elif isinstance(effect, AnswerPing):
            self._answer_ping(effect)
        elif self.ensemble_clock is not None and isinstance(effect, KeepTime):
            if (reply := self.ensemble_clock.receive(effect.reading)) is not None:
                self.send(encode_clock(reply))
        elif isinstance(effect, Heard):
            self.contact.confirm(effect.replies)
        elif isinstance(effect, AskedToLead):
            self.on_asked_to_lead()
        elif service is not None and isinstance(effect, SyncDone):
            service.sync_done(effect.receipt)
        elif service is not None and isinstance(effect, Revalidated):
            service.revalidated(effect.session, valid=effect.valid, reconnect_zxid=effect.zxid, barrier=effect.barrier)
        elif service is not None and isinstance(effect, Confirmed):
            service.barriers.confirmed_round = effect.round
        elif service is not None and self.on_moved is not None and isinstance(effect, Moved):
            self.on_moved(effect)
            for session in effect.sessions:
                service.count_move(session)
        else:
            raise LocalProtocolError(f"{effect} is valid only during the handshake")

    def _commit(self, records: list[tuple[int, bytes]]) -> None:
        service = self.service
        if service is None:
            for _, payload in records:
                self._db.apply(decode_txn(payload))
        else:
            service.commit(records)
            if self._events.traced:
                service.sliced_apply.in_order(self.committed)

    def committed(self) -> None:
        """Emit a ``Committed`` event, if trace logging is enabled."""
        if self._events.traced:
            self._events.emit(Committed(zxid=self._db.last_zxid))

    def flushed(self, zxid: int) -> None:
        """Handle a flush of the log up to ``zxid``: send the ACK, and commit early if possible."""
        packet = self._machine.acknowledge(zxid)
        if packet is not None:
            self.send(packet)
        self._commit_early()
        if self.service is not None:
            self.service.flush()

    def effects_done(self) -> None:
        """Record that all deferred effects are finished, and commit early what was flushed meanwhile."""
        self.caught_up = True
        self._commit_early()

    def _commit_early(self) -> None:
        """Commit the proposals that both the leader and this follower have logged, if early commit applies."""
        if self.caught_up and self.service is not None:
            counted = self._machine.commit_early(sync_pending=self.service.awaits_sync)
            if counted:
                self._commit(counted)

    def send(self, packet: QuorumPacket) -> None:
        """Send one packet to the master."""
        self._put(encode_packets([packet]))

    def _answer_ping(self, ping: AnswerPing) -> None:
        service = self.service
        touched = service.pop_touched() if service is not None else []
        if self._disk_full():
            touched.append((LOW_DISK_SPACE, 0))
        if service is not None and service.refuses_writes != ping.refuses_writes:
            service.refuse_writes(ping.refuses_writes)
        self.contact.record_reply(self._clock())
        packets = [QuorumPacket(PacketType.PING, ping.zxid, encode_touched(touched))]
        if self.ensemble_clock is not None and (reading := self.ensemble_clock.on_ping()) is not None:
            packets.append(encode_clock(reading))
        self._put(encode_packets(packets))


def _ignore() -> None:
    """Ignore a handover query, so that this peer is not chosen."""
