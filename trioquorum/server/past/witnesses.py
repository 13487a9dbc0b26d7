"""Finds evidence in a data directory that its log is the history of a given running ensemble."""

from contextlib import suppress
from typing import Final

import msgspec

from trioquorum.errors import PeerProtocolError
from trioquorum.server.past.log_cursor import Files, LogCursor
from trioquorum.tree.json_format import txn_operations
from trioquorum.wire.txn import CreateSessionTxn, CreateTxn, SetDataTxn, decode_txn

RECORDS_MAX: Final = 100_000
"""How many records are searched for witnesses."""

WITNESSES_MAX: Final = 1000


class Witness(msgspec.Struct, frozen=True):
    """A logged write. If a live znode at ``path`` has this zxid and time in its stat, the histories agree up to it."""

    path: str
    zxid: int
    time_ms: int


async def find_session(files: Files, session: int, timeout_ms: int) -> int | None:
    """Return the zxid at which one of the two newest logs created this session, or None."""
    needle = session.to_bytes(8, "big", signed=session < 0)
    cursor = LogCursor(files, min((zxid for zxid, _ in files.logs()[-2:]), default=0), lambda _: None)
    while batch := await cursor.next_batch():
        for zxid, payload in batch:
            if payload.startswith(needle):
                with suppress(PeerProtocolError):
                    if decode_txn(payload).record == CreateSessionTxn(timeout_ms):
                        return zxid
    return None


async def find_witnesses(files: Files, first: int) -> list[Witness]:
    """Return writes from the zxid ``first`` on that may still show in the stats of live znodes."""
    found: dict[tuple[str, type], Witness] = {}
    cursor, count = LogCursor(files, first - 1, lambda _: None), 0
    while count < RECORDS_MAX and (batch := await cursor.next_batch()):
        for payload in (payload for zxid, payload in batch if zxid >= first):
            count += 1
            with suppress(PeerProtocolError):
                txn = decode_txn(payload)
                for _, record in txn_operations(txn):
                    if isinstance(record, CreateTxn | SetDataTxn) and record.path:
                        found[record.path, type(record)] = Witness(record.path, txn.header.zxid, txn.header.time_ms)
    return sorted(found.values(), key=lambda each: each.zxid)[-WITNESSES_MAX:]
