"""History transfer between two voters before an election (quorum-protocol §5.3).

This corresponds to the discovery phase of the Zab paper, which ZooKeeper omits. The paper lets a leader fetch missing
transactions after its election. That is equally safe, but works only if all voters implement it.

In a partial partition the only voter that reaches a quorum may have a shorter history than the others. Then no peer can
lead: that voter must not, and the others cannot. ``zab/election.py`` detects such a pair. Both end their round, the
source sends its history, the receiver stores it, and both start another election.

The transfer uses the packets, steps and disk order of a learner's synchronization. The source acts as the leader with
its own currentEpoch, and stops after NEWLEADER. No promise is requested and no acknowledgement counts: this is not a
term, and decides nothing.

It is safe because a log with its currentEpoch consists of that epoch's initial history and a prefix of its leader's
proposals. A peer that copies both is in a state that it could have reached by following that leader. The copy is
accepted only if it is better than the local history in vote order, so no committed transaction is truncated: a history
of a newer epoch contains everything committed before it, and within one epoch the longer history contains the shorter.
A wrong source is refused like a wrong leader (``leader_check.py``). A crash during the transfer leaves what it
leaves at a learner: part of the history, and the old currentEpoch.

Invariants: currentEpoch is written only after the whole copy is on disk, and the source's log does not change during
the transfer, since nothing is logged between roles.
"""

from collections.abc import Callable
from typing import Final

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError, RoleEnded
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.election.driver import ElectionDriver
from trioquorum.server.peer.learner.following import Following
from trioquorum.server.peer.learner_master.handler import LearnerHandler, LearnerPort
from trioquorum.server.peer.learner_master.sync import disk_records, plan_history
from trioquorum.server.peer.links.listening import listen
from trioquorum.server.pipeline.service import Service
from trioquorum.transport import Link
from trioquorum.tree.prep import WriteRequest
from trioquorum.wire.quorum import PacketType, QuorumPacket, decode_packets
from trioquorum.zab.history_transfer import HistoryTransfer
from trioquorum.zab.retry_policy import RoleOutcome
from trioquorum.zab.votes import FetchHistory, Vote

CONNECT_TIMEOUT_S: Final = 1.0
"""Time for the receiver to connect; one tick is used instead if that is longer."""


class HistorySource:
    """Serves this peer's history to voter ``to``, while neither has a leader."""

    first_packet_types = frozenset((PacketType.HISTORY,))

    def __init__(self, context: PeerContext, to: int) -> None:
        self.context = context
        self.port = LearnerPort(self)
        self._receiver_id = to
        self._connect_timeout_s = max(CONNECT_TIMEOUT_S, context.timeouts.tick_s)
        self._connected = trio.Event()
        self._disconnected = trio.Event()

    @property
    def service(self) -> Service:
        """Always raises ``LinkClosed``: a history source serves no clients."""
        raise LinkClosed("this peer has no leader")

    async def run(self) -> bool:
        """Serve the history until the receiver has it. Return False if it fails to connect in time.

        Raises:
            RoleEnded: this peer has no quorum address, or cannot bind it.
        """
        context = self.context
        address = context.members.addresses.my_quorum_address()
        if address is None:
            raise RoleEnded("this peer is not a member")
        frame_max = context.config.limits.link_frame_bytes_max
        try:
            listener = await listen(
                context.transports,
                address,
                frame_max,
                context.events,
                kind="quorum",
                timeout_s=0.0,
                resolve_timeout_s=0.0,
            )
        except OSError as error:
            raise RoleEnded(f"{address} cannot be bound: {error.strerror}") from None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.port.accept, listener, name="history transfer")
                with trio.move_on_after(self._connect_timeout_s):
                    await self._connected.wait()
                if self._connected.is_set():
                    await self._disconnected.wait()
                nursery.cancel_scope.cancel(reason="the history transfer is over")
        finally:
            await listener.aclose()
        return self._connected.is_set()

    async def epoch_to_propose(self, sid: int, accepted_epoch: int) -> int:
        """Return currentEpoch, the epoch that this history belongs to."""
        del accepted_epoch
        await trio.lowlevel.checkpoint()
        if sid != self._receiver_id:
            raise LinkClosed(f"this history transfer is for peer {self._receiver_id}")
        return self.context.history_guard.epoch

    async def epoch_acked(self, sid: int, current_epoch: int, last_zxid: int, send_ping: object = None) -> None:
        """Do nothing: a history transfer involves no promise."""
        del sid, current_epoch, last_zxid
        await trio.lowlevel.checkpoint()

    async def synchronize(self, handler: LearnerHandler, learner_zxid: int) -> None:
        """Send the history up to the end of the log, which does not grow between roles."""
        self._connected.set()
        db, config = self.context.db, self.context.config
        disk = await disk_records(db, config, learner_zxid, handler.frame_bytes_max)
        plan = plan_history(db, config, learner_zxid, handler.frame_bytes_max, disk)
        await handler.send_history(plan, learner_zxid)

    async def new_leader_acked(self, handler: LearnerHandler, zxid: int) -> None:
        """Close the link: the transfer is complete."""
        del zxid
        await trio.lowlevel.checkpoint()
        raise LinkClosed(f"peer {handler.sid} has received this peer's history")

    def ack_handler(self, handler: LearnerHandler) -> Callable[[int], None]:
        """Reject the receiver: a history source accepts no ACKs."""
        raise PeerProtocolError(f"peer {handler.sid} treats this peer as a leader")

    def write_handler(self, handler: LearnerHandler) -> Callable[[WriteRequest], None]:
        """Reject the receiver: a history source accepts no writes."""
        raise PeerProtocolError(f"peer {handler.sid} treats this peer as a leader")

    def sync(self, handler: LearnerHandler, session: int, cxid: int, body: bytes) -> None:
        """Ignore the request: a history source serves no clients."""

    def ping_answered(self, handler: LearnerHandler) -> None:
        """Do nothing: a history source sends no pings."""

    def revalidate(self, handler: LearnerHandler, session: int, timeout_ms: int) -> None:
        """Ignore the request: a history source serves no clients."""

    def set_pace(self, sid: int, zxid: int) -> None:
        """Ignore the limit: a history source proposes nothing."""

    def forget(self, sid: int) -> None:
        """End the transfer when the receiver disconnects."""
        self._disconnected.set()


class HistoryReceiver(Following):
    """Copies the history and currentEpoch of another voter, without following it."""

    def __init__(
        self, context: PeerContext, elections: ElectionDriver, outcome: RoleOutcome, step: FetchHistory
    ) -> None:
        source = Vote(step.sid, step.zxid, 0, step.peer_epoch)
        super().__init__(context, elections, outcome, source, observer=False)
        self._transfer = HistoryTransfer(
            context.config.my_id,
            step.sid,
            step.peer_epoch,
            accepted_epoch=context.epochs.accepted,
            current_epoch=context.history_guard.epoch,
            last_zxid=context.db.joinable_zxid,
            config_version=context.members.committed.version,
            needs_snapshot=context.retry_policy.take_snapshot_request() or context.history_guard.standing.diverged,
        )
        self._machine = self._transfer.learner

    def _first_packet(self) -> QuorumPacket:
        return self._transfer.first_packet()

    async def _learn(self, link: Link, first: bytes) -> None:
        """Copy the source's history, and return once it is on disk."""
        packets = decode_packets(first)
        todo = self._transfer.receive_batch(packets)
        self._check_leader(packets[0])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._outbox.send_to, link, name="send to history source")
            while True:
                for effect in todo:
                    await self._execute(effect, link)
                if self._transfer.done:
                    break
                todo = self._transfer.receive_batch(decode_packets(await self._receive(link)))
            nursery.cancel_scope.cancel(reason="the history is on disk")
