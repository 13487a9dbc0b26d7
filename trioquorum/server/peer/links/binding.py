"""Keeps a port bound to the IP addresses to which the peer's own host name resolves.

The election port stays open for the life of the peer, so it has to notice new addresses. A name has *moved* if each
listener has lost an address, from the name or from the machine. Otherwise its new addresses are *gained*.

The resolver's answer does not show why a name has gained an address. DHCP or a VPN may have provided the address that
the other members dial, and then the port must be bound on it. Or DNS has failed, and nss-myhostname answers with all
addresses of the machine, and then the port should stay closed on the others. ``choose_new_addresses`` decides, after
``net/own_name.py`` has removed the public addresses that no record lists.

A timeout alone would be simpler, but an isolated server usually loses DNS too, and would then open its other networks.
Binding only the source address of a route to a member would miss secondary addresses.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Set as AbstractSet
from contextlib import AsyncExitStack
from functools import partial

import msgspec
import trio

from trioquorum.system.net.host_names import Place, resolve_fresh
from trioquorum.system.net.ip_addresses import is_ip
from trioquorum.system.net.listening import is_local, is_unavailable
from trioquorum.system.net.own_name import resolve_for_listening
from trioquorum.transport import WILDCARD_HOSTS, Address, Listener


class FreshLookups(msgspec.Struct, frozen=True):
    """The results of new lookups: first the IP addresses of the other ``members`` by host, then the ``own`` ones."""

    members: Mapping[str, AbstractSet[str]] = {}
    own: AbstractSet[Address] = frozenset()


class AddressChoice(msgspec.Struct, frozen=True):
    """The new addresses to ``bind``, and those that stay ``withheld`` although the peer may need them."""

    bind: AbstractSet[Address] = frozenset()
    withheld: AbstractSet[Address] = frozenset()


def choose_new_addresses(
    listeners: Collection[AbstractSet[Address]],
    resolved: AbstractSet[Address],
    local: AbstractSet[Address],
    fresh: FreshLookups,
    *,
    lacks_leader: bool,
) -> AddressChoice:
    """Decide on which new addresses of the own host name the election port is bound.

    All new addresses of a name that has moved are bound. A gained address is bound only if the peer lacks a leader,
    DNS works, and the own name still has the address afterwards. DNS counts as working if another member's name
    resolves, unless that name refers to this machine.

    The resolver does not report the source of an answer. So a member's name in ``/etc/hosts`` or in a DNS cache counts
    too, and an outage can then open another private address until the own name loses it again (limits.md, DNS).

    Args:
        listeners: The addresses of each listener of the port.
        resolved: The addresses of the own name, possibly from the cache.
        local: Those of ``resolved`` that this machine has.
        fresh: The lookups that began after ``resolved`` was known. Without any, no gained address is bound.
        lacks_leader: The peer is LOOKING, and has not served for longer than an ordinary election takes.
    """
    new = frozenset(resolved).difference(*listeners)
    if not any(addresses <= local for addresses in listeners):
        return AddressChoice(bind=new)
    if not lacks_leader:
        return AddressChoice()
    own_ips = {address.host for address in (*resolved, *fresh.own)}
    dns_works = any(
        ips and ips.isdisjoint(own_ips) and not is_ip(host) and "localhost" not in host.lower().split(".")
        for host, ips in fresh.members.items()
    )
    gained = new.intersection(local)
    confirmed = gained.intersection(fresh.own if dns_works else ())
    return AddressChoice(bind=confirmed, withheld=gained - confirmed)


class PortBinding:
    """Owns the listeners of ``address``. ``serve`` must accept connections inside the cancel scope that it is given.

    Each new IP address gets a listener of its own. So no listener has to be closed first, and a failure loses nothing.
    """

    def __init__(
        self,
        listen: Callable[[Address], Awaitable[Listener]],
        address: Address,
        serve: Callable[[Listener, trio.CancelScope], Awaitable[None]],
    ) -> None:
        self._listen = listen
        self._address = address
        self._serve = serve
        self._accept_scopes: dict[Listener, trio.CancelScope] = {}
        self._bound: dict[Listener, set[Address]] = {}
        self._is_closed = False

    @property
    def follows_name(self) -> bool:
        """True if the port is bound to the IP addresses of a host name, and not to a wildcard or in memory."""
        hosts = {each.host for places in self._bound.values() for each in places}
        has_name = not all(is_ip(place.host) for place in self._address.places)
        return has_name and bool(hosts) and hosts.isdisjoint(WILDCARD_HOSTS)

    def adopt(self, listener: Listener) -> trio.CancelScope:
        """Take ownership of ``listener``, and return the scope that is cancelled before it is closed."""
        places = getattr(listener, "places", ())
        self._bound[listener] = {Address(self._address.scheme, each.host, each.port) for each in places}
        return self._accept_scopes.setdefault(listener, trio.CancelScope())

    async def refresh(self, nursery: trio.Nursery) -> None:
        """Bind the port on all new local addresses of the name, and then release those that the name has lost.

        Established connections stay open.

        Raises:
            OSError: none of the name's addresses is local, or one of them is in use or not permitted.
        """
        if not (self._bound or self._is_closed):
            await self._add(self._address, nursery)
        elif self.follows_name:
            resolved = await self._resolve(resolve_for_listening)
            await self._close(await self._bind(set(resolved).difference(*self._bound.values()), resolved, nursery))

    async def follow_name(self, nursery: trio.Nursery, members: Collection[str], *, lacks_leader: bool) -> list[str]:
        """Bind the port as ``choose_new_addresses`` decides, and return the IP addresses that it withholds.

        ``members`` are the hosts of the other members. A listener whose addresses the name has lost is closed, except
        for the first one.

        Raises:
            OSError: none of the name's addresses is local, or one of them is in use or not permitted.
        """
        await trio.lowlevel.checkpoint()
        if not self.follows_name:
            return []
        resolved = await self._resolve(resolve_for_listening)
        local = {address for address, place in resolved.items() if is_local(place)}
        listeners = list(self._bound.values())
        choose = partial(choose_new_addresses, listeners, resolved.keys(), local, lacks_leader=lacks_leader)
        choice = choose(FreshLookups())
        if choice.withheld:
            choice = choose(await self._look_up_fresh(members))
        old = await self._bind(choice.bind, resolved, nursery)
        if local:  # A stale answer may name a former address.
            await self._close([each for each in old if each is not next(iter(self._bound))])
        return sorted({address.host for address in choice.withheld})

    async def _look_up_fresh(self, members: Collection[str]) -> FreshLookups:
        """Resolve the hosts of the ``members``, and then the own name, whose last result may date from an outage."""
        found: dict[str, set[str]] = {}

        async def look_up(host: str) -> None:
            found[host] = {name[0] for _, name in await resolve_fresh(host, 0)}

        async with trio.open_nursery() as nursery:
            for host in members:
                nursery.start_soon(look_up, host, name=f"fresh lookup of {host}")
        return FreshLookups(found, set(await self._resolve(resolve_fresh)))

    async def _resolve(self, resolve: Callable[[str, int], Awaitable[list[Place]]]) -> dict[Address, Place]:
        found = [each for place in self._address.places for each in await resolve(place.host, place.port)]
        return {Address(self._address.scheme, *place[1][:2]): place for place in found}

    async def _bind(
        self, addresses: Iterable[Address], resolved: Mapping[Address, Place], nursery: trio.Nursery
    ) -> list[Listener]:
        """Add a listener for each of ``addresses``, and return the listeners that have no ``resolved`` address."""
        errors: list[OSError] = []
        for address in sorted(addresses):
            try:
                await self._add(_with_scope(address, resolved[address]), nursery)
            except OSError as error:
                errors.append(error)
        old = [listener for listener, places in self._bound.items() if places.isdisjoint(resolved)]
        if failures := [each for each in errors if len(old) == len(self._bound) or not is_unavailable(each)]:
            raise failures[0]
        return old

    async def _add(self, address: Address, nursery: trio.Nursery) -> None:
        listener = await self._listen(address)
        if self._is_closed:  # Another task has closed the port meanwhile.
            await listener.aclose()
        else:
            nursery.start_soon(self._serve, listener, self.adopt(listener), name=f"listener {address}")

    async def _close(self, listeners: Iterable[Listener]) -> None:
        async with AsyncExitStack() as stack:  # It closes all of them, also when cancelled.
            for listener in listeners:
                del self._bound[listener]
                self._accept_scopes.pop(listener).cancel(reason="the listener is closing")
                stack.push_async_callback(listener.aclose)

    async def aclose(self) -> None:
        """Stop accepting connections, and release the port."""
        self._is_closed = True
        await self._close(list(self._bound))


def _with_scope(address: Address, place: Place) -> Address:
    """Add the interface to a link-local IPv6 address, which cannot be bound without it."""
    return Address(address.scheme, f"{address.host}%{place[1][3]}", address.port) if any(place[1][3:]) else address
