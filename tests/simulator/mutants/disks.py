"""Bugs in what is written to disk, and when."""

import struct
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final
from zlib import adler32

import pytest
import trio

from tests.simulator.mutants.mutant import mutant
from trioquorum.errors import DiskFailed
from trioquorum.events import Events
from trioquorum.peer.leader.leading import Leading
from trioquorum.pipeline.learner_effects import LearnerEffects
from trioquorum.storage import log_format, retention, snapshot_files
from trioquorum.storage.async_log_file import NowaitFile
from trioquorum.storage.compression import Method
from trioquorum.storage.database import Database
from trioquorum.storage.disk import TEMPORARY_PREFIX, SmallFiles
from trioquorum.storage.disk_interface import Disk
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.log_queue import LogQueue
from trioquorum.storage.snapshot_files import LOG, SNAPSHOT, file_name, sorted_by_zxid
from trioquorum.storage.snapshot_format import snapshot_chunks
from trioquorum.storage.txn_log import LogReader, TxnLog
from trioquorum.testing.sim_disk import SimDisk
from trioquorum.tree.data_tree import DataTree
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_effects import SendPacket, SetAcceptedEpoch, SetCurrentEpoch

ACK: Final = "the log first, then ACK"
COMMIT: Final = "a quorum's disks first, then COMMIT"
HISTORY: Final = "history and currentEpoch first, then the ACK of NEWLEADER"
TORN: Final = {"torn_rate": 0.9, "garbage_rate": 0.9, "zeros_rate": 0.9}
PROMISE: Final = "acceptedEpoch first, then ACKEPOCH"


def _told_early(patch: pytest.MonkeyPatch, on_flushed: Callable[..., None]) -> None:
    real = LogQueue.append

    def append(self: LogQueue, records: Sequence[tuple[int, bytes]]) -> int:
        size = real(self, records)
        if self.on_flushed.__name__ == on_flushed.__name__:
            self.on_flushed(records[-1][0])
        return size

    patch.setattr(LogQueue, "append", append)


@mutant("design §4", ACK, flush_s=0.005)
def follower_acknowledges_what_it_has_not_flushed(patch: pytest.MonkeyPatch) -> None:
    _told_early(patch, LearnerEffects.flushed)


@mutant(
    "design §4, quorum-protocol §16.4", COMMIT, "the leader's log first, then LOGGED", kinds=("slow_disk",), seeds=6
)
def leader_counts_itself_before_its_flush(patch: pytest.MonkeyPatch) -> None:
    _told_early(patch, Leading._logged)


def _reordered(patch: pytest.MonkeyPatch, step: str, early: type, *, last: bool = False) -> None:
    """Move the effect ``early`` of a learner's ``step`` before all its other effects, or after them if ``last``."""
    real = getattr(Learner, step)

    def hasty(self: Learner, argument: Any, effects: list[Any]) -> None:
        before = len(effects)
        real(self, argument, effects)
        effects[before:] = sorted(effects[before:], key=lambda effect: isinstance(effect, early) == last)

    patch.setattr(Learner, step, hasty)


@mutant("quorum-protocol §11", PROMISE, flush_s=0.005)
def accepted_epoch_behind_ackepoch(patch: pytest.MonkeyPatch) -> None:
    _reordered(patch, "_accept_epoch", SetAcceptedEpoch, last=True)


@mutant("trap 22, ZOOKEEPER-4643", "history first, then currentEpoch", kinds=("crash", "stop"), seeds=6, flush_s=0.005)
def current_epoch_before_the_history(patch: pytest.MonkeyPatch) -> None:
    _reordered(patch, "_on_new_leader", SetCurrentEpoch)


@mutant("trap 21, ZOOKEEPER-3911 and -4646", HISTORY, flush_s=0.02)
def newleader_acknowledged_before_the_flush(patch: pytest.MonkeyPatch) -> None:
    _reordered(patch, "_on_new_leader", SendPacket)


@mutant("quorum-protocol §11", HISTORY)
def current_epoch_of_a_learner_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    real = Learner._on_new_leader

    def forgetful(self: Learner, packet: Any, effects: list[Any]) -> None:
        before = len(effects)
        real(self, packet, effects)
        effects[before:] = [effect for effect in effects[before:] if not isinstance(effect, SetCurrentEpoch)]

    patch.setattr(Learner, "_on_new_leader", forgetful)


def _only_in_memory(patch: pytest.MonkeyPatch, setter: str, field: str) -> None:
    async def remember(self: Epochs, epoch: int) -> None:
        setattr(self, field, epoch)
        await trio.lowlevel.checkpoint()

    patch.setattr(Epochs, setter, remember)


@mutant("quorum-protocol §7.1", "currentEpoch first, then NEWLEADER")
def current_epoch_of_the_leader_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    _only_in_memory(patch, "set_current", "current")


@mutant("quorum-protocol §7.1, rule E", "acceptedEpoch first, then LEADERINFO")
def accepted_epoch_of_the_leader_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    _only_in_memory(patch, "set_accepted", "accepted")


@mutant("design §2.6", ACK, COMMIT, kinds=("failed_flush",), seeds=6)
def failed_flush_of_the_log_ignored(patch: pytest.MonkeyPatch) -> None:
    real = NowaitFile.flush

    def flush(self: NowaitFile) -> None:
        real(self)
        self._flushed = True

    patch.setattr(NowaitFile, "flush", flush)


@mutant("design §2.6", ACK, COMMIT, "acknowledged writes survive", kinds=("failed_flush",), seeds=6)
def failed_flush_tried_again(patch: pytest.MonkeyPatch) -> None:
    real = NowaitFile.flush

    def flush(self: NowaitFile) -> None:
        real(self)
        if not self._flushed:
            self._system.flush(self._fd)  # Linux says yes, and writes nothing.
            self._flushed = True

    patch.setattr(NowaitFile, "flush", flush)


@mutant("design §2.6", ACK, COMMIT, kinds=("full_disk",), seeds=6)
def full_disk_ignored(patch: pytest.MonkeyPatch) -> None:
    failed_flush_of_the_log_ignored(patch)


@mutant(
    "disk-format §2",
    "digests",
    "same",
    "Corrupt",
    "commits",
    kinds=("flipped_bit",),
    seeds=8,
    limits={"committed_log_txns_max": 500, "snap_count": 1000},
)
def checksums_of_the_log_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(log_format, "adler32", lambda _: 1)


@mutant("disk-format §5", "a vote matches the disk", kinds=("crash", "stop", "crash_all"), seeds=6)
def log_not_replayed_at_start(patch: pytest.MonkeyPatch) -> None:
    async def nothing(self: TxnLog, zxid: int, skip: object = None, **_: object) -> LogReader:
        await trio.lowlevel.checkpoint()
        return LogReader(self.disk, [], {}, zxid, with_predecessor=False)

    patch.setattr(TxnLog, "read_after", nothing)


_TAKING_OVER: ContextVar[bool] = ContextVar("taking_over", default=False)

SNAPSHOTS: Final = {"committed_log_txns_max": 2, "snap_count": 1000}
"""Limits under which any returning peer is synchronized by a snapshot."""
FAR_BEHIND: Final[Any] = {"kinds": ("crash", "stop"), "limits": SNAPSHOTS, "settings": {"snapshot_size_factor": -1.0}}


@mutant("trap 13, ZOOKEEPER-2872", HISTORY, "history first", seeds=6, **FAR_BEHIND)
def snapshot_of_the_leader_not_written(patch: pytest.MonkeyPatch) -> None:
    replace, write = Database.replace, snapshot_files.write_snapshot

    async def taking_over(self: Database, *args: Any, **options: Any) -> None:
        token = _TAKING_OVER.set(True)
        try:
            await replace(self, *args, **options)
        finally:
            _TAKING_OVER.reset(token)

    async def unless(disk: Disk, tree: DataTree, *args: Any, **options: Any) -> int:
        if _TAKING_OVER.get():
            await trio.lowlevel.checkpoint()
            return tree.last_zxid
        return await write(disk, tree, *args, **options)

    patch.setattr(Database, "replace", taking_over)
    patch.setattr(snapshot_files, "write_snapshot", unless)


@mutant(
    "disk-format §4",
    "digests",
    "CorruptLog",
    "same",
    "equal",
    kinds=("crash", "crash_all"),
    seeds=8,
    limits={"snap_count": 20, "snapshot_chunk_bytes": 256},
    flush_s=0.005,
)
def fuzzy_snapshot_named_by_its_end(patch: pytest.MonkeyPatch) -> None:
    async def write(
        disk: Disk,
        tree: DataTree,
        events: Events,
        chunk_bytes: int,
        compression: Method = "",
        *,
        exact: bool = True,
        **_: Any,
    ) -> int:
        assert not compression
        chunks = []
        for chunk in snapshot_chunks(tree, tree.last_zxid, chunk_bytes, exact=exact):
            chunks.append(chunk)
            await trio.sleep(0.05)
        zxid = tree.last_zxid
        # The trailer gets the same zxid; otherwise the server itself rejects the file as misnamed.
        content = b"".join(chunks)[: -struct.calcsize(">qqi1s")] + struct.pack(">q", zxid)
        chunks = [content, struct.pack(">qi1s", adler32(content), 1, b"/")]
        async with disk.stream_atomic(file_name(SNAPSHOT, zxid)) as file:
            for chunk in chunks:
                await file.write(chunk)
        return zxid

    patch.setattr(snapshot_files, "write_snapshot", write)


@mutant(
    "quorum-protocol §21",
    "epochs never decrease",
    PROMISE,
    HISTORY,
    "first, then",
    kinds=("failed_flush", "crash"),
    seeds=20,
)
def failed_write_of_an_epoch_ignored(patch: pytest.MonkeyPatch) -> None:
    for setter, field in (("set_accepted", "accepted"), ("set_current", "current")):
        real = getattr(Epochs, setter)

        async def careless(self: Epochs, epoch: int, real: Any = real, field: str = field) -> None:
            try:
                await real(self, epoch)
            except DiskFailed:
                setattr(self, field, epoch)

        patch.setattr(Epochs, setter, careless)


@mutant("Rebello et al., USENIX ATC 2020", "a vote matches the disk", ACK, COMMIT, kinds=("failed_flush",), seeds=6)
def what_a_failed_flush_left_is_trusted(patch: pytest.MonkeyPatch) -> None:
    """At startup, data from a failed flush is only flushed, not written again."""

    async def flush(self: SimDisk, appended: str, doubtful_bytes: int) -> None:
        del doubtful_bytes
        await self.flush(appended, 0)

    patch.setattr(SimDisk, "make_durable", flush)


OFTEN: Final = {"snap_count": 8, "snapshots_kept": 1, "snapshot_chunk_bytes": 256, "committed_log_txns_max": 20}
"""Limits under which a snapshot is written every few transactions, while more are in flight."""


@mutant("disk-format §6", "every snapshot that stays", seeds=4, limits=OFTEN, flush_s=0.02)
def purge_of_the_log_that_leads_on_from_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    async def purge(snapshots: Disk, logs: Disk, keep: int, events: Events, *retained: object) -> None:
        del events, retained
        *old, (oldest, _) = sorted_by_zxid(await snapshots.list(), SNAPSHOT)
        assert keep == 1
        for _, name in old:
            await snapshots.remove(name)
        for zxid, name in sorted_by_zxid(await logs.list(), LOG)[:-1]:
            if zxid <= oldest:
                await logs.remove(name)

    patch.setattr(retention, "purge", purge)


@mutant(
    "disk-format §5",
    "none of the",
    kinds=("flipped_bit",),
    seeds=8,
    limits={"snap_count": 20, "snapshots_kept": 3, "committed_log_txns_max": 500},
)
def refuses_to_start_though_an_older_snapshot_is_whole(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshot_files, "CANDIDATES_MAX", 1)


@mutant(
    "disk-format §6",
    "acceptedEpoch first",
    "currentEpoch first",
    "history and currentEpoch first",
    "epochs never decrease",
    kinds=("stop", "crash"),
    seeds=6,
)
def prepared_file_is_taken_whatever_it_says(patch: pytest.MonkeyPatch) -> None:
    """The prepared file may have been written for another epoch."""

    async def write_atomic(self: Any, name: str, data: bytes) -> None:
        ready = self._ready.pop(name, None) is not None
        await self._replace(name, f"{TEMPORARY_PREFIX}{name}" if ready else f"{name}.tmp", None if ready else data)

    patch.setattr(SmallFiles, "write_atomic", write_atomic)


@mutant("disk-format §6", "recovery claims only the epoch of its history", kinds=("crash", "crash_all"), seeds=12)
def start_takes_the_accepted_epoch_for_the_current_one(patch: pytest.MonkeyPatch) -> None:
    def recovered_epoch(last_zxid: int, *, current: int, accepted: int, unfinished: int = -1) -> int:
        return accepted if last_zxid >> 32 > current else current

    patch.setattr("trioquorum.storage.epochs.recovered_epoch", recovered_epoch)
