"""IPv4 and IPv6 on one client port: binding it, and naming a client's address."""

import errno
import socket
from collections.abc import Iterator
from typing import Final

_MAPPED: Final = "::ffff:"
_NO_IPV6: Final = frozenset((errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.EPROTONOSUPPORT))

Target = tuple[socket.AddressFamily, str]


def plain_ip(ip: str) -> str:
    """An address as ACLs, limits and people know it: a socket of both families shows IPv4 ones inside IPv6."""
    return ip[len(_MAPPED) :] if ip.startswith(_MAPPED) and "." in ip else ip


def bind_socket(host: str, port: int) -> socket.socket:
    """A socket bound there; ``0.0.0.0`` means every address of this host, those of IPv6 too, as in ZooKeeper.

    Raises:
        OSError: it cannot be bound, or the name has no address.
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
    """What to try, one after the other."""
    if host in ("0.0.0.0", "::"):
        yield socket.AF_INET6, "::"
        yield socket.AF_INET, "0.0.0.0"
        return
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # Of a name with addresses of both families the one of IPv4 is taken.
    family, _, _, _, address = min(found, key=lambda it: it[0] != socket.AF_INET)
    yield family, str(address[0])


def _bind(family: socket.AddressFamily, ip: str, port: int) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, ip != "::")
        sock.bind((ip, port))
    except OSError:
        sock.close()
        raise
    return sock
