"""Cached DNS lookups, so that a DNS outage does not block a server.

A failed machine may take the DNS server with it, and the ensemble must still elect a leader. So the last result for
each name is cached. Each name has at most one lookup in flight, which is never cancelled: abandoned resolver threads
would pile up, and disk I/O needs threads too. A caller gets the fresh result if it arrives quickly and the cached one
otherwise; it blocks only if nothing is cached.
"""

import socket
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from socket import IPPROTO_TCP, NI_NAMEREQD, SOCK_STREAM, AddressFamily
from typing import Any, Final, TypeVar, cast

import trio

from trioquorum.system.net.ip_addresses import is_ip

REFRESH_TIMEOUT_S: Final = 0.2
"""How long to wait for a fresh result when a cached one exists."""

FRESH_TIMEOUT_S: Final = 2.0
"""How long ``resolve_fresh`` waits for a result."""

CACHE_ENTRIES_MAX: Final = 1000
"""Maximum number of cached results; the oldest is evicted."""

Place = tuple[AddressFamily, tuple[Any, ...]]
"""An address family and a socket address of that family."""

_T = TypeVar("_T")


class _Lookup:
    """One DNS lookup in flight."""

    def __init__(self) -> None:
        self.began = trio.current_time()
        self.done = trio.Event()
        self.error: Exception | None = None


class _DnsCache:
    """The DNS cache of one Trio run."""

    def __init__(self) -> None:
        self._results: dict[Hashable, object] = {}
        self._in_flight: dict[Hashable, _Lookup] = {}

    async def resolve(self, key: Hashable, query: Callable[[], Awaitable[_T]], *, fresh: bool = False) -> _T:
        """Return the result of the lookup, or the cached result if the lookup is slow or fails.

        A ``fresh`` result is never a cached one, and comes from a lookup that began after this call.
        """
        if fresh and key in self._in_flight:
            await self._in_flight[key].done.wait()
        look_up = self._in_flight.get(key)
        if look_up is None:
            look_up = self._in_flight[key] = _Lookup()
            # A system task, because no caller may cancel it. It ends when the resolver returns or fails.
            trio.lowlevel.spawn_system_task(  # noqa: TID251
                self._look_up, look_up, key, query, name=f"look-up of {key}", context=copy_context()
            )
        if fresh or key not in self._results:
            await look_up.done.wait()
            if look_up.error is not None:
                raise look_up.error
        else:
            with trio.move_on_at(look_up.began + REFRESH_TIMEOUT_S):
                await look_up.done.wait()
        return cast("_T", self._results[key])

    def get(self, key: Hashable) -> object:
        """Return the cached result without a lookup, or None."""
        return self._results.get(key)

    async def _look_up(self, look_up: _Lookup, key: Hashable, query: Callable[[], Awaitable[object]]) -> None:
        await trio.lowlevel.checkpoint()
        try:
            found = await query()
        except Exception as error:  # noqa: BLE001  (re-raised in the caller)
            look_up.error = error
        else:
            self._results.pop(key, None)
            self._results[key] = found
            if len(self._results) > CACHE_ENTRIES_MAX:
                del self._results[next(iter(self._results))]
        finally:
            del self._in_flight[key]
            look_up.done.set()


_CACHE: trio.lowlevel.RunVar[_DnsCache | None] = trio.lowlevel.RunVar("trioquorum host names", None)


def _dns_cache() -> _DnsCache:
    names = _CACHE.get()
    if names is None:
        names = _DnsCache()
        _CACHE.set(names)
    return names


async def resolve_host(host: str, port: int) -> list[Place]:
    """Resolve ``host`` to socket addresses, in the system's order of preference.

    Raises:
        OSError: the name is invalid, or it does not resolve and no result is cached.
    """
    return await _resolve_host(host, port, fresh=False)


async def resolve_fresh(host: str, port: int) -> list[Place]:
    """Resolve ``host`` by a new lookup. Return no address if that fails, or takes longer than ``FRESH_TIMEOUT_S``."""
    with trio.move_on_after(FRESH_TIMEOUT_S), suppress(OSError):
        return await _resolve_host(host, port, fresh=True)
    return []


async def _resolve_host(host: str, port: int, *, fresh: bool) -> list[Place]:
    async def query() -> list[Place]:
        with _rejecting_invalid_names():
            found = await trio.socket.getaddrinfo(host, port, type=SOCK_STREAM, proto=IPPROTO_TCP)
        return [(family, name) for family, _, _, _, name in found]

    if is_ip(host):
        return await query()  # A literal address needs no DNS query.
    # The result is cached per host and reused for all of its ports.
    found = await _dns_cache().resolve(host, query, fresh=fresh)
    return [(family, (name[0], port, *name[2:])) for family, name in found]


async def look_up_cached(key: Hashable, query: Callable[[_T | None], Awaitable[_T]]) -> _T:
    """Run ``query`` like any other lookup of the cache. Its argument is the previous result."""
    return await _dns_cache().resolve(key, lambda: query(cast("_T | None", _dns_cache().get(key))))


def list_cached_addresses(host: str) -> list[str]:
    """Return the IP addresses that ``resolve_host`` has last found for the name ``host``, without a lookup."""
    return list(dict.fromkeys(name[0] for _, name in cast("list[Place]", _dns_cache().get(host) or [])))


def resolve_host_blocking(host: str, port: int) -> list[Place]:
    """Resolve ``host`` like ``resolve_host``, but in the calling thread and without the cache.

    Raises:
        OSError: the name is invalid, or does not resolve.
    """
    with _rejecting_invalid_names():
        return [(family, name) for family, _, _, _, name in socket.getaddrinfo(host, port, type=SOCK_STREAM)]


@contextmanager
def _rejecting_invalid_names() -> Iterator[None]:
    """Report a name that cannot be encoded for DNS like any other name that does not resolve."""
    try:
        yield
    except UnicodeError as error:
        raise socket.gaierror(socket.EAI_NONAME, f"not a host name: {error}") from error


async def reverse_lookup(ip: str) -> str:
    """Return the host name of ``ip`` by reverse lookup.

    Raises:
        OSError: the address has no name.
    """

    async def query() -> str:
        name, _ = await trio.socket.getnameinfo((ip, 0), NI_NAMEREQD)
        return name

    return await _dns_cache().resolve((ip, "name"), query)
