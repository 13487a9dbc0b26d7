"""Connect strings of the form ``dns-srv://name/chroot``, whose servers are the SRV records of ``name``.

As in ZooKeeper 3.10 (``DnsSrvHostProvider``), priorities and weights are ignored. The name is resolved before the first
connection, and again in the background after a failed attempt. So failover never waits for the SRV records, and a
failed or empty lookup never discards the known servers.
"""

import math
import re
import ssl
from collections.abc import Sequence
from functools import partial
from typing import Final

import anyio
from anyio.abc import ByteStream

from trioquorum.client.callbacks import LOGGER
from trioquorum.client.chroot import Chroot
from trioquorum.client.clock import elapsed_s
from trioquorum.client.connecting.resolver import Lookup
from trioquorum.client.connecting.servers import Server, parse_chroot, shuffled, split_hosts
from trioquorum.errors import ConfigError, ConnectFailed

PREFIX: Final = "dns-srv://"

LOOKUP_TIMEOUT_S: Final = 5.0

REFRESH_INTERVAL_S: Final = 2.0
"""Minimum interval between lookups."""

_NAME: Final = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)


class SrvName:
    """The DNS name that lists a client's servers. It stands in for them until a lookup has succeeded."""

    def __init__(self, name: str, tls: ssl.SSLContext | None) -> None:
        self.name = name
        self.tls = tls
        self._addresses: set[tuple[str, int]] = set()
        self._failure = ""
        self._lookup = Lookup(partial(resolve_srv, name))
        self._next_lookup_at = -math.inf

    async def __call__(self) -> ByteStream:
        """Fail like a connection attempt, with the error of the last lookup."""
        await anyio.lowlevel.checkpoint()
        raise OSError(self._failure)

    async def refresh(self, *, wait: bool = True) -> list[Server]:
        """Look the name up if that is due. Return the servers, or an empty list if the lookup has failed.

        Without ``wait``, the list is also empty if the servers are unchanged, or while the lookup is in flight.
        """
        await anyio.lowlevel.checkpoint()
        if elapsed_s() < self._next_lookup_at or not (wait or self._lookup.start().done()):
            return []
        try:
            found, self._failure = set(await self._lookup.result()), ""
        except ConnectFailed as error:
            if self._addresses and not self._failure:
                LOGGER.warning("%s; the client keeps the known servers", error)
            found, self._failure = set(), str(error)
        self._next_lookup_at = elapsed_s() + REFRESH_INTERVAL_S
        if not found or (found == self._addresses and not wait):
            return []
        self._addresses = found
        return shuffled(Server(host, port, self.tls) for host, port in found)


def parse_connect_string(hosts: str, tls: ssl.SSLContext | None) -> tuple[Sequence[Server | SrvName], Chroot]:
    """Parse a connect string of either form into what a session connects to, in random order, and the chroot.

    Raises:
        ConfigError: the connect string is invalid, or ``tls`` is not an SSL context.
    """
    if tls and not hasattr(tls, "wrap_bio"):  # Not isinstance: libraries such as truststore replace the class.
        raise ConfigError(f"tls must be an ssl.SSLContext, like ssl.create_default_context(), not {type(tls).__name__}")
    if not isinstance(hosts, str):
        raise ConfigError(f"hosts must be one string, like '10.0.0.1:2181,10.0.0.2:2181', not {type(hosts).__name__}")
    if hosts.startswith(PREFIX):
        name, chroot = split_srv(hosts)
        return [SrvName(name, tls)], chroot
    servers, chroot = split_hosts(hosts)
    return shuffled(Server(host, port, tls) for host, port in servers), chroot


def split_srv(hosts: str) -> tuple[str, Chroot]:
    """Parse a connect string that starts with ``PREFIX`` into the DNS name and the chroot.

    Raises:
        ConfigError: the name or the chroot is invalid.
    """
    name, slash, chroot = hosts.removeprefix(PREFIX).partition("/")
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{hosts!r} needs one DNS name without a port, like {PREFIX}_zookeeper._tcp.example.org")
    return name, parse_chroot(slash + chroot)


def resolve_srv(name: str) -> list[tuple[str, int]]:
    """Return the host and port of each SRV record of ``name``, sorted. Blocks on the network.

    Raises:
        ConnectFailed: the lookup failed, or no record names a server.
    """
    import dns.exception
    import dns.resolver

    try:
        records = dns.resolver.resolve(name, "SRV", search=True, lifetime=LOOKUP_TIMEOUT_S)
    except (dns.exception.DNSException, OSError) as error:
        raise ConnectFailed(f"the SRV lookup of {name} failed: {error}") from None
    # The target "." declares that the service is not available.
    addresses = {(each.target.to_text().rstrip("."), each.port) for each in records}
    found = sorted((host, port) for host, port in addresses if host and port)
    if not found:
        raise ConnectFailed(f"the SRV records of {name} name no server")
    return found
