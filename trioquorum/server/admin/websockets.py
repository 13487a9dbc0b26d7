"""WebSocket handling for the admin port, from handshake to close, with limits on size, rate and time."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final, TypeVar

import msgspec
import trio
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_server_stream

from trioquorum.server.admin.access import subprotocols
from trioquorum.server.admin.http import Head, HttpConnection, Refused
from trioquorum.server.admin.settings import AdminLimits

T = TypeVar("T")


RECEIVE_BYTES: Final = 16 << 10
VERSION: Final = "13"
KEY_CHARS: Final = 24

GOING_AWAY: Final = 1001
NOT_BINARY: Final = 1003
MALFORMED: Final = 1007
POLICY_VIOLATION: Final = 1008
RATE_WINDOW_S: Final = 1.0
TOO_BIG: Final = 1009
TRY_LATER: Final = 1013


class ReplayedStream(trio.abc.Stream):
    """A stream wrapper that replays already consumed bytes before it reads from the underlying stream.

    After a send is interrupted, further sends fail, because the peer could not parse them.
    """

    def __init__(self, read: bytes, below: trio.abc.Stream) -> None:
        self._read = read
        self._inner = below
        self._torn = False

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Return the replayed bytes first, then data from the underlying stream."""
        if self._read:
            await trio.lowlevel.checkpoint()
            size = len(self._read) if max_bytes is None else max_bytes
            data, self._read = self._read[:size], self._read[size:]
            return data
        return await self._inner.receive_some(max_bytes)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send ``data`` on the underlying stream.

        Raises:
            trio.BrokenResourceError: the connection is broken, or an earlier send was interrupted.
        """
        if self._torn:
            await trio.lowlevel.checkpoint()
            raise trio.BrokenResourceError("an earlier send was interrupted")
        self._torn = True
        await self._inner.send_all(data)
        self._torn = False

    async def wait_send_all_might_not_block(self) -> None:
        """Delegate to the underlying stream."""
        await self._inner.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        """Close the underlying stream."""
        await self._inner.aclose()


def check_handshake(head: Head, subprotocol: str) -> None:
    """Validate the handshake headers up front, because trio-websocket would hang on invalid ones.

    Raises:
        Refused: the version, key or subprotocol is wrong.
    """
    headers = head.headers
    if headers.get("sec-websocket-version") != VERSION or len(headers.get("sec-websocket-key", "")) != KEY_CHARS:
        raise Refused(400, "this is not a WebSocket 13 handshake", fatal=True)
    if subprotocol not in subprotocols(head):
        raise Refused(400, f"expected the subprotocol {subprotocol}", fatal=True)


@asynccontextmanager
async def accepted(
    http: HttpConnection, head: Head, subprotocol: str, message_bytes_max: int, limits: AdminLimits
) -> AsyncIterator[WebSocketConnection]:
    """Accept the WebSocket that ``head`` requests, and close it within ``close_timeout_s`` when the block exits.

    Raises:
        Refused: the handshake failed.
    """
    check_handshake(head, subprotocol)
    connection: WebSocketConnection | None = None
    try:
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(limits.head_s):
                request = await wrap_server_stream(
                    nursery,
                    ReplayedStream(head.raw, http.stream),
                    message_queue_size=1,
                    max_message_size=message_bytes_max,
                    receive_buffer_size=RECEIVE_BYTES,
                )
                connection = await request.accept(subprotocol=subprotocol)
            try:
                if connection is None:
                    raise Refused(400, "this is not a WebSocket handshake", fatal=True)
                yield connection
            finally:
                if connection is not None:
                    with trio.CancelScope(shield=True, deadline=trio.current_time() + limits.close_timeout_s):
                        await connection.aclose(code=GOING_AWAY)
                nursery.cancel_scope.cancel(reason="the WebSocket is closed")
    finally:
        if connection is not None:
            if connection.closed is not None and connection.closed.code == TOO_BIG:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + limits.close_timeout_s):
                    await _drain(http.stream)
            await trio.aclose_forcefully(http.stream)


async def _drain(stream: trio.abc.Stream) -> None:
    """Discard the rest of an oversized message; otherwise the client would lose the close frame with the reason."""
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        if isinstance(stream, trio.abc.HalfCloseableStream):
            await stream.send_eof()
        while await stream.receive_some():
            pass


async def close(connection: WebSocketConnection, code: int, reason: str, limits: AdminLimits) -> None:
    """Close the WebSocket with a code and reason, waiting at most ``close_timeout_s``."""
    with trio.move_on_after(limits.close_timeout_s):
        await connection.aclose(code=code, reason=reason)


async def send(connection: WebSocketConnection, message: bytes | str, limits: AdminLimits) -> bool:
    """Send one message; return false if the connection is closed or the send takes longer than ``send_s``."""
    try:
        with trio.fail_after(limits.send_s):
            await connection.send_message(message)
    except ConnectionClosed, trio.TooSlowError:
        return False
    return True


async def receive(connection: WebSocketConnection) -> str | bytes | None:
    """Receive the next message; ``None`` if the connection is closed."""
    try:
        return await connection.get_message()
    except ConnectionClosed:
        return None


async def read_each(
    connection: WebSocketConnection,
    limits: AdminLimits,
    what: str,
    decode: Callable[[bytes], T],
    on_message: Callable[[T], Awaitable[None]],
) -> None:
    """Decode each message and pass it to ``on_message`` until the page disconnects.

    Text, malformed or too frequent messages close the connection. ``what`` names the message type in the close reason.
    """
    since, count = trio.current_time(), 0
    while (message := await receive(connection)) is not None:
        if (now := trio.current_time()) - since >= RATE_WINDOW_S:
            since, count = now, 0
        count += 1
        if isinstance(message, str):
            code, reason = NOT_BINARY, "messages are binary"
        elif count > limits.asks_per_s_max:
            code, reason = POLICY_VIOLATION, f"too many {what}s"
        else:
            try:
                found = decode(message)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
                code, reason = MALFORMED, f"malformed {what}"
            else:
                await on_message(found)
                continue
        await close(connection, code, reason, limits)
        return
