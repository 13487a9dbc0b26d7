"""Brings learners up to date, and joins them to the broadcast (quorum-protocol §9, §10; ZooKeeper: LearnerHandler).

``Leading`` (``peer/leader/leading.py``) creates a ``LearnerSync`` with its service, and each learner's task calls
``synchronize``. Clients continue to write meanwhile, yet the learner must receive every transaction exactly once:

1. Read the log on disk, if the learner needs older transactions than those in memory (``disk_records``).
2. Wait until every proposal that the learner may have logged is committed and applied.
3. Choose DIFF, TRUNC or SNAP (``plan_history``), and without yielding start to queue all later proposals.
4. Send the history (``peer/learner_master/history_sender.py``). If the queue has filled up meanwhile, send its contents
   from the log.

Observer masters and history transfers plan with the same two functions. ``zab/sync_plan.py`` makes the decisions.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from trioquorum.config import Settings
from trioquorum.errors import LinkClosed, StorageError
from trioquorum.server.peer.clients.slices import wait_idle
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.learner_master.handler import LearnerHandler, LearnerPort
from trioquorum.server.peer.learner_master.history_sender import TXNS_PER_CHECKPOINT
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.server.storage.database import Database
from trioquorum.wire.quorum import PACKET_BYTES
from trioquorum.zab import sync_plan
from trioquorum.zab.sync_plan import DiskRecords, Record, SnapshotReason, SyncPlan, SyncThrottle, SyncView

BACKLOG_FRACTION_MAX: Final = 1 / 8
"""If a learner's outbox is fuller than this after its history, the backlog is sent from the log instead."""


class LearnerSync:
    """Synchronizes the learners of one term, and limits how many observers are synchronized at once."""

    def __init__(self, context: PeerContext, port: LearnerPort, service: LeaderService) -> None:
        config = context.config
        self._context = context
        self._port = port
        self._service = service
        self._snapshot_syncs = SyncThrottle(config.snapshot_syncs_max)
        self._diff_syncs = SyncThrottle(config.diff_syncs_max)
        self._commits = trio.lowlevel.ParkingLot()

    async def synchronize(self, handler: LearnerHandler, learner_zxid: int) -> None:
        """Send a learner the committed history, and queue all later proposals in its outbox (§9, §10)."""
        db, config = self._context.db, self._context.config
        disk = await disk_records(db, config, learner_zxid, handler.frame_bytes_max)
        await self._wait_until_synchronizable(handler, learner_zxid)
        # No checkpoint from here to forward_to: planning and registering are one atomic step (§10).
        plan = plan_history(db, config, learner_zxid, handler.frame_bytes_max, disk)
        self.limit_request_size()
        handler.begin_sync(self._snapshot_syncs if plan.mode == "SNAP" else self._diff_syncs, plan)
        forward_after = partial(self._service.forward_to, handler.sid, handler.outbox, participant=handler.participant)
        forward_after(last_seen_zxid=plan.current)
        with db.log_cursor() as cursor:
            await handler.send_history(plan, learner_zxid)
            # The outbox keeps filling until the learner has processed its history, so it should be nearly empty now.
            while handler.outbox.used_fraction > (1 if handler.history.stalled_passes else BACKLOG_FRACTION_MAX):
                await self._wait_until_applied(cursor.zxid)
                # Again no checkpoint: the log supplies everything up to last_zxid, and the outbox everything after it.
                handler.outbox.reset()
                forward_after(last_seen_zxid=db.last_zxid)
                await handler.history.send_backlog(cursor)

    async def _wait_until_synchronizable(self, handler: LearnerHandler, learner_zxid: int) -> None:
        """Wait until every proposal that the learner may have logged is committed (§27) and applied.

        Raises:
            LinkClosed: its proposals were not committed within initLimit.
        """
        service = self._service
        if handler.participant:
            service.count_log(handler.sid, learner_zxid)
        await self._wait_until_applied(service.machine.sync_barrier(handler.sid, learner_zxid))

    async def _wait_until_applied(self, barrier: int) -> None:
        """Wait until ``barrier`` and any decided reconfiguration are committed, and all commits are applied."""
        service = self._service
        with trio.move_on_after(self._context.timeouts.init_limit_s):
            await wait_idle(service.sliced_apply)
            while not service.machine.may_synchronize(barrier):
                service.on_next_commit = self._commits.unpark_all
                await self._commits.park()
                await wait_idle(service.sliced_apply)
            return
        raise LinkClosed(f"timed out waiting for the commit of {barrier:#x}, which the learner may have logged")

    def limit_request_size(self) -> None:
        """Limit requests to the smallest frame size of any voter's link, so that an oversized write fails alone."""
        frames_max = [it.frame_bytes_max for it in self._port.handlers.values() if it.participant]
        limits = self._context.config.limits
        self._service.request_bytes_max = min([limits.link_frame_bytes_max, *frames_max]) - PACKET_BYTES


# Planning a learner's synchronization (quorum-protocol §9)


async def disk_records(
    db: Database, settings: Settings, learner_zxid: int, frame_bytes_max: int
) -> DiskRecords | SnapshotReason | None:
    """Read the log records that a DIFF may need, before planning.

    Returns ``None`` if the log is not needed, and the reason if it cannot be used.
    """
    await trio.lowlevel.checkpoint()
    if not sync_plan.should_read_log(learner_zxid, _sync_view(db, settings)):
        return None
    try:
        log_bytes, snapshot_bytes = await db.log_sizes(learner_zxid)
    except StorageError:
        return SnapshotReason.LOG_UNAVAILABLE  # A log file was purged meanwhile.
    if not sync_plan.log_size_usable(log_bytes, snapshot_bytes, settings.snapshot_size_factor):
        return SnapshotReason.LOG_TOO_LARGE
    records = await db.read_log(learner_zxid)
    for at in range(0, len(records), TXNS_PER_CHECKPOINT):
        if _exceeds_frame_limit(records[at : at + TXNS_PER_CHECKPOINT], frame_bytes_max):
            return SnapshotReason.FRAME_LIMIT
        await trio.lowlevel.checkpoint()
    return DiskRecords(records)


def plan_history(
    db: Database,
    settings: Settings,
    learner_zxid: int,
    frame_bytes_max: int,
    disk: DiskRecords | SnapshotReason | None,
    epoch_zxid: int = 0,
) -> SyncPlan:
    """Plan the synchronization of a learner at ``learner_zxid``; ``disk`` is the result of ``disk_records``.

    ``epoch_zxid`` is the start of an observer master's epoch. A learner that the leader synchronized to that zxid has
    the same history as the observer master, which reports the last transaction before it. If a transaction exceeds
    ``frame_bytes_max``, the plan is a snapshot, which can be split anywhere.
    """
    view = _sync_view(db, settings)
    if db.last_zxid < learner_zxid == epoch_zxid:
        view = msgspec.structs.replace(view, last_processed=epoch_zxid)  # Even a snapshot must not move it backwards.
    plan = sync_plan.plan_sync(learner_zxid, view, disk)
    of_memory = max(len(plan.proposals) - len(view.committed), 0)
    if _exceeds_frame_limit(plan.proposals[of_memory:], frame_bytes_max):
        return sync_plan.plan_snapshot(view, SnapshotReason.FRAME_LIMIT)
    return plan


def _exceeds_frame_limit(records: Sequence[Record], frame_bytes_max: int) -> bool:
    return any(len(payload) > frame_bytes_max - PACKET_BYTES for _, payload in records)


def _sync_view(db: Database, settings: Settings) -> SyncView:
    committed = db.committed_log.records()
    return SyncView(last_processed=db.last_zxid, committed=committed, force_snapshot=settings.force_snapshot_sync)
