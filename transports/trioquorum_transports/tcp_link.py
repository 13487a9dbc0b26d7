"""One end of a TCP link, on a stdlib non-blocking socket.

The system call is tried first, and Trio waits only if it would block (a wake-up costs ten times as much as the call).
In steady state the shared poller does the reading, so incoming frames wake no task at all.
"""

import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from trioquorum.errors import LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.invariants import invariant
from trioquorum.system.platforms.sockets import POLLIN
from trioquorum.system.polling.dispatch import PolledSockets, Ready
from trioquorum.system.polling.poller import polled_sockets, run
from trioquorum.transport import FrameHandler
from trioquorum_transports.framed_socket import BURST_BYTES, FRAME_COST_BYTES, HEADER, RECEIVE_BYTES, FramedSocket

PEEK_PAUSE_S: Final = 0.005
"""Delay between two peeks while only some of the bytes have arrived."""


class TcpLink:
    """A ``Link`` over a connected socket, which it owns."""

    send_nowait: Callable[[bytes], int | None]
    """Send a frame without blocking; see ``NowaitLink.send_nowait``."""

    def __init__(self, connected: socket.socket, remote: str, frame_bytes_max: int) -> None:
        connected.setblocking(False)
        # A connection that was already reset may reject options; its first use reports the error.
        with contextlib.suppress(OSError):
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._framed = FramedSocket(connected, remote, frame_bytes_max)
        self.send_nowait = self._framed.send_nowait
        self._send_credit = BURST_BYTES
        self._receive_credit = BURST_BYTES
        self._polled: PolledSockets | None = None  # set during ``deliver``

    @property
    def remote(self) -> str:
        """The address of the remote end, as ``tcp://host:port``."""
        return self._framed.remote

    @property
    def source(self) -> str:
        """The address of the local end, as ``host:port``, or an empty string if the connection has failed."""
        try:
            name = self._framed.socket.getsockname()
        except OSError:
            return ""
        return f"{name[0]}:{name[1]}"

    async def send(self, frame: bytes) -> None:
        """Send one frame. Cancellation after a partial send breaks the link for both ends.

        Raises:
            LinkClosed: the link is closed or broken.
            LocalProtocolError: the frame is larger than the link's limit.
        """
        framed, size = self._framed, len(frame)
        if size > framed.frame_bytes_max:
            raise LocalProtocolError(f"a frame of {size} bytes exceeds the link's limit of {framed.frame_bytes_max}")
        await self._charge_burst(size)
        if framed.rest:
            await self.send_rest()
        invariant(not framed.sending, "one task sends on a link at a time", remote=framed.remote)
        header = HEADER.pack(size)
        sent = framed.send_some((header, frame))
        if sent < HEADER.size + size:
            await self._send_last(header, memoryview(frame), sent)

    async def _charge_burst(self, size: int) -> None:
        """Charge ``size`` to the burst budget, and yield to other tasks once it is used up."""
        if self._send_credit > 0:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            self._send_credit = BURST_BYTES
            await trio.lowlevel.checkpoint()
        self._send_credit -= size + FRAME_COST_BYTES

    async def send_rest(self) -> None:
        """Wait until the remainder of a partially sent frame, if any, has been sent.

        Raises:
            LinkClosed: the link is closed or broken.
        """
        framed = self._framed
        await trio.lowlevel.checkpoint()
        while framed.rest:
            framed.rest = framed.rest[framed.send_some((framed.rest,)) :]
            if framed.rest:
                try:
                    await trio.lowlevel.wait_writable(framed.socket)
                except trio.ClosedResourceError:
                    raise LinkClosed(framed.send_close_reason) from None

    async def _send_last(self, header: bytes, frame: memoryview, sent: int) -> None:
        framed, total = self._framed, len(header) + len(frame)
        framed.sending = True
        try:
            while True:
                await trio.lowlevel.wait_writable(framed.socket)
                self._send_credit = BURST_BYTES
                if sent < len(header):
                    sent += framed.send_some((header[sent:], frame))
                else:
                    sent += framed.send_some((frame[sent - len(header) :],))
                if sent == total:
                    return
        except trio.ClosedResourceError:
            raise LinkClosed(framed.send_close_reason) from None
        finally:
            framed.sending = False
            if 0 < sent < total and not framed.send_close_reason:
                self._abort("a frame was cancelled half-way")

    def _abort(self, reason: str) -> None:
        """Shut down the socket after a partial frame, so that the next frame is not read as its remainder."""
        self._framed.send_close_reason = f"{self.remote}: {reason}"
        with contextlib.suppress(OSError):
            self._framed.socket.shutdown(socket.SHUT_RDWR)

    async def receive(self) -> bytes:
        """Receive the next frame. Cancellation loses no data.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
            PeerProtocolError: the remote end announced an oversized frame; the link is closed.
        """
        framed = self._framed
        while True:
            if self._receive_credit > 0:
                await trio.lowlevel.checkpoint_if_cancelled()
            else:
                self._receive_credit = BURST_BYTES
                await trio.lowlevel.checkpoint()
            if framed.frames:
                self._receive_credit -= FRAME_COST_BYTES
                return framed.frames.popleft()
            if framed.receive_close_reason:
                raise LinkClosed(framed.receive_close_reason)
            if framed.violation:
                self._close(framed.violation)
                raise PeerProtocolError(f"{self.remote}: {framed.violation}")
            received = framed.receive_some()
            self._receive_credit -= received
            if received < 0:
                # If the link is closed meanwhile, the next iteration raises.
                with contextlib.suppress(trio.ClosedResourceError):
                    await trio.lowlevel.wait_readable(framed.socket)
                self._receive_credit = BURST_BYTES

    async def deliver(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        """Pass every frame to ``take`` until it returns false, and call ``flush`` after each batch.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
            PeerProtocolError: the remote end announced an oversized frame; the link is closed.
        """
        framed = self._framed
        while framed.frames or framed.violation or framed.receive_close_reason:
            frame = await self.receive()
            try:
                keep_going = take(frame)
            finally:
                flush()
            if not keep_going:
                return
        await self._poll(flush, lambda polled: partial(framed.deliver_some, polled, framed.socket.fileno(), take))

    async def _poll(self, flush: Callable[[], None], callback: Callable[[PolledSockets], Ready]) -> None:
        """Let the poller read the socket with the given callback, until that stops it or the link is closed."""
        framed = self._framed
        with polled_sockets(flush) as self._polled:
            self._polled.add(framed.socket.fileno(), POLLIN, callback(self._polled))
            try:
                await run(self._polled)
            except PeerProtocolError:
                if framed.violation:
                    self._close(framed.violation)
                raise
            finally:
                self._polled = None
        if framed.socket.fileno() < 0:
            raise LinkClosed(framed.receive_close_reason)

    # Unframed access: ``ByteLink``

    async def peek(self, count: int) -> bytes:
        """Return the next ``count`` bytes without consuming them.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
        """
        while True:
            found = await self._bytes(count, socket.MSG_PEEK)
            if len(found) == count:
                return found
            await trio.sleep(PEEK_PAUSE_S)  # The socket is already readable, so poll for the rest.

    async def read(self, bytes_max: int) -> bytes:
        """Read up to ``bytes_max`` bytes. Cancellation loses no data.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
        """
        return await self._bytes(min(bytes_max, RECEIVE_BYTES), 0)

    def read_nowait(self) -> bytes:
        """Return the bytes that have arrived, if any. No task may be reading, and the next read reports any error."""
        framed = self._framed
        return b"" if framed.receive_close_reason else framed.read_once() or b""

    async def _bytes(self, bytes_max: int, flags: int) -> bytes:
        framed = self._framed
        while True:
            await trio.lowlevel.checkpoint()
            if framed.receive_close_reason:
                raise LinkClosed(framed.receive_close_reason)
            try:
                if found := framed.socket.recv(bytes_max, flags):
                    return found
                framed.receive_close_reason = f"{self.remote}: closed by the other end"
            except BlockingIOError:
                # If the link is closed meanwhile, the next iteration raises.
                with contextlib.suppress(trio.ClosedResourceError):
                    await trio.lowlevel.wait_readable(framed.socket)
            except OSError as error:
                framed.receive_close_reason = f"{self.remote}: {error.strerror}"

    async def write(self, data: bytes) -> None:
        """Send unframed bytes. Cancellation after a partial send breaks the link for both ends.

        Raises:
            LinkClosed: the link is closed or broken.
        """
        framed = self._framed
        await self._charge_burst(len(data))
        if framed.rest:
            await self.send_rest()
        invariant(not framed.sending, "one task sends on a link at a time", remote=framed.remote)
        sent = framed.send_some((data,))
        if sent < len(data):
            await self._send_last(b"", memoryview(data), sent)

    def write_nowait(self, data: bytes) -> int:
        """Send unframed bytes without blocking, and return the number left for ``send_rest``.

        Must not be called while bytes are left, or while another send is in progress.
        """
        return self._framed.write_nowait(data)

    async def deliver_bytes(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        """Pass unframed bytes to ``take`` as they arrive until it returns false, and call ``flush`` after each batch.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
        """
        framed = self._framed
        if framed.receive_close_reason:
            raise LinkClosed(framed.receive_close_reason)
        await self._poll(flush, lambda polled: partial(framed.deliver_chunk, polled, take))

    async def aclose(self) -> None:
        """Close both directions; pending operations raise ``LinkClosed``. Idempotent, never blocks."""
        self._close("closed at this end")
        await trio.lowlevel.checkpoint()

    def _close(self, reason: str) -> None:
        framed = self._framed
        if framed.socket.fileno() >= 0:
            framed.send_close_reason = framed.receive_close_reason = f"{self.remote}: {reason}"
            framed.frames.clear()
            if self._polled is not None:
                self._polled.remove(framed.socket.fileno())
                self._polled.stop()
            trio.lowlevel.notify_closing(framed.socket)
            framed.socket.close()
