"""An in-memory server with TLS on its client ports."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio.testing

from tests.kit.certificates import SERVER_NAME, Authority
from tests.kit.launcher import WITHIN_S
from tests.kit.raw_clients import AsyncRaw, Server, connect_frame, start
from trioquorum.config import ServerConfig
from trioquorum.config.security import AuthSettings, TlsSettings
from trioquorum.events import ClientRefused, ClientsListening
from trioquorum.limits import Limits
from trioquorum.transport import Address, Transports


def settings(ca: Authority, **more: Any) -> TlsSettings:
    return TlsSettings(key_file=str(ca.issue("server.pem")), trust_file=str(ca.file), **more)


@asynccontextmanager
async def serving(
    tls: TlsSettings, auth: AuthSettings | None = None, schemes: tuple[str, ...] = ("tls",), **limits: int
) -> AsyncIterator["TlsServer"]:
    """Run an in-memory server with one port for each scheme, and check on exit that it has not failed."""
    config = ServerConfig(
        my_id=0,
        peers=(),
        client_addresses=tuple(Address(scheme, "127.0.0.1") for scheme in schemes),
        data_dir=Path("unused"),
        data_log_dir=Path("unused"),
        auth=auth or AuthSettings(),
        tls=tls,
        limits=Limits(**limits),
    )
    async with trio.open_nursery() as nursery:
        server = TlsServer(await start(nursery, config, Transports()))
        try:
            yield server
        finally:
            server.close()
        nursery.cancel_scope.cancel()


class TlsServer:
    """A server whose clients speak TLS."""

    def __init__(self, server: Server) -> None:
        self.seen = server.seen
        addresses = [Address.parse(event.address) for event in self.seen if isinstance(event, ClientsListening)]
        self.ports = {address.scheme: address.port for address in addresses}
        self._streams: list[trio.SSLStream[trio.SocketStream]] = []
        self._plain: list[trio.SocketStream] = []

    def close(self) -> None:
        for stream in self._streams:
            stream.transport_stream.socket.close()
        for plain in self._plain:
            plain.socket.close()

    def reasons(self) -> list[str]:
        """Why clients were refused, oldest first."""
        return [event.reason for event in self.seen if isinstance(event, ClientRefused)]

    async def silent(self, scheme: str = "tls") -> trio.SocketStream:
        """Open a TCP connection without sending anything."""
        stream = await trio.open_tcp_stream("127.0.0.1", self.ports[scheme])
        self._plain.append(stream)
        return stream

    async def plain(self, scheme: str = "tcp") -> AsyncRaw:
        """A plain client with a session."""
        client = AsyncRaw(await self.silent(scheme))
        await client.handshake()
        return client

    async def stranger(self, context: ssl.SSLContext, scheme: str = "tls") -> AsyncRaw:
        """A TLS connection without a session."""
        transport = await trio.open_tcp_stream("127.0.0.1", self.ports[scheme])
        stream = trio.SSLStream(transport, context, server_hostname=SERVER_NAME)
        self._streams.append(stream)
        await stream.do_handshake()
        return AsyncRaw(stream)  # type: ignore[arg-type]

    async def client(self, context: ssl.SSLContext, scheme: str = "tls") -> AsyncRaw:
        """A TLS client with a session."""
        client = await self.stranger(context, scheme)
        await client.handshake()
        return client

    async def is_refused(self, context: ssl.SSLContext) -> str:
        """Assert that a client with ``context`` is refused, and return why. In TLS 1.3 this shows only after its
        handshake.
        """
        before = len(self.reasons())
        try:
            client = await self.stranger(context)
            await client.send(connect_frame())
            assert await client.rest() == b""
        except trio.BrokenResourceError:
            await trio.lowlevel.checkpoint()
        with trio.fail_after(WITHIN_S):
            while len(self.reasons()) == before:
                await trio.sleep(0.01)
        [reason] = self.reasons()[before:]
        return reason
