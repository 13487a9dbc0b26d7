"""Decides whether a client is local, which entitles it to diagnostics without a whitelist or token.

A loopback source address is not enough. The sidecar of a service mesh relays remote connections from a loopback address
to the pod's own address, so a connection must also have arrived at a loopback address.
"""

import socket
from ipaddress import ip_address
from typing import Final

from trioquorum.server.client_port.addresses import plain_ip

UNKNOWN_IP: Final = "0.0.0.0"
"""The address of an admin client whose real address a proxy hides."""

VIA: Final = "/via/"
"""Separates the hosts in the address of an admin client behind a proxy. Only the last host is verified."""


class RelayedIp(str):
    """The loopback source address of a connection that arrived at a non-loopback address.

    ACLs and connection limits treat it as an ordinary address, as in ZooKeeper; ``is_local`` does not.
    """

    __slots__ = ()


def source_ip(sock: socket.socket, address: str) -> str:
    """Return the normalized source address of an accepted connection, as a ``RelayedIp`` if a proxy relayed it."""
    ip = plain_ip(address)
    if not ip.startswith("127.") and ip != "::1":
        return ip
    try:
        return ip if is_local(plain_ip(sock.getsockname()[0])) else RelayedIp(ip)
    except OSError:
        return RelayedIp(ip)


def is_local(ip: str) -> bool:
    """Return whether ``ip`` is a loopback address, and not a relayed one."""
    try:
        return not isinstance(ip, RelayedIp) and ip_address(ip.partition("%")[0]).is_loopback
    except ValueError:
        return False
