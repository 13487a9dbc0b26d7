"""Decides which logged transactions were committed, and where the log is not the ensemble's history.

A log is not simply a prefix of the history. A peer that receives a snapshot keeps its old log, which may end in
proposals that were never committed, and has no records for the time it was away. Both can only happen at the end of an
epoch's records, so the question is asked per epoch. A record is proven committed by any of these facts:

- the running server reports a committed zxid in the same epoch, at or after it;
- the log continues without a snapshot transfer into a later epoch: a leader proposes only after a quorum has accepted
  its history;
- a snapshot that this server took itself is named after it or a later record: only committed transactions are applied;
- it is in a snapshot of the newest epoch, whose zxid the ``origin`` file shows to be committed;
- a znode in a later snapshot carries its zxid, or a later one of the same epoch, in its stat;
- its epoch is 0: a standalone server commits whatever it logs.

A rollback leaves no trace in the log, which simply continues in a new epoch. The ``origin`` file records it.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from trioquorum.errors import ConfigError, PeerProtocolError, StorageError
from trioquorum.server.past.log_cursor import Files, HistoryStart, LogCursor, time_of
from trioquorum.server.past.moments import ZXID_MAX, format_time
from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.log_format import Continuity, judge_continuity
from trioquorum.server.storage.offline.folders import Overlay
from trioquorum.server.storage.provenance import Origin
from trioquorum.server.storage.txn_log import Record
from trioquorum.wire.txn import decode_txn
from trioquorum.wire.zxid import hexadecimal, zxid_counter, zxid_epoch
from trioquorum.zab.gaps import with_rollbacks


class Timeline:
    """The committed part of one server's files.

    ``committed`` is the last zxid that the running server knows to be committed, or None if only its files are
    available. ``inspect`` returns the zxids in a snapshot's stats, and its digest if it was taken at the start of an
    epoch.
    """

    def __init__(
        self, files: Files, committed: int | None, inspect: Callable[[Path], tuple[list[int], int | None]]
    ) -> None:
        self.committed = committed
        self._files = files
        self._inspect = inspect
        self._ends: dict[int, EpochEnd] = {}

    def advance(self, committed: int | None) -> None:
        """Take a newer committed zxid, while following a log that is being written."""
        if committed is None or self.committed is None:
            newest = max((taken for taken, _ in self._files.snapshots()), default=0)
            self._ends = {epoch: end for epoch, end in self._ends.items() if end.resumes or newest <= end.last}
        elif zxid_epoch(committed) != zxid_epoch(self.committed):
            self._ends.clear()  # Joining a leader may have truncated the log.
        self.committed = committed

    def is_ahead_of(self, zxid: int) -> bool:
        """Return whether the server has committed a transaction after ``zxid``."""
        return self.committed is not None and self.committed > zxid and zxid_counter(self.committed) > 0

    async def usable_until(self, epoch: int) -> int:
        """Return the highest zxid of ``epoch`` that may be applied."""
        end = await self.epoch_end(epoch)
        return end.committed if end.broken else ZXID_MAX

    async def is_confirmed(self, zxid: int) -> bool:
        """Return whether the transaction ``zxid`` is proven committed. The tail of a stopped peer's log is not."""
        return not zxid_counter(zxid) or zxid <= (await self.epoch_end(zxid_epoch(zxid))).committed

    async def rollbacks_between(self, first: int, last: int) -> list[int]:
        """Return the start of every epoch in ``(first, last]`` before which committed transactions were discarded.

        A restore into a running ensemble discards nothing: the log still has what came before it.

        Raises:
            StorageError: the record of rollbacks cannot be read.
        """
        origin = await Origin.load(Overlay(self._files.snapshot_dir), 0, 0)
        starts = {gap.before for gap in with_rollbacks(origin.rollbacks, origin.gaps) if not zxid_counter(gap.before)}
        return sorted(start for start in starts if first < start <= last)

    async def has_unrecorded_end(self) -> bool:
        """Return whether the files are known to lack their last transactions, as after ``log truncate``."""
        origin = await Origin.load(Overlay(self._files.snapshot_dir), 0, 0)
        return origin.rolled_back or bool((await Completeness.load(Overlay(self._files.log_dir))).loss)

    async def is_known_absent(self, zxid: int) -> bool:
        """Return whether the files prove that ``zxid`` is neither a transaction nor the start of a known epoch."""
        snapshots = [taken for taken, _ in self._files.snapshots()]
        following = await HistoryStart.first(self._files, after=zxid)
        same_epoch = following is not None and zxid_epoch(following.zxid) == zxid_epoch(zxid)
        if same_epoch or zxid in (*snapshots, self.committed):
            return False
        oldest = min([*snapshots, *(first for first, _ in self._files.logs())], default=0)
        if zxid < oldest:  # It was purged, unless it is a standalone server's zxid.
            return not zxid_epoch(zxid) and bool(zxid_epoch(oldest))
        end = await self.epoch_end(zxid_epoch(zxid))
        return not end.broken and (zxid > end.last or not zxid_counter(zxid))

    async def epoch_end(self, epoch: int) -> "EpochEnd":
        """Return how the records of ``epoch`` end. This reads only the epoch's last log file."""
        if self.committed is not None and epoch >= zxid_epoch(self.committed):
            return EpochEnd(committed=self.committed, last=self.committed)
        if epoch not in self._ends:
            self._ends[epoch] = await self._find_end(epoch)
        return self._ends[epoch]

    async def _find_end(self, epoch: int) -> "EpochEnd":
        snapshots = self._files.snapshots()
        inside = [taken for taken, _ in snapshots if zxid_epoch(taken) == epoch]
        starts = [first for first, _ in self._files.logs() if zxid_epoch(first) == epoch]
        scan = await self._scan(epoch, max([epoch << 32, *inside, *starts]))
        last = max([scan.last_zxid, epoch << 32, *inside])
        resumes = ZXID_MAX if scan.following is None else scan.following[0]
        between = [(taken, file) for taken, file in snapshots if last < taken < resumes]
        if self._is_continued(scan, last, between):
            if scan.following is not None:
                return EpochEnd(committed=last, last=last, resumes=resumes)
            if not epoch or self.committed is not None or between:
                return EpochEnd(committed=ZXID_MAX, last=last)
            return EpochEnd(committed=await self._last_committed_snapshot(epoch, inside), last=last)
        committed = last if not epoch else await self._last_proven_zxid(epoch, inside, between)
        return EpochEnd(
            committed=min(committed, last),
            last=last,
            broken=True,
            resumes=resumes if scan.following is not None else between[-1][0] if between else 0,
            resumes_ms=0 if scan.following is None else time_of(scan.following[1]),
        )

    def _is_continued(self, scan: "_Scan", last: int, between: list[tuple[int, Path]]) -> bool:
        """Return whether the history continues from ``last`` without a gap. ``between`` are the snapshots after it."""
        if scan.following is not None:
            zxid, is_epoch_snapshot = scan.following[0], not zxid_counter(scan.before) and scan.before in dict(between)
            continuity = judge_continuity(last, zxid, 0 if is_epoch_snapshot else scan.before)
            if scan.damaged or continuity is Continuity.GAP or not zxid_counter(zxid):
                return False
            if continuity is Continuity.CONTINUES and scan.before == last:
                return True  # A snapshot transfer would have put its own zxid into the header of the next file.
        elif scan.damaged and self.committed is not None:
            return False
        # A snapshot at the start of an epoch may be this server's own. Then it holds the tree that the log ends in.
        for taken, file in between:
            if zxid_counter(taken):
                return False
            zxids, digest = self._inspect(file)
            if not ((digest is not None and digest == scan.digest) if last else zxids and not any(zxids)):
                return False
        return True

    async def _last_proven_zxid(self, epoch: int, inside: list[int], between: list[tuple[int, Path]]) -> int:
        """Return the last zxid of ``epoch`` that snapshots prove committed, given that its records end at a gap."""
        proven = await self._last_logged_snapshot(epoch, inside)
        # Only the snapshot that the log continues from is known to come from an established leader.
        for taken, file in between[-1:]:
            if taken <= await self.usable_until(zxid_epoch(taken)):
                proven = max([proven, *(zxid for zxid in self._inspect(file)[0] if zxid_epoch(zxid) == epoch)])
        return proven

    async def _last_committed_snapshot(self, epoch: int, inside: list[int]) -> int:
        """Return the last of the snapshots ``inside`` the newest epoch that is proven committed, or the epoch's start.

        A snapshot alone is no proof, because it may come from a leader that was never established.
        """
        with suppress(StorageError):  # An unreadable ``origin`` file proves nothing.
            origin = await Origin.load(Overlay(self._files.snapshot_dir), 0, 0)
            if origin.committed or origin.tracked:  # A server records 0 until its ensemble's first commit.
                return max((taken for taken in inside if taken <= origin.committed), default=epoch << 32)
        return await self._last_logged_snapshot(epoch, inside)

    async def _last_logged_snapshot(self, epoch: int, inside: list[int]) -> int:
        """Return the last of the snapshots ``inside`` the epoch whose zxid is in the log, or the epoch's start."""
        for taken in reversed(inside):
            if (await self._scan(epoch, taken, only_first=True)).has_first:  # A received snapshot is not in the log.
                return taken
        return epoch << 32

    async def _scan(self, epoch: int, first: int, *, only_first: bool = False) -> "_Scan":
        """Read the log from the zxid ``first`` to the first record of a later epoch."""
        scan = _Scan()

        def note_damage(_: str) -> None:
            scan.damaged = True

        cursor = LogCursor(self._files, first - 1, note_damage)
        while batch := await cursor.next_batch():
            own = (
                batch if zxid_epoch(batch[-1][0]) <= epoch else [each for each in batch if zxid_epoch(each[0]) <= epoch]
            )
            if own and own[-1][0] >= scan.last_zxid:
                scan.last_zxid, scan.last_payload, scan.damaged = own[-1][0], own[-1][1], False
            if only_first and batch[-1][0] >= first:
                scan.has_first = any(zxid == first for zxid, _ in batch)
                break
            if len(own) < len(batch):
                scan.following = next(each for each in batch if zxid_epoch(each[0]) > epoch)
                scan.before = cursor.before
                break
        return scan


class EpochEnd(msgspec.Struct, frozen=True, kw_only=True):
    """How an epoch ends in one server's files.

    ``last`` is its last zxid there, and ``committed`` the last one that is proven committed. ``broken`` means that a
    gap follows. ``resumes`` is the first zxid after the epoch (0 if there is none), logged at ``resumes_ms``.
    """

    committed: int
    last: int
    broken: bool = False
    resumes: int = 0
    resumes_ms: int = 0


class _Scan(msgspec.Struct):
    """The last record of an epoch, and the ``following`` one with the preceding zxid from its file's header."""

    last_zxid: int = 0
    last_payload: bytes = b""
    following: Record | None = None
    before: int = 0
    damaged: bool = False
    has_first: bool = False

    @property
    def digest(self) -> int | None:
        """The digest of the tree after the last record, if the record has one."""
        with suppress(PeerProtocolError):
            if self.last_payload and (digest := decode_txn(self.last_payload).digest) is not None:
                return digest.tree_digest % (1 << 64)
        return None


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """A part of the history that a server's files do not have: between the zxids ``after`` and ``before``.

    Zero stands for an unknown zxid or time. ``uncommitted`` means that the log has records there which may never have
    been committed.
    """

    after: int
    before: int
    after_ms: int = 0
    before_ms: int = 0
    uncommitted: bool = False

    def describe(self) -> str:
        """Describe the gap in one sentence."""
        start, end = (
            hexadecimal(zxid) + (f" ({format_time(ms)})" if ms else "")
            for zxid, ms in ((self.after, self.after_ms), (self.before, self.before_ms))
        )
        where = f"between {start} and {end}" if self.before else f"after {start}"
        ignored = "; it has records there that may never have been committed, which are ignored"
        return f"this server's log has a gap {where}{ignored if self.uncommitted else ''}"


class HistoryUnavailable(ConfigError):
    """One server's files do not prove the requested part of the history. Another peer's may."""
