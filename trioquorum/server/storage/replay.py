"""Rebuilds the tree from a snapshot and the log after it: at startup, and after a truncation (disk-format §5)."""

from collections.abc import Sequence
from typing import Final

import trio

from trioquorum.errors import CorruptLog, PeerProtocolError
from trioquorum.events import DatabaseLoaded, Events
from trioquorum.server.storage.advice import Diagnosis, Remedy
from trioquorum.server.storage.applier import Applier, Record
from trioquorum.server.storage.log_writer import LogWriter
from trioquorum.server.storage.snapshot_files import LoadedSnapshot
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.server.storage.verification import ReplayCheck
from trioquorum.wire.txn import decode_txn

REPLAY_TXNS_PER_CHECKPOINT: Final = 128


class Replayer:
    """Gives ``applier`` the tree of a snapshot, and then the transactions of the log."""

    def __init__(self, applier: Applier, txn_log: TxnLog, log_writer: LogWriter, events: Events) -> None:
        self.applier = applier
        self._txn_log = txn_log
        self._log_writer = log_writer
        self._events = events

    async def replay(
        self, loaded: LoadedSnapshot, loading_s: float = 0.0, check: ReplayCheck | None = None
    ) -> tuple[int, int]:
        """Install the ``loaded`` snapshot, replay the log after it, and return that log's transaction count and size.

        ``loading_s`` is the snapshot's load time.

        Raises:
            CorruptLog: the log is corrupt, does not continue from this snapshot, or fails the ``check``.
        """
        began = trio.current_time()
        tree, log, digests = loaded.tree, self._txn_log, self.applier.digests
        self.applier.replace_tree(tree)
        log.base = loaded.zxid
        digests.start_from_snapshot(tree, loaded.digest, loaded.end)
        if check is not None and log.last_zxid > loaded.end and not log.completeness.fuzzy:
            digests.set_exact_from(log.last_zxid)
        missed = set(loaded.skipped)
        count = size = 0
        async for batch in await log.read_after(loaded.zxid, read_ahead=True):
            if check is not None:
                check.check_batch(batch)
            batch_bytes = sum(len(payload) for _, payload in batch)
            self.applier.committed_log.logged(batch, batch_bytes)
            await self._replay_batch(batch, check)
            if missed:
                missed.difference_update(zxid for zxid, _ in batch)
            count, size = count + len(batch), size + batch_bytes
        if log.last_zxid <= loaded.zxid:
            # The log must not skip transactions within a file, and a purge can remove only files that have ended.
            await self._log_writer.roll()
        if missed:
            # A peer that received a snapshot from a leader never logged the transactions before it.
            problem = (
                f"the snapshot of {max(missed):#x} cannot be used, and the log does not reach it from the snapshot of "
                f"{loaded.zxid:#x}: transactions are lost"
            )
            raise CorruptLog(Diagnosis(problem, Remedy.RESTORE_FILES, files="the snapshot"))
        if check is not None and digests.diverged:
            problem = (
                f"the tree does not match the digest of transaction {digests.first_mismatch:#x}, so part of the log is "
                "missing or belongs to other data"
            )
            raise CorruptLog(Diagnosis(problem, Remedy.DISABLE_DIGESTS))
        self._events.emit(
            DatabaseLoaded(
                snapshot_zxid=loaded.zxid,
                last_zxid=tree.last_zxid,
                log_txns=count,
                nodes=len(tree.nodes),
                duration_ms=int((trio.current_time() - began + loading_s) * 1000),
                snapshot_ms=int(loading_s * 1000),
            )
        )
        return count, size

    async def _replay_batch(self, batch: Sequence[Record], check: ReplayCheck | None) -> None:
        applier, digests = self.applier, self.applier.digests
        for count, (zxid, payload) in enumerate(batch, 1):
            exact, applied = digests.exact, None
            try:
                txn = decode_txn(payload)
                if not applier.start_sliced(txn):
                    applied = applier.apply(txn)
                while applied is None and (applied := applier.apply_slice()) is None:
                    await trio.lowlevel.checkpoint()
            except PeerProtocolError as error:
                raise CorruptLog(f"cannot decode transaction {zxid:#x} in the log: {error}") from None
            if (applied.err or applied.parts) and exact and check is not None and txn.digest is None:
                check.check_applied(zxid, applied)
            if count % REPLAY_TXNS_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
