"""Notices that another program has deleted or replaced a file that a restart needs.

Appends to a deleted log succeed, so a server would keep acknowledging writes that no file holds. While it runs, its
memory still has all of them, and a new snapshot saves them (``peer/upkeep/file_monitor.py``).

A directory may hold thousands of files, so it is listed only after the server has changed its snapshots or logs itself.
Otherwise only the remembered names are examined. Each log's header and the end of the last record are read back by
name, which reveals a log that was emptied or replaced, and needs no stable inode numbers.
"""

from collections.abc import Collection, Iterable
from typing import Final

from trioquorum.server.storage.completeness import COMPLETE_FILE
from trioquorum.server.storage.disk_interface import Disk, Expectation
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.log_format import HEADER, HEADER_PREFIX
from trioquorum.server.storage.provenance import ORIGIN_FILE
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileOffset, TxnLog

SIDE_FILES: Final = frozenset((ACCEPTED_EPOCH_FILE, CURRENT, ORIGIN_FILE, COMPLETE_FILE))
"""The small files that are written again from memory. Losing only these needs no new snapshot."""

_END_OF_RECORD: Final = b"B"


class NeededFiles:
    """The files that a restart needs, in the snapshot directory ``disk`` and in the directory of ``log``.

    ``is_suspected`` means that a survey has missed one. The server itself may have been changing the files, so only
    ``find_lost`` can confirm that.
    """

    def __init__(self, disk: Disk, log: TxnLog) -> None:
        self.is_suspected = False
        self._disk = disk
        self._log = log
        self._snapshot = ""  # the newest one, or empty while the directories must be listed
        self._logs: set[str] = set()
        self._side_files: set[tuple[Disk, str]] = set()

    @property
    def is_check_due(self) -> bool:
        """True if ``find_lost`` should be called."""
        return self.is_suspected or not self._snapshot

    def forget(self) -> None:
        """Forget the snapshot and the logs, because this server is changing them."""
        self._snapshot, self._logs = "", set()

    def expected_in(self, disk: Disk) -> list[Expectation]:
        """Return what ``disk`` must have now."""
        if not self._snapshot:
            return []
        expected = [Expectation(name) for owner, name in self._side_files if owner is disk]
        if disk is self._disk:
            expected.append(Expectation(self._snapshot))
        if disk is self._log.disk:
            name, size = end = max(self._log.durable_end(), self._log.closed_end)  # The other one has no name.
            if size > len(HEADER):
                self._logs.add(name)
            expected += expect_logs(self._logs, end)
        return expected

    async def find_lost(self) -> list[str]:
        """Return the files that are gone or replaced. The server must not purge or truncate meanwhile.

        Raises:
            StorageError: a directory cannot be read.
        """
        self.is_suspected = False
        if not self._snapshot:
            await self._list()
        if not self._snapshot:
            return ["every snapshot"]
        lost: list[str] = []
        for disk in dict.fromkeys((self._disk, self._log.disk)):
            lost += (await disk.survey(self.expected_in(disk))).lost
        purged = await self._find_purged_logs() if lost else set()
        self._logs -= purged
        return sorted(set(lost) - purged)

    async def _find_purged_logs(self) -> set[str]:
        """Return the logs that are gone, but end within the snapshot. A nearly full disk makes a purge delete them.

        A restart does not need such a log. While it exists, it is still examined, because a restart then reads it.
        """
        [(zxid, _)] = sorted_by_zxid([self._snapshot], SNAPSHOT)
        existing = sorted_by_zxid(await self._log.disk.list(), LOG)
        replay_from = max((first for first, _ in existing if first <= zxid + 1), default=0)
        covered = {name for first, name in sorted_by_zxid(self._logs, LOG) if first < replay_from}
        return covered.difference(name for _, name in existing)

    async def _list(self) -> None:
        names, log_names = await self._disk.list(), await self._log.disk.list()
        self._side_files |= {(self._disk, name) for name in (SIDE_FILES - {COMPLETE_FILE}).intersection(names)}
        if COMPLETE_FILE in log_names:
            self._side_files.add((self._log.disk, COMPLETE_FILE))
        for zxid, name in sorted_by_zxid(names, SNAPSHOT)[-1:]:
            logs = sorted_by_zxid(await self._log.files_from(zxid), LOG)
            self._logs = {log for first, log in logs if first <= self._log.last_zxid}  # A later one may be unwritten.
            self._snapshot = name


def expect_logs(logs: Iterable[str], durable_end: FileOffset) -> list[Expectation]:
    """Return the expectations for ``logs``, whose last record ends at ``durable_end``."""
    name, size = durable_end
    last_record = [Expectation(name, size - 1, _END_OF_RECORD)] if size > len(HEADER) else []
    return [*(Expectation(log, 0, HEADER_PREFIX) for log in sorted(logs)), *last_record]


def needs_snapshot(lost: Collection[str]) -> bool:
    """Return True if the ``lost`` files held transactions."""
    return not SIDE_FILES.issuperset(lost)
