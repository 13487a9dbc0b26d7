"""The WebSocket transport: each frame is one binary message. ``ws://`` is plain, ``wss://`` uses TLS.

trio-websocket implements the protocol, and needs a reader task per connection. A transport has no nursery, so this is a
system task owned by the link: it starts with the link and has ended when ``aclose`` returns. The same applies to the
task in which a listener runs concurrent handshakes.
"""

import copy
import errno
import hmac
import ssl
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import trio
from trio_websocket import (
    ConnectionClosed,
    WebSocketConnection,
    WebSocketRequest,
    wrap_client_stream,
    wrap_server_stream,
)

from trioquorum.errors import CallRefused, LinkClosed, LocalProtocolError, PeerProtocolError
from trioquorum.transport import Address, Link
from trioquorum_transports.tcp import dial, listening_sockets
from trioquorum_transports.websocket_reader import Reader, Refused, Stream, WatchedStream, spawn

if TYPE_CHECKING:
    from trioquorum.peer.links.tls import PeerTls

RESOURCE: Final = "/trioquorum"
"""The HTTP path of the WebSocket endpoint."""

SUBPROTOCOL: Final = "trioquorum.frames"
"""The WebSocket subprotocol that both ends must offer."""

HANDSHAKE_TIMEOUT_S: Final = 5.0  # handshake timeout for an accepted connection
HANDSHAKES_MAX: Final = 64  # connections in their handshake or waiting for ``accept``; more are rejected
ACCEPT_BACKOFF_S: Final = 0.1  # delay after an accept that failed for lack of descriptors or memory
RECEIVE_BYTES: Final = 64 << 10  # one read from the socket

_OUT_OF_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
_TOO_BIG: Final = 1009
_UNAUTHORIZED: Final = 401
_FORBIDDEN: Final = 403
_NOT_FOUND: Final = 404
_REJECTION_REASONS: Final = {
    _UNAUTHORIZED: "invalid or missing token",
    _FORBIDDEN: "origin not allowed",
    _NOT_FOUND: "wrong path or subprotocol",
}


class WebSocketLink:
    """A ``Link`` over an open WebSocket connection."""

    def __init__(self, reader: Reader, connection: WebSocketConnection, remote: str, frame_bytes_max: int) -> None:
        self._reader = reader
        self._connection = connection
        self._remote = remote
        self._frame_bytes_max = frame_bytes_max
        self._closed = ""

    @property
    def remote(self) -> str:
        """The address of the remote end, as ``ws://host:port``."""
        return self._remote

    async def send(self, frame: bytes) -> None:
        """Send one frame. Cancellation during the send may break the link for both ends.

        Raises:
            LinkClosed: the link is closed or broken.
            LocalProtocolError: the frame is larger than the link's limit.
        """
        if len(frame) > self._frame_bytes_max:
            raise LocalProtocolError(
                f"a frame of {len(frame)} bytes exceeds the link's limit of {self._frame_bytes_max}"
            )
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            await self._connection.send_message(frame)
        except ConnectionClosed as ended:
            raise LinkClosed(self._close_reason(ended)) from None

    async def receive(self) -> bytes:
        """Receive the next frame. Cancellation loses no data.

        Raises:
            LinkClosed: the link is broken, or was closed by either end.
            PeerProtocolError: the remote end sent a text message or an oversized frame; the link is closed.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._closed:
            raise LinkClosed(self._closed)
        try:
            message = await self._connection.get_message()
        except ConnectionClosed as ended:
            if not self._is_local_size_rejection(ended):
                raise LinkClosed(self._close_reason(ended)) from None
            wrong = f"a frame over {self._frame_bytes_max} bytes"
        else:
            if isinstance(message, bytes):
                return message
            wrong = "a text message, frames are binary"
        self._closed = f"{self._remote}: {wrong}"
        await self._reader.aclose()
        raise PeerProtocolError(self._closed)

    async def aclose(self) -> None:
        """Close both directions within ``GOODBYE_S``, also when cancelled. Idempotent."""
        self._closed = self._closed or f"{self._remote}: closed at this end"
        await self._reader.aclose()
        await trio.lowlevel.checkpoint()

    def _is_local_size_rejection(self, ended: ConnectionClosed) -> bool:
        """Return whether this end closed with "too big". The remote end uses the same code for its own limit."""
        reason = ended.reason
        return reason is not None and reason.code == _TOO_BIG and f" {self._frame_bytes_max} " in f"{reason.reason} "

    def _close_reason(self, ended: ConnectionClosed) -> str:
        reason = ended.reason
        said = f" ({reason.name.lower()} {reason.reason or ''}".rstrip() + ")" if reason is not None else ""
        return self._closed or f"{self._remote}: closed by the other end{said}"


class WebSocketListener:
    """A ``Listener`` over listening sockets, which it owns. Handshakes run concurrently, in its own task."""

    def __init__(
        self,
        transport: "WebSocketTransport",
        listening: list[trio.SocketListener],
        address: Address,
        frame_bytes_max: int,
    ) -> None:
        self._transport = transport
        self._listening = listening
        self._address = address
        self._frame_bytes_max = frame_bytes_max
        self._ready, self._links = trio.open_memory_channel[Link](0)
        self.on_refused: Callable[[str, str], None] | None = None
        self._waiting = 0
        self._scope = trio.CancelScope()
        self._done = trio.Event()
        spawn(self._run, name=f"listener {address}")

    @property
    def address(self) -> Address:
        """The configured host and the actual port."""
        return self._address

    @property
    def places(self) -> list[Address]:
        """The bound address of each listening socket."""
        return [Address(self._address.scheme, *each.socket.getsockname()[:2]) for each in self._listening]

    async def accept(self) -> Link:
        """Accept the next link that has completed its handshake.

        Raises:
            LinkClosed: the listener was closed, or its sockets failed permanently.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            return await self._links.receive()
        except (trio.ClosedResourceError, trio.EndOfChannel):
            raise LinkClosed(f"{self._address}: the listener was closed") from None

    async def aclose(self) -> None:
        """Stop accepting; links that were not accepted are closed. Idempotent, bounded, also when cancelled."""
        self._scope.cancel(reason="the listener is closed")
        self._links.close()
        with trio.CancelScope(shield=True):
            await self._done.wait()
        await trio.lowlevel.checkpoint()

    async def _run(self) -> None:
        try:
            await self._listen()
        finally:
            for listener in self._listening:
                listener.socket.close()
            self._done.set()

    async def _listen(self) -> None:
        await trio.lowlevel.checkpoint()
        try:
            with self._scope, self._ready:
                async with trio.open_nursery() as nursery:
                    for listener in self._listening:
                        nursery.start_soon(self._accept_from, listener, nursery, name="WebSocket listener")
        except* OSError:
            pass  # The sockets failed permanently: ``accept`` sees the end of the channel.

    async def _accept_from(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        while True:
            try:
                accepted = await listener.accept()
            except OSError as error:
                if error.errno not in _OUT_OF_RESOURCES:
                    raise
                await trio.sleep(ACCEPT_BACKOFF_S)
            else:
                nursery.start_soon(self._start_link, accepted, name="WebSocket handshake")

    async def _start_link(self, accepted: trio.SocketStream) -> None:
        """Run the handshake of a new connection, or close it if too many are pending."""
        if self._waiting >= HANDSHAKES_MAX:
            accepted.socket.close()
            await trio.lowlevel.checkpoint()
            return
        self._waiting += 1
        try:
            await self._handshake(accepted)
        finally:
            self._waiting -= 1

    async def _handshake(self, accepted: trio.SocketStream) -> None:
        try:
            host, port = accepted.socket.getpeername()[:2]
        except OSError:  # Already disconnected.
            await accepted.aclose()
            return
        remote = str(Address(self._address.scheme.rpartition("+")[2], host, port))
        stream = WatchedStream(self._transport.secured(accepted) if self._address.scheme == "wss" else accepted)
        reader = Reader(stream)
        reader.start(
            lambda nursery: self._transport.admit(nursery, stream, self._frame_bytes_max), f"the link from {remote}"
        )
        taken = False
        try:
            await trio.lowlevel.checkpoint()
            with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
                await reader.opened.wait()
            if reader.connection is None:
                if self.on_refused is not None:
                    self.on_refused(remote, reader.failure)
            else:
                await self._ready.send(WebSocketLink(reader, reader.connection, remote, self._frame_bytes_max))
                taken = True
        except (OSError, trio.BrokenResourceError):
            taken = False  # Already disconnected, or the listener was closed.
        finally:
            if not taken:
                await reader.aclose()
        await trio.lowlevel.checkpoint()


class WebSocketTransport:
    """The transport for ``ws://host:port`` and ``wss://host:port``.

    ``token`` is a shared secret, or empty for none. To require client certificates, configure them in ``server_tls``. A
    request with an Origin header, as browsers send, is accepted only if the origin is in ``origins``.
    """

    def __init__(
        self,
        *,
        token: str = "",
        origins: Iterable[str] = (),
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
    ) -> None:
        self._token = token.encode()
        self._origins = frozenset(origin.encode() for origin in origins)
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._peer_tls: PeerTls | None = None

    def with_credentials(self, token: str, tls: "PeerTls | None") -> "WebSocketTransport":
        """Return a copy that requires ``token``, if there is one, and takes its certificates from ``tls``."""
        configured = copy.copy(self)
        configured._token, configured._peer_tls = token.encode() or self._token, tls
        return configured

    def _context(self, *, dialled: bool) -> ssl.SSLContext | None:
        if self._peer_tls is not None:
            return self._peer_tls.context(dialled=dialled)
        return self._client_tls if dialled else self._server_tls

    async def _authenticate(self, stream: WatchedStream, host: str, *, dialled: bool) -> None:
        """Verify the remote certificate. This precedes the HTTP request, which contains the token."""
        if self._peer_tls is not None and isinstance(stream.inner, trio.SSLStream):
            await self._peer_tls.authenticate(stream.inner, host, dialled=dialled)

    async def listen(self, address: Address, *, frame_bytes_max: int) -> WebSocketListener:
        """Bind every local address of the host.

        Raises:
            OSError: no address can be bound, one is in use or not permitted, the name does not resolve, or ``wss`` has
                no certificate.
        """
        if address.scheme == "wss" and self._context(dialled=False) is None:
            raise OSError(errno.EINVAL, "wss:// needs a certificate and its key to listen; add [peer_tls]")
        listening, bound = await bind(address)
        return WebSocketListener(self, listening, bound, frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> WebSocketLink:
        """Try the host's addresses with staggered starts. The caller sets the timeout with a cancel scope.

        Raises:
            ConnectFailed: no address accepts the connection, the name does not resolve, or the handshake is rejected.
        """
        _, connected = await dial(address)
        dialled = trio.SocketStream(trio.socket.from_stdlib_socket(connected))
        below: Stream = dialled
        if address.scheme == "wss":
            tls = self._context(dialled=True) or _system_tls()
            below = trio.SSLStream(dialled, tls, server_hostname=address.host, https_compatible=True)
        stream = WatchedStream(below)
        host = str(address).partition("://")[2]
        headers = [(b"Authorization", b"Bearer " + self._token)] if self._token else []

        async def open_connection(nursery: trio.Nursery) -> WebSocketConnection:
            await self._authenticate(stream, address.host, dialled=True)
            return await wrap_client_stream(
                nursery,
                stream,  # type: ignore[arg-type]  # any stream works
                host,
                RESOURCE,
                subprotocols=[SUBPROTOCOL],
                extra_headers=headers,
                message_queue_size=0,
                max_message_size=frame_bytes_max,
                receive_buffer_size=RECEIVE_BYTES,
            )

        reader = Reader(stream)
        reader.start(open_connection, f"the link to {address}")
        linked = False
        try:
            await reader.opened.wait()
            linked = reader.connection is not None
        finally:
            if not linked:
                await reader.aclose()
        if reader.connection is None:
            raise CallRefused(f"{address}: {reader.failure}")
        return WebSocketLink(reader, reader.connection, str(address), frame_bytes_max)

    def secured(self, accepted: trio.SocketStream) -> Stream:
        """Wrap an accepted connection in TLS. The handshake runs on first use."""
        context = self._context(dialled=False)
        assert context is not None
        return trio.SSLStream(accepted, context, server_side=True, https_compatible=True)

    async def admit(self, nursery: trio.Nursery, stream: WatchedStream, frame_bytes_max: int) -> WebSocketConnection:
        """Run the server side of the WebSocket handshake.

        Raises:
            Refused: the path or subprotocol is wrong, the origin is not allowed, or the token is invalid.
        """
        await self._authenticate(stream, stream.socket.getpeername()[0], dialled=False)
        request = await wrap_server_stream(
            nursery,
            stream,
            message_queue_size=0,
            max_message_size=frame_bytes_max,
            receive_buffer_size=RECEIVE_BYTES,
        )
        status = self._rejection_status(request)
        if status:
            await request.reject(status)
            raise Refused(_REJECTION_REASONS[status])
        return await request.accept(subprotocol=SUBPROTOCOL)

    def _rejection_status(self, request: WebSocketRequest) -> int:
        """Return the HTTP status with which to reject a request, or 0 to accept it."""
        headers = {name.lower(): value for name, value in request.headers}
        origin = headers.get(b"origin")
        if request.path != RESOURCE or SUBPROTOCOL not in request.proposed_subprotocols:
            return _NOT_FOUND
        if origin is not None and origin not in self._origins:
            return _FORBIDDEN
        offered = headers.get(b"authorization", b"").removeprefix(b"Bearer ")
        if self._token and not hmac.compare_digest(offered, self._token):
            return _UNAUTHORIZED
        return 0


async def bind(address: Address) -> tuple[list[trio.SocketListener], Address]:
    """Listen on every local address of the host. Return the sockets, and the address with its actual port.

    Raises:
        OSError: no address can be bound, one is in use or not permitted, or the name does not resolve.
    """
    sockets = await listening_sockets(address)
    listening = [trio.SocketListener(trio.socket.from_stdlib_socket(each)) for each in sockets]
    return listening, Address(address.scheme, address.host, sockets[0].getsockname()[1])


def _system_tls() -> ssl.SSLContext:
    """Return a context that trusts the system's CAs, without the strict checks that Python 3.13 turned on."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
