"""How a leader hands its leadership over: the questions and packets of ``zab/handshake.py``, and the end of the role.

To put another tree in the place of everything it hands over to itself. All that was proposed is committed then, and
the new tree stands for one more transaction, which only this peer has. In the epoch that follows it is history like any
other: a quorum takes it over before anybody is served, or, should this peer fail before that, it is cut off again.
"""

from collections.abc import Callable
from typing import Final

import trio

from trioquorum.errors import NotHandedOver, NotRestored, RoleEnded
from trioquorum.peer.context import PeerContext
from trioquorum.peer.learner_master import LearnerPort
from trioquorum.pipeline.leader import LeaderService
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_successor
from trioquorum.zab.handshake import Handover

POLL_S: Final = 0.001
"""How often it is looked whether followers have answered, and hold everything."""


class HandingOver:
    """The way out of one term, as ``Leadership`` asks for it."""

    def __init__(self, context: PeerContext, port: LearnerPort, service: LeaderService) -> None:
        self._context = context
        self._port = port
        self._service = service
        self._half_tick_s = context.config.tick_time_ms / 2000
        self.way_s = 0.0
        """How long the answers of followers take, where that is the reason to hand over."""
        self._under_way = False
        self._resigned = trio.Event()
        self._successor: int | None = None
        self._tree: DataTree | None = None
        self._over = False

    @property
    def under_way(self) -> bool:
        """Whether the leadership is being handed over."""
        return self._under_way

    @property
    def _patience_s(self) -> float:
        return self._half_tick_s + self.way_s

    async def run(self) -> None:
        """Until the leadership is given away, or the attempt has failed too late to go on.

        Raises:
            RoleEnded: so it was.
        """
        try:
            await self._resigned.wait()
        finally:
            self._over = True
        if self._tree is not None:
            await self._replace(self._tree)
        if self._successor is None:
            raise RoleEnded("the leadership could not be handed over in time")
        self._context.members.designate(self._successor)
        raise RoleEnded(f"peer {self._successor} has taken the leadership over")

    async def hand_over(self, to: int | None, *, leaves: bool) -> int:
        """See ``Leadership.hand_over``."""
        await trio.lowlevel.checkpoint()
        if to == self._context.config.my_id:
            return to
        if self._under_way:
            raise NotHandedOver("the leadership is being handed over already")
        self._under_way = True
        try:
            return await self._hand_over(to, leaves=leaves)
        finally:
            self._under_way = False

    async def _hand_over(self, to: int | None, *, leaves: bool) -> int:
        handover = Handover(self._service.machine, wanted=to, leaves=leaves)
        await self._ask(handover, lambda: handover.successor() is not None)
        successor = handover.successor()
        if successor is None or self._over:
            whom = "no follower can" if to is None else f"peer {to} cannot"
            raise NotHandedOver(f"{whom} take the leadership over now: it must follow, be in step, and have a quorum")
        handover.resign()
        try:
            # The successor holds all there is, and it is committed.
            if not await self._soon(lambda: handover.complete(successor, self._service.last_proposed)):
                raise NotHandedOver(f"peer {successor} was not in step in time; an election follows")
            self._successor = successor
            await self._name(successor)
        finally:
            self._resigned.set()
        return successor

    async def restore(self, tree: DataTree) -> int:
        """See ``Leadership.restore``."""
        if self._under_way:
            raise NotRestored("the leadership is being handed over")
        self._under_way = True
        handover = Handover(self._service.machine)
        try:
            await self._ask(handover, handover.keeps_quorum)
            if self._over or self._service.exhausted or not handover.keeps_quorum():
                raise NotRestored("too few followers are in step, or they are servers of ZooKeeper")
            handover.resign()
            try:
                if not await self._soon(lambda: handover.settled(self._service.last_proposed)):
                    raise NotRestored("what was being written was not committed in time; an election follows")
                self._tree, self._successor = tree, self._context.config.my_id
            finally:
                self._resigned.set()
        finally:
            self._under_way = False
        return self._service.last_proposed + 1

    def serves(self, tree: DataTree) -> bool:
        """See ``Term``."""
        return self._context.db.tree is tree

    async def _replace(self, tree: DataTree) -> None:
        """Write it, and have all learners join again to get it."""
        await self._context.db.restore(tree, self._service.last_proposed + 1)
        self._port.close()  # Else some would come back before this role has ended.
        await self._name(self._context.config.my_id)

    async def _ask(self, handover: Handover, enough: Callable[[], bool]) -> None:
        """Who could lead? Writes go on meanwhile.

        Each answers when its disks have written something, and one that hangs does not. After half a tick those that
        have answered may be ``enough``; a whole tick is for slow disks.
        """
        asked = [each for each in self._port.handlers.values() if each.ask_to_lead()]
        began = trio.current_time()
        await trio.lowlevel.checkpoint()
        while True:
            there = [each for each in asked if self._port.handlers.get(each.sid) is each]
            handover.answers({it.sid: it.could_lead_at for it in there if it.could_lead_at is not None})
            waited_s = trio.current_time() - began
            if (
                all(it.could_lead_at is not None for it in there)
                or waited_s >= 2 * self._patience_s
                or (waited_s >= self._patience_s and enough())
            ):
                break
            await trio.sleep(POLL_S)

    async def _soon(self, reached: Callable[[], bool]) -> bool:
        """Whether it is so within half a tick."""
        with trio.move_on_after(self._patience_s):
            await trio.lowlevel.checkpoint()
            while not self._over:
                self._service.flush()
                if reached():
                    return True
                await trio.sleep(POLL_S)
        return False

    async def _name(self, successor: int) -> None:
        """Name the successor to all learners, and wait until they have read it: then they leave."""
        announcement = QuorumPacket(PacketType.HANDOVER, self._service.last_proposed, encode_successor(successor))
        leaving = [
            each
            for each in self._port.handlers.values()
            if each.send_own(announcement) and each.could_lead_at is not None
        ]
        with trio.move_on_after(self._patience_s):
            await trio.lowlevel.checkpoint()
            while any(self._port.handlers.get(each.sid) is each for each in leaving):
                await self._port.departures.park()
        await trio.lowlevel.checkpoint()
