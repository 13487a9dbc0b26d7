"""The rule that a server listens only where peers must authenticate, if it authenticates any peer or client.

Any peer gets all znodes, and may write as any user. So an open peer port defeats every login and ACL.
A ``zoo.cfg`` with users gets only a warning, because ZooKeeper's servers must be able to join.
"""

from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

import trio

from trioquorum.config import ServerConfig
from trioquorum.config.checks import PASSWORD_PLACEHOLDER, is_reachable, peer_authentication
from trioquorum.errors import ConfigError, LinkClosed
from trioquorum.transport import LOOPBACK, Address, ByteLink, Link, Listener, Transport, Transports

PROBE_TIMEOUT_S: Final = 5.0

TRUSTED_NETWORK_ADVICE: Final = (
    "If a firewall, VPN or service mesh admits only the servers to the peer ports, set trust_peer_network = true in "
    "[ensemble] instead."
)
PEER_SASL_ADVICE: Final = f"""Add this table to the file on every server, with one random password in both places:

[peer_sasl]
user = "peer"
password = "{PASSWORD_PLACEHOLDER}"
users = {{peer = "{PASSWORD_PLACEHOLDER}"}}

A running ensemble needs three rolling restarts, with these extra lines in the table:
(1) proves = false and required = false;
(2) required = false;
(3) none, which closes the ports.
"""


async def require_authentication(config: ServerConfig, transports: Transports, addresses: Iterable[Address]) -> None:
    """Check that the peer ``addresses`` of this server can be served, and are protected as ``config`` demands.

    Raises:
        ConfigError: an address has no transport, or would accept an unauthenticated peer.
    """
    addresses = list(addresses)
    await _require_configured_authentication(config, transports, addresses)
    if _has_users(config) and not config.trust_peer_network:
        for address in addresses:
            if is_reachable(config, address):
                _refuse_way_around_logins(config, address)


def _has_users(config: ServerConfig) -> bool:
    """Return whether ``config`` is from a ``peers.toml`` that verifies the logins or certificates of clients."""
    auth, source = config.auth, config.membership_source
    verifies_clients = auth.sasl_users or auth.kerberos_keytab or config.asks_for_certificates
    return bool(verifies_clients) and source is not None and source.is_toml


def _refuse_way_around_logins(config: ServerConfig, address: Address) -> None:
    """Refuse a peer ``address`` that admits everybody, or every holder of a client certificate."""
    authenticates, remedy = peer_authentication(config, address.scheme)
    if authenticates is False:
        advice = PEER_SASL_ADVICE if address.scheme == "tcp" else f"To prevent that, {remedy}. "
        raise ConfigError(
            f"clients log in, but any machine could copy all znodes from {address} without a login. "
            f"{advice}{TRUSTED_NETWORK_ADVICE}"
        )
    needs_more_than_ca = {"tcp": config.peer_sasl is not None, "wss": _has_link_token_or_authority(config)}
    if not needs_more_than_ca.get(address.scheme, True) and _shares_ca_with_clients(config):
        advice = PEER_SASL_ADVICE if address.scheme == "tcp" else "Start the server with --link-token-file. "
        raise ConfigError(
            f"tls.trust_file and peer_tls.trust_file share a CA, so a client could copy all znodes from {address}. "
            "Give the servers a CA of their own. Or keep the CA, and require a password too. "
            f"{advice}{TRUSTED_NETWORK_ADVICE}"
        )


def _has_link_token_or_authority(config: ServerConfig) -> bool:
    """Return whether the ``--link-...`` options add a token to ``[peer_tls]``, or replace its CA."""
    links, tls = config.links, config.peer_tls
    return links is not None and (bool(links.token) or tls is None or links.trust_file != tls.trust_file)


def _shares_ca_with_clients(config: ServerConfig) -> bool:
    if config.peer_tls is None:
        return False
    from trioquorum.server.tls.settings_checks import has_shared_ca  # Only a server with TLS loads its code.

    return has_shared_ca(config)


async def _require_configured_authentication(
    config: ServerConfig, transports: Transports, addresses: Iterable[Address]
) -> None:
    """Refuse an address to which neither ``[peer_tls]`` nor ``[peer_sasl]`` applies, if the server has one of them."""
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
    """Checks the authentication of each listener, since a reconfiguration overrides the file's addresses."""

    def __init__(self, config: ServerConfig, inner: Transport) -> None:
        self._config = config
        self._inner = inner

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """Listen on ``address``, or raise ``ConfigError`` if it would accept an unauthenticated peer."""
        await _require_configured_authentication(self._config, Transports(**{address.scheme: self._inner}), [address])
        return await self._inner.listen(address, frame_bytes_max=frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Connect to ``address``."""
        return await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
