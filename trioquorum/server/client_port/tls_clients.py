"""The TLS handshakes of clients, on a dedicated or a unified port. Afterwards the poller serves them like plain ones.

A handshake costs as much CPU time as a hundred requests, and after an election every client needs one. So that they
cannot starve elections, heartbeats and commits:

- at most ``STEPS_PER_TURN`` handshake steps run in one turn of the event loop, and the others queue. Time spent in that
  queue does not count against a client's handshake timeout;
- a peer that is not serving completes only a few handshakes per second, which is enough for four-letter words. It
  closes further connections before the handshake, since it would refuse their sessions anyway.

The verified certificate is the client's identity (client-protocol §12). On a unified port the first byte decides: a TLS
handshake starts with 0x16, and no request does.
"""

import math
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, Protocol

import trio

from trioquorum.config.security import TlsSettings
from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.events import ClientRefused
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.tls.contexts import Certificates, verify_client_address
from trioquorum.system.net.tls_handshake import HandshakeFailed, tls_handshake
from trioquorum.system.net.tls_session import CLIENT_PIECE_BYTES, TlsSession, TlsSocket
from trioquorum.wire.certificate import check_client_key_usage, read_certificate, read_issuer, read_subject

STEPS_PER_TURN: Final = 4
"""Handshake steps per turn of the event loop. A step takes about a millisecond, and a handshake has two."""
NOT_SERVING_PER_S: Final = 10
"""Handshakes per second while the peer is not serving; twice as many are allowed in a burst."""

_HANDSHAKE: Final = b"\x16"


class TlsAcceptor:
    """Runs the handshakes of one port for one service. With ``plain_too``, plain clients are served as well."""

    def __init__(self, shared: ClientSide, certificates: Certificates, *, serving: bool, plain_too: bool) -> None:
        self._shared = shared
        self._certificates = certificates
        self._serving = serving
        self.allows_plaintext = plain_too
        self._handshakes: set[trio.CancelScope] = set()
        self._steps = trio.CapacityLimiter(STEPS_PER_TURN)
        self._budget_used_until = -math.inf

    def accept(self, sock: socket.socket, name: str, ip: str, port: "TlsPort") -> None:
        """Take over an admitted connection, and pass it back to ``port`` once its protocol is established."""
        if 0 < self._shared.limits.tls_handshakes_max <= len(self._handshakes):
            self._close(sock, ip)
            self._shared.admission.report_refused(name, "too many handshakes at once", ip)
        elif not self.allows_plaintext and not self._may_start(name):
            self._close(sock, ip)
        else:
            self._handshakes.add(scope := trio.CancelScope())
            port.tasks.start_soon(self._run, sock, name, ip, port, scope, name=f"TLS handshake {name}")

    def cancel(self) -> None:
        """Abort the handshakes in progress, and close their connections."""
        for scope in self._handshakes:
            scope.cancel(reason="the peer's role has changed")

    def _may_start(self, name: str) -> bool:
        """Return whether a handshake may start now, charging it to the rate limit of a peer that is not serving."""
        if self._serving:
            return True
        now = trio.current_time()
        if self._budget_used_until >= now + 2:
            # Clients retry throughout an election, so this is not logged as a warning.
            self._shared.events.emit(ClientRefused(address=name, reason="this peer is not serving"))
            return False
        self._budget_used_until = max(self._budget_used_until, now) + 1 / NOT_SERVING_PER_S
        return True

    def _close(self, sock: socket.socket, ip: str) -> None:
        sock.close()
        self._shared.admission.release(ip)

    async def _run(self, sock: socket.socket, name: str, ip: str, port: "TlsPort", scope: trio.CancelScope) -> None:
        serve = None
        try:
            with scope:
                if self.allows_plaintext and await self._is_plain(sock):
                    serve = partial(port.serve_plain, sock, name, ip)
                elif not self.allows_plaintext or self._may_start(name):
                    session, subject = await self._authenticate(sock, ip)
                    serve = partial(port.serve_tls, TlsSocket(sock, session, self._track(session)), name, ip, subject)
        except LinkClosed:
            pass  # A TCP health check is not a refused client.
        except PeerProtocolError as failure:
            self._shared.stats.handshakes_failed += 1
            self._shared.admission.log_disconnect(name, str(failure), ip)
        finally:
            self._handshakes.remove(scope)
            if serve is None:
                self._close(sock, ip)
        if serve is not None:
            serve()

    def _track(self, session: TlsSession) -> Callable[[], None] | None:
        """Record that the client's CA is in use, and not retired, until the returned function is called."""
        if certificate := session.remote_certificate():
            with suppress(PeerProtocolError):
                return self._certificates.track_client(read_issuer(certificate))
        return None

    async def _is_plain(self, sock: socket.socket) -> bool:
        """Return whether the client is a plain one: its first byte is no TLS handshake, or it sends nothing in time."""
        with trio.move_on_after(self._certificates.settings.detection_timeout_ms / 1000):
            await trio.lowlevel.wait_readable(sock)
        try:
            return sock.recv(1, socket.MSG_PEEK) != _HANDSHAKE
        except OSError:
            return True

    async def _authenticate(self, sock: socket.socket, ip: str) -> tuple[TlsSession, str]:
        """Run the handshake. Return the session and the subject of the client's certificate, empty if it has none.

        Raises:
            PeerProtocolError: the client is rejected.
            LinkClosed: it closed the connection without sending anything.
        """
        session = TlsSession(self._certificates.context(), server_side=True, piece_bytes=CLIENT_PIECE_BYTES)
        with trio.move_on_after(self._shared.limits.handshake_timeout_ms / 1000) as timeout:
            await _SocketStream(sock).read(1, socket.MSG_PEEK)
            try:
                await tls_handshake(_SocketStream(sock), session, step=partial(self._step, timeout))
            except HandshakeFailed as failure:
                raise PeerProtocolError(f"TLS handshake failed: {failure}") from None
            return session, await identify_client(session.remote_certificate(), self._certificates.settings, ip)
        raise PeerProtocolError("TLS handshake timed out")

    @asynccontextmanager
    async def _step(self, timeout: trio.CancelScope) -> AsyncIterator[None]:
        """Wait for a slot in a turn of the event loop, with the client's ``timeout`` suspended."""
        remaining_s = timeout.deadline - trio.current_time()
        timeout.deadline = math.inf
        # Acquiring yields to the event loop, so the next holder of a slot runs in a later turn.
        async with self._steps:
            yield
        timeout.deadline = trio.current_time() + remaining_s


async def identify_client(certificate: bytes | None, settings: TlsSettings, ip: str) -> str:
    """Return the subject of the certificate that a client at ``ip`` presented in its handshake; empty without one.

    Raises:
        PeerProtocolError: the certificate is not valid for this client.
    """
    if certificate is None:
        return ""
    check_client_key_usage(certificate)
    if settings.client_hostname_verification and not await verify_client_address(
        read_certificate(certificate), ip, resolve_names=settings.resolve_client_names
    ):
        raise PeerProtocolError("the client's certificate does not match its address")
    return read_subject(certificate)


class TlsPort(Protocol):
    """The port that owns the handshake ``tasks`` and serves their connections afterwards."""

    tasks: trio.Nursery

    def serve_plain(self, sock: socket.socket, name: str, ip: str) -> None:
        """Serve an admitted connection that does not use TLS."""

    def serve_tls(self, sock: TlsSocket, name: str, ip: str, subject: str) -> None:
        """Serve an admitted connection whose handshake is complete."""


class _SocketStream:
    """A ``HandshakeStream`` over a non-blocking socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock

    async def read(self, bytes_max: int, flags: int = 0) -> bytes:
        while True:
            await trio.lowlevel.wait_readable(self._sock)
            try:
                data = self._sock.recv(bytes_max, flags)
            except BlockingIOError:
                continue
            except OSError as error:
                raise LinkClosed(str(error.strerror)) from None
            if not data:
                raise LinkClosed("closed by the other end")
            return data

    async def write(self, data: bytes) -> None:
        while data:
            try:
                data = data[self._sock.send(data) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._sock)
            except OSError as error:
                raise LinkClosed(str(error.strerror)) from None
