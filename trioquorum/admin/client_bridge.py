"""A ZooKeeper client over WebSocket: one frame is one binary message, without the length that precedes it on TCP.

The admin port hands each such connection to the peer through a listener inside this process. So it is a client like any
other: sessions, ACLs, quotas, throttles and limits apply, and rules for addresses see the browser's address.
"""

from collections.abc import Callable
from typing import Final

import trio
from trio_websocket import WebSocketConnection

from trioquorum.admin import websockets
from trioquorum.admin.settings import AdminLimits
from trioquorum.errors import ConnectFailed, LinkClosed, PeerProtocolError
from trioquorum.framing import FrameSplitter
from trioquorum.transport import Address, Link, Transports

SCHEME: Final = "admin"
PLACE: Final = Address(SCHEME, "inside")
"""An address where the peer listens, besides those that are configured."""


class InsideListener:
    """Hands over what the admin port offers."""

    def __init__(self, gone: Callable[["InsideListener"], None]) -> None:
        self._offers, self._links = trio.open_memory_channel[Link](0)
        self._gone = gone

    @property
    def address(self) -> Address:
        """``PLACE``."""
        return PLACE

    async def offer(self, link: Link) -> None:
        """Wait until the peer takes ``link``.

        Raises:
            LinkClosed: the listener was closed.
        """
        try:
            await self._offers.send(link)
        except (trio.ClosedResourceError, trio.BrokenResourceError):
            raise LinkClosed("the peer does not serve clients any more") from None

    async def accept(self) -> Link:
        """The next link.

        Raises:
            LinkClosed: the listener was closed.
        """
        try:
            return await self._links.receive()
        except (trio.ClosedResourceError, trio.EndOfChannel):
            raise LinkClosed("the listener was closed") from None

    async def aclose(self) -> None:
        """Stop accepting. Idempotent."""
        self._offers.close()
        self._links.close()
        self._gone(self)
        await trio.lowlevel.checkpoint()


class AdminTransport:
    """The transport of the scheme ``admin``, of which there is one listener."""

    def __init__(self) -> None:
        self._listener: InsideListener | None = None

    async def listen(self, address: Address, *, frame_bytes_max: int) -> InsideListener:
        """Begin to listen."""
        del address, frame_bytes_max
        await trio.lowlevel.checkpoint()
        self._listener = InsideListener(self._forget_listener)
        return self._listener

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """No peer dials here.

        Raises:
            ConnectFailed: always.
        """
        del frame_bytes_max
        await trio.lowlevel.checkpoint()
        raise ConnectFailed(f"{address}: only the admin port itself calls there")

    def _forget_listener(self, listener: InsideListener) -> None:
        if self._listener is listener:
            self._listener = None

    async def offer(self, link: Link, within_s: float) -> None:
        """Wait until the peer serves ``link``.

        Raises:
            LinkClosed: it did not take it ``within_s``, or serves no clients.
        """
        if self._listener is None:
            await trio.lowlevel.checkpoint()
            raise LinkClosed("the peer does not serve the admin port's clients")
        with trio.move_on_after(within_s):
            await self._listener.offer(link)
            return
        raise LinkClosed("the peer does not accept new clients now")

    def added_to(self, others: Transports) -> Transports:
        """``others``, and this one."""
        return others.extended(**{SCHEME: self})


CLIENT_PROTOCOL: Final = "trioquorum.client"
"""The WebSocket subprotocol of a client session."""

LENGTH_BYTES: Final = 4
REPLY_BYTES_MAX: Final = 1 << 30
"""Of one reply, which the server's own limits keep far smaller."""


class WebSocketClientLink:
    """``Link`` of a client's byte stream, made of the messages of a WebSocket."""

    def __init__(self, connection: WebSocketConnection, remote: str, limits: AdminLimits) -> None:
        self.closed = trio.Event()
        self._connection = connection
        self._remote = remote
        self._limits = limits
        self._replies = FrameSplitter(REPLY_BYTES_MAX)

    @property
    def remote(self) -> str:
        """``admin://host:port`` of the browser."""
        return self._remote

    async def send(self, frame: bytes) -> None:
        """Pass a piece of the server's stream on, as far as replies are whole.

        Raises:
            LinkClosed: the browser is gone, or does not take it.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        for reply in self._replies.feed(frame):
            if not await websockets.send(self._connection, bytes(reply), self._limits):
                raise LinkClosed(f"{self._remote}: gone, or does not read")
        await trio.lowlevel.cancel_shielded_checkpoint()

    async def receive(self) -> bytes:
        """The next request, with its length before it.

        Raises:
            LinkClosed: the browser is gone.
            PeerProtocolError: it sent text.
        """
        message = await websockets.receive(self._connection)
        if message is None:
            raise LinkClosed(f"{self._remote}: gone")
        if isinstance(message, str):
            raise PeerProtocolError(f"{self._remote}: a text message, requests are binary")
        return len(message).to_bytes(LENGTH_BYTES, "big") + message

    async def aclose(self) -> None:
        """Done with: the WebSocket is closed where it was opened."""
        self.closed.set()
        await trio.lowlevel.checkpoint()


async def serve_session(
    connection: WebSocketConnection, remote: str, inside: AdminTransport, limits: AdminLimits
) -> None:
    """Hand a browser to the peer's own client handling, until that is done with it."""
    link = WebSocketClientLink(connection, remote, limits)
    try:
        await inside.offer(link, limits.offer_s)
    except LinkClosed as error:
        await websockets.close(connection, websockets.TRY_LATER, str(error), limits)
        return
    await link.closed.wait()
