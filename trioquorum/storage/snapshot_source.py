"""Decides at startup whether the newest snapshot belongs to this server's history (disk-format §5).

Another ensemble's snapshot may be newer than all local data, and would then replace the data of every member. Neither
its name nor the epoch files prove anything, since they are copied with it. ZooKeeper's format has no cluster id, and
ZooKeeper may legitimately have continued the history without updating ``origin``. So a snapshot needs one of two kinds
of evidence:

- **recorded**: ``origin``, or a ``complete`` file of the same cluster, shows that this server got that far, and the
  log does not contradict the snapshot. This is the normal case.
- **replayed**: a recorded older snapshot and the log lead to it, with matching digests. This costs a second replay,
  once after ZooKeeper has run or after a crash right at the end of a snapshot.

Without evidence the source is **unknown**: a member is then incomplete, and no command deletes older files. If neither
ZooKeeper nor a restore by copying files explains that, the data is damaged.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import CorruptLog, CorruptSnapshot, PeerProtocolError
from trioquorum.storage.disk import Disk
from trioquorum.storage.epochs import read_current_epoch
from trioquorum.storage.provenance import ORIGIN_FILE, Origin, fingerprint
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, LoadedSnapshot, sorted_by_zxid
from trioquorum.storage.txn_log import Record, TxnLog, follows
from trioquorum.tree.digest import VERSION
from trioquorum.wire.txn import decode_txn
from trioquorum.wire.zxid import zxid_counter, zxid_epoch
from trioquorum.zab.standing import is_foreign

UNKNOWN_SOURCE: Final = "does not continue this server's history"
"""Part of every message about a snapshot of unknown source."""
SOURCE_REMEDY: Final = (
    f"move files that came from another server out of the directory, or remove {ORIGIN_FILE} if they are meant to "
    "replace the data or if ZooKeeper has run on this directory"
)


class SourceCheck:
    """Looks for evidence that the ``loaded`` snapshot continues the history that ``origin`` describes."""

    def __init__(self, disk: Disk, log: TxnLog, origin: Origin, loaded: LoadedSnapshot) -> None:
        self._disk = disk
        self._log = log
        self._origin = origin
        self._loaded = loaded
        marker = log.completeness
        is_own_marker = not is_foreign(origin.born, marker.cluster_id, predates=False)
        self._reached = max(origin.committed, marker.zxid if is_own_marker else 0)
        self._announced = marker.announced if is_own_marker else 0

    async def run(self, replay_from: Callable[[int], Awaitable[int | None]], *, copied_in: bool) -> str:
        """Return why the snapshot's source is unknown, or an empty string if it is this server's.

        ``replay_from`` replays the whole log over the newest snapshot up to a zxid, and returns the tree's digest, or
        None on a contradiction. ``copied_in`` means that an operator has replaced all snapshots and logs.

        Raises:
            CorruptSnapshot: the snapshot belongs to other data than the log or ``origin``.
        """
        await trio.lowlevel.checkpoint()
        origin, marker, zxid = self._origin, self._log.completeness, self._loaded.zxid
        if not (origin.tracked and marker.exists) or marker.loss or marker.fuzzy:
            return marker.loss if UNKNOWN_SOURCE in marker.loss else ""
        is_replaced = await self._contradicts_witness()
        if not is_replaced and (self._is_recorded() or await self._is_replayed(replay_from)):
            return ""
        reason = f"the snapshot of {zxid:#x} {UNKNOWN_SOURCE}, which reached {self._reached:#x}"
        if not copied_in and (is_replaced or not await self._may_be_from_zookeeper()):
            raise CorruptSnapshot(f"{reason}; {SOURCE_REMEDY}")
        return reason

    def _is_recorded(self) -> bool:
        zxid, has_served = self._loaded.zxid, zxid_epoch(self._loaded.zxid) <= self._origin.epoch
        position = self._loaded.end if has_served and not zxid_counter(zxid) else zxid
        if min(position, zxid) <= max(self._reached, self._announced):
            return not self._contradicts_last_record()
        # Earlier versions do not announce the snapshot of a restore, which is in no log.
        last = max(self._reached, self._log.last_zxid)
        return has_served and not self._log.completeness.cluster_id and follows(zxid, last)

    def _contradicts_last_record(self) -> bool:
        """Compare the digests of a snapshot and a log that end together, which the replay does not do."""
        record, loaded = self._log.last_record, self._loaded
        if record is None or loaded.digest is None or loaded.digest.zxid != loaded.zxid or not loaded.tree.keeps_digest:
            return False
        if record[0] == loaded.zxid or max(self._reached, self._announced) == record[0] < loaded.zxid:
            with suppress(PeerProtocolError):
                logged = decode_txn(record[1]).digest
                return logged is not None and logged.version == VERSION and logged.tree_digest != loaded.tree.digest
        return False

    async def _contradicts_witness(self) -> bool:
        """Return True if the log has another transaction than ``origin`` describes, where the replay skips it."""
        await trio.lowlevel.checkpoint()
        witness = self._origin.witness
        if witness is None or witness[0] > self._loaded.zxid:
            return False
        record = await self._find_record(witness[0])
        return record is not None and fingerprint(record) != witness

    async def _find_record(self, zxid: int) -> Record | None:
        await trio.lowlevel.checkpoint()
        record = self._log.last_record
        if zxid < self._log.last_zxid:
            with suppress(CorruptLog):  # Unreadable records contradict nothing.
                if batch := await anext(await self._log.read_from(zxid), None):
                    record = batch[0]
        return record if record is not None and record[0] == zxid else None

    async def _is_replayed(self, replay_from: Callable[[int], Awaitable[int | None]]) -> bool:
        await trio.lowlevel.checkpoint()
        zxid, digest, last = self._loaded.zxid, self._loaded.tree.digest, self._log.last_zxid
        if zxid_counter(zxid) and last < zxid:
            return False
        replayed = await replay_from(min(self._reached, zxid - 1))
        # If transactions follow the snapshot, the normal replay compares their digests with it.
        return replayed is not None and (last > zxid or replayed == digest)

    async def _may_be_from_zookeeper(self) -> bool:
        """Return True if ZooKeeper may have purged the evidence, or have received the snapshot from a leader."""
        if self._origin.is_sole_copy:
            # Its purge leaves one log from before the oldest snapshot, but that log leads to the snapshot.
            snapshots = sorted_by_zxid(await self._disk.list(), SNAPSHOT)
            return snapshots[0][0] > self._reached and (
                not await self._has_own_log() or await self._find_record(self._loaded.zxid) is not None
            )
        has_later_epoch = await read_current_epoch(self._disk) > self._origin.epoch
        return has_later_epoch or self._log.last_zxid >= self._loaded.zxid or not await self._has_own_log()

    async def _has_own_log(self) -> bool:
        return any(first <= self._reached for first, _ in sorted_by_zxid(await self._log.disk.list(), LOG))
