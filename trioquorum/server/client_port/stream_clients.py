"""Clients on the links of a transport, such as WebSocket or in-memory. Each has a reader task and a writer task.

``client_port/sockets.py`` serves sockets without tasks, which is much cheaper, but links have only blocking reads. Both
drive the same sans-I/O ``Connection``.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from ipaddress import ip_address
from typing import Final, Protocol, runtime_checkable

import trio

from trioquorum.errors import ConfigError, LinkClosed, PeerProtocolError
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.connection import Connection
from trioquorum.server.client_port.locality import UNKNOWN_IP, VIA
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.service import Service
from trioquorum.transport import Address, Link, Listener

CHUNK_BYTES: Final = 256 << 10
NO_IP: Final = ""
STUCK_REASON: Final = "stopped reading its final replies; some are lost"


def remote_ip(remote: str) -> str:
    """Return the IP address in a link's ``remote``, or ``NO_IP`` if the transport has no IP addresses."""
    _, is_forwarded, source = remote.rpartition(VIA)
    try:
        return str(ip_address(Address.parse(f"admin://{source}" if is_forwarded else remote).host))
    except ConfigError, ValueError:
        return UNKNOWN_IP if is_forwarded else NO_IP


class LinkClient(Connection):
    """A client connection over a link. ``readable`` is set while the service accepts more requests from it.

    ``writable`` wakes the writer task, ``idle_scope`` times out the read, and ``scope`` cancels both tasks.
    """

    __slots__ = ("idle_scope", "readable", "scope", "writable")

    idle_scope: trio.CancelScope
    readable: trio.Event
    writable: trio.Event
    scope: trio.CancelScope

    def send(self, frame: bytes) -> None:
        """Queue a frame. Disconnect a client with too many unread replies, even while the writer is blocked."""
        super().send(frame)
        if self.outbox_bytes - len(frame) > self._shared.limits.client_outbox_bytes_cut and not self.closing:
            self.abort("does not read its replies")

    def abort(self, reason: str) -> None:
        """Close the connection at once, discarding its unread replies."""
        self.refuse(reason)
        self.scope.cancel(reason=reason)

    def drop(self) -> None:
        """Close the connection at once, without sending or logging anything."""
        self.closing = self.muted = True
        self.leave_service()
        self.scope.cancel(reason="the connection was dropped")


class LinkClients:
    """The ``Driver`` of the link-based client connections of one port."""

    def __init__(self, shared: ClientSide) -> None:
        self._service: Service | None = None
        self._shared = shared
        self._limits = shared.limits
        self._clients: dict[int, LinkClient] = {}

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Register these connections for four-letter words for the duration of the block."""
        self._shared.connections.append(self._clients)
        try:
            yield
        finally:
            self._shared.remove_table(self._clients)

    def attach(self, service: Service | None) -> None:
        """Give new connections to ``service``."""
        self._service = service

    def send(self) -> None:
        """Do nothing: each connection has a writer task."""

    def _new_client(self, name: str, ip: str) -> LinkClient:
        """Create and register the connection object for an admitted client."""
        client = LinkClient(self, name, ip, self._service, self._shared, trio.current_time())
        client.readable, client.writable = trio.Event(), trio.Event()
        client.readable.set()
        client.scope, client.idle_scope = trio.CancelScope(), trio.CancelScope()
        self._clients[id(client)] = client
        return client

    async def _serve(self, link: Link, client: LinkClient) -> None:
        """Serve one client until it disconnects."""
        try:
            with client.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, client, link, name="send")
                    await self._read(client, link)
                    client.scope.cancel(reason="the client left")
            if client.scope.deadline <= trio.current_time():
                self._shared.admission.log_disconnect(client.address, STUCK_REASON, client.ip)
        finally:
            del self._clients[id(client)]
            self._shared.admission.release(client.ip)
            client.lost()
            await link.aclose()

    async def _read(self, client: LinkClient, link: Link) -> None:
        while True:
            with trio.CancelScope(deadline=client.idle_deadline()) as client.idle_scope:
                data = await self._receive(link)
            if client.idle_scope.cancelled_caught:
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
        except LinkClosed, PeerProtocolError:
            await trio.lowlevel.checkpoint()
            return None

    async def _write(self, client: LinkClient, link: Link) -> None:
        while True:
            await client.writable.wait()
            client.writable = trio.Event()
            if client.muted:
                if client.closing:
                    break
                continue
            data = b"".join(client.outbox)
            client.sent += len(client.outbox)
            client.outbox.clear()
            if self._service is not None:
                client.responded, client.last_zxid = self._service.now, self._service.tree.last_zxid
            try:
                for at in range(0, len(data), CHUNK_BYTES):
                    await link.send(data[at : at + CHUNK_BYTES])
                    if client.closing:
                        client.scope.deadline = self._drain_deadline()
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

    def output_ready(self, client: ClientState) -> None:
        """Wake the writer. A closing connection gets a deadline, in case the writer is blocked."""
        assert isinstance(client, LinkClient)
        client.writable.set()
        if client.closing and client.scope.deadline == math.inf:
            client.scope.deadline = self._drain_deadline()

    def _drain_deadline(self) -> float:
        """Return the deadline for a closing connection to read more of its final replies."""
        return trio.current_time() + self._limits.client_stuck_ms / 1000

    def resume(self, client: ClientState) -> None:
        """Resume reading from a client that the service has released."""
        assert isinstance(client, LinkClient)
        client.resume()
        if not client.held and not client.stalled:
            client.idle_scope.deadline = client.idle_deadline()
            client.readable.set()


class ServedPort(Protocol):
    """Serves the clients of one listener, for one service after another."""

    def opened(self) -> AbstractContextManager[None]:
        """Return the context within which the other methods may be called."""

    def attach(self, service: Service | None) -> None:
        """Give new connections to ``service``. Without one, they get only replies to four-letter words."""

    def set_paused(self, paused: bool) -> None:
        """Stop or resume accepting connections."""

    def send(self) -> None:
        """Send the pending output of all connections."""

    async def run(self) -> None:
        """Serve until cancelled, then close all connections."""


@runtime_checkable
class PortListener(Listener, Protocol):
    """A listener that supplies its own port instead of a ``LinkPort``. The simulator uses it to emulate sockets."""

    def port(self, shared: ClientSide) -> ServedPort:
        """Create the port."""


class PausableListener:
    """Wraps a listener so that new links wait while it is paused, as sockets do in the kernel's backlog."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._resumed = trio.Event()

    def set_paused(self, paused: bool) -> None:
        """Stop or resume returning links from ``accept``."""
        if not paused:
            self._resumed.set()
        elif self._resumed.is_set():
            self._resumed = trio.Event()

    async def accept(self) -> Link:
        """Return the next link, once the listener is not paused."""
        link = await self._listener.accept()
        try:
            while not self._resumed.is_set():
                await self._resumed.wait()
        except trio.Cancelled:
            await link.aclose()
            raise
        return link


class LinkPort(LinkClients):
    """Accepts and serves the clients of one transport listener."""

    def __init__(self, listener: Listener, shared: ClientSide) -> None:
        super().__init__(shared)
        self._listener = PausableListener(listener)

    def set_paused(self, paused: bool) -> None:
        """Stop or resume accepting connections."""
        self._listener.set_paused(paused)

    async def run(self) -> None:
        """Serve until cancelled or the listener is closed."""
        async with trio.open_nursery() as nursery:
            with suppress(LinkClosed):
                while True:
                    link = await self._listener.accept()
                    ip = remote_ip(link.remote)
                    if self._shared.admission.admit(link.remote, ip):
                        client = self._new_client(link.remote, ip)
                        # The admin port has already authenticated the clients on its links.
                        client.auth = list(getattr(link, "identities", client.auth))
                        nursery.start_soon(self._serve, link, client, name="client")
                    else:
                        await link.aclose()
