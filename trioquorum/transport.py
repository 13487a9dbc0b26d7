"""The transport interface: ordered links of whole frames between peers, by address scheme.

A transport of your own may be as short as this one, for peers that reach each other through tunnels::

    class Tunnels:
        # tunnel://peer2:2888 is port 2888 of this machine, which something else connects with that peer.
        _tcp = Transports()["tcp"]

        async def listen(self, address, *, frame_bytes_max):
            return await self._tcp.listen(self._here(address), frame_bytes_max=frame_bytes_max)

        async def connect(self, address, *, frame_bytes_max):
            return await self._tcp.connect(self._here(address), frame_bytes_max=frame_bytes_max)

        def _here(self, address):
            return Address("tcp", LOOPBACK, address.port)

Its package names it in the entry-point group ``trioquorum.transports``, as ``tunnel = "package.module:Tunnels"``. The
suite in ``tests/transports`` is the definition of what a transport must do.
"""

from collections.abc import Callable, Iterable
from importlib.metadata import entry_points
from typing import Final, Protocol, runtime_checkable
from urllib.parse import urlsplit

import msgspec

from trioquorum.errors import ConfigError

ENTRY_POINT_GROUP = "trioquorum.transports"

LOOPBACK: Final = "127.0.0.1"
LOOPBACK_HOSTS: Final = frozenset((LOOPBACK, "::1", "localhost"))
"""Hosts that only this machine reaches, as people write them."""

WILDCARD_HOSTS: Final = frozenset(("0.0.0.0", "::"))
"""Every address of a machine: somewhere to listen, nowhere to dial."""


class Address(msgspec.Struct, frozen=True, order=True):
    """Where a transport listens or dials, written ``scheme://host:port`` (or ``memory://name``).

    One peer may be found at several places: ``tcp://host:port|host:port``. ``others`` are those after the first.
    """

    scheme: str
    host: str
    port: int = 0
    others: tuple[tuple[str, int], ...] = ()

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Read ``tcp://127.0.0.1:2181``, ``tcp://[::1]:2181``, ``memory://name``.

        Raises:
            ConfigError: not an address.
        """
        text, several, more = text.partition("|")
        if several:
            first = cls.parse(text)
            if first.scheme != "tcp":
                raise ConfigError(f"{text}|{more} has several places, which only tcp:// can have")
            return msgspec.structs.replace(
                first, others=tuple((it.host, it.port) for it in (cls.parse(f"tcp://{it}") for it in more.split("|")))
            )
        try:
            parts = urlsplit(text)
            host, port = parts.hostname, parts.port
        except ValueError as error:
            raise ConfigError(f"{text!r} is not an address: {error}") from None
        if not parts.scheme or not host:
            raise ConfigError(f"{text!r} is not an address; write it like tcp://127.0.0.1:2181")
        if port is None and parts.scheme != "memory":
            raise ConfigError(f"{text!r} has no port; write it like {parts.scheme}://{host}:2181")
        return cls(parts.scheme, host, port or 0)

    def __str__(self) -> str:
        if self.others:
            return "|".join([str(place).removeprefix("tcp://" if at else "") for at, place in enumerate(self.places)])
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}" if self.port else f"{self.scheme}://{host}"

    @property
    def places(self) -> "tuple[Address, ...]":
        """Each place as an address of its own."""
        if not self.others:
            return (self,)
        return tuple(Address(self.scheme, host, port) for host, port in ((self.host, self.port), *self.others))


class Link(Protocol):
    """A two-way channel of whole frames, in order.

    One task may send while another receives; two tasks must not do the same thing at once. Either end may close at
    any time: then ``send`` and ``receive`` on both ends raise ``LinkClosed`` (after the frames that had already
    arrived were received). A cancelled ``send`` may leave the link broken, never a half frame delivered as whole; a
    cancelled ``receive`` loses nothing.
    """

    @property
    def remote(self) -> str:
        """What is at the other end, for people to read."""

    async def send(self, frame: bytes) -> None:
        """Hand over one frame; waits while the other end does not keep up.

        Raises:
            LinkClosed: the link is gone.
            LocalProtocolError: the frame is larger than the link's limit.
        """

    async def receive(self) -> bytes:
        """The next frame.

        Raises:
            LinkClosed: the link is gone, or the other end closed it.
            PeerProtocolError: the other end announced a frame over the limit; the link is closed.
        """

    async def aclose(self) -> None:
        """Close both directions. Idempotent, bounded, also when cancelled."""


@runtime_checkable
class NowaitLink(Link, Protocol):
    """A link that can often send without a wait: then no task needs to wake up for a frame."""

    def send_nowait(self, frame: bytes) -> int | None:
        """Hand over one frame if that needs no waiting; how many bytes of it ``send_rest`` has to see to.

        ``None``: nothing was taken, ``send`` does it or says why not. Never called while ``send`` or ``send_rest`` is
        under way.
        """

    async def send_rest(self) -> None:
        """Send what is left of a frame, if anything is; cancelling loses nothing.

        Raises:
            LinkClosed: the link is gone.
        """


PromptLink = NowaitLink
"""The name in earlier versions."""


@runtime_checkable
class ByteLink(Link, Protocol):
    """A link whose frames lie in a stream of bytes, which can be had as it is, to find out what the other end speaks.

    Once a frame was received, bytes cannot be read any more.
    """

    async def peek(self, count: int) -> bytes:
        """The next ``count`` bytes; they stay. The caller bounds the time with a cancel scope.

        Raises:
            LinkClosed: the link is gone, or the other end closed it.
        """

    async def read(self, bytes_max: int) -> bytes:
        """The next bytes, as many as there are; cancelling loses nothing.

        Raises:
            LinkClosed: the link is gone, or the other end closed it.
        """

    async def write(self, data: bytes) -> None:
        """Hand over bytes, together if there is room; waits while the other end does not keep up.

        Raises:
            LinkClosed: the link is gone.
        """


@runtime_checkable
class GatheringLink(Link, Protocol):
    """A link on which several frames cost little more than one."""

    async def send_together(self, frames: Iterable[bytes]) -> None:
        """``send`` for each, in this order.

        Raises:
            LinkClosed: the link is gone.
        """


Take = Callable[[bytes], bool]
"""Takes one frame without waiting; false when its caller has to see to something before the next one."""


@runtime_checkable
class PolledLink(Link, Protocol):
    """A link whose frames the poller can hand over, without a turn of the loop for each arrival."""

    async def deliver(self, take: Take, flush: Callable[[], None]) -> None:
        """Hand every frame to ``take`` until it returns false, and call ``flush`` after those that came together.

        What either of them raises is raised here; cancelled, neither is called any more and no frame is lost.

        Raises:
            LinkClosed, PeerProtocolError: as ``receive`` does.
        """


async def deliver(link: Link, take: Take, flush: Callable[[], None]) -> None:
    """``PolledLink.deliver`` for every link."""
    if isinstance(link, PolledLink):
        await link.deliver(take, flush)
        return
    while True:
        frame = await link.receive()
        try:
            goes_on = take(frame)
        finally:
            flush()
        if not goes_on:
            return


class Listener(Protocol):
    """A bound address that accepts links."""

    @property
    def address(self) -> Address:
        """Where it really listens (port 0 was replaced)."""

    async def accept(self) -> Link:
        """The next link.

        Raises:
            LinkClosed: the listener was closed.
        """

    async def aclose(self) -> None:
        """Stop accepting; links accepted before live on. Idempotent."""


@runtime_checkable
class GuardedListener(Listener, Protocol):
    """A listener that rejects callers before they are links.

    ``on_refused``, if it is set, is called with the address of each, and the reason.
    """

    on_refused: Callable[[str, str], None] | None


class Transport(Protocol):
    """One address scheme. ``frame_bytes_max`` bounds frames in both directions of each link."""

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        """Bind ``address``.

        Raises:
            OSError: the address cannot be bound (in use, not ours, no permission).
        """

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        """Dial ``address``; the caller bounds the time with a cancel scope.

        Raises:
            ConnectFailed: nothing listens there, or the name does not resolve; ``CallRefused`` if we are rejected.
        """


class Transports:
    """Transports by scheme: those given, then those that entry points name, created at first use."""

    def __init__(self, **given: Transport) -> None:
        self._by_scheme: dict[str, Transport] = dict(given)

    def __getitem__(self, scheme: str) -> Transport:
        """The transport of ``scheme``.

        Raises:
            ConfigError: no installed package offers it.
        """
        if scheme not in self._by_scheme:
            found = entry_points(group=ENTRY_POINT_GROUP, name=scheme)
            if not found:
                names = sorted({point.name for point in entry_points(group=ENTRY_POINT_GROUP)})
                raise ConfigError(f"no transport for {scheme}://; installed are {', '.join(names)}")
            self._by_scheme[scheme] = next(iter(found)).load()()
        return self._by_scheme[scheme]

    def extended(self, **given: Transport) -> "Transports":
        """The same, but with these transports for their schemes."""
        return _Derived(self, lambda transport: transport, given)

    def wrapped(self, wrap: Callable[[Transport], Transport]) -> "Transports":
        """The same, but each transport is passed through ``wrap`` at its first use."""
        return _Derived(self, wrap, {})

    def on_all_addresses(self) -> "Transports":
        """The same, but each listener is bound to every address of this host, at the port that was given."""
        return self.wrapped(_ListensEverywhere)


class _Derived(Transports):
    def __init__(self, inner: Transports, wrap: Callable[[Transport], Transport], given: dict[str, Transport]) -> None:
        super().__init__(**given)
        self._inner = inner
        self._wrap = wrap

    def __getitem__(self, scheme: str) -> Transport:
        if scheme not in self._by_scheme:
            self._by_scheme[scheme] = self._wrap(self._inner[scheme])
        return self._by_scheme[scheme]


class _ListensEverywhere:
    def __init__(self, inner: Transport) -> None:
        self._inner = inner

    async def listen(self, address: Address, *, frame_bytes_max: int) -> Listener:
        everywhere = "::" if ":" in address.host else "0.0.0.0"
        ports = dict.fromkeys(place.port for place in address.places[1:] if place.port != address.port)
        others = tuple((everywhere, port) for port in ports)
        wider = msgspec.structs.replace(address, host=everywhere, others=others)
        return await self._inner.listen(wider, frame_bytes_max=frame_bytes_max)

    async def connect(self, address: Address, *, frame_bytes_max: int) -> Link:
        return await self._inner.connect(address, frame_bytes_max=frame_bytes_max)
