"""Non-blocking client sockets without per-connection tasks (ZooKeeper's ``NIOServerCnxn``).

One wake-up of the poller calls ``_ready`` for each readable or writable socket. The service answers the whole batch,
and ``flush`` sends each client's output in one system call. If the kernel's send buffer is full, the rest stays in
``unsent`` until the socket is writable again.

Unread replies are bounded: above ``client_outbox_bytes_max`` the client's requests are no longer read, and above
``client_outbox_bytes_cut`` it is disconnected.
"""

from __future__ import annotations

import contextlib
import socket
from collections import deque
from functools import partial
from typing import Final, Protocol

from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.connection import Connection
from trioquorum.server.pipeline.connection_state import EMPTY_QUEUE, ClientState
from trioquorum.server.pipeline.service import Service
from trioquorum.system.platforms.sockets import POLLERR, POLLHUP, POLLIN, POLLOUT
from trioquorum.system.polling.dispatch import Ready

RECEIVE_BYTES: Final = 64 << 10  # from 128 KiB, malloc maps and unmaps a buffer for each recv: 12 µs more
SEND_BYTES: Final = 256 << 10
_BROKEN: Final = POLLHUP | POLLERR
_READABLE: Final = POLLIN | _BROKEN


class Sockets:
    """The ``Driver`` of all clients of one listening socket. ``by_fd`` holds the open connections."""

    def __init__(self, shared: ClientSide, polled: Polled) -> None:
        self.by_fd: dict[int, SocketClient] = {}
        self.service: Service | None = None
        self.is_tls_port = False
        self._shared = shared
        self._polled = polled
        self._unread_hard_max = shared.limits.client_outbox_bytes_cut
        self._stuck_s = shared.limits.client_stuck_ms / 1000
        self._dirty: list[SocketClient] = []
        self._sessionless: dict[SocketClient, None] = {}
        # Connections draining their final replies: the last ``writable_count`` seen, and when it changed.
        self._closing: dict[SocketClient, tuple[int, float]] = {}

    def add(self, sock: ByteSocket, name: str, ip: str, now: float, subject: str = "", received: bytes = b"") -> None:
        """Start serving an admitted connection.

        For TLS, ``subject`` is that of the client's certificate, and ``received`` is what arrived with the handshake.
        """
        client = SocketClient(self, name, ip, self.service, self._shared, now, sock, subject)
        client.on_tls_port = self.is_tls_port
        self.by_fd[client.fd] = client
        self._sessionless[client] = None
        self._polled.add(client.fd, client.interest, partial(self._ready, client))
        if received:
            client.feed(received)
            self._set_interest(client)

    def sweep(self, now: float) -> None:
        """Drop connections that stopped reading their final replies, or sent no ConnectRequest in time."""
        for client, (writable_count, since) in list(self._closing.items()):
            if client.writable_count != writable_count or since < 0:
                self._closing[client] = (client.writable_count, now)
            elif now - since >= self._stuck_s:
                self.disconnect(client, "stopped reading its final replies; some are lost")
        for client in [it for it in self._sessionless if not it.new or it.idle_deadline() <= now]:
            del self._sessionless[client]
            if client.new:
                self._shared.stats.sessionless_dropped += 1
                self.drop(client)

    def _ready(self, client: SocketClient, mask: int) -> None:
        if mask & POLLOUT:
            client.writable_count += 1
            self._send_unsent(client)
            if client.stalled and not client.held and not client.backlogged and client.fd >= 0:
                client.resume()
                self._set_interest(client)
        if client.held and not mask & _BROKEN:
            # Most holds end before the client sends again, so the mask changes only now: that saves two system calls.
            self._set_interest(client)
        elif mask & _READABLE and client.fd >= 0:
            try:
                data = client.sock.recv(RECEIVE_BYTES)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if data:
                client.feed(data)
                if client.stalled:
                    self._set_interest(client)
            else:
                self._shared.stats.connections_dropped += 1
                self.drop(client)

    def output_ready(self, client: ClientState) -> None:
        """Mark the client for sending at the end of the wake-up."""
        assert isinstance(client, SocketClient)
        self._dirty.append(client)
        if client.closing and client.fd >= 0:
            self._closing.setdefault(client, (0, -1.0))

    def resume(self, client: ClientState) -> None:
        """Resume reading from a client that the service has released."""
        assert isinstance(client, SocketClient)
        client.resume()
        self._set_interest(client)

    def flush(self) -> None:
        """Send all pending output. Every wake-up that may have produced replies ends with this call."""
        while self._dirty:
            dirty, self._dirty = self._dirty, []
            for client in dirty:
                self._send(client)

    def _send(self, client: SocketClient) -> None:
        """Send the outbox, or append it to the unsent buffer."""
        if client.fd < 0 or client.muted:
            if client.closing:
                self.drop(client)
            return
        outbox = client.outbox
        client.sent += len(outbox)
        if self.service is not None:
            client.responded, client.last_zxid = self.service.now, self.service.tree.last_zxid
        if client.outbox_bytes - client.unsent_bytes > SEND_BYTES:
            self._send_pieces(client)
            return
        data = outbox[0] if len(outbox) == 1 else b"".join(outbox)
        outbox.clear()
        sent = 0 if client.unsent else self._try_send(client, data)
        if sent < len(data):
            if client.unsent is EMPTY_QUEUE:
                client.unsent = deque()
            client.unsent.append(memoryview(data)[sent:] if sent else data)
            client.unsent_bytes += len(data) - sent
        self._after_send(client)

    def _send_pieces(self, client: SocketClient) -> None:
        """Send a large outbox without joining its frames into one buffer."""
        waits = bool(client.unsent)
        if client.unsent is EMPTY_QUEUE:
            client.unsent = deque()
        client.unsent.extend(client.outbox)
        client.unsent_bytes = client.outbox_bytes
        client.outbox.clear()
        if waits:
            self._after_send(client)
        else:
            self._send_unsent(client)

    def _send_unsent(self, client: SocketClient) -> None:
        """Send from the unsent buffer. Small pieces are coalesced, and no piece is copied twice."""
        unsent, before = client.unsent, client.unsent_bytes
        writable = True
        while unsent and writable:
            piece = unsent.popleft()
            if len(piece) < SEND_BYTES:
                pieces, size = [piece], len(piece)
                while unsent and size + len(unsent[0]) <= SEND_BYTES:
                    pieces.append(unsent.popleft())
                    size += len(pieces[-1])
                piece = b"".join(pieces)
            sent = self._try_send(client, piece)
            client.unsent_bytes -= sent
            writable = sent == len(piece)
            if not writable:
                unsent.appendleft(memoryview(piece)[sent:])
        if client.unsent_bytes < before and self.service is not None and not client.closing:
            self.service.on_activity(client)  # A client that reads is alive, even if its pings are delayed.
        self._after_send(client)

    def _try_send(self, client: SocketClient, data: bytes | memoryview) -> int:
        """Send ``data`` and return the number of bytes accepted. Drop the connection on a socket error."""
        if not data or client.fd < 0:
            return 0
        try:
            return client.sock.send(data)
        except BlockingIOError:
            return 0
        except OSError:
            self.drop(client)
            return 0

    def _after_send(self, client: SocketClient) -> None:
        """Update the outbox size after a send, then disconnect, finish closing or update the poll mask."""
        if client.fd < 0:
            return
        client.outbox_bytes = client.unsent_bytes
        for frame in client.outbox:
            client.outbox_bytes += len(frame)
        if client.outbox_bytes > self._unread_hard_max and not client.closing and self._exceeds_unread_limit(client):
            self.disconnect(client, "does not read its replies")
        elif client.closing and not client.unsent and not client.stalled:
            self._finish(client)
        else:
            self._set_interest(client)

    def _set_interest(self, client: SocketClient) -> None:
        """Poll for reading unless the client is paused, and for writing if output or deferred requests are pending."""
        interest: int = 0 if client.held or client.closing or client.stalled or client.backlogged else POLLIN
        if client.unsent or (client.stalled and not client.held):
            interest |= POLLOUT
        if interest != client.interest and client.fd >= 0:
            client.interest = interest
            self._polled.modify(client.fd, interest)

    def _exceeds_unread_limit(self, client: SocketClient) -> bool:
        """Return whether unread replies exceed the limit without the largest one, since one reply may have any size."""
        return client.outbox_bytes - max(map(len, client.unsent), default=0) > self._unread_hard_max

    def disconnect(self, client: SocketClient, reason: str) -> None:
        """Close a connection immediately, and log ``reason``."""
        self._shared.admission.log_disconnect(client.address, reason, client.ip)
        self.drop(client)

    def _finish(self, client: SocketClient) -> None:
        """Close after the final reply. Drain unread input first, or the kernel would send a reset and discard it."""
        with contextlib.suppress(OSError):
            client.sock.recv(RECEIVE_BYTES)
        self.drop(client)

    def drop(self, client: SocketClient) -> None:
        """Close a connection immediately. Idempotent."""
        fd, client.fd = client.fd, -1
        if fd < 0:
            return
        self._polled.remove(fd)
        del self.by_fd[fd]
        self._sessionless.pop(client, None)
        self._closing.pop(client, None)
        self._shared.admission.release(client.ip)
        with contextlib.suppress(OSError):
            client.sock.shutdown(socket.SHUT_RDWR)  # A forked child may hold a copy, which would keep it open.
        client.sock.close()
        client.lost()


class ByteSocket(Protocol):
    """The subset of a non-blocking ``socket.socket`` that ``Sockets`` uses."""

    def fileno(self) -> int:
        """Return the key under which the socket is polled."""

    def recv(self, size: int, /) -> bytes:
        """Return received bytes, empty at end of stream. Raises ``BlockingIOError`` if there are none yet."""

    def send(self, data: bytes | memoryview, /) -> int:
        """Return the number of bytes accepted. Raises ``BlockingIOError`` if the send buffer is full."""

    def shutdown(self, how: int, /) -> None:
        """Shut down the connection. Raises ``OSError`` if the client has already disconnected."""

    def close(self) -> None:
        """Close the socket. Bytes already accepted by ``send`` are still delivered."""


class Polled(Protocol):
    """A poller for client sockets: ``PolledSockets``, or its equivalent for sockets held by an I/O worker."""

    def add(self, fd: int, mask: int, ready: Ready, /) -> None:
        """Call ``ready`` whenever ``fd`` has one of the events in ``mask``."""

    def modify(self, fd: int, mask: int, /) -> None:
        """Change the event mask of ``fd``."""

    def remove(self, fd: int, /) -> None:
        """Stop polling ``fd``. Must be called before it is closed."""


class SocketClient(Connection):
    """A connection over a non-blocking socket. ``fd`` is its descriptor, or −1 once it is closed."""

    __slots__ = ("fd", "interest", "sock", "unsent", "unsent_bytes", "writable_count")

    def __init__(
        self,
        driver: Sockets,
        address: str,
        ip: str,
        service: Service | None,
        shared: ClientSide,
        since: float,
        sock: ByteSocket,
        subject: str,
    ) -> None:
        super().__init__(driver, address, ip, service, shared, since, subject)
        self.sock = sock
        self.fd = sock.fileno()
        self.interest = int(POLLIN)
        self.unsent: deque[bytes | memoryview] = EMPTY_QUEUE
        self.unsent_bytes = 0
        self.writable_count = 0  # number of POLLOUT events, which show that the client is reading

    def drop(self) -> None:
        """Close the connection at once, without sending or logging anything."""
        driver = self.driver
        assert isinstance(driver, Sockets)
        driver.drop(self)

    def abort(self, reason: str) -> None:
        """Close the connection at once, discarding its unread replies."""
        driver = self.driver
        assert isinstance(driver, Sockets)
        driver.disconnect(self, reason)
        self.unsent, self.unsent_bytes = EMPTY_QUEUE, 0
