"""Checks, during the replay at startup, that the files form one history (disk-format §5).

Checksums show that each record is intact, not that the records belong together. A log file may be missing between two
epochs, a discarded one may have come back, or the files may be another ensemble's. ``ReplayCheck`` notices that from
the content: the digests, operations that cannot have succeeded, and what ``origin`` records about the history.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import Code, CorruptLog, CorruptSnapshot, PeerProtocolError
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.charsets import has_portable_digest
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.log_format import HEADER
from trioquorum.server.storage.provenance import ORIGIN_FILE, Origin, fingerprint
from trioquorum.server.storage.snapshot_files import LOG, LoadedSnapshot, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader, Record, TxnLog, end_of_data, find_record
from trioquorum.tree.apply import Applied
from trioquorum.tree.digest import VERSION
from trioquorum.wire.records import Op
from trioquorum.wire.txn import decode_txn
from trioquorum.wire.zxid import zxid_counter
from trioquorum.zab.gaps import fork_zxid

_IMPOSSIBLE: Final = (Code.NONODE, Code.NODEEXISTS)
_CHANGES: Final = (Op.CREATE, Op.CREATE2, Op.DELETE, Op.SET_DATA)


class ReplayCheck:
    """Compares a replay that starts at ``snapshot_zxid`` and ends at ``last_zxid`` with the ``origin`` file.

    Every method raises ``CorruptLog`` if the files contradict each other.
    """

    def __init__(self, origin: Origin, snapshot_zxid: int, last_zxid: int, *, copied_in: bool = False) -> None:
        # Data that ends inside a rollback was put back by an operator, which undoes the rollback. A complete leader
        # does not mark its gap as a rollback, so any gap counts if copying files has made this replica incomplete.
        is_restored = copied_in and last_zxid < origin.committed
        self._gaps = [
            gap for gap in origin.gaps if not ((gap.rollback or is_restored) and gap.after < last_zxid < gap.before)
        ]
        self._witness = origin.witness if origin.witness and origin.witness[0] > snapshot_zxid else None
        self._check_gaps(snapshot_zxid)

    def check_batch(self, batch: Sequence[Record]) -> None:
        """Check the next records of the log."""
        first, last = batch[0][0], batch[-1][0]
        if any(gap.after < last and first < gap.before for gap in self._gaps):
            for zxid, _ in batch:
                self._check_gaps(zxid)
        if self._witness is not None and self._witness[0] <= last:
            witness, self._witness = self._witness, None
            if witness not in map(fingerprint, batch):
                problem = (
                    f"the log lacks the committed transaction {witness[0]:#x} that the file {ORIGIN_FILE} describes"
                )
                raise CorruptLog(Diagnosis(problem, Remedy.ACCEPT_COPIED_LOGS))

    def _check_gaps(self, zxid: int) -> None:
        if (fork := fork_zxid(self._gaps, zxid)) is not None:
            problem = (
                f"the data has transaction {zxid:#x}, but the file {ORIGIN_FILE} records that the history continued "
                f"from {fork:#x}"
            )
            raise CorruptLog(Diagnosis(problem, Remedy.REMOVE_RETURNED_FILES))

    def check_applied(self, zxid: int, applied: Applied) -> None:
        """Check the result of a transaction on an exact tree. The leader logs only operations that succeed."""
        for part in applied.parts or (applied,):
            # Servers create and update the znodes below /zookeeper without a transaction.
            if part.err in _IMPOSSIBLE and part.type != Op.ERROR and not (part.path or "").startswith("/zookeeper/"):
                problem = (
                    f"transaction {zxid:#x} fails with {Code(part.err).name} on {part.path}, so part of the log is "
                    "missing or belongs to other data"
                )
                raise CorruptLog(Diagnosis(problem, Remedy.RESTORE_FILES, files="the files"))


async def check_snapshot_name(log: TxnLog, loaded: LoadedSnapshot) -> None:
    """Compare a snapshot whose trailer has no zxid with the log. Its znodes must show every change up to its name.

    Raises:
        CorruptSnapshot: the snapshot is older than its name says.
    """
    await trio.lowlevel.checkpoint()
    if not (loaded.unconfirmed_name and zxid_counter(loaded.zxid) and loaded.end < loaded.zxid):
        return
    with suppress(CorruptLog, PeerProtocolError):  # The replay does not need this part of the log.
        async for batch in await log.read_from(loaded.end):
            for zxid, payload in batch:
                if zxid > loaded.zxid:
                    return
                if zxid > loaded.end and decode_txn(payload).header.type in _CHANGES:
                    problem = f"{loaded.unconfirmed_name} is misnamed: it lacks transaction {zxid:#x}"
                    raise CorruptSnapshot(Diagnosis(problem, Remedy.RENAME_FILE, renaming="it"))


def differs_from_last_record(log: TxnLog, loaded: LoadedSnapshot) -> bool:
    """Return True if an exact snapshot and the last record of the log both have a digest, and the two differ."""
    record = log.last_record
    if record is None or loaded.digest is None or loaded.digest.zxid != loaded.zxid or not loaded.tree.keeps_digest:
        return False
    with suppress(PeerProtocolError):
        logged = decode_txn(record[1]).digest
        differs = logged is not None and logged.version == VERSION and logged.tree_digest != loaded.tree.digest
        return differs and has_portable_digest(loaded.tree)
    return False


async def contradicts_witness(log: TxnLog, origin: Origin, snapshot_zxid: int) -> bool:
    """Return True if the log has another transaction than ``origin`` describes, where the replay skips it."""
    await trio.lowlevel.checkpoint()
    witness = origin.witness
    if witness is None or witness[0] > snapshot_zxid:
        return False
    record = await find_logged(log, witness[0])
    return record is not None and fingerprint(record) != witness


async def find_logged(log: TxnLog, zxid: int) -> Record | None:
    """Return the record of transaction ``zxid``, or None if the log lacks it or cannot be read there."""
    await trio.lowlevel.checkpoint()
    record = log.last_record
    if zxid < log.last_zxid:
        with suppress(CorruptLog):
            if batch := await anext(await log.read_from(zxid), None):
                record = batch[0]
    return record if record is not None and record[0] == zxid else None


async def highest_logged(disk: Disk) -> tuple[int, bool]:
    """Return the highest zxid that can be read in the newest logs, skipping damage, and whether the log ends there.

    It may not if the last record is followed by anything but zeros, or if a later file has no readable record.
    """
    certain = True
    for named, name in reversed(sorted_by_zxid(await disk.list(), LOG)):
        last, at = await _last_record(disk, name)
        size = await disk.size(name)
        if last:
            return last, certain and named <= last and await end_of_data(disk, name, at, size) == at
        certain = certain and size == len(HEADER)
    return 0, False


async def _last_record(disk: Disk, name: str) -> tuple[int, int]:
    """Return the highest zxid in a file that may be damaged, and the offset after its last valid record."""
    end = await end_of_data(disk, name, 0, await disk.size(name))
    last, at = 0, len(HEADER)
    while (found := await find_record(disk, name, at, end)) is not None:
        reader = FileReader(disk, name, start=found)
        with suppress(CorruptLog):
            while batch := await reader.next_batch():
                last = max(last, batch[-1][0])
        at = max(reader.at, found + 1)
    return last, at
