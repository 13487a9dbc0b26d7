"""Reads the transactions from the logs of several peers."""

from collections.abc import Callable, Container

import trio

from trioquorum.invariants import invariant
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.snapshot_files import LOG, sorted_by_zxid
from trioquorum.server.storage.txn_log import FileReader
from trioquorum.wire.txn import Txn, decode_txn


async def read_logs(
    *disks: Disk, committed: Container[int] | None = None, proposed: Callable[[bytes], bytes] = bytes
) -> list[tuple[int, Txn]]:
    """Return the transactions in the logs of stopped or idle peers, deduplicated and in zxid order.

    A log may end in uncommitted transactions, and keep them below a later snapshot: ``committed`` selects the zxids to
    include (all if None). Peers hold the whole history only if nothing was purged. ``proposed`` converts a logged
    payload to the proposed one, where they differ.

    Raises:
        InvariantViolation: two logs hold different transactions with the same zxid.
        CorruptLog: a log is damaged.
    """
    payloads: dict[int, bytes] = {}
    for number, disk in enumerate(disks):
        for _, name in sorted_by_zxid(await disk.list(), LOG):
            reader = FileReader(disk, name)  # The log of a peer that received a snapshot has a gap.
            while batch := await reader.next_batch():
                for zxid, logged in batch:
                    if committed is None or zxid in committed:
                        payload = proposed(logged)
                        same = payloads.setdefault(zxid, payload) == payload
                        invariant(same, "all logs agree on each zxid", zxid=zxid, disk=number)
    await trio.lowlevel.checkpoint()
    return [(zxid, decode_txn(payloads[zxid])) for zxid in sorted(payloads)]
