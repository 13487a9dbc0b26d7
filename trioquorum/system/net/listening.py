"""Binds the sockets of every TCP port: the client, peer, admin and metrics ports."""

import errno
import socket
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Final

from trioquorum.system.net.host_names import Place
from trioquorum.system.platforms.sockets import bind_listener

BACKLOG: Final = 1024
"""The number of connections that the kernel holds until they are accepted."""

_UNAVAILABLE: Final = frozenset((errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT))


def wildcard_addresses(port: int) -> list[Place]:
    """Return the IPv4 and the IPv6 wildcard address, in this order."""
    return [(socket.AF_INET, ("0.0.0.0", port)), (socket.AF_INET6, ("::", port))]


def is_unavailable(error: OSError) -> bool:
    """Return whether a bind has failed because this machine does not have the address."""
    return error.errno in _UNAVAILABLE


def is_local(place: Place) -> bool:
    """Return whether this machine has the IP address of ``place``. An error with another cause counts as yes."""
    family, (ip, _, *scope) = place
    try:
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.bind((ip, 0, *scope))
    except OSError as error:
        return not is_unavailable(error)
    return True


def bind_available(
    places: Iterable[Place], *, backlog: int | None = BACKLOG, single: bool = False, may_overlap: bool = False
) -> list[socket.socket]:
    """Return a non-blocking socket for each of ``places`` that this machine has.

    The other addresses are skipped, because a name often resolves to more than the machine has: ``localhost`` is also
    ``::1`` where IPv6 is off. Any other error closes all sockets, so that no other program shares the port unnoticed.

    Args:
        places: The socket addresses, in order of preference. Duplicates are ignored. All addresses with port 0 get the
            same free port.
        backlog: The length of the accept queue. With ``None``, the caller must call ``listen``.
        single: Bind only the first available address. The address ``::`` then includes IPv4.
        may_overlap: See ``bind_listener``.

    Raises:
        OSError: no address is available, or one is in use or not permitted.
    """
    sockets: list[socket.socket] = []
    free_port = 0
    unavailable = OSError(errno.EADDRNOTAVAIL, "the host has no address")
    with ExitStack() as opened:
        for family, (ip, port, *scope) in dict.fromkeys(places):
            address = (ip, port or free_port, *scope)
            try:
                with ExitStack() as attempt:
                    sock = attempt.enter_context(socket.socket(family, socket.SOCK_STREAM))
                    sock.setblocking(False)
                    if family == socket.AF_INET6:
                        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not (single and ip == "::"))
                    bind_listener(sock, address, may_overlap=may_overlap)
                    if backlog is not None:
                        sock.listen(backlog)
                    opened.push(attempt.pop_all())
            except OSError as error:
                if not is_unavailable(error):
                    raise
                unavailable = error
                continue
            sockets.append(sock)
            if not port:
                free_port = sock.getsockname()[1]
            if single:
                break
        opened.pop_all()
    if not sockets:
        raise unavailable
    return sockets
