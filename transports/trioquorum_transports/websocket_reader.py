"""Support for trio-websocket: the reader task of a connection, and a byte stream that signals its end."""

import contextvars
import logging
import math
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

import trio
from trio_websocket import ConnectionRejected, WebSocketConnection

from trioquorum.errors import LINK_TOKEN_REFUSED

CLOSE_TIMEOUT_S: Final = 0.2  # timeout for the WebSocket closing handshake
LOG_INTERVAL_S: Final = 60.0  # between two reports of an unexpected error, for all links together

_next_report_at: Final = trio.lowlevel.RunVar[float]("next WebSocket error report", default=-math.inf)

Stream = trio.SocketStream | trio.SSLStream[trio.SocketStream]
Wrap = Callable[[trio.Nursery], Awaitable[WebSocketConnection]]


class WatchedStream(trio.abc.Stream):
    """A stream wrapper that sets ``ended`` when the stream ends, and aborts it if a send is cancelled midway."""

    def __init__(self, below: Stream) -> None:
        self.ended = trio.Event()
        self.inner = below
        self.socket = (below if isinstance(below, trio.SocketStream) else below.transport_stream).socket

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        whole = False
        try:
            await self.inner.send_all(data)
            whole = True
        finally:
            if not whole:
                self.abort()

    async def wait_send_all_might_not_block(self) -> None:
        await self.inner.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data: bytes | bytearray = b""
        try:
            data = await self.inner.receive_some(max_bytes)
        except trio.BrokenResourceError:
            self.ended.set()
            raise
        if not data:
            self.ended.set()
        return data

    async def aclose(self) -> None:
        self.ended.set()
        await self.inner.aclose()

    def abort(self) -> None:
        """Close the socket immediately, without a TLS close_notify. Tasks waiting on it are woken."""
        self.ended.set()
        self.socket.close()


class Refused(Exception):
    """A WebSocket handshake was rejected; the HTTP error has been sent."""


class Reader:
    """The background task of one WebSocket connection. ``aclose`` stops it, even during the handshake."""

    def __init__(self, stream: WatchedStream) -> None:
        self.opened = trio.Event()
        self.connection: WebSocketConnection | None = None
        self.failure = "closed during the handshake"
        self._stream = stream
        self._over = trio.Event()
        self._done = trio.Event()
        self._scope = trio.CancelScope()

    def start(self, wrap: Wrap, link_name: str) -> None:
        """Start the task. It inherits the caller's context, so that it is attributed to the same peer."""
        spawn(self._run, wrap, link_name, name=f"WebSocket reader of {link_name}")

    async def aclose(self) -> None:
        """Run the closing handshake if the connection is open, close it, and wait for the task to end."""
        self._over.set()
        if not self.opened.is_set():
            self._scope.cancel(reason="the link was closed during the handshake")
        with trio.CancelScope(shield=True):
            await self._done.wait()

    async def _run(self, wrap: Wrap, link_name: str) -> None:
        try:
            await self._hold_open(wrap, link_name)
        finally:
            self._stream.abort()
            self.opened.set()
            self._done.set()

    async def _hold_open(self, wrap: Wrap, link_name: str) -> None:
        await trio.lowlevel.checkpoint()
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._cancel_on_stream_end, nursery.cancel_scope, name="WebSocket close")
                    self.connection = await wrap(nursery)
                    self.opened.set()
                    await self._over.wait()
                    with trio.move_on_after(CLOSE_TIMEOUT_S):
                        await self.connection.aclose()
                    nursery.cancel_scope.cancel(reason="the link is closed")
        except* Exception as errors:  # noqa: BLE001  # A library error or bad input ends only this link.
            self.failure = _first_line(errors)
            # The reader's owner reports a failed handshake.
            if self.connection is not None and trio.current_time() >= _next_report_at.get():
                _next_report_at.set(trio.current_time() + LOG_INTERVAL_S)
                logging.getLogger("trioquorum.transport").error(
                    "%s failed with an unexpected %s", link_name, self.failure
                )

    async def _cancel_on_stream_end(self, scope: trio.CancelScope) -> None:
        """Cancel the handshake when the stream ends; trio-websocket would keep waiting."""
        await self._stream.ended.wait()
        if not self.opened.is_set():
            scope.cancel(reason="the connection ended during the handshake")


def spawn(function: Callable[..., Awaitable[None]], *args: object, name: str) -> None:
    """Start a system task owned by a link or listener. It must raise nothing but ``Cancelled``.

    The transport interface passes no nursery. The task ends when the peer closes its link or listener.
    """
    context = contextvars.copy_context()
    trio.lowlevel.spawn_system_task(function, *args, name=name, context=context)  # noqa: TID251


def _first_line(errors: BaseExceptionGroup[Exception]) -> str:
    """Describe the first exception in ``errors`` in one line."""
    error: BaseException = errors
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, ConnectionRejected):
        cause = f": {LINK_TOKEN_REFUSED}" if error.status_code == HTTPStatus.UNAUTHORIZED else ""
        return f"refused with status {error.status_code}{cause}"
    return f"{type(error).__name__}: {error}".rstrip(": ")
