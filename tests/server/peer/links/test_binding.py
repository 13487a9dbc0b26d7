"""On which addresses the election port listens when the own host name changes, in virtual time."""

from contextlib import asynccontextmanager, suppress
from itertools import combinations, product
from unittest.mock import AsyncMock

import pytest
import trio

from tests.server.peer.links.situations import (
    DNS_TIMEOUT_S,
    MEMBERS,
    OUTAGE,
    PRIVATE,
    PUBLIC,
    SECONDARY,
    SITUATIONS,
    Machine,
    new_listener,
)
from trioquorum.server.peer.links.binding import FreshLookups, PortBinding, choose_new_addresses
from trioquorum.system.net.host_names import resolve_host
from trioquorum.transport import Address


@asynccontextmanager
async def open_port(monkeypatch, start, absent=()):
    """Yield a machine whose names are cached, and a function that runs one check of its election port."""
    machine = Machine(start)
    trio.socket.set_custom_hostname_resolver(machine)
    monkeypatch.setattr("trioquorum.server.peer.links.binding.is_local", lambda place: place[1][0] not in absent)
    for host in machine.answers:
        await resolve_host(host, 0)
    binding = PortBinding(machine.listen, Address("tcp", "zoo1", 3888), AsyncMock())
    binding.adopt(new_listener(*start))
    async with trio.open_nursery() as nursery:
        yield machine, lambda members, lacks_leader: binding.follow_name(nursery, members, lacks_leader=lacks_leader)


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True], ids=["failing resolver", "hanging resolver"])
@pytest.mark.parametrize("lacks_leader", [False, True], ids=["ordinary election or leader", "no leader"])
@pytest.mark.parametrize("situation", SITUATIONS.values(), ids=SITUATIONS)
async def test_port_opens_exactly_the_expected_addresses(autojump_clock, monkeypatch, situation, lacks_leader, hangs):
    async with open_port(monkeypatch, situation.start, situation.absent) as (machine, check):
        machine.answers = {**situation.members, "zoo1": situation.later}
        machine.slow = {host for host, ips in situation.members.items() if hangs and not ips}
        for _ in range(10):
            with trio.fail_after(5):
                withheld = await check(situation.members, lacks_leader)
            assert withheld == list(situation.withheld if lacks_leader else ())
            await trio.sleep(1)
    assert machine.opened == {*situation.start, *situation.always, *(situation.leaderless if lacks_leader else ())}


@pytest.mark.slow
@pytest.mark.parametrize("slow", [(), ("zoo1",), tuple(MEMBERS), ("zoo1", *MEMBERS)], ids=str)
@pytest.mark.parametrize("is_ending", [False, True], ids=["begins", "ends"])
async def test_outage_opens_nothing_whenever_it_begins_or_ends(autojump_clock, monkeypatch, is_ending, slow):
    """An answer with the public address may be cached or in flight when the other names resolve again."""

    async def check_for(duration_s):
        with suppress(trio.TooSlowError), trio.fail_after(duration_s):
            while True:
                await check(MEMBERS, True)
                await trio.sleep(1)

    for offset_s in (0.0005, 0.0015, 0.0025, *range(1, 2 * DNS_TIMEOUT_S, 2)):
        async with open_port(monkeypatch, [PRIVATE]) as (machine, check), trio.open_nursery() as nursery:
            healthy, outage = (machine.answers, ()), ({"zoo1": [PRIVATE, PUBLIC]}, slow)
            machine.answers, machine.slow = outage if is_ending else healthy
            nursery.start_soon(check_for, 5 * DNS_TIMEOUT_S)
            await trio.sleep(offset_s)
            machine.answers, machine.slow = healthy if is_ending else outage
        assert machine.opened == {PRIVATE}, offset_s
        await trio.sleep(DNS_TIMEOUT_S)


async def test_address_opened_because_a_member_is_in_etc_hosts_closes_after_the_outage(autojump_clock, monkeypatch):
    async with open_port(monkeypatch, [PRIVATE]) as (machine, check):
        healthy, machine.answers = machine.answers, {"zoo1": [PRIVATE, PUBLIC], "zoo2": MEMBERS["zoo2"]}
        await check(MEMBERS, True)
        machine.added[PUBLIC].aclose.assert_not_awaited()
        machine.answers = healthy
        await check(MEMBERS, False)
        machine.added[PUBLIC].aclose.assert_awaited_once()


def test_every_gained_local_address_is_bound_or_reported_and_only_without_a_leader():
    addresses = [Address("tcp", ip, 3888) for ip in (PRIVATE, SECONDARY, PUBLIC)]
    subsets = [frozenset(each) for size in range(4) for each in combinations(addresses, size)]
    for bound, resolved, local, own, members in product(subsets[1:], subsets, subsets, subsets, (MEMBERS, OUTAGE)):
        if bound <= local <= resolved:
            fresh = FreshLookups({host: set(ips) for host, ips in members.items()}, own)
            serving = choose_new_addresses([bound], resolved, local, fresh, lacks_leader=False)
            looking = choose_new_addresses([bound], resolved, local, fresh, lacks_leader=True)
            assert not serving.bind | serving.withheld
            assert looking.bind ^ looking.withheld == local - bound
            assert looking.bind <= (own if members is MEMBERS else set())
