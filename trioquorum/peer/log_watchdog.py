"""Makes a leader hand over when its own log hangs (quorum-protocol §15)."""

from collections.abc import Callable, Collection
from typing import Final

import trio

from trioquorum.errors import (
    NotHandedOver,
    RoleEnded,
)
from trioquorum.events import OwnLogHangs
from trioquorum.peer.context import PeerContext
from trioquorum.peer.handover import HandoverDriver
from trioquorum.pipeline.leader import LeaderService

DISK_BYTES_PER_S_MIN: Final = 10_000_000
"""The lowest write rate of a healthy disk. One large transaction can fill half of the log queue by itself."""


class LogWatchdog:
    """Detects a hung log at the leader during one term; ``synced`` returns the in-sync peers, including this one.

    Commits need any quorum of disks, so if the leader's disk hangs, writes continue and pile up in its log queue. The
    leader therefore treats its own log like a follower that acknowledges nothing for syncLimit, and hands over to a
    peer with working disks. It does so earlier if the queue is half full and the flush is too slow for its size,
    because a full queue blocks all reads from clients and learners.

    If its followers are not a quorum without it, nothing commits and it steps down: they may be able to elect a voter
    that it cannot reach.
    """

    def __init__(
        self,
        context: PeerContext,
        service: LeaderService,
        handover_driver: HandoverDriver,
        synced: Callable[[], Collection[int]],
    ) -> None:
        self._context = context
        self._service = service
        self._handover_driver = handover_driver
        self._synced = synced
        self._half_tick_s = context.config.tick_time_ms / 2000
        self._limit_ms = context.config.sync_limit_ticks * context.config.tick_time_ms

    async def watch(self) -> None:
        """Monitor the log, and hand over if it hangs, until cancelled.

        Raises:
            RoleEnded: the log hangs and too few followers remain, or the handover failed and the queue is full.
        """
        log = self._context.log
        pause_s = self._half_tick_s
        while True:
            if not log.waiting_bytes:
                pause_s = self._half_tick_s
                await self._context.log_writer.wait_for_append()
            await trio.sleep(pause_s)
            pending_ms = log.pending_ms
            allowed_s = max(self._half_tick_s, log.batch_bytes / DISK_BYTES_PER_S_MIN)
            hangs = pending_ms >= self._limit_ms or (log.half_full and pending_ms >= 1000 * allowed_s)
            if not hangs or not self._quorum_without_self(self._service.machine.config.voters):
                pause_s = self._half_tick_s
                continue
            self._context.events.emit(OwnLogHangs(duration_ms=pending_ms, waiting_bytes=log.waiting_bytes))
            if not self._quorum_without_self(self._synced()):
                raise RoleEnded("this peer's log is stalled, and its followers do not form a quorum without it")
            try:
                await self._handover_driver.hand_over(None, leaves=True)
            except NotHandedOver as error:
                if not log.has_capacity:
                    raise RoleEnded(f"this peer's log is stalled, and its queue is full: {error}") from None
                pause_s = min(2 * pause_s, self._limit_ms / 1000)

    def _quorum_without_self(self, voters: Collection[int]) -> bool:
        """Return whether ``voters`` contain a quorum without this peer."""
        return self._service.machine.config.contains_quorum(set(voters) - {self._context.config.my_id})
