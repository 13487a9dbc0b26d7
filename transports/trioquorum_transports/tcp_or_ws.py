"""``tcp+ws://``: one port that takes plain TCP links and WebSocket ones, so that a peer can be reached by both.

A WebSocket caller begins with the letter G of its GET. As the first byte of a TCP frame's length that would announce
more than a gigabyte, which no link allows; so the first byte decides, and it is only peeked at. A peer that dials this
scheme uses TCP; one that cannot (a proxy on the way that lets HTTP through only) names the same port ``ws://`` in its
own file.

A token guards the WebSocket side alone, as TCP has none: use this scheme where TCP would be used.
"""

import socket
from typing import Final

import trio

from trioquorum.transport import Address, Link
from trioquorum_transports.tcp import TcpLink, TcpTransport
from trioquorum_transports.websocket import WebSocketListener, WebSocketTransport, bind

SILENCE_S: Final = 0.5
"""A WebSocket caller speaks at once. One that is silent for longer waits to be spoken to: that is TCP."""

_GET: Final = b"G"


class EitherListener(WebSocketListener):
    """Peeks at the first byte of each caller, concurrently."""

    async def _shake_hands(self, accepted: trio.SocketStream) -> None:
        by_websocket: bool | None = None
        try:
            by_websocket = await _begins_with_get(accepted.socket)
        finally:
            if by_websocket is None:
                accepted.socket.close()
        if by_websocket:
            await super()._shake_hands(accepted)
        else:
            await self._hand_over(accepted.socket)

    async def _hand_over(self, accepted: trio.socket.SocketType) -> None:
        """To the next ``accept``, as a plain link."""
        try:
            name = accepted.getpeername()
        except OSError:
            accepted.close()  # Gone before it had a name.
            await trio.lowlevel.checkpoint()
            return
        remote = str(Address("tcp", name[0], name[1]))
        link = TcpLink(socket.socket(fileno=accepted.detach()), remote, self._frame_bytes_max)
        taken = False
        try:
            await self._ready.send(link)
            taken = True
        except trio.BrokenResourceError:
            await trio.lowlevel.checkpoint()  # Nothing accepts any more.
        finally:
            if not taken:
                with trio.CancelScope(shield=True):
                    await link.aclose()


async def _begins_with_get(caller: trio.socket.SocketType) -> bool:
    first = b""
    try:
        with trio.move_on_after(SILENCE_S):
            first = await caller.recv(1, socket.MSG_PEEK)
    except OSError:
        await trio.lowlevel.checkpoint()  # Broken already: the reader of the link will notice.
    return first == _GET


class EitherTransport:
    """Listens for both, dials by TCP. ``websocket`` says which callers that side accepts."""

    def __init__(self, websocket: WebSocketTransport | None = None) -> None:
        self._websocket = websocket or WebSocketTransport()
        self._tcp = TcpTransport()

    async def listen(self, address: Address, *, frame_bytes_max: int) -> EitherListener:
        """Bind every address the host has on this machine.

        Raises:
            OSError: none can be bound, one is in use or not allowed, or the name does not resolve.
        """
        listening, bound = await bind(address)
        return EitherListener(self._websocket, listening, bound, frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Dial by TCP; the caller bounds the time with a cancel scope.

        Raises:
            ConnectFailed: nothing listens there or the name does not resolve.
        """
        return await self._tcp.connect(address, frame_bytes_max=frame_bytes_max)
