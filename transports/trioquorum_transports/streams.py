"""Adapters that turn any Trio stream into a link, and any Trio listener into a listener of links.

They use the framing of the TCP transport. A transport that is built on them only has to open its streams.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import trio

from trioquorum.errors import FrameRefused, LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.transport import Address, FrameHandler
from trioquorum_transports.framed_socket import FRAMES_PER_ROUND, HEADER, RECEIVE_BYTES

__all__ = ["StreamLink", "StreamListener"]

CLOSE_TIMEOUT_S: Final = 1.0
"""The time in which a stream may close gracefully. After it, the stream's ``aclose`` is cancelled."""

_STREAM_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)


class StreamLink:
    """A ``ByteLink`` over any Trio stream, which it owns. For two pipes, pass ``trio.StapledStream(send, receive)``.

    ``remote`` is the address of the other end. Closing the link closes the stream, and cancels the stream's ``aclose``
    if that takes more than a second.
    """

    def __init__(self, stream: trio.abc.Stream, remote: Address, *, frame_bytes_max: int) -> None:
        self._stream = stream
        self._remote = str(remote)
        self._splitter = FrameSplitter(frame_bytes_max)
        self._unread = b""  # bytes that were received, but not passed to the splitter
        self._frames: deque[bytes] = deque()
        self._violation = ""  # describes an invalid header that follows ``_frames``
        self._send_close_reason = ""
        self._receive_close_reason = ""
        self._is_closed = False

    @property
    def remote(self) -> str:
        return self._remote

    async def send(self, frame: bytes) -> None:
        await self.send_batch((frame,))

    async def send_batch(self, frames: Iterable[bytes]) -> None:
        parts, limit = [], self._splitter.limit
        for frame in frames:
            if len(frame) > limit:
                raise LocalProtocolError(f"a frame of {len(frame)} bytes exceeds the link's limit of {limit}")
            parts += [HEADER.pack(len(frame)), frame]
        await self.write(b"".join(parts))

    async def write(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._send_close_reason:
            raise LinkClosed(self._send_close_reason)
        try:
            await self._stream.send_all(data)
        except _STREAM_ERRORS as error:
            self._send_close_reason = self._receive_close_reason or self._describe(error)
            raise LinkClosed(self._send_close_reason) from error
        except trio.Cancelled:
            # The stream may have sent a part of the data, and the other end would read later frames as the rest.
            with trio.CancelScope(shield=True):
                await self._close("a send was cancelled")
            raise

    async def receive(self) -> bytes:
        if self._frames:
            await trio.lowlevel.checkpoint()
        while not self._frames:
            if self._violation and not self._is_closed:
                await self._close(self._violation)
                raise PeerProtocolError(f"{self._remote}: {self._violation}")
            await self._wait_for_bytes(1)
            self._split_unread()
        return self._frames.popleft()

    async def deliver(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        keep_delivering = True
        while keep_delivering:
            frame = await self.receive()
            try:
                keep_delivering, count = take(frame), 1
                while keep_delivering and self._frames and count < FRAMES_PER_ROUND:
                    keep_delivering, count = take(self._frames.popleft()), count + 1
            finally:
                flush()

    async def peek(self, count: int) -> bytes:
        await self._wait_for_bytes(count)
        return self._unread[:count]

    async def read(self, bytes_max: int) -> bytes:
        await self._wait_for_bytes(1)
        data, self._unread = self._unread[:bytes_max], self._unread[bytes_max:]
        return data

    async def aclose(self) -> None:
        await self._close("closed at this end")
        await trio.lowlevel.checkpoint()

    async def _wait_for_bytes(self, count: int) -> None:
        """Receive until ``count`` bytes are unread. This is always a checkpoint, and cancellation loses nothing."""
        if len(self._unread) >= count or self._receive_close_reason:
            await trio.lowlevel.checkpoint()
        while len(self._unread) < count:
            if self._receive_close_reason:
                raise LinkClosed(self._receive_close_reason)
            try:
                data = await self._stream.receive_some(RECEIVE_BYTES)
            except _STREAM_ERRORS as error:
                self._record_end(self._describe(error))
            else:
                if not data:
                    self._record_end(f"{self._remote}: closed by the other end")
                elif not self._is_closed:
                    self._unread += data

    def _split_unread(self) -> None:
        data, self._unread = self._unread, b""
        try:
            self._frames.extend(self._splitter.feed(data))
        except FrameRefused as refused:
            self._frames.extend(refused.frames)
            self._violation = str(refused)

    def _describe(self, error: Exception) -> str:
        return f"{self._remote}: {str(error) or error.__cause__ or 'the stream broke'}"

    def _record_end(self, reason: str) -> None:
        self._receive_close_reason = self._receive_close_reason or reason
        self._send_close_reason = self._send_close_reason or reason

    async def _close(self, reason: str) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._record_end(f"{self._remote}: {reason}")
        self._frames.clear()
        self._unread = b""
        with trio.move_on_after(CLOSE_TIMEOUT_S), suppress(*_STREAM_ERRORS):
            await self._stream.aclose()


class StreamListener:
    """A ``Listener`` over any Trio listener, which it owns. It wraps each accepted stream in a ``StreamLink``.

    ``address`` is the bound address. The ``remote`` of a link has the host ``unknown``, unless its stream is an IP
    socket, with or without TLS.
    """

    def __init__(self, listener: trio.abc.Listener[Any], address: Address, *, frame_bytes_max: int) -> None:
        self._listener = listener
        self._address = address
        self._frame_bytes_max = frame_bytes_max

    @property
    def address(self) -> Address:
        return self._address

    async def accept(self) -> StreamLink:
        try:
            stream = await self._listener.accept()
        except trio.ClosedResourceError:
            raise LinkClosed(f"{self._address}: the listener was closed") from None
        return StreamLink(stream, self._find_remote(stream), frame_bytes_max=self._frame_bytes_max)

    async def aclose(self) -> None:
        await self._listener.aclose()

    def _find_remote(self, stream: trio.abc.Stream) -> Address:
        """Return the other end's address. A guess such as ``localhost`` could match an ``ip:`` ACL."""
        carrier = stream.transport_stream if isinstance(stream, trio.SSLStream) else stream
        if isinstance(carrier, trio.SocketStream):
            with suppress(OSError):  # The other end has disconnected.
                if carrier.socket.family in (trio.socket.AF_INET, trio.socket.AF_INET6):
                    return Address(self._address.scheme, *carrier.socket.getpeername()[:2])
        return Address(self._address.scheme, "unknown", self._address.port)
