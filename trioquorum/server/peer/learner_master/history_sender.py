"""Sends a learner its history: a DIFF, a TRUNC or a snapshot, and then any backlog (quorum-protocol §9, §10).

The history is written directly to the link, because it may exceed any queue. What is committed meanwhile waits in the
master's memory. If that is too much, the master drops it, and ``send_backlog`` reads it from the log on disk instead.
That is repeated until the rest fits.

A transfer may take any time; it fails only for lack of progress.
"""

import math
from typing import Final

import trio

from trioquorum.errors import DiskFailed, LinkClosed, StorageError
from trioquorum.events import LearnerSyncProgress
from trioquorum.server.peer.context import PeerContext
from trioquorum.server.peer.links.java import JavaLink
from trioquorum.server.peer.links.outbox import send
from trioquorum.server.storage.log_cursor import LogCursor
from trioquorum.server.storage.snapshot_format import body_chunks, with_checksum
from trioquorum.transport import Link
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_frames, encode_packets, encode_tree_digest
from trioquorum.zab.sync_plan import Record, SyncPlan

SYNC_FRAME_BYTES: Final = 256 << 10
"""A learner waits initLimit for each frame, so this size determines the slowest usable link."""
TXNS_PER_CHECKPOINT: Final = 1000
"""Transactions processed between checkpoints, which takes a millisecond or two."""
PROGRESS_INTERVAL_S: Final = 5.0
LOAD_BYTES_PER_S: Final = 5 << 20
"""The slowest rate at which a learner is expected to store or reload a tree. It does not read its link meanwhile."""
STALLED_PASSES_MAX: Final = 3


class HistorySender:
    """Sends the history of one synchronization. A send fails after ``stall_timeout_s`` without progress.

    ``grace_s`` is the additional time that the learner may need to receive and process what was sent. ``progress_at``
    is when a snapshot or a backlog last made progress. ``stalled_passes`` counts the backlogs that did not shrink.
    """

    def __init__(self, link: Link, context: PeerContext, sid: int, stall_timeout_s: float) -> None:
        self.grace_s = 0.0
        self.progress_at = -math.inf
        self.stalled_passes = 0
        self.is_sending = False
        self.sends_checksum = False
        self._link = link
        self._context = context
        self._sid = sid
        self._stall_timeout_s = stall_timeout_s
        self._stage = ""
        self._sent_bytes = 0
        self._backlog_bytes = math.inf
        self._reported_at = trio.current_time()

    async def send_plan(self, plan: SyncPlan) -> None:
        """Send the history up to ``plan.current``. The tree must not have changed since the plan was made.

        Raises:
            LinkClosed: the link failed, or made no progress.
        """
        began, self._stage = trio.current_time(), plan.mode
        load_s = 0.0 if plan.mode == "DIFF" else self._context.db.tree.estimated_bytes / LOAD_BYTES_PER_S
        self.grace_s = load_s
        if plan.mode == "SNAP":
            await self._send_snapshot(plan.zxid)
        else:
            tree, digest = self._context.db.tree, None
            if tree.keeps_digest and not isinstance(self._link, JavaLink):
                digest = encode_tree_digest(plan.current, tree.digest)
            await self._send_records(plan.proposals, [QuorumPacket(PacketType[plan.mode], plan.zxid, digest)])
        # Over a slow link, much of it may still be in the socket buffers.
        self.grace_s = load_s + trio.current_time() - began

    async def send_backlog(self, cursor: LogCursor) -> None:
        """Send the transactions after ``cursor`` from the log, up to the last one applied at this call.

        Raises:
            LinkClosed: the link failed, the log cannot be read, or the learner does not gain on the master.
        """
        if self.stalled_passes >= STALLED_PASSES_MAX:
            raise LinkClosed("the learner cannot catch up: clients write faster than its link or its disk")
        before, self._stage = self._sent_bytes, "backlog"
        try:
            await cursor.advance(self._send_records)
        except DiskFailed:
            raise
        except StorageError as error:
            raise LinkClosed(f"cannot read the learner's backlog from the log: {error}") from None
        self.stalled_passes += self._sent_bytes - before >= self._backlog_bytes
        self._backlog_bytes = self._sent_bytes - before

    def has_stalled(self, silence_s: float) -> bool:
        """Return whether a transfer that had made progress has made none for ``silence_s``.

        If everything was sent, the time in which the learner may be loading it does not count.
        """
        grace_s = 0.0 if self.is_sending else self.grace_s
        return -math.inf < self.progress_at <= trio.current_time() - silence_s - grace_s

    async def _send_records(self, records: list[Record], first: list[QuorumPacket] | None = None) -> None:
        packets = first or []
        for number, (zxid, payload) in enumerate(records, 1):
            packets += (QuorumPacket(PacketType.PROPOSAL, zxid, payload), QuorumPacket(PacketType.COMMIT, zxid))
            if number % TXNS_PER_CHECKPOINT == 0:
                await self._send_packets(packets)
                packets = []
        await self._send_packets(packets)

    async def _send_packets(self, packets: list[QuorumPacket]) -> None:
        for frame in encode_frames(packets, SYNC_FRAME_BYTES):
            await self._send(frame)
        await trio.lowlevel.checkpoint()

    async def _send_snapshot(self, zxid: int) -> None:
        """Send SNAP, then the fuzzy snapshot in bounded chunks, then an empty frame."""
        tree = self._context.db.tree
        await self._send(encode_packets([QuorumPacket(PacketType.SNAP, zxid)]))
        chunks = body_chunks(tree, self._context.config.limits.snapshot_chunk_bytes)
        for chunk in with_checksum(chunks) if self.sends_checksum else chunks:
            # A single znode may exceed the learner's frame limit.
            for at in range(0, len(chunk), SYNC_FRAME_BYTES):
                await self._send(chunk[at : at + SYNC_FRAME_BYTES])
        await self._send(b"")

    async def _send(self, frame: bytes) -> None:
        timeout_s = self._stall_timeout_s + self.grace_s
        self.is_sending = True
        with trio.move_on_after(timeout_s) as timeout:
            await send(self._link, frame)
        if timeout.cancelled_caught:
            raise LinkClosed(f"sending the history made no progress for {timeout_s:.0f} s")
        self.is_sending = False
        self._sent_bytes += len(frame)
        now = trio.current_time()
        if self._stage != "DIFF":
            self.progress_at = now
        if now >= self._reported_at + PROGRESS_INTERVAL_S:
            self._reported_at = now
            progress = LearnerSyncProgress(learner=self._sid, stage=self._stage, sent_bytes=self._sent_bytes)
            self._context.events.emit(progress)
