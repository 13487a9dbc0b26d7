"""A position in the history, from which a master later reads what a synchronizing learner has missed."""

from collections.abc import Awaitable, Callable

from trioquorum.errors import CorruptLog
from trioquorum.server.storage.applier import Applier, Record
from trioquorum.server.storage.log_writer import LogWriter
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.wire.zxid import zxid_counter


class LogCursor:
    """Starts at the last applied transaction, ``zxid``. ``Database.log_cursor`` keeps the log after it from a purge.

    A log file may have gigabytes, and searching it for ``zxid`` could take longer than a learner waits. So the cursor
    remembers where the file ended, and keeps the few transactions that were logged before that but not yet applied.
    """

    def __init__(self, applier: Applier, log_writer: LogWriter, txn_log: TxnLog) -> None:
        self._applier = applier
        self._log_writer = log_writer
        self._txn_log = txn_log
        self.zxid = applier.tree.last_zxid
        self._unapplied = list(applier.committed_log.unapplied())
        self._file_end = txn_log.durable_end()

    async def advance(self, consume: Callable[[list[Record]], Awaitable[None]]) -> None:
        """Pass the transactions after ``zxid`` to ``consume`` in batches, up to the last one applied at this call.

        Raises:
            StorageError: the log is corrupt, or was deleted to free disk space.
        """
        target = LogCursor(self._applier, self._log_writer, self._txn_log)
        reached = self.zxid

        async def consume_committed(records: list[Record]) -> None:
            nonlocal reached
            if committed := [record for record in records if record[0] <= target.zxid]:
                await consume(committed)
                reached = committed[-1][0]

        await consume_committed(self._unapplied)
        if reached < target.zxid:
            await self._log_writer.drained()  # A quorum may have committed them without this peer's disk.
            async for batch in await self._txn_log.read_after(reached, self._file_end):
                await consume_committed(batch)
                if batch[-1][0] >= target.zxid:
                    break
        if reached < target.zxid and zxid_counter(target.zxid):
            raise CorruptLog(f"the log ends at 0x{reached:x}, before 0x{target.zxid:x}")
        self.zxid, self._unapplied, self._file_end = target.zxid, target._unapplied, target._file_end
