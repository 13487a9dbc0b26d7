"""Loads a server's directories at startup (disk-format §5).

``Recovery`` takes three steps, and makes no judgement of its own:

1. It gathers the evidence (``storage/evidence.py``), which includes loading the newest snapshot and replaying the log.
2. It passes the evidence to ``decide`` (``storage/verdict.py``).
3. It acts on the verdict.

Until the third step no data is changed, except that a torn tail is cut off the log. So putting missing files back and
restarting always undoes a verdict.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from trioquorum.errors import CorruptLog, CorruptSnapshot, StorageError
from trioquorum.events import DamageFound, DamageRepaired, DataUntrusted, Events, FileIgnored
from trioquorum.limits import Limits
from trioquorum.server.storage import snapshot_files
from trioquorum.server.storage.advice import Diagnosis, Remedy, diagnose
from trioquorum.server.storage.applier import Applier, CommittedLog
from trioquorum.server.storage.completeness import Completeness
from trioquorum.server.storage.compression import Method
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.epochs import read_current_epoch
from trioquorum.server.storage.evidence import Evidence, Failure, SnapshotFacts, Trial, Trust
from trioquorum.server.storage.log_writer import LogWriter
from trioquorum.server.storage.provenance import INITIALIZE_MARKER, Origin
from trioquorum.server.storage.quarantine import quarantine_files, quarantine_tail
from trioquorum.server.storage.replay import Replayer
from trioquorum.server.storage.set_aside import RESYNC_MARKER
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, LoadedSnapshot, parse_file_zxid, sorted_by_zxid
from trioquorum.server.storage.snapshot_source import Source, is_comparable, judge_source, trial_start
from trioquorum.server.storage.txn_log import APPEND_BYTES, TxnLog
from trioquorum.server.storage.verdict import (
    Action,
    Verdict,
    decide,
    find_failure,
    has_logs_from_before_restore,
    is_repairable,
)
from trioquorum.server.storage.verification import (
    ReplayCheck,
    check_snapshot_name,
    contradicts_witness,
    differs_from_last_record,
    find_logged,
    highest_logged,
)
from trioquorum.tree.data_tree import TreeFactory


class Recovery:
    """One start of a server. ``run`` sets the public attributes, from which ``Database.load`` builds the database.

    ``snapshot_end`` and ``replayed`` are described in ``Database``.
    """

    txn_log: TxnLog
    log_writer: LogWriter
    applier: Applier
    origin: Origin
    verdict: Verdict
    snapshot_end: int
    replayed = (0, 0)
    _completeness: Completeness

    def __init__(
        self,
        disk: Disk,
        log_disk: Disk,
        limits: Limits,
        events: Events,
        slow_flush_ms: int,
        new_tree: TreeFactory,
        compression: Method,
        my_id: int,
    ) -> None:
        self._disk = disk
        self._log_disk = log_disk
        self._limits = limits
        self._events = events
        self._slow_flush_ms = slow_flush_ms
        self._new_tree = new_tree
        self._compression = compression
        self._my_id = my_id

    async def run(self, trust: Trust) -> None:
        """Load the directories.

        Raises:
            StorageError: the server must not start from them.
        """
        disk, log_disk = self._disk, self._log_disk
        if isinstance(disk, RealDisk) and isinstance(log_disk, RealDisk):
            disk.log_disk = log_disk
        if disk is not log_disk:
            _reject_misplaced_files(await disk.list(), await log_disk.list())
        await snapshot_files.remove_unfinished(disk)
        if disk is not log_disk:
            await disk.make_durable("", 0)
        _report_ignored_files({*await disk.list(), *await log_disk.list()}, self._events)
        self._completeness = await Completeness.load(log_disk)
        await self._load(trust)

    async def _load(self, trust: Trust) -> None:
        evidence = await self._gather(trust)
        self.verdict = decide(evidence)
        await self._act(self.verdict, evidence)

    # Gathering the evidence

    async def _gather(self, trust: Trust) -> Evidence:
        try:
            evidence = await self._read_data(trust)
        except (CorruptLog, CorruptSnapshot) as error:
            evidence = Evidence(trust=trust, failure=Failure(type(error), diagnose(error)))
        if (failure := find_failure(evidence)) is None or not is_repairable(evidence, failure):
            return evidence
        await self._open_log(recover=False)  # This also drops the partly loaded tree.
        evidence = await self._read_side_files(trust)
        last_logged, is_certain = await highest_logged(self._log_disk)
        return replace(evidence, failure=failure, last_logged=last_logged, is_log_end_certain=is_certain)

    async def _open_log(self, *, recover: bool) -> None:
        """Start over with an empty tree. With ``recover``, find the end of the log and cut off a torn tail."""
        limits, events = self._limits, self._events
        in_flight_max = max(APPEND_BYTES, limits.log_batch_bytes_max, limits.client_frame_bytes_max)
        self.txn_log = TxnLog(self._log_disk, events, in_flight_max)
        self.txn_log.completeness = self._completeness
        self.txn_log.data_disk = self._disk
        self.txn_log.keep_tail = partial(quarantine_tail, self._disk, self._log_disk)
        if recover:
            await self.txn_log.recover()
        clock = trio.lowlevel.current_clock().current_time
        self.log_writer = LogWriter(self.txn_log, limits, events, self._slow_flush_ms, clock)
        self.applier = self._new_applier(events)

    def _new_applier(self, events: Events) -> Applier:
        committed_log = CommittedLog(self._limits.committed_log_txns_max, self._limits.committed_log_bytes_max)
        return Applier(self._new_tree(), committed_log, events)

    async def _read_side_files(self, trust: Trust) -> Evidence:
        self.origin = await Origin.load(self._disk, self._my_id, 0)
        names, log_names = await self._disk.list(), await self._log_disk.list()
        return Evidence(
            trust=trust,
            origin=self.origin.facts(),
            marker=self._completeness.facts(),
            current_epoch=await read_current_epoch(self._disk),
            has_resync_marker=RESYNC_MARKER in names,
            has_initialize_marker=INITIALIZE_MARKER in log_names,
            snapshots=tuple(zxid for zxid, _ in sorted_by_zxid(names, SNAPSHOT)),
            logs=tuple(zxid for zxid, _ in sorted_by_zxid(log_names, LOG)),
            last_logged=self.txn_log.last_zxid,
        )

    async def _read_data(self, trust: Trust) -> Evidence:
        """Load the newest snapshot, and replay the log over it unless the two do not belong together."""
        await self._open_log(recover=True)
        began, evidence = trio.current_time(), await self._read_side_files(trust)
        loaded = await snapshot_files.load_newest(self._disk, self._events, self._new_tree)
        if loaded is not None:
            evidence, loaded = await self._examine_snapshot(evidence, loaded)
        if not evidence.has_data or find_failure(evidence) is not None:
            return evidence
        if loaded is None:
            loaded = LoadedSnapshot(tree=self._new_tree(), zxid=0, digest=None, skipped=set())
            check = ReplayCheck(self.origin, 0, evidence.last_logged)
        else:
            last = max(evidence.last_logged, loaded.zxid)
            check = ReplayCheck(self.origin, loaded.zxid, last, copied_in=trust.copied_in)
        replayer = Replayer(self.applier, self.txn_log, self.log_writer, self._events)
        self.replayed = await replayer.replay(loaded, trio.current_time() - began, check)
        return replace(evidence, last_zxid=self.applier.tree.last_zxid)

    async def _examine_snapshot(self, evidence: Evidence, loaded: LoadedSnapshot) -> tuple[Evidence, LoadedSnapshot]:
        """Add the facts about ``loaded``, the cheap ones first, until they suffice to judge its source.

        Also return the snapshot, which is read again if its tree had to be freed for a trial replay.
        """
        log, facts = self.txn_log, SnapshotFacts(zxid=loaded.zxid, end=loaded.end)
        evidence = replace(evidence, snapshot=facts)
        if not has_logs_from_before_restore(evidence):
            await check_snapshot_name(log, loaded)
        if not is_comparable(evidence):
            return evidence, loaded
        facts = replace(
            facts,
            differs_from_last_record=differs_from_last_record(log, loaded),
            contradicts_witness=await contradicts_witness(log, self.origin, loaded.zxid),
        )
        if judge_source(replace(evidence, snapshot=facts)) is not Source.OWN:
            facts = replace(facts, is_in_log=await find_logged(log, loaded.zxid) is not None)
            if (start := trial_start(evidence, facts)) is not None:
                digest = loaded.tree.digest
                loaded.tree.clear()  # Two large trees may not fit in memory.
                facts = replace(facts, trial=await self._try_replay(start, digest))
                again = await snapshot_files.load_newest(self._disk, Events(), self._new_tree)
                if again is None or again.zxid != loaded.zxid:
                    raise StorageError(f"the snapshot of {loaded.zxid:#x} changed while it was loaded; try again")
                loaded = again
        return replace(evidence, snapshot=facts), loaded

    async def _try_replay(self, start: int, digest: int) -> Trial:
        """Replay the whole log over the newest snapshot up to ``start``, and compare the result with ``digest``."""
        unlogged, log, trial = Events(), self.txn_log, Trial.NONE
        applier = self._new_applier(unlogged)
        with suppress(CorruptLog, CorruptSnapshot):
            if older := await snapshot_files.load_newest(self._disk, unlogged, self._new_tree, start):
                check = ReplayCheck(self.origin, older.zxid, log.last_zxid)
                await Replayer(applier, log, self.log_writer, unlogged).replay(older, check=check)
                trial = Trial.SAME_DIGEST if applier.tree.digest == digest else Trial.OTHER_DIGEST
        applier.tree.clear()
        return trial

    # Acting on the verdict

    async def _act(self, verdict: Verdict, evidence: Evidence) -> None:
        if verdict.loss is not None:
            self._completeness.loss = verdict.loss
        self.snapshot_end = 0 if evidence.snapshot is None else evidence.snapshot.end
        if verdict.failure is not None:
            await self._handle_failure(verdict, verdict.failure, evidence.trust)
            return
        if not evidence.has_data:
            await self._completeness.persist_loss()  # A new snapshot would hide the loss.
            if evidence.has_resync_marker:
                await self._disk.remove(RESYNC_MARKER)
        if verdict.action is Action.START_UNTRUSTED:
            self._events.emit(DataUntrusted())
        elif verdict.action in (Action.START_EMPTY, Action.START_FROM_LOG):
            await self._write_snapshot()
        self.origin = await Origin.load(self._disk, self._my_id, evidence.last_zxid)
        if evidence.has_initialize_marker:
            await self._log_disk.remove(INITIALIZE_MARKER)

    async def _handle_failure(self, verdict: Verdict, failure: Failure, trust: Trust) -> None:
        if verdict.action is Action.REFUSE:
            raise failure.error(failure.diagnosis)
        self._events.emit(DamageFound(reason=failure.diagnosis.problem))
        if verdict.action is Action.START_DAMAGED:
            await self._completeness.require(verdict.required_zxid)
            return
        _, name = sorted_by_zxid(await self._disk.list(), SNAPSHOT)[0]
        directory, names = await quarantine_files(self._disk, [(self._disk, name)])
        await self._write_snapshot()
        self._events.emit(DamageRepaired(directory=directory, files=names))
        await self._load(replace(trust, repair=False))

    async def _write_snapshot(self) -> None:
        chunk_bytes = self._limits.snapshot_chunk_bytes
        await snapshot_files.write_snapshot(self._disk, self.applier.tree, self._events, chunk_bytes, self._compression)


def _report_ignored_files(names: Iterable[str], events: Events) -> None:
    """Report files that ZooKeeper might load as a log or snapshot, but whose names are not valid."""
    for name in sorted(names):
        prefix, dot, _ = name.partition(".")
        if dot and prefix in (LOG, SNAPSHOT) and parse_file_zxid(name, prefix) is None:
            events.emit(FileIgnored(file=name))


def _reject_misplaced_files(names: Sequence[str], log_names: Sequence[str]) -> None:
    """Refuse logs among the data directory's ``names``, and snapshots among the log directory's ``log_names``."""
    logs, snapshots = sorted_by_zxid(names, LOG), sorted_by_zxid(log_names, SNAPSHOT)
    if not logs and not snapshots:
        return
    problem = f"found {logs[0][1]} in data_dir" if logs else f"found {snapshots[0][1]} in data_log_dir"
    if snapshots:
        raise StorageError(Diagnosis(problem, Remedy.CORRECT_DIRECTORIES))
    raise StorageError(Diagnosis(problem, Remedy.SEPARATE_LOGS if sorted_by_zxid(log_names, LOG) else Remedy.MOVE_LOGS))
