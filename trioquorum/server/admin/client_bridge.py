"""ZooKeeper client sessions over WebSocket: each frame is one binary message, without TCP's length prefix.

The admin port passes each such connection to the peer through an in-process listener. It is then an ordinary client:
sessions, ACLs, quotas, throttles and limits apply, and it starts with the identities of the request that opened it.
"""

from collections.abc import Callable, Sequence
from typing import Final

import trio
from anyio.abc import ByteStream
from trio_websocket import WebSocketConnection

from trioquorum.errors import ConnectFailed, LinkClosed, PeerProtocolError
from trioquorum.server.admin import websockets
from trioquorum.server.admin.http import Head
from trioquorum.server.admin.identities import Authenticator
from trioquorum.server.admin.responses import CommandFailed
from trioquorum.server.admin.settings import AdminLimits
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.transport import Address, Link, Transports
from trioquorum.tree.acl import Identity

SCHEME: Final = "admin"
IN_PROCESS_ADDRESS: Final = Address(SCHEME, "inside")
"""The in-process address on which the peer listens in addition to its configured client addresses."""


class InProcessListener:
    """An in-process listener through which the admin port passes WebSocket clients to the peer."""

    def __init__(self, gone: Callable[["InProcessListener"], None]) -> None:
        self._offers, self._links = trio.open_memory_channel[Link](0)
        self._on_close = gone

    @property
    def address(self) -> Address:
        """The listener's fixed in-process address."""
        return IN_PROCESS_ADDRESS

    async def offer(self, link: Link) -> None:
        """Wait until the peer accepts ``link``.

        Raises:
            LinkClosed: the listener was closed.
        """
        try:
            await self._offers.send(link)
        except trio.ClosedResourceError, trio.BrokenResourceError:
            raise LinkClosed("the peer is no longer serving clients") from None

    async def accept(self) -> Link:
        """Wait for the next link from the admin port.

        Raises:
            LinkClosed: the listener was closed.
        """
        try:
            return await self._links.receive()
        except trio.ClosedResourceError, trio.EndOfChannel:
            raise LinkClosed("the listener was closed") from None

    async def aclose(self) -> None:
        """Stop accepting. Idempotent."""
        self._offers.close()
        self._links.close()
        self._on_close(self)
        await trio.lowlevel.checkpoint()


class AdminTransport:
    """The in-process transport for the ``admin`` scheme. It has at most one listener."""

    def __init__(self) -> None:
        self._listener: InProcessListener | None = None

    async def listen(self, address: Address, *, frame_bytes_max: int) -> InProcessListener:
        """Create the in-process listener."""
        del address, frame_bytes_max
        await trio.lowlevel.checkpoint()
        self._listener = InProcessListener(self._forget_listener)
        return self._listener

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Reject outbound connections, which this transport does not support.

        Raises:
            ConnectFailed: always.
        """
        del frame_bytes_max
        await trio.lowlevel.checkpoint()
        raise ConnectFailed(f"{address}: only the admin port can connect to this address")

    def _forget_listener(self, listener: InProcessListener) -> None:
        if self._listener is listener:
            self._listener = None

    async def offer(self, link: Link, within_s: float) -> None:
        """Wait until the peer accepts ``link`` as a client connection.

        Raises:
            LinkClosed: the peer is not listening, or did not accept the link within ``within_s``.
        """
        if self._listener is None:
            raise LinkClosed("the peer is not serving clients of the admin port")
        with trio.move_on_after(within_s):
            await self._listener.offer(link)
            return
        raise LinkClosed("the peer is not accepting new clients")

    def added_to(self, others: Transports) -> Transports:
        """Return ``others`` extended with this transport."""
        return others.extended(**{SCHEME: self})


CLIENT_PROTOCOL: Final = "trioquorum.client"
"""The WebSocket subprotocol of a client session."""

LENGTH_BYTES: Final = 4
REPLY_BYTES_MAX: Final = 1 << 30
"""The maximum size of one reply; the server's own limits keep replies far smaller."""


class WebSocketClientLink:
    """Adapts a WebSocket to the byte-stream ``Link`` of a client connection."""

    def __init__(
        self, connection: WebSocketConnection, remote: str, who: Sequence[Identity], limits: AdminLimits
    ) -> None:
        self.identities = who
        self.closed = trio.Event()
        self._connection = connection
        self._remote = remote
        self._limits = limits
        self._replies = FrameSplitter(REPLY_BYTES_MAX)

    @property
    def remote(self) -> str:
        """The browser's address, as ``admin://host:port``."""
        return self._remote

    async def send(self, frame: bytes) -> None:
        """Buffer bytes from the server, and send each complete reply as one WebSocket message.

        Raises:
            LinkClosed: the browser disconnected or is not reading.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        for reply in self._replies.feed(frame):
            if not await websockets.send(self._connection, bytes(reply), self._limits):
                raise LinkClosed(f"{self._remote}: disconnected, or not reading its responses")
        await trio.lowlevel.cancel_shielded_checkpoint()

    async def receive(self) -> bytes:
        """Receive the next request, and prepend its length prefix.

        Raises:
            LinkClosed: the browser disconnected.
            PeerProtocolError: the browser sent a text message.
        """
        message = await websockets.receive(self._connection)
        if message is None:
            raise LinkClosed(f"{self._remote}: gone")
        if isinstance(message, str):
            raise PeerProtocolError(f"{self._remote}: unexpected text message; requests must be binary")
        return len(message).to_bytes(LENGTH_BYTES, "big") + message

    async def aclose(self) -> None:
        """Mark the link as closed. The code that opened the WebSocket closes it."""
        self.closed.set()
        await trio.lowlevel.checkpoint()


async def serve_session(
    connection: WebSocketConnection, head: Head, auth: Authenticator, inside: AdminTransport, limits: AdminLimits
) -> None:
    """Pass a browser's WebSocket to the peer as a client connection, and wait until the peer closes it."""
    try:
        link = WebSocketClientLink(connection, head.remote, auth.identify(head, is_session=True), limits)
        await inside.offer(link, limits.offer_s)
    except CommandFailed as error:  # A browser does not show a script the response to a failed handshake.
        await websockets.close(connection, websockets.POLICY_VIOLATION, str(error), limits)
    except LinkClosed as error:
        await websockets.close(connection, websockets.TRY_LATER, str(error), limits)
    else:
        await link.closed.wait()


class _PipeEnd:
    """One end of a connection within this process. It is a ``Link`` that carries a byte stream."""

    def __init__(
        self, outgoing: trio.MemorySendChannel[bytes], incoming: trio.MemoryReceiveChannel[bytes], remote: str
    ) -> None:
        self.remote = remote
        self.identities: Sequence[Identity] = ()
        self._outgoing = outgoing
        self._incoming = incoming

    async def send(self, frame: bytes) -> None:
        """Pass bytes to the other end, once it reads.

        Raises:
            LinkClosed: either end was closed.
        """
        try:
            await self._outgoing.send(bytes(frame))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise LinkClosed(f"{self.remote}: closed") from None

    async def receive(self) -> bytes:
        """Return the next bytes from the other end.

        Raises:
            LinkClosed: either end was closed.
        """
        try:
            return await self._incoming.receive()
        except trio.EndOfChannel, trio.ClosedResourceError:
            raise LinkClosed(f"{self.remote}: closed") from None

    async def aclose(self) -> None:
        """Close both directions. Idempotent."""
        self._outgoing.close()
        self._incoming.close()
        await trio.lowlevel.checkpoint()


class _ClientStream(ByteStream):
    """Adapts a ``_PipeEnd`` to the stream that ``trioquorum.client`` uses."""

    def __init__(self, end: _PipeEnd) -> None:
        self._end = end
        self._unread = b""

    async def receive(self, max_bytes: int = 65536) -> bytes:
        """Return at most ``max_bytes`` of the peer's replies."""
        await trio.lowlevel.checkpoint()
        data = self._unread or await self._end.receive()
        self._unread = data[max_bytes:]
        return data[:max_bytes]

    async def send(self, item: bytes) -> None:
        """Send requests to the peer."""
        await self._end.send(item)

    async def send_eof(self) -> None:
        """Close the connection, which cannot be half-closed."""
        await self._end.aclose()

    async def aclose(self) -> None:
        """Close the connection."""
        await self._end.aclose()


async def open_stream(inside: AdminTransport, remote: str, who: Sequence[Identity], limits: AdminLimits) -> ByteStream:
    """Connect to the peer from within its process, as a client at the address ``remote`` with the identities ``who``.

    Raises:
        LinkClosed: the peer does not accept the connection.
    """
    requests, replies = trio.open_memory_channel[bytes](0), trio.open_memory_channel[bytes](0)
    link = _PipeEnd(replies[0], requests[1], remote)
    link.identities = who
    await inside.offer(link, limits.offer_s)
    return _ClientStream(_PipeEnd(requests[0], replies[1], remote))
