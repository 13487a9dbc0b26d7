"""Binds a peer's ports, and logs the links that it rejects. Election links and learner links both use this module.

- ``Refusals`` logs rejected connections with a rate limit, because both sides retry forever.
- ``listen`` binds a port, retrying while the previous process still holds it or its host name does not resolve yet.
"""

import errno
import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import trio

from trioquorum.events import Events, IdClaimedTwice, LinkDenied, LinkRefused, LogRateLimiter, PortBlocked
from trioquorum.transport import Address, GuardedListener, Listener, Transports

# Rejected links

LOG_INTERVAL_S_MAX: Final = 3600.0
LOG_KEYS_MAX: Final = 256

DUPLICATE_ID_WINDOW_S: Final = 60.0
"""Connections that alternate between two addresses within this time mean a duplicate id rather than a moved peer."""


class Refusals:
    """Logs rejected links per host and reason: at once, then with a backoff from one minute to one hour."""

    def __init__(self, events: Events, kind: str) -> None:
        """``kind`` is the link type reported in the events."""
        self._events = events
        self._kind = kind
        self._rate_limiter = LogRateLimiter(trio.current_time, pause_s_max=LOG_INTERVAL_S_MAX, cases_max=LOG_KEYS_MAX)
        self._claims: dict[int, list[tuple[float, str]]] = {}

    def caller(self, address: str, reason: str) -> None:
        """Log that an inbound link from ``address`` was rejected."""
        # Link errors start with the remote address, whose port differs each time.
        reason = reason.removeprefix(f"{address}: ")
        if self._rate_limiter.is_due(strip_port(address), reason):
            self._events.emit(LinkRefused(kind=self._kind, address=address, reason=reason))

    def denied(self, peer: int, address: str, reason: str) -> None:
        """Log that an outbound link to ``peer`` at ``address`` was rejected by either end."""
        reason = reason.removeprefix(f"{address}: ")
        if self._rate_limiter.is_due(peer, address, reason):
            self._events.emit(LinkDenied(kind=self._kind, peer=peer, address=address, reason=reason))

    def claims(self, peer: int, address: str) -> None:
        """Record that ``address`` claims the id ``peer``, and log if two addresses keep claiming it."""
        now = trio.current_time()
        claims = [claim for claim in self._claims.get(peer, ()) if claim[0] > now - DUPLICATE_ID_WINDOW_S]
        if not claims or claims[-1][1] != address:
            claims.append((now, address))
        others = [claim[1] for claim in claims]
        self._claims[peer] = claims[-3:]
        if others.count(address) > 1 and self._rate_limiter.is_due(peer, "claimed twice"):
            self._events.emit(IdClaimedTwice(peer=peer, addresses=tuple(sorted(set(others)))))


def strip_port(address: str) -> str:
    """Return ``address`` without its port, which differs for each inbound connection."""
    scheme, mark, rest = address.partition("://")
    host, colon, port = rest.rpartition(":")
    return f"{scheme}{mark}{host}" if colon and port.isdecimal() else address


# Binding ports

RETRY_S: Final = 0.1
FIRST_LOG_DELAY_S: Final = 1.0
BLOCKED_LOG_INTERVAL_S_MAX: Final = 60.0
"""A blocked port is logged after ``FIRST_LOG_DELAY_S``, then at doubling intervals up to this limit."""

_TRANSIENT_ERRNOS: Final = frozenset({errno.EADDRINUSE, errno.EADDRNOTAVAIL})


T = TypeVar("T")


async def bind_with_retries(
    bind: Callable[[], Awaitable[T]],
    events: Events,
    *,
    kind: str,
    timeout_s: float,
    resolve_timeout_s: float = math.inf,
) -> T:
    """Call ``bind`` with retries and return its result. Its errors must carry the address as ``filename``.

    Raises:
        OSError: the address stays in use or unavailable for ``timeout_s``, its host name does not resolve for
            ``resolve_timeout_s``, or it cannot be bound at all.
    """
    began = trio.current_time()
    rate_limiter = LogRateLimiter(trio.current_time, 2 * FIRST_LOG_DELAY_S, BLOCKED_LOG_INTERVAL_S_MAX)
    while True:
        try:
            return await bind()
        except OSError as error:
            reason = error.strerror or str(error)
            now = trio.current_time()
            if now >= began + (
                resolve_timeout_s if is_unresolved(error) else timeout_s if _is_transient(error) else 0.0
            ):
                raise
            address = str(error.filename)
        if now >= began + FIRST_LOG_DELAY_S and rate_limiter.is_due():
            events.emit(PortBlocked(kind=kind, address=address, reason=reason))
        await trio.sleep(RETRY_S)


async def listen(
    transports: Transports,
    address: Address,
    frame_bytes_max: int,
    events: Events,
    *,
    kind: str,
    timeout_s: float,
    resolve_timeout_s: float = math.inf,
) -> Listener:
    """Listen on a peer port, retrying as ``bind_with_retries`` does."""
    transport = transports[address.scheme]

    async def bind() -> Listener:
        try:
            return await transport.listen(address, frame_bytes_max=frame_bytes_max)
        except OSError as error:
            raise OSError(error.errno, error.strerror or str(error), str(address)) from None

    listener = await bind_with_retries(
        bind, events, kind=kind, timeout_s=timeout_s, resolve_timeout_s=resolve_timeout_s
    )
    if isinstance(listener, GuardedListener):
        listener.on_refused = Refusals(events, kind).caller
    return listener


def is_unresolved(error: OSError) -> bool:
    """Return whether ``error`` is a name resolution failure; ``getaddrinfo`` error codes are negative."""
    return error.errno is not None and error.errno < 0


def _is_transient(error: OSError) -> bool:
    """Return whether a bind error may go away without operator action."""
    return error.errno in _TRANSIENT_ERRNOS
