"""Leadership across roles: the handle through which commands reach a term, and the successor that a term names.

A stopping leader leaves its successor to an ordinary election if the followers stop making progress, or if the wait for
one that has every transaction exceeds ``LEAVE_TIMEOUT_S`` or syncLimit.
"""

import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, Protocol

import trio

from trioquorum.errors import DOES_NOT_LEAD, NotHandedOver, NotRestored
from trioquorum.tree.data_tree import DataTree

LEAVE_TIMEOUT_S: Final = 4.0
"""The longest that a stopping leader spends on the handover."""

RESTORE_TIMEOUT_S: Final = 120.0
"""Timeout for a quorum to receive a restored tree."""

HANDOVER_WINDOW_S: Final = 3600.0
HANDOVERS_MAX: Final = 8
"""The number of handovers by degraded leaders within ``HANDOVER_WINDOW_S`` that are remembered."""


class Term(Protocol):
    """A term of this peer as leader or standalone server."""

    async def hand_over(self, to: int | None, *, leaves: bool) -> int:
        """See ``Leadership.hand_over``."""

    async def restore(self, tree: DataTree) -> int:
        """End this term so that the next one starts with ``tree``, and return its zxid. Raises ``NotRestored``."""

    def serves(self, tree: DataTree) -> bool:
        """Return whether ``tree`` is the tree that clients see."""


class Leadership:
    """Tracks whether this peer leads, and requests handovers and restores. It outlives roles."""

    def __init__(self) -> None:
        self._term: Term | None = None
        self._term_waiters = trio.lowlevel.ParkingLot()

    @contextmanager
    def held(self, term: Term) -> Iterator[None]:
        """Register ``term`` as the current leader term within this block."""
        self._term = term
        self._term_waiters.unpark_all()
        try:
            yield
        finally:
            self._term = None

    async def hand_over(self, to: int | None = None, *, leaves: bool = False) -> int:
        """Hand over to any eligible peer, or to ``to`` (possibly this one); ``leaves``: this peer is about to stop.

        Returns the id of the next leader, once the followers have been notified.

        Raises:
            NotHandedOver: this peer is not the leader, or no follower can take over.
        """
        await trio.lowlevel.checkpoint()
        if self._term is None:
            raise NotHandedOver(DOES_NOT_LEAD)
        return await self._term.hand_over(to, leaves=leaves)

    async def restore(self, tree: DataTree) -> int:
        """Replace the data of all peers with ``tree``, from ``Database.receive``, and return its zxid.

        This undoes all earlier acknowledged writes. On return a quorum holds the new tree and serves it.

        Raises:
            NotRestored: nothing was changed, or the outcome is unknown.
        """
        await trio.lowlevel.checkpoint()
        term = self._term
        if term is None:
            raise NotRestored("this peer does not lead; ask the leader")
        zxid = await term.restore(tree)
        with trio.move_on_after(RESTORE_TIMEOUT_S):
            await trio.lowlevel.checkpoint()
            while self._term is None or self._term is term:
                await self._term_waiters.park()
            if self._term.serves(tree):
                return zxid
        raise NotRestored("the tree was written, but it is not known whether a quorum took it over; look at the data")

    async def leave(self) -> None:
        """Before a stop: if this peer leads, transfer the leadership first, to avoid an election."""
        with trio.move_on_after(LEAVE_TIMEOUT_S), suppress(NotHandedOver):
            await self.hand_over(leaves=True)
        await trio.lowlevel.checkpoint()

    async def leave_when_cancelled(self, server: trio.CancelScope) -> None:
        """Wait to be cancelled, then hand over, and only then cancel the shielded scope that the ``server`` runs in."""
        try:
            await trio.sleep_forever()
        finally:
            try:
                with trio.CancelScope(shield=True):
                    await self.leave()
            finally:
                server.cancel(reason="the server stops")


class Succession:
    """The designated next leader, and whether the last epoch has ended."""

    def __init__(self) -> None:
        self.next_leader: int | None = None
        """The leader that a reconfiguration or a handover has designated, if any."""
        self.epoch_is_over = False
        """True if the epoch that this peer accepted is known to have no leader any more."""
        self.leader_listens_by = -math.inf
        """The time until which a designated leader may keep its port closed."""
        self._degraded_handovers: deque[float] = deque(maxlen=HANDOVERS_MAX)

    @property
    def degraded_handovers(self) -> int:
        """The number of recent handovers by degraded leaders. Only these suggest that the next leader is no better."""
        return sum(at > trio.current_time() - HANDOVER_WINDOW_S for at in self._degraded_handovers)

    def designate(self, leader: int, *, is_routine: bool, delay_s: float = 0.0) -> None:
        """Record the successor named by a leader that ended its epoch, so that the next role needs no election.

        The successor may keep its port closed for ``delay_s``. A handover that is not known to be routine counts as one
        by a degraded leader.
        """
        if not is_routine:
            self._degraded_handovers.append(trio.current_time())
        self.next_leader = leader
        self.leader_listens_by = trio.current_time() + delay_s
        self.epoch_is_over = True

    def pop_next_leader(self) -> int | None:
        """Return and clear the leader designated by a reconfiguration or a handover, if any."""
        leader, self.next_leader = self.next_leader, None
        return leader
