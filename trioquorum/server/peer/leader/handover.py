"""Drives a leader handover: the queries and packets for ``Handover`` in ``zab/handover.py``, and the end of the role.

To restore a backup, the leader hands over to itself. All proposals are committed by then, and the new tree counts as
one more transaction, which only this peer has. In the next epoch it is ordinary history: a quorum receives it before
any client is served, or it is truncated if this peer fails first.
"""

from collections.abc import Callable
from typing import Final

import trio

from trioquorum.errors import NotHandedOver, NotRestored, RoleEnded
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.learner_master.handler import LearnerPort
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_successor
from trioquorum.zab.handover import Handover
from trioquorum.zab.leader_placement import FollowerReport
from trioquorum.zab.parking import Reason

POLL_S: Final = 0.001
"""Polling interval while waiting for followers to reply and catch up."""

SILENCE_S_MIN: Final = 1.0
"""The minimum timeout for a follower that shows no progress. A tick may be shorter than a few flushes."""


class HandoverDriver:
    """Ends one leader term by a handover or a restore, on request from ``Leadership``."""

    def __init__(self, context: PeerContext, port: LearnerPort, service: LeaderService) -> None:
        self._context = context
        self._port = port
        self._service = service
        self._query_s = 0.0
        self._queried_at = 0.0
        self._closes_connections = False
        self.quorum_rtt_s = 0.0
        """Extra time allowed for followers' replies, when slow links are the reason for the handover."""
        self._in_progress = False
        self._resigned = trio.Event()
        self._successor: int | None = None
        self._is_routine = True  # false once a degraded leader has a successor
        self._tree: DataTree | None = None
        self._role_ended = False
        self.has_successor = False
        """Whether the next leader, possibly this peer, is announced. Followers then leave this role."""

    @property
    def in_progress(self) -> bool:
        """Whether a handover or restore is in progress."""
        return self._in_progress

    def heard_at(self) -> float | Reason:
        """Return a time at which a quorum still followed this leader, or the reason to close its connections."""
        if self._tree is not None:
            return Reason.TREE_REPLACED
        if not self.has_successor:
            return Reason.DEPOSED if self._service.machine.allowed_to_commit else Reason.MEMBERSHIP
        return Reason.LEAVING if self._closes_connections else self._queried_at

    @property
    def _timeout_s(self) -> float:
        return self._context.timeouts.half_tick_s + self.quorum_rtt_s

    async def run(self) -> None:
        """Wait until this leader has resigned, then end the role.

        Raises:
            RoleEnded: the handover succeeded, or failed after the leader had stopped proposing.
        """
        try:
            await self._resigned.wait()
        finally:
            self._role_ended = True
        if self._tree is not None:
            await self._replace(self._tree)
        if self._successor is None:
            raise RoleEnded("the leadership handover timed out")
        self._context.members.succession.designate(self._successor, is_routine=self._is_routine)
        raise RoleEnded(f"peer {self._successor} has taken over leadership")

    async def hand_over(self, to: int | None, *, leaves: bool, degraded: bool = False) -> int:
        """See ``Leadership.hand_over``.

        ``degraded`` means that ``LeaderMonitor`` has queried the followers, and found that only this leader is
        degraded. Its client connections are then closed, so that its clients move to healthy servers.
        """
        await trio.lowlevel.checkpoint()
        if to == self._context.config.my_id:
            return to
        if self._in_progress:
            raise NotHandedOver("a leadership handover is already in progress")
        self._in_progress = True
        self._closes_connections = leaves or degraded
        try:
            if not degraded:
                await self.query_followers(lambda: self._plan(to, leaves=leaves).successor() is not None)
            return await self._hand_over(to, leaves=leaves, degraded=degraded)
        finally:
            self._in_progress = False

    async def _hand_over(self, to: int | None, *, leaves: bool, degraded: bool) -> int:
        handover = self._plan(to, leaves=leaves)
        full = [sid for sid, it in self.replies().items() if it.has_capacity is False]
        failed = self._context.retry_policy.failed_successors(trio.current_time())
        successor = handover.successor(avoid=full, failed=failed)
        if successor is None or self._role_ended:
            whom = "no follower can" if to is None else f"peer {to} cannot"
            raise NotHandedOver(f"{whom} take over leadership now: {self._describe_obstacle(to)}")
        handover.resign()
        try:
            # Wait until everything is committed and in the successor's log.
            if not await self._wait_until(lambda: handover.complete(successor, self._service.last_proposed), successor):
                raise NotHandedOver(f"peer {successor} did not catch up in time; an election follows")
            self._successor, self._is_routine = successor, not degraded
            await self._announce(successor)
        finally:
            self._resigned.set()
        return successor

    def _describe_obstacle(self, to: int | None) -> str:
        """Return the reason why ``to``, or any follower if it is None, is not eligible as the successor."""
        config, handlers = self._service.machine.config, self._port.handlers
        if to is not None and to not in config.voters:
            return "it is an observer" if to in config.observers else "it is not a member"
        candidates = [sid for sid in config.voters if sid != self._context.config.my_id and to in (None, sid)]
        if not candidates:
            return "the leader is the only voter"
        if not any(map(config.can_lead, candidates)):
            return "a voter of weight 0 never leads"
        connected = [handlers[sid] for sid in candidates if sid in handlers and handlers[sid].synced]
        if connected and all(each.is_zookeeper for each in connected):
            return "a ZooKeeper server does not support handovers"
        return "it must follow, be in sync, and have a quorum"

    def _plan(self, to: int | None = None, *, leaves: bool = False) -> Handover:
        """Return a handover among the followers that have replied to the latest query."""
        handover = Handover(self._service.machine, wanted=to, leaves=leaves)
        handover.answers({sid: it.zxid for sid, it in self.replies().items()})
        return handover

    def replies(self) -> dict[int, FollowerReport]:
        """Return the replies to the latest query, from the followers that are still connected."""
        acked = self._service.machine.acked
        return {
            it.sid: FollowerReport(max(it.handover_zxid, acked(it.sid)), it.delay_ms / 1000, it.has_capacity)
            for it in self._port.handlers.values()
            if it.handover_zxid is not None
        }

    async def restore(self, tree: DataTree) -> int:
        """See ``Leadership.restore``."""
        if self._in_progress:
            raise NotRestored("a leadership handover is in progress")
        self._in_progress = True
        try:
            await self.query_followers(lambda: self._plan().keeps_quorum())
            handover = self._plan()
            if self._role_ended or self._service.exhausted or not handover.keeps_quorum():
                raise NotRestored("too few followers are in sync, or they are ZooKeeper servers")
            handover.resign()
            try:
                if not await self._wait_until(
                    lambda: handover.settled(self._service.last_proposed), self._context.config.my_id
                ):
                    raise NotRestored("outstanding writes were not committed in time; an election follows")
                self._tree, self._successor = tree, self._context.config.my_id
            finally:
                self._resigned.set()
        finally:
            self._in_progress = False
        return self._service.last_proposed + 1

    def serves(self, tree: DataTree) -> bool:
        """Return whether ``tree`` is the tree that clients see."""
        return self._context.db.tree is tree

    async def _replace(self, tree: DataTree) -> None:
        """Persist the restored tree, and make all learners rejoin to receive it."""
        await self._context.history_guard.restore(tree, self._service.last_proposed + 1)
        self._port.close()  # Otherwise some would reconnect before this role has ended.
        await self._announce(self._context.config.my_id)

    async def query_followers(self, enough: Callable[[], bool]) -> None:
        """Ask the followers whether they could lead, while writes continue.

        Each replies after it has flushed its log and made a test write, so a follower with a hung disk stays silent.
        After half a tick the replies so far may be ``enough``. Otherwise the wait lasts while the log of a silent
        follower advances.
        """
        machine = self._service.machine
        asked = [each for each in self._port.handlers.values() if each.send_handover_query()]
        began = self._queried_at = trio.current_time()
        timeout = ProgressTimeout(max(2 * self._timeout_s, SILENCE_S_MIN), self._context.timeouts.sync_limit_s)
        await trio.lowlevel.checkpoint()
        while True:
            connected = [each for each in asked if self._port.handlers.get(each.sid) is each]
            silent = [machine.acked(it.sid) for it in connected if it.handover_zxid is None]
            self._query_s = trio.current_time() - began
            if not silent or timeout.expired(silent) or (self._query_s >= self._timeout_s and enough()):
                break
            await trio.sleep(POLL_S)

    async def _wait_until(self, reached: Callable[[], bool], successor: int) -> bool:
        """Return whether ``reached`` becomes true while commits or the log of ``successor`` advance.

        Writes are paused meanwhile, so the timeout is short: half a tick more than the followers took to reply.
        """
        machine = self._service.machine
        timeout = ProgressTimeout(self._timeout_s + self._query_s, self._context.timeouts.sync_limit_s)
        await trio.lowlevel.checkpoint()
        while not self._role_ended:
            self._service.flush()
            if reached():
                return True
            if timeout.expired([machine.last_committed, machine.acked(successor)]):
                break
            await trio.sleep(POLL_S)
        return False

    async def _announce(self, successor: int) -> None:
        """Announce the successor to all learners, and wait until they have disconnected."""
        self.has_successor = True
        self._service.revalidates = self._service.moves is None
        body = encode_successor(successor, is_routine=self._is_routine)
        announcement = QuorumPacket(PacketType.HANDOVER, self._service.last_proposed, body)
        leaving = [
            each
            for each in self._port.handlers.values()
            if each.send_extension(announcement) and each.handover_zxid is not None
        ]
        with trio.move_on_after(self._timeout_s):
            await trio.lowlevel.checkpoint()
            while any(self._port.handlers.get(each.sid) is each for each in leaving):
                await self._port.departures.park()
        await trio.lowlevel.checkpoint()


class ProgressTimeout:
    """Expires after ``idle_s`` without progress, and after ``total_s`` in any case, but never before ``idle_s``."""

    def __init__(self, idle_s: float, total_s: float) -> None:
        self._idle_s = idle_s
        self._deadline = trio.current_time() + idle_s
        self._final_deadline = trio.current_time() + max(idle_s, total_s)
        self._zxids: list[int] = []

    def expired(self, zxids: list[int]) -> bool:
        """Return whether the timeout has expired. Any change of ``zxids`` since the last call is progress."""
        now = trio.current_time()
        if zxids != self._zxids:
            self._zxids, self._deadline = zxids, min(now + self._idle_s, self._final_deadline)
        return now >= self._deadline
