"""The rule that a server with ``[peer_tls]`` or ``[peer_sasl]`` listens only where peers must authenticate."""

from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

import trio

from trioquorum.config import ServerConfig
from trioquorum.config.checks import peer_authentication
from trioquorum.errors import ConfigError, LinkClosed
from trioquorum.transport import LOOPBACK, Address, ByteLink, Link, Listener, Transport, Transports

PROBE_TIMEOUT_S: Final = 5.0


async def require_authentication(config: ServerConfig, transports: Transports, addresses: Iterable[Address]) -> None:
    """Check that the peer ``addresses`` of this server can be served, and are protected as ``config`` demands.

    Raises:
        ConfigError: an address has no transport, or would accept an unauthenticated peer.
    """
    tables = " and ".join(f"[{name}]" for name in ("peer_tls", "peer_sasl") if getattr(config, name) is not None)
    for address in addresses:  # noqa: ASYNC910 - only a probe waits
        transport = transports[address.scheme]
        authenticates, remedy = peer_authentication(config, address.scheme)
        if authenticates is None and config.peer_sasl is not None:
            authenticates = await _has_byte_links(transport, address.scheme)
        if tables and not authenticates:
            raise ConfigError(f"{address} would accept an unauthenticated peer despite {tables}; {remedy}")


async def _has_byte_links(transport: Transport, scheme: str) -> bool:
    """Return whether a plug-in's links can carry SASL. Only a link shows that, so one is opened on loopback."""
    with trio.move_on_after(PROBE_TIMEOUT_S), suppress(OSError, LinkClosed):
        async with aclosing(await transport.listen(Address(scheme, LOOPBACK), frame_bytes_max=1)) as listener:
            address = Address(scheme, LOOPBACK, listener.address.port)
            async with (
                aclosing(await transport.connect(address, frame_bytes_max=1)),
                aclosing(await listener.accept()) as link,
            ):
                return isinstance(link, ByteLink)
    return False


class GuardedTransport:
    """Applies ``require_authentication`` to each listener, since a reconfiguration overrides the file's addresses."""

    def __init__(self, config: ServerConfig, inner: Transport) -> None:
        self._config = config
        self._inner = inner

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """Listen on ``address``, or raise ``ConfigError`` if it would accept an unauthenticated peer."""
        await require_authentication(self._config, Transports(**{address.scheme: self._inner}), [address])
        return await self._inner.listen(address, frame_bytes_max=frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Connect to ``address``."""
        return await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
