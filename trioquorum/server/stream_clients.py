"""Clients on TLS, WebSocket and in-memory links. Each connection has a reader task and a writer task.

``server/sockets.py`` serves plain sockets without tasks, which is much cheaper, but Trio's TLS streams and transport
links have only blocking reads. Both drive the same sans-I/O ``Connection``.

``LinkPort`` accepts clients from a transport's listener. ``TlsClients`` receives sockets accepted by a ``Port``.
"""

import math
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from typing import Final, Protocol, runtime_checkable

import trio

from trioquorum.errors import ConfigError, LinkClosed, PeerProtocolError
from trioquorum.pipeline.connection_state import Client
from trioquorum.pipeline.service import Service
from trioquorum.server.admission import ClientSide
from trioquorum.server.connection import Connection
from trioquorum.server.listener import Plain
from trioquorum.server.tls import Certificates, verify_host_name
from trioquorum.server.tls_handshake import reason_of, tls_handshake
from trioquorum.transport import Address, Link, Listener
from trioquorum.wire.certificate import read_certificate, subject_of

CHUNK_BYTES: Final = 256 << 10
NO_IP: Final = ""
STUCK: Final = "stopped reading its final replies; some are lost"


def ip_of(remote: str) -> str:
    """Return the IP address in a link's ``remote``, or ``NO_IP`` if the transport has no IP addresses."""
    try:
        return str(ip_address(Address.parse(remote).host))
    except (ConfigError, ValueError):
        return NO_IP


class LinkClient(Connection):
    """A client connection over a link. ``readable`` is set while the service accepts more requests from it.

    ``writable`` wakes the writer task, ``idle_scope`` times out the read, and ``scope`` cancels both tasks.
    """

    __slots__ = ("patience", "readable", "scope", "writable")

    patience: trio.CancelScope
    readable: trio.Event
    writable: trio.Event
    scope: trio.CancelScope

    def send(self, frame: bytes) -> None:
        """Queue a frame. Disconnect a client with too many unread replies, even while the writer is blocked."""
        super().send(frame)
        if self.outbox_bytes - len(frame) > self._shared.limits.client_outbox_bytes_cut and not self.closing:
            self.refuse("does not read its replies")
            self.scope.cancel(reason="the client does not read its replies")


class LinkClients:
    """The ``Driver`` of the link-based client connections of one role."""

    def __init__(self, service: Service | None, shared: ClientSide) -> None:
        self._service = service
        self._shared = shared
        self._limits = shared.limits
        self._clients: dict[int, LinkClient] = {}

    @contextmanager
    def _counted(self) -> Iterator[None]:
        """Register these connections for four-letter words for the duration of the block."""
        self._shared.connections.append(self._clients)
        try:
            yield
        finally:
            self._shared.connections.remove(self._clients)

    def _new_client(self, name: str, ip: str = NO_IP, subject: str = "") -> LinkClient:
        """Create and register the connection object for an admitted client."""
        client = LinkClient(self, name, ip, self._service, self._shared, trio.current_time(), subject)
        client.readable, client.writable = trio.Event(), trio.Event()
        client.readable.set()
        client.scope, client.patience = trio.CancelScope(), trio.CancelScope()
        self._clients[id(client)] = client
        return client

    async def _serve(self, link: Link, client: LinkClient) -> None:
        """Serve one client until it disconnects."""
        try:
            async with trio.open_nursery() as nursery:
                client.scope = nursery.cancel_scope
                nursery.start_soon(self._write, client, link, name="send")
                await self._read(client, link)
                nursery.cancel_scope.cancel(reason="the client left")
            if client.scope.deadline <= trio.current_time():
                self._shared.admission.log_disconnect(client.address, STUCK, client.ip)
        finally:
            del self._clients[id(client)]
            self._shared.admission.release(client.ip)
            client.lost()
            await link.aclose()

    async def _read(self, client: LinkClient, link: Link) -> None:
        while True:
            with trio.CancelScope(deadline=client.idle_deadline()) as client.patience:
                data = await self._receive(link)
            if client.patience.cancelled_caught:
                client.report_timeout()
                self._shared.stats.sessionless_dropped += client.new
                return
            if data is None:
                return
            if not client.readable.is_set():
                await client.readable.wait()
            client.feed(data)
            if client.held or client.stalled:
                client.readable = trio.Event()
            self._flush()
            while client.stalled and not client.held and not client.backlogged:
                await trio.lowlevel.checkpoint()
                self.resume(client)
                self._flush()
            if client.closing:
                await trio.sleep_forever()  # until the writer finishes: the connection may be only half-closed

    async def _receive(self, link: Link) -> bytes | None:
        try:
            return await link.receive()
        except (LinkClosed, PeerProtocolError):
            await trio.lowlevel.checkpoint()
            return None

    async def _write(self, client: LinkClient, link: Link) -> None:
        while True:
            await client.writable.wait()
            client.writable = trio.Event()
            data = b"".join(client.outbox)
            client.sent += len(client.outbox)
            client.outbox.clear()
            if self._service is not None:
                client.responded, client.last_zxid = self._service.now, self._service.tree.last_zxid
            try:
                for at in range(0, len(data), CHUNK_BYTES):
                    await link.send(data[at : at + CHUNK_BYTES])
                    if client.closing:
                        client.scope.deadline = self._stuck_at()
            except LinkClosed:
                break
            client.outbox_bytes = sum(map(len, client.outbox))
            if client.stalled and not client.held and not client.backlogged:
                self.resume(client)
                self._flush()
            if client.closing and not client.outbox and not client.stalled:
                break
        client.scope.cancel(reason="the connection was closed")

    def _flush(self) -> None:
        if self._service is not None:
            self._service.flush()

    def output_ready(self, client: Client) -> None:
        """Wake the writer. A closing connection gets a deadline, in case the writer is blocked."""
        assert isinstance(client, LinkClient)
        client.writable.set()
        if client.closing and client.scope.deadline == math.inf:
            client.scope.deadline = self._stuck_at()

    def _stuck_at(self) -> float:
        """Return the deadline for a closing connection to read more of its final replies."""
        return trio.current_time() + self._limits.client_stuck_ms / 1000

    def resume(self, client: Client) -> None:
        """Resume reading from a client that the service has released."""
        assert isinstance(client, LinkClient)
        client.resume()
        if not client.held and not client.stalled:
            client.patience.deadline = client.idle_deadline()
            client.readable.set()


class ServedPort(Protocol):
    """Serves the clients of one listener for the duration of one role."""

    async def run(self) -> None:
        """Serve until cancelled."""


@runtime_checkable
class PortListener(Listener, Protocol):
    """A listener that supplies its own port instead of a ``LinkPort``. The simulator uses it to emulate sockets."""

    def port(self, service: Service | None, shared: ClientSide) -> ServedPort:
        """Create the port for one role."""


class LinkPort(LinkClients):
    """Accepts and serves the clients of one transport listener for the duration of one role."""

    def __init__(self, listener: Listener, service: Service | None, shared: ClientSide) -> None:
        super().__init__(service, shared)
        self._listener = listener

    async def run(self) -> None:
        """Serve until cancelled or the listener is closed."""
        with self._counted():
            async with trio.open_nursery() as nursery:
                try:
                    while True:
                        link = await self._listener.accept()
                        ip = ip_of(link.remote)
                        if self._shared.admission.admit(link.remote, ip):
                            nursery.start_soon(self._serve, link, self._new_client(link.remote, ip), name="client")
                        else:
                            await link.aclose()
                except LinkClosed:
                    await trio.lowlevel.checkpoint()


# TLS clients, on a dedicated or a unified port.
#
# Handshakes are limited in duration and number. The verified certificate is the client's identity (client-protocol
# §12). On a unified port the first byte decides: a TLS handshake starts with 0x16, and no request does.

RECEIVE_BYTES: Final = 64 << 10
CLOSE_S: Final = 0.5  # timeout for sending close_notify
_HANDSHAKE: Final = b"\x16"


class HandshakeFailed(PeerProtocolError):
    """The TLS handshake with a client failed."""


class TlsLink:
    """A ``Link`` that carries unframed chunks over a TLS socket, which it owns."""

    def __init__(self, stream: "trio.SSLStream[trio.SocketStream]", remote: str) -> None:
        self._stream = stream
        self._remote = remote

    @property
    def remote(self) -> str:
        """Address and port of the other end."""
        return self._remote

    async def send(self, frame: bytes) -> None:
        """Encrypt and send ``frame``; blocks while the send buffer is full."""
        try:
            await self._stream.send_all(frame)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkClosed(f"{self._remote}: {reason_of(error)}") from None

    async def receive(self) -> bytes:
        """Return the next chunk of decrypted bytes."""
        try:
            data = await self._stream.receive_some(RECEIVE_BYTES)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkClosed(f"{self._remote}: {reason_of(error)}") from None
        if not data:
            raise LinkClosed(f"{self._remote}: closed by the other end")
        return bytes(data)

    async def aclose(self) -> None:
        """Send close_notify and close the socket. If cancelled, close immediately."""
        with trio.move_on_after(CLOSE_S):
            await self._stream.aclose()


class TlsClients(LinkClients):
    """Serves the TLS clients of one port for one role. With ``plain_too``, plain clients go back to the port."""

    def __init__(
        self, service: Service | None, shared: ClientSide, certificates: Certificates, *, plain_too: bool
    ) -> None:
        super().__init__(service, shared)
        self._certificates = certificates
        self._plain_too = plain_too
        self._handshakes = 0
        self._tasks: trio.Nursery

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the connections passed to ``greet`` until cancelled."""
        with self._counted():
            async with trio.open_nursery() as self._tasks:
                task_status.started()
                await trio.sleep_forever()

    def greet(self, sock: socket.socket, name: str, ip: str, plain: Plain) -> None:
        """Detect whether an admitted connection uses TLS, and serve it."""
        if 0 < self._limits.tls_handshakes_max <= self._handshakes:
            self._reject(sock, name, ip, "too many handshakes at once")
            return
        self._handshakes += 1
        self._tasks.start_soon(self._run, sock, name, ip, plain, name=f"TLS client {name}")

    async def _run(self, sock: socket.socket, name: str, ip: str, plain: Plain) -> None:
        found: tuple[TlsLink | None, str] | None = None
        reason = ""
        try:
            found = await self._detect(sock, name, ip)
        except PeerProtocolError as failure:
            reason = str(failure)
            self._shared.stats.handshakes_failed += 1
            await trio.lowlevel.checkpoint()
        finally:
            self._handshakes -= 1
            if found is None:
                self._reject(sock, name, ip, reason)
        if found is not None:
            link, subject = found
            if link is None:
                plain(sock, name, ip)
            else:
                await self._serve(link, self._new_client(name, ip, subject))

    def _reject(self, sock: socket.socket, name: str, ip: str, reason: str) -> None:
        """Close an admitted connection. An empty ``reason`` means that the port is shutting down."""
        sock.close()
        self._shared.admission.release(ip)
        if reason:
            self._shared.admission.report_refused(name, reason, ip)

    async def _detect(self, sock: socket.socket, name: str, ip: str) -> tuple[TlsLink | None, str]:
        """Return the TLS link (``None`` for a plain client) and the subject of the client's certificate.

        Raises:
            HandshakeFailed: the client is rejected.
        """
        if await self._is_plain(sock):
            return None, ""
        with trio.move_on_after(self._limits.handshake_timeout_ms / 1000):
            stream = await self._handshake(sock)
            certificate = stream.getpeercert(binary_form=True)
            if certificate is None:
                return TlsLink(stream, name), ""
            verifies_name = self._certificates.settings.client_hostname_verification
            if verifies_name and not await verify_host_name(read_certificate(certificate), ip):
                raise HandshakeFailed("the client's certificate does not name its address")
            return TlsLink(stream, name), subject_of(certificate)
        raise HandshakeFailed("no TLS handshake in time")

    async def _is_plain(self, sock: socket.socket) -> bool:
        """Return whether the client is a plain one: its first byte is no TLS handshake, or it sends nothing in time."""
        await trio.lowlevel.checkpoint()
        if not self._plain_too:
            return False
        with trio.move_on_after(self._certificates.settings.detection_timeout_ms / 1000):
            await trio.lowlevel.wait_readable(sock)
        await trio.lowlevel.checkpoint_if_cancelled()  # the port may have been closed meanwhile
        try:
            return sock.recv(1, socket.MSG_PEEK) != _HANDSHAKE
        except OSError:
            return True

    async def _handshake(self, sock: socket.socket) -> "trio.SSLStream[trio.SocketStream]":
        """Run the server side of the TLS handshake.

        Raises:
            HandshakeFailed: either end rejected the other.
        """
        transport = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        try:
            return await tls_handshake(transport, self._certificates.context(), server_side=True)
        except trio.BrokenResourceError as error:
            raise HandshakeFailed(f"no TLS handshake: {reason_of(error)}") from None
