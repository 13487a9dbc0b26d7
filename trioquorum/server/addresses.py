"""Bind a dual-stack (IPv4 and IPv6) client port, and normalize client addresses."""

import errno
import socket
from collections.abc import Iterator
from typing import Final

from trioquorum.portable import bind_listener

_MAPPED: Final = "::ffff:"
_NO_IPV6: Final = frozenset((errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.EPROTONOSUPPORT))

Target = tuple[socket.AddressFamily, str]


def plain_ip(ip: str) -> str:
    """Convert an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to plain IPv4 for ACLs and limits."""
    return ip[len(_MAPPED) :] if ip.startswith(_MAPPED) and "." in ip else ip


def bind_socket(host: str, port: int) -> socket.socket:
    """Return a socket bound to ``host`` and ``port``. As in ZooKeeper, ``0.0.0.0`` includes all IPv6 addresses.

    Raises:
        OSError: the address cannot be bound, or the host name does not resolve.
    """
    error = OSError(errno.EADDRNOTAVAIL, f"{host} has no address")
    for family, ip in _targets(host, port):
        try:
            return _bind(family, ip, port)
        except OSError as failure:
            error = failure
            if not (ip == "::" and failure.errno in _NO_IPV6):
                raise
    raise error


def _targets(host: str, port: int) -> Iterator[Target]:
    """Yield the address families and IP addresses to try, in order of preference."""
    if host in ("0.0.0.0", "::"):
        yield socket.AF_INET6, "::"
        yield socket.AF_INET, "0.0.0.0"
        return
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # Prefer IPv4 if the name resolves to addresses of both families.
    family, _, _, _, address = min(found, key=lambda it: it[0] != socket.AF_INET)
    yield family, str(address[0])


def _bind(family: socket.AddressFamily, ip: str, port: int) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ip != "::")
        bind_listener(sock, (ip, port))
    except OSError:
        sock.close()
        raise
    return sock
