"""The record format between a peer and its I/O workers.

A record consists of a connection number, a kind and a size. ``DATA`` is followed by that many bytes. ``TAKEN``
acknowledges that many bytes, and so reopens the flow-control window.

There may be dozens of worker processes, so this module has almost no imports.
"""

from struct import Struct
from typing import Final

from librt.strings import read_i32_be, read_i64_be

DATA: Final = 0
TAKEN: Final = 1
ENDED: Final = 2
"""From a worker: the client has closed its sending side."""
LOST: Final = 3
"""From a worker: the connection is broken."""
CLOSE: Final = 4
"""From the peer: close the connection after the pending output."""

WINDOW_BYTES: Final = 256 << 10
"""Flow-control window: the unacknowledged bytes allowed per connection and direction."""
ACK_BYTES: Final = WINDOW_BYTES // 4
"""Consumed bytes are acknowledged at this threshold, or sooner if the sender is blocked."""
DATA_BYTES: Final = 64 << 10
"""Maximum payload size of one record."""
RECEIVE_BYTES: Final = 256 << 10
NUMBER_BYTES: Final = 8
"""Size of a connection number, which is also sent along with a passed socket."""
HEADER: Final = Struct(">qii")
_HEADER_BYTES: Final = 16

Record = tuple[int, int, int, bytes]
"""Connection number, kind, size and payload."""


class RecordSplitter:
    """Splits a byte stream into records, buffering an incomplete one."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[Record]:
        """Append ``data`` and return the records that are complete."""
        if self._rest:
            data = self._rest + data
        records: list[Record] = []
        at, end = 0, len(data)
        while end - at >= _HEADER_BYTES:
            number: int = read_i64_be(data, at)
            kind: int = read_i32_be(data, at + 8)
            size: int = read_i32_be(data, at + 12)
            begin = at + _HEADER_BYTES
            following = begin + size if kind == DATA else begin
            if following > end:
                break
            records.append((number, kind, size, data[begin:following]))
            at = following
        self._rest = data[at:]
        return records
