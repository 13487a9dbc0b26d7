"""``tcp+ws://``: one port that accepts both plain TCP and WebSocket links.

A WebSocket connection starts with the G of its GET request. As the first byte of a TCP frame's length, that would
announce more than a gigabyte, which no link allows, so peeking at the first byte is enough. Outbound links of this
scheme use TCP. A peer behind an HTTP-only proxy configures the same port as ``ws://`` instead.

Neither side is encrypted. The token authenticates only the WebSocket side, and ``[peer_sasl]`` only the TCP side.
"""

import socket
from typing import Final

import trio

from trioquorum.transport import Address, Link
from trioquorum_transports.tcp import TcpLink, TcpTransport
from trioquorum_transports.websocket import WebSocketListener, WebSocketTransport, bind

DETECTION_TIMEOUT_S: Final = 0.5
"""Protocol detection timeout. A WebSocket client sends immediately, so a silent connection is plain TCP."""

_GET: Final = b"G"


class TcpOrWebSocketListener(WebSocketListener):
    """A listener that detects TCP or WebSocket from the first byte of each connection, concurrently."""

    async def _handshake(self, accepted: trio.SocketStream) -> None:
        by_websocket: bool | None = None
        try:
            by_websocket = await _begins_with_get(accepted.socket)
        finally:
            if by_websocket is None:
                accepted.socket.close()
        if by_websocket:
            await super()._handshake(accepted)
        else:
            await self._queue_tcp_link(accepted.socket)

    async def _queue_tcp_link(self, accepted: trio.socket.SocketType) -> None:
        """Queue a connection for ``accept`` as a plain TCP link."""
        try:
            name = accepted.getpeername()
        except OSError:
            accepted.close()  # Already disconnected.
            await trio.lowlevel.checkpoint()
            return
        remote = str(Address("tcp", name[0], name[1]))
        await self._queue_link(TcpLink(socket.socket(fileno=accepted.detach()), remote, self._frame_bytes_max))


async def _begins_with_get(caller: trio.socket.SocketType) -> bool:
    first = b""
    try:
        with trio.move_on_after(DETECTION_TIMEOUT_S):
            first = await caller.recv(1, socket.MSG_PEEK)
    except OSError:
        await trio.lowlevel.checkpoint()  # Already broken; the link's reader will notice.
    return first == _GET


class EitherTransport:
    """Listens for TCP and WebSocket links, and connects by TCP. ``websocket`` authenticates the WebSocket side."""

    def __init__(self, websocket: WebSocketTransport | None = None) -> None:
        self._websocket = websocket or WebSocketTransport()
        self._tcp = TcpTransport()

    def with_credentials(self, token: str, _tls: object) -> "EitherTransport":
        """Return a copy whose WebSocket side requires ``token``."""
        return EitherTransport(self._websocket.with_credentials(token, None))

    async def listen(self, address: Address, *, frame_bytes_max: int) -> TcpOrWebSocketListener:
        """Bind every local address of the host.

        Raises:
            OSError: no address can be bound, one is in use or not permitted, or the name does not resolve.
        """
        listening, bound = await bind(address)
        return TcpOrWebSocketListener(self._websocket, listening, bound, frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Connect by TCP. The caller sets the timeout with a cancel scope.

        Raises:
            ConnectFailed: no address accepts the connection, or the name does not resolve.
        """
        return await self._tcp.connect(address, frame_bytes_max=frame_bytes_max)
