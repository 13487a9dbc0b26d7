"""A follower that replicates to observers, to offload the leader (quorum-protocol §14; ZooKeeper: ObserverMaster).

``peer/learner/following.py`` runs an ``ObserverMaster`` while it follows, if the peer has such a port. To an observer
it looks like a leader: ``peer/learner_master/handler.py`` drives the same handshake and calls the methods here.
``pipeline/observer_feed.py`` then forwards commits and requests.

It differs from a leader in three ways. The epoch is already established, so nothing waits for a quorum. It sends only
committed transactions. And it may lag behind another master, so it rejects an observer that is ahead in this epoch:
truncating it would undo state that clients have seen.

When the follower's role ends, its observers are disconnected and look for another master.
"""

import math
from collections.abc import Callable
from functools import partial

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.events import LearnersListening
from trioquorum.server.peer.clients.slices import wait_idle
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.learner_master.handler import LearnerHandler, LearnerPort
from trioquorum.server.peer.learner_master.sync import disk_records, plan_history
from trioquorum.server.peer.links.listening import listen
from trioquorum.server.pipeline.learner import LearnerService
from trioquorum.server.pipeline.observer_feed import ObserverFeed
from trioquorum.transport import Address
from trioquorum.tree.prep import WriteRequest
from trioquorum.wire.quorum import PacketType
from trioquorum.wire.zxid import epoch_start_zxid, zxid_epoch


class ObserverMaster:
    """Replicates to observers while this peer follows in ``epoch``, which is already established."""

    first_packet_types = frozenset((PacketType.OBSERVERINFO,))

    def __init__(self, context: PeerContext, service: LearnerService, epoch: int) -> None:
        self.context = context
        self.port = LearnerPort(self)
        self.service = service
        limits = context.config.limits
        retained_max = limits.queue_limit_for_max_frames(limits.observer_master_bytes_max)
        self.feed = service.feed = ObserverFeed(service, retained_max)
        self._half_ticks = 0
        self._epoch = epoch
        self._wanted = trio.Event()

    async def run(self, address: Address) -> None:
        """Serve the observers that connect to ``address``, until cancelled.

        Followers on one host may share the port: one of them listens, and the others wait for it to become free.

        Raises:
            OSError: the address cannot be bound; ``filename`` holds it.
        """
        context = self.context
        frame_max = context.config.limits.link_frame_bytes_max
        listener = await listen(
            context.transports, address, frame_max, context.events, kind="observers", timeout_s=math.inf
        )
        self.context.events.emit(LearnersListening(address=str(listener.address)))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.port.accept, listener, name="observer master")
                await self._ticker()
        finally:
            await listener.aclose()

    def _ping(self) -> None:
        self.port.ping(self.context.db.last_zxid, refuses_writes=self.service.refuses_writes)

    async def _ticker(self) -> None:
        """Send heartbeats twice per tick, and drop silent observers once per tick; idle while there are none."""
        sync_limit = self.context.config.sync_limit_ticks
        while True:
            if not self.port.handlers:
                self._wanted = trio.Event()
                await self._wanted.wait()
            await trio.sleep(self.context.timeouts.half_tick_s)
            self._ping()
            await trio.sleep(self.context.timeouts.half_tick_s)
            self._half_ticks += 2
            self._ping()
            for handler in list(self.port.handlers.values()):
                if handler.silent_half_ticks(self._half_ticks) > 2 * sync_limit and handler.synced:
                    handler.disconnect(f"no heartbeat for {sync_limit} ticks (syncLimit)")

    # Handshake and synchronization

    async def epoch_to_propose(self, sid: int, accepted_epoch: int) -> int:
        """Return the epoch in which this peer follows."""
        await trio.lowlevel.checkpoint()
        if accepted_epoch > self._epoch:
            raise PeerProtocolError(
                f"observer {sid} accepted epoch {accepted_epoch}, but this peer is in epoch {self._epoch}"
            )
        return self._epoch

    async def epoch_acked(self, sid: int, current_epoch: int, last_zxid: int, send_ping: object = None) -> None:
        """Reject an observer that is ahead of this peer in the current epoch.

        Truncating it would undo state that its clients have seen. In the current epoch it has only committed
        transactions, which will arrive here soon; its extra transactions from older epochs were never committed.
        """
        await trio.lowlevel.checkpoint()
        mine = max(self.context.db.last_zxid, epoch_start_zxid(self._epoch))
        if last_zxid > mine and zxid_epoch(last_zxid) == self._epoch:
            raise LinkClosed(f"observer {sid} is at {last_zxid:#x}, ahead of this peer at {mine:#x}")

    async def synchronize(self, handler: LearnerHandler, learner_zxid: int) -> None:
        """Send an observer the committed history, then the transactions committed meanwhile."""
        db, config = self.context.db, self.context.config
        disk = await disk_records(db, config, learner_zxid, handler.frame_bytes_max)
        await wait_idle(self.service.sliced_apply)  # Otherwise some committed transactions may not be applied yet.
        # No checkpoint between planning and retaining, or between forwarding and queueing, so there is no gap.
        plan = plan_history(db, config, learner_zxid, handler.frame_bytes_max, disk, epoch_start_zxid(self._epoch))
        self.feed.expect(handler.sid)
        self._wanted.set()
        with db.log_cursor() as cursor:
            await handler.send_history(plan, learner_zxid)
            while not self.feed.forward_to(handler.sid, handler.outbox, max(plan.current, cursor.zxid)):
                await wait_idle(self.service.sliced_apply)
                await handler.history.send_backlog(cursor)  # Some of it is no longer retained in memory.

    async def new_leader_acked(self, handler: LearnerHandler, zxid: int) -> None:
        """Validate the observer's ACK of NEWLEADER; it may serve at once, because this peer already does."""
        await trio.lowlevel.checkpoint()
        if zxid != epoch_start_zxid(self._epoch):
            raise PeerProtocolError(f"observer {handler.sid} acknowledged {zxid:#x} in epoch {self._epoch}")
        handler.received_half_tick = self._half_ticks

    # Packets from observers

    def ack_handler(self, handler: LearnerHandler) -> Callable[[int], None]:
        """Return a callback that rejects ACKs, which observers must not send."""

        def refuse(zxid: int) -> None:
            raise PeerProtocolError(f"observer {handler.sid} acknowledged {zxid:#x}")

        return refuse

    def write_handler(self, handler: LearnerHandler) -> Callable[[WriteRequest], None]:
        """Return the callback for the writes that an observer forwards."""
        return self.feed.submit

    def sync(self, handler: LearnerHandler, session: int, cxid: int, body: bytes) -> None:
        """Forward an observer's sync to the leader."""
        self.feed.sync(handler.outbox, handler.owner, session, cxid, body)

    def ping_answered(self, handler: LearnerHandler) -> None:
        """Do nothing: observers confirm no leader."""

    def revalidate(self, handler: LearnerHandler, session: int, timeout_ms: int) -> None:
        """Forward an observer's session revalidation to the leader."""
        self.feed.revalidate(partial(handler.reconnects.answer, session), handler.owner, session, timeout_ms)

    def set_pace(self, sid: int, zxid: int) -> None:
        """Forward an observer's limit to the leader."""
        self.service.send_pace(sid, zxid)

    def forget(self, sid: int) -> None:
        """Unregister a disconnected observer."""
        self.feed.forget(sid)
