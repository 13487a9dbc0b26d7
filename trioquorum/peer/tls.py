"""TLS between peers at ``tcp://`` addresses: ZooKeeper's ``sslQuorum``.

``secured`` wraps the TCP transport, so elections and roles do not know whether a link is encrypted. Both ends present a
certificate that is signed by the ensemble's CA and valid for their address; ``PeerTls`` reloads the files when they
change.

An outbound link runs the handshake immediately. In TLS 1.3 the connecting end learns of a rejection only on its first
read.

An accepted link runs the handshake on first use, in the task that owns it; in the accept loop, one silent connection
would block all others. Its first byte shows whether it uses TLS. Plain text is accepted only with ``port_unification``,
which lets a running ensemble migrate to TLS one peer at a time.
"""

import ssl
from collections.abc import Callable
from typing import Final

import trio

from trioquorum.config.security import PeerTlsSettings
from trioquorum.errors import CallRefused, LinkClosed, PeerProtocolError
from trioquorum.events import Events
from trioquorum.peer.tls_link import TlsLink
from trioquorum.server.tls.contexts import Certificates, client_context, verify_host_name
from trioquorum.server.tls.handshake import HandshakeFailed, tls_handshake
from trioquorum.server.tls.session import TlsSession
from trioquorum.transport import (
    Address,
    ByteLink,
    FrameHandler,
    Link,
    Listener,
    NowaitLink,
    Transport,
    Transports,
    deliver,
)
from trioquorum.wire.certificate import check_client_key_usage, read_certificate

NAMES_CHARS_MAX: Final = 200
"""Maximum length of a certificate's name list in a log message."""

_HANDSHAKE: Final = b"\x16"
_SCHEME: Final = "tcp"


class PeerTls:
    """The TLS contexts of a peer for inbound and outbound links, reloaded when their files change.

    Raises:
        ConfigError: a file is missing or invalid.
    """

    def __init__(self, settings: PeerTlsSettings, events: Events) -> None:
        self.settings = settings
        self._server_certificates = Certificates(settings.for_callers(), events, shown_to="peers")
        one = not settings.calls_key_file
        self._client_certificates = Certificates(
            settings.for_calls(), events, client_context, shown_to="" if one else "called peers"
        )

    async def accepted(self, link: ByteLink, frame_bytes_max: int) -> ByteLink:
        """Run the server handshake on an accepted link. With port unification, return a plain link unchanged.

        Raises:
            LinkClosed, PeerProtocolError: the remote end is rejected.
        """
        first = b""
        with trio.move_on_after(self.settings.detection_timeout_ms / 1000):
            first = await link.peek(len(_HANDSHAKE))
        if first == _HANDSHAKE:
            return await self._handshake(link, frame_bytes_max, self._server_certificates.context(), dialled=False)
        if self.settings.port_unification:
            return link
        await link.aclose()
        raise PeerProtocolError("plain text, but peers require TLS" if first else "no TLS handshake received")

    async def dialled(self, link: ByteLink, frame_bytes_max: int) -> ByteLink:
        """Run the client handshake on an outbound link.

        Raises:
            LinkClosed: the handshake failed.
        """
        return await self._handshake(link, frame_bytes_max, self._client_certificates.context(), dialled=True)

    async def _handshake(
        self, link: ByteLink, frame_bytes_max: int, context: ssl.SSLContext, *, dialled: bool
    ) -> ByteLink:
        session = TlsSession(context, server_side=not dialled)
        trusted = False
        try:
            await tls_handshake(link, session, initiates=dialled)
            if not dialled and (certificate := session.remote_certificate()):
                check_client_key_usage(certificate)
            await self._check_name(session, link.remote, dialled=dialled)
            trusted = True
        except PeerProtocolError as error:
            refused = dialled and isinstance(error, HandshakeFailed) and error.refused
            raise (CallRefused if refused else LinkClosed)(f"{link.remote}: {error}") from None
        finally:
            if not trusted:
                await link.aclose()
        return TlsLink(link, session, frame_bytes_max, dialled=dialled)

    async def _check_name(self, session: TlsSession, remote: str, *, dialled: bool) -> None:
        """Verify the remote certificate's host name; raises ``LinkClosed`` on a mismatch."""
        settings, data = self.settings, session.remote_certificate()
        if data and settings.hostname_verification and (dialled or settings.client_hostname_verification):
            certificate, host = read_certificate(data), Address.parse(remote).host
            if not await verify_host_name(certificate, host, resolve_names=dialled or settings.resolve_client_names):
                names = (", ".join(filter(None, certificate.names)) or "nobody")[:NAMES_CHARS_MAX]
                raise (CallRefused if dialled else LinkClosed)(
                    f"{remote}: its certificate is for {names}, and does not match its address, {host}"
                )


# -- As a transport ----------------------------------------------------------------------------------------------------


def secured(transports: Transports, tls: PeerTls) -> Transports:
    """Return ``transports`` with TCP wrapped in TLS."""
    return transports.extended(**{_SCHEME: _TlsTransport(transports[_SCHEME], tls)})


class _TlsTransport:
    def __init__(self, inner: Transport, tls: PeerTls) -> None:
        self._inner = inner
        self._tls = tls

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        listener = await self._inner.listen(address, frame_bytes_max=frame_bytes_max)
        return _TlsListener(listener, self._tls, frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        link = await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
        if not self._tls.settings.dials or not isinstance(link, ByteLink):
            return link
        return await self._tls.dialled(link, frame_bytes_max)


class _TlsListener:
    def __init__(self, inner: Listener, tls: PeerTls, frame_bytes_max: int) -> None:
        self._inner = inner
        self._tls = tls
        self._frame_bytes_max = frame_bytes_max

    @property
    def address(self) -> Address:
        return self._inner.address

    async def accept(self) -> Link:
        link = await self._inner.accept()
        return _AcceptedLink(link, self._tls, self._frame_bytes_max) if isinstance(link, ByteLink) else link

    async def aclose(self) -> None:
        await self._inner.aclose()


class _AcceptedLink:
    """An accepted ``ByteLink`` that detects TLS and runs the handshake on first use."""

    def __init__(self, link: ByteLink, tls: PeerTls, frame_bytes_max: int) -> None:
        self._link = link
        self._tls = tls
        self._frame_bytes_max = frame_bytes_max
        self._detected = False
        self._nowait: NowaitLink | None = None
        self._open_lock = trio.Lock()

    @property
    def remote(self) -> str:
        return self._link.remote

    async def _open(self) -> ByteLink:
        if self._detected:
            return self._link
        async with self._open_lock:
            if not self._detected:
                self._link = await self._tls.accepted(self._link, self._frame_bytes_max)
                self._nowait = self._link if isinstance(self._link, NowaitLink) else None
                self._detected = True
        return self._link

    async def peek(self, count: int) -> bytes:
        return await (await self._open()).peek(count)

    async def read(self, bytes_max: int) -> bytes:
        return await (await self._open()).read(bytes_max)

    async def write(self, data: bytes) -> None:
        await (await self._open()).write(data)

    async def send(self, frame: bytes) -> None:
        await (await self._open()).send(frame)

    def send_nowait(self, frame: bytes) -> int | None:
        return None if self._nowait is None else self._nowait.send_nowait(frame)

    async def send_rest(self) -> None:
        if self._nowait is None:
            await trio.lowlevel.checkpoint()
        else:
            await self._nowait.send_rest()

    async def receive(self) -> bytes:
        return await (await self._open()).receive()

    async def deliver(self, take: FrameHandler, flush: Callable[[], None]) -> None:
        await deliver(await self._open(), take, flush)

    async def aclose(self) -> None:
        await self._link.aclose()
