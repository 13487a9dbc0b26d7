"""Cached DNS lookups, so that a DNS outage does not block a server.

A failed machine may take the DNS server with it, and the ensemble must still elect a leader. So the last result for
each name is cached. Each name has at most one lookup in flight, which is never cancelled: abandoned resolver threads
would pile up, and disk I/O needs threads too. A caller gets the fresh result if it arrives quickly and the cached one
otherwise; it blocks only if nothing is cached.
"""

from collections.abc import Awaitable, Callable, Hashable
from contextvars import copy_context
from ipaddress import ip_address
from socket import IPPROTO_TCP, NI_NAMEREQD, SOCK_STREAM, AddressFamily
from typing import Any, Final, TypeVar, cast

import trio

PATIENCE_S: Final = 0.2
"""How long to wait for a fresh result when a cached one exists."""

KNOWN_MAX: Final = 1000
"""Maximum number of cached results; the oldest is evicted."""

Place = tuple[AddressFamily, tuple[Any, ...]]
"""An address family and a socket address of that family."""

_T = TypeVar("_T")


class _LookUp:
    """One DNS lookup in flight."""

    def __init__(self) -> None:
        self.began = trio.current_time()
        self.over = trio.Event()
        self.error: Exception | None = None


class _Names:
    """The DNS cache of one Trio run."""

    def __init__(self) -> None:
        self._known: dict[Hashable, object] = {}
        self._under_way: dict[Hashable, _LookUp] = {}

    async def answer(self, question: Hashable, ask: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of the lookup, or the cached result if the lookup is slow or fails."""
        look_up = self._under_way.get(question)
        if look_up is None:
            look_up = self._under_way[question] = _LookUp()
            # A system task, because no caller may cancel it. It ends when the resolver returns or fails.
            trio.lowlevel.spawn_system_task(  # noqa: TID251
                self._look_up, look_up, question, ask, name=f"look-up of {question}", context=copy_context()
            )
        if question not in self._known:
            await look_up.over.wait()
            if look_up.error is not None:
                raise look_up.error
        else:
            with trio.move_on_at(look_up.began + PATIENCE_S):
                await look_up.over.wait()
        return cast("_T", self._known[question])

    async def _look_up(self, look_up: _LookUp, question: Hashable, ask: Callable[[], Awaitable[object]]) -> None:
        await trio.lowlevel.checkpoint()
        try:
            found = await ask()
        except Exception as error:  # noqa: BLE001  (re-raised in the caller)
            look_up.error = error
        else:
            self._known.pop(question, None)
            self._known[question] = found
            if len(self._known) > KNOWN_MAX:
                del self._known[next(iter(self._known))]
        finally:
            del self._under_way[question]
            look_up.over.set()


_NAMES: trio.lowlevel.RunVar[_Names | None] = trio.lowlevel.RunVar("trioquorum host names", None)


def _names() -> _Names:
    names = _NAMES.get()
    if names is None:
        names = _Names()
        _NAMES.set(names)
    return names


async def places_of(host: str, port: int) -> list[Place]:
    """Resolve ``host`` to socket addresses, in the system's order of preference.

    Raises:
        OSError: the name does not resolve and no result is cached.
        UnicodeError: ``host`` is not a valid host name.
    """

    async def ask() -> list[Place]:
        found = await trio.socket.getaddrinfo(host, port, type=SOCK_STREAM, proto=IPPROTO_TCP)
        return [(family, name) for family, _, _, _, name in found]

    if is_ip(host):
        return await ask()  # A literal address needs no DNS query.
    # The result is cached per host and reused for all of its ports.
    found = await _names().answer(host, ask)
    return [(family, (name[0], port, *name[2:])) for family, name in found]


async def name_of(ip: str) -> str:
    """Return the host name of ``ip`` by reverse lookup.

    Raises:
        OSError: the address has no name.
    """

    async def ask() -> str:
        name, _ = await trio.socket.getnameinfo((ip, 0), NI_NAMEREQD)
        return name

    return await _names().answer((ip, "name"), ask)


def is_ip(host: str) -> bool:
    """Return whether ``host`` is a literal IP address rather than a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
