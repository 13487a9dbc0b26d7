"""Bind a dual-stack (IPv4 and IPv6) client port, and normalize client addresses."""

import socket
from typing import Final

from trioquorum.system.net.host_names import resolve_host_blocking
from trioquorum.system.net.listening import bind_available, wildcard_addresses
from trioquorum.transport import WILDCARD_HOSTS

_MAPPED: Final = "::ffff:"


def plain_ip(ip: str) -> str:
    """Convert an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to plain IPv4 for ACLs and limits."""
    return ip[len(_MAPPED) :] if ip.startswith(_MAPPED) and "." in ip else ip


def bind_socket(host: str, port: int) -> socket.socket:
    """Return a socket bound to ``host`` and ``port``. As in ZooKeeper, ``0.0.0.0`` includes all IPv6 addresses.

    Raises:
        OSError: the address cannot be bound, or the host name does not resolve.
    """
    if host in WILDCARD_HOSTS:
        places = wildcard_addresses(port)[::-1]
    else:  # Prefer IPv4 if the name resolves to addresses of both families.
        places = sorted(resolve_host_blocking(host, port), key=lambda place: place[0] != socket.AF_INET)
    return bind_available(places, backlog=None, single=True)[0]
