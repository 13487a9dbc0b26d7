"""A client port for sockets: accepts connections, and serves them or passes them to an I/O worker.

On a TLS port an admitted connection first goes through its handshake (``client_port/tls_clients.py``). A plain one is
offered to an I/O worker (``offload``). All others are served by this process (``client_port/sockets.py``). The
listening socket belongs to ``ClientPorts``.
"""

import errno
import math
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import trio

from trioquorum.events import ClientRefused
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.locality import source_ip
from trioquorum.server.client_port.sockets import Polled, Sockets
from trioquorum.server.pipeline.service import Service
from trioquorum.system.platforms.processes import open_files_max
from trioquorum.system.platforms.sockets import POLLIN, WOULD_BLOCK, accept_connection
from trioquorum.system.polling.dispatch import PolledSockets
from trioquorum.system.polling.poller import polled_sockets, run
from trioquorum.system.polling.timers import sleep_aligned

if TYPE_CHECKING:
    from trioquorum.server.client_port.tls_clients import TlsAcceptor
    from trioquorum.system.net.tls_session import TlsSocket

# One task for all client sockets, a batch per wake-up (design §2.5).
#
# A Trio task wake-up costs as much as ten requests, so the poller reads every ready socket, lets the service finish the
# whole batch, then sends once per connection. Cancelling the task closes all its connections.

SWEEP_S = 1.0
SWEEP_BATCH = 500


class ServedSockets:
    """A ``ServedPort`` for ``sockets``. ``Port`` gets them by accepting, ``WorkerPort`` from I/O workers."""

    sockets: Sockets
    tasks: trio.Nursery

    def __init__(self, shared: ClientSide) -> None:
        self._shared = shared
        self._polled: PolledSockets

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Register the port with the poller, and its connections for four-letter words, during the block."""
        with self._polling() as polled:
            self.sockets = Sockets(self._shared, polled)
            self._shared.connections.append(self.sockets.by_fd)
            try:
                yield
            finally:
                self.attach(None)
                self._shared.remove_table(self.sockets.by_fd)

    @contextmanager
    def _polling(self) -> Iterator[Polled]:
        """Yield the poller for the client sockets."""
        with polled_sockets(self.send) as self._polled:
            self._polled.deferrable = True
            yield self._polled

    def attach(self, service: Service | None) -> None:
        """Give new connections to ``service``, and let it end each wake-up."""
        if self.sockets.service is not None:
            self.sockets.service.outputs.remove(self.send)
        self.sockets.service = service
        if service is not None:
            service.outputs.append(self.send)
        self._set_flush(self.send if service is None else service.flush)

    def _set_flush(self, flush: Callable[[], None]) -> None:
        self._polled.flush = flush

    def set_paused(self, paused: bool) -> None:
        """Stop or resume accepting connections, if this port has a listener."""

    def send(self) -> None:
        """Send the output of the current batch."""
        self.sockets.flush()

    def after_sweep(self) -> None:
        """Hook called after each sweep, once a second."""

    async def run(self) -> None:
        """Serve until cancelled."""
        try:
            async with trio.open_nursery() as self.tasks:
                self.tasks.start_soon(self._sweep, name="idle connections")
                await run(self._polled)
        finally:
            with trio.CancelScope(shield=True):
                await self._drop_all()

    async def _drop_all(self) -> None:
        for index, client in enumerate(list(self.sockets.by_fd.values()), 1):
            self.sockets.drop(client)
            if not index % SWEEP_BATCH:
                await trio.lowlevel.checkpoint()
        self.send()
        await trio.lowlevel.checkpoint()

    async def _sweep(self) -> None:
        """Periodically drop connections that are idle or do not read their final replies."""
        sessionless_s = self._shared.limits.client_sessionless_ms / 1000
        swept_at, awake_since = trio.current_time(), -math.inf
        while True:
            await sleep_aligned(SWEEP_S)
            now = trio.current_time()
            self.sockets.sweep(now)
            if now - swept_at > 2 * SWEEP_S:
                awake_since = now  # the process was paused: data sent meanwhile is still in the socket buffers
            if now // sessionless_s != swept_at // sessionless_s:
                await self._drop_idle(now, awake_since)
            swept_at = now
            self.after_sweep()
            self.send()

    async def _drop_idle(self, now: float, awake_since: float) -> None:
        """Drop connections that were idle for their session timeout, yielding between batches."""
        await trio.lowlevel.checkpoint()
        for index, client in enumerate(list(self.sockets.by_fd.values()), 1):
            if client.idle_deadline(awake_since) <= now and client.fd >= 0:
                client.report_timeout()
                self.sockets.drop(client)
            if not index % SWEEP_BATCH:
                await trio.lowlevel.checkpoint()


ACCEPTS_PER_WAKE_UP: Final = 64
RESERVED_FILES: Final = 64  # descriptors reserved for logs, snapshots and peer links
_TRANSIENT_ACCEPT_ERRORS = frozenset({*WOULD_BLOCK, errno.EINTR, errno.ECONNABORTED, errno.EPROTO})


Offload = Callable[[socket.socket, str, str], bool]
"""Callback that offers an admitted plain connection to an I/O worker; returns false if none takes it."""


class Port(ServedSockets):
    """Accepts and serves the clients of one listening socket."""

    def __init__(
        self,
        listener: socket.socket,
        shared: ClientSide,
        create_tls: "Callable[[Service | None], TlsAcceptor | None]",
        offload: Offload | None = None,
    ) -> None:
        """Admitted connections go to the result of ``create_tls``, if any. Plain ones are offered to ``offload``."""
        super().__init__(shared)
        self._listener = listener
        self._accepting = False
        self._paused = True
        self._create_tls = create_tls
        self._tls: TlsAcceptor | None = None
        self._offload = offload
        soft, kept = open_files_max(), RESERVED_FILES + 2 * shared.limits.handshake_links_max
        self._descriptor_max = math.inf if soft is None else soft - min(kept, soft // 4)

    @contextmanager
    def _polling(self) -> Iterator[Polled]:
        with super()._polling() as polled:
            if self._listener.fileno() >= 0:  # The address may have changed again before this task started.
                polled.add(self._listener.fileno(), 0, self._accept)
                self._accepting = True
            yield polled

    def attach(self, service: Service | None) -> None:
        """Give new connections to ``service``, and abort the TLS handshakes that were admitted for the previous one."""
        super().attach(service)
        if self._tls is not None:
            self._tls.cancel()
        self._tls = self._create_tls(service)
        self.sockets.is_tls_port = self._tls is not None and not self._tls.allows_plaintext

    def set_paused(self, paused: bool) -> None:
        """Stop or resume accepting connections. Meanwhile they wait in the kernel's backlog."""
        self._paused = paused
        self._set_accept_mask(0 if paused else POLLIN)

    def stop_accepting(self) -> None:
        """Release the listening socket, which the caller then closes. Existing connections are still served."""
        if self._accepting:
            self._accepting = False
            self._polled.remove(self._listener.fileno())

    def after_sweep(self) -> None:
        """Resume accepting if it was paused for lack of descriptors or memory."""
        self.set_paused(self._paused)

    def _accept(self, mask: int) -> None:
        del mask
        for _ in range(ACCEPTS_PER_WAKE_UP):
            try:
                sock, address = accept_connection(self._listener)
            except OSError as error:
                if error.errno not in _TRANSIENT_ACCEPT_ERRORS:
                    # Out of descriptors or memory: let the backlog wait until the next sweep.
                    self._shared.events.emit(ClientRefused(address="?", reason=os.strerror(error.errno or 0)))
                    self._set_accept_mask(0)
                return
            self._admit(sock, address)

    def _admit(self, sock: socket.socket, address: tuple[str, int]) -> None:
        ip = source_ip(sock, address[0])
        name = f"[{ip}]:{address[1]}" if ":" in ip else f"{ip}:{address[1]}"
        admission = self._shared.admission
        if sock.fileno() >= self._descriptor_max:
            # The kernel assigns the lowest free descriptor, so few are left.
            admission.report_refused(name, "too many open files; raise the limit (ulimit -n, LimitNOFILE)")
            sock.close()
            return
        if not admission.admit(name, ip):
            sock.close()
            return
        if self._tls is None:
            self.serve_plain(sock, name, ip)
        else:
            self._tls.accept(sock, name, ip, self)

    def serve_plain(self, sock: socket.socket, name: str, ip: str) -> None:
        """Serve an admitted plain connection, in an I/O worker if possible."""
        if self._offload is None or not self._offload(sock, name, ip):
            self.sockets.add(sock, name, ip, trio.current_time())

    def serve_tls(self, sock: "TlsSocket", name: str, ip: str, subject: str) -> None:
        """Serve a connection whose TLS handshake is complete, including any requests that arrived with it."""
        self.sockets.add(sock, name, ip, trio.current_time(), subject, sock.decrypt(b""))
        self._polled.at_end(self._polled.flush)

    def _set_accept_mask(self, mask: int) -> None:
        if self._accepting:
            self._polled.modify(self._listener.fileno(), mask)
