"""A peer link over TLS, with the fast paths of a plain one: sends without a task wake-up, and reads by the poller."""

import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, runtime_checkable

import trio

from trioquorum.errors import CallRefused, FrameRefused, LinkClosed, LocalProtocolError
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.system.net.tls_handshake import describe_tls_error, is_refusal
from trioquorum.system.net.tls_session import TlsSession
from trioquorum.transport import ByteLink, FrameHandler

READ_BYTES: Final = 64 << 10


class TlsLink:
    """A ``ByteLink``, ``NowaitLink`` and ``PolledLink`` that encrypts ``link``, after the handshake of ``session``."""

    def __init__(self, link: ByteLink, session: TlsSession, frame_bytes_max: int, *, dialled: bool) -> None:
        self._link = link
        self._polled = link if isinstance(link, PolledByteLink) else None
        self._session = session
        self._dialled = dialled
        self._frame_bytes_max = frame_bytes_max
        self._splitter = FrameSplitter(frame_bytes_max)
        self._frames: deque[bytes] = deque()
        self._oversized: FrameRefused | None = None
        self._plaintext = session.decrypt(b"")  # not yet split into frames, or read as bytes
        self._has_unsent = False
        self._closed = False
        self._delivering = False

    @property
    def remote(self) -> str:
        """The address of the remote end."""
        return self._link.remote

    async def send(self, frame: bytes) -> None:
        """Encrypt and send one frame."""
        if len(frame) > self._frame_bytes_max:
            raise LocalProtocolError(
                f"a frame of {len(frame)} bytes exceeds the link's limit of {self._frame_bytes_max}"
            )
        await self.write(len(frame).to_bytes(4) + frame)

    async def write(self, data: bytes) -> None:
        """Encrypt and send unframed bytes. Cancellation may break the link."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            records = self._session.encrypt(data)
        except ssl.SSLError as error:
            raise self._link_closed(self._session.error or error) from None
        await self._link.write(records)
        self._has_unsent = False

    def send_nowait(self, frame: bytes) -> int | None:
        """Encrypt and send one frame without blocking; see ``NowaitLink.send_nowait``."""
        size = len(frame)
        if self._polled is None or self._has_unsent or self._closed or size > self._frame_bytes_max:
            return None
        try:
            records = self._session.encrypt(size.to_bytes(4) + frame)
        except ssl.SSLError:
            return None
        left = self._polled.write_nowait(records)
        self._has_unsent = left > 0
        return left

    async def send_rest(self) -> None:
        """Send the remainder of a partially sent frame, if any."""
        if self._polled is None:
            await trio.lowlevel.checkpoint()
        else:
            await self._polled.send_rest()
        self._has_unsent = False

    async def peek(self, count: int) -> bytes:
        """Return the next ``count`` bytes without consuming them."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while len(self._plaintext) < count:
            if self._session.ended:
                raise self._link_closed(self._session.error)
            records = await self._link.read(READ_BYTES)
            self._plaintext += self._session.decrypt(records)
        return self._plaintext[:count]

    async def read(self, bytes_max: int) -> bytes:
        """Read up to ``bytes_max`` bytes."""
        await self.peek(1)
        data, self._plaintext = self._plaintext[:bytes_max], self._plaintext[bytes_max:]
        return data

    async def receive(self) -> bytes:
        """Receive the next frame. Cancellation loses no data."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._frames:
            if self._oversized is not None:
                oversized, self._oversized = self._oversized, None
                await self.aclose()
                raise oversized
            self._split(await self.read(READ_BYTES))
        return self._frames.popleft()

    def _split(self, plaintext: bytes) -> None:
        try:
            self._frames.extend(self._splitter.feed(plaintext))
        except FrameRefused as refused:
            self._frames.extend(refused.frames)
            self._oversized = refused

    async def deliver(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        """Pass every frame to ``take`` until it returns false, and call ``flush`` after each batch."""
        self._delivering = True
        while self._delivering:
            if self._polled is None or self._frames or self._plaintext or self._oversized or self._session.ended:
                frame = await self.receive()
                try:
                    self._delivering = take(frame)
                finally:
                    flush()
            else:
                await self._polled.deliver_bytes(partial(self._deliver_records, take), flush)

    def _deliver_records(self, take: FrameHandler, records: bytes) -> bool:
        """Deliver the frames that ``records`` complete. Return false if ``deliver`` has to end or raise."""
        self._split(self._session.decrypt(records))
        frames = self._frames
        while frames:
            if not take(frames.popleft()):
                self._delivering = False
                return False
        return self._oversized is None and not self._session.ended

    def _link_closed(self, error: ssl.SSLError | None) -> LinkClosed:
        """Convert the end of TLS to ``LinkClosed``, or to ``CallRefused`` (which is logged) if we were rejected."""
        if error is None:
            return LinkClosed(f"{self.remote}: closed by the other end")
        return (CallRefused if self._dialled and is_refusal(error) else LinkClosed)(
            f"{self.remote}: {describe_tls_error(error)}"
        )

    async def aclose(self) -> None:
        """Close both directions immediately, and discard unread frames."""
        self._closed = True
        self._frames.clear()
        self._plaintext = b""
        await self._link.aclose()


@runtime_checkable
class PolledByteLink(Protocol):
    """The unframed counterparts of ``NowaitLink`` and ``PolledLink``, which TCP links have."""

    def write_nowait(self, data: bytes) -> int:
        """Accept all of ``data`` without blocking, and return the number of bytes left for ``send_rest``."""

    async def send_rest(self) -> None:
        """Send the bytes that ``write_nowait`` has left."""

    async def deliver_bytes(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        """Pass received bytes to ``take`` until it returns false, and call ``flush`` after each batch."""
