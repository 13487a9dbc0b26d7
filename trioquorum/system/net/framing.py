"""Length-prefixed frames, sans I/O (client-protocol §1)."""

from io import BytesIO
from typing import Final

from librt.strings import read_i32_be

from trioquorum.errors import FrameRefused

_LENGTH_BYTES: Final = 4
LONG_BYTES: Final = 256 << 10
"""Payloads of at least this size are assembled without a final copy."""


class FrameSplitter:
    """Splits a byte stream into frame payloads, buffering at most one incomplete frame.

    ``limit`` is the maximum payload size in bytes and may be changed between calls. After ``FrameRefused`` the splitter
    must not be fed again.
    """

    __slots__ = ("_long", "_needed", "_partial", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._partial = bytearray()
        self._needed = _LENGTH_BYTES
        # Accumulates the payload of a long frame; BytesIO converts to bytes without a copy.
        self._long: BytesIO | None = None

    @property
    def pending(self) -> bytes:
        """The incomplete frame at the end, length prefix included; fewer than ``limit`` + 4 bytes."""
        if self._long is not None:
            return (self._needed - _LENGTH_BYTES).to_bytes(_LENGTH_BYTES, "big") + self._long.getvalue()
        return bytes(self._partial)

    @property
    def pending_bytes(self) -> int:
        """The size of ``pending``, without copying it."""
        return len(self._partial) if self._long is None else _LENGTH_BYTES + self._long.tell()

    def feed(self, data: bytes) -> list[bytes]:
        """Consume ``data`` and return the payloads that it completes, in order.

        Raises:
            FrameRefused: a frame length is negative or exceeds the limit.
        """
        frames: list[bytes] = []
        partial = self._partial
        if self._long is not None:
            lacks = self._needed - _LENGTH_BYTES - self._long.tell()
            if len(data) < lacks:
                self._long.write(data)
                return []
            self._long.write(data[:lacks])
            frames.append(self._long.getvalue())
            self._long = None
            data = data[lacks:]
        elif partial:
            # Nothing is parsed or copied until the frame is complete, so a frame that arrives byte by byte still takes
            # linear time.
            partial += data
            if len(partial) < self._needed:
                return []
            data = bytes(partial)
            partial.clear()
        self._needed = _LENGTH_BYTES
        at, start, end = 0, _LENGTH_BYTES, len(data)  # A frame begins at ``at``, and its payload at ``start``.
        while start <= end:
            size: int = read_i32_be(data, at)
            if not 0 <= size <= self.limit:
                raise FrameRefused(size, self.limit, frames)
            following = start + size
            if following > end:
                self._needed = _LENGTH_BYTES + size
                if size >= LONG_BYTES:
                    self._long = BytesIO()
                    self._long.write(data[start:])
                    return frames
                break
            frames.append(data[start:following])
            at, start = following, following + _LENGTH_BYTES
        if at < end:
            partial += data[at:] if at else data
        return frames
