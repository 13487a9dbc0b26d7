"""Builds a tree as of one transaction, from a fuzzy snapshot and the transactions that were committed meanwhile.

A snapshot of a live tree is fuzzy: it may hold a part of a multi. Beside its log that does no harm, but a backup or a
download is restored without a log. Applying every transaction that the snapshot may partly contain makes it exact.
"""

from collections.abc import Callable, Iterable
from typing import Final

import trio

from trioquorum.server.storage.snapshot_files import PARSE_BYTES
from trioquorum.server.storage.snapshot_format import SnapshotParser
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.txn import decode_txn

TXNS_PER_CHECKPOINT: Final = 128


class TreeCopy:
    """Fills the empty ``tree``. Call ``feed`` with the body of a snapshot, then ``finish_snapshot``, then ``apply``.

    ``check`` receives the size of each piece of data and that of the parser's buffer, and may raise an exception to
    stop the copy. ``txns`` counts the applied transactions.
    """

    def __init__(self, tree: DataTree, check: Callable[[int, int], object] = lambda *_: None) -> None:
        self.tree = tree
        self.txns = 0
        self._parser = SnapshotParser(tree, body=True)
        self._check = check

    async def feed(self, chunk: bytes) -> None:
        """Parse the next chunk of the snapshot, or raise ``CorruptSnapshot``."""
        for at in range(0, len(chunk), PARSE_BYTES):
            piece = chunk[at : at + PARSE_BYTES]
            self._check(len(piece), self._parser.buffered_bytes)
            self._parser.feed(piece)
            await trio.lowlevel.checkpoint()

    def finish_snapshot(self, zxid: int) -> None:
        """End the snapshot, which began at ``zxid``, or raise ``CorruptSnapshot``."""
        self._parser.finish()
        self._parser.close()
        self.tree.last_zxid = zxid

    async def apply(self, payloads: Iterable[bytes]) -> None:
        """Apply the next committed transactions."""
        for payload in payloads:
            self._check(len(payload), 0)
            apply_txn(self.tree, decode_txn(payload))
            self.txns += 1
            if self.txns % TXNS_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
