"""What a peer and a front send each other about connections: records in a stream of bytes.

A record is the number of a connection, a kind and a size. After ``DATA`` that many bytes follow; ``TAKEN`` says how
many have gone on from the other end's process, so that there is room for as many more.

A front is a process of its own, of which there may be dozens: it imports this and next to nothing else.
"""

from struct import Struct
from typing import Final

from librt.strings import read_i32_be, read_i64_be

DATA: Final = 0
TAKEN: Final = 1
ENDED: Final = 2
"""From a front: the client sends nothing more."""
LOST: Final = 3
"""From a front: the connection is gone."""
CLOSE: Final = 4
"""From the peer: close the connection after what was sent."""

WINDOW_BYTES: Final = 256 << 10
"""How much of one connection may be on its way in one direction."""
ACK_BYTES: Final = WINDOW_BYTES // 4
"""How many bytes were taken is reported from this number on, or sooner if the other end waits for it."""
DATA_BYTES: Final = 64 << 10
"""The most bytes after one record."""
RECEIVE_BYTES: Final = 256 << 10
NUMBER_BYTES: Final = 8
"""The number of a connection, which also goes with its socket."""
HEADER: Final = Struct(">qii")
_HEADER_BYTES: Final = 16

Record = tuple[int, int, int, bytes]
"""Connection, kind, size, and what followed."""


class RecordSplitter:
    """Cuts a stream into its records; keeps one that is incomplete."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[Record]:
        """The records that are complete now."""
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
