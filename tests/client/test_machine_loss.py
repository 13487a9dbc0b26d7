"""With default timeouts, a holder keeps its lock or leadership while a healthy quorum is reachable."""

from contextlib import suppress
from itertools import combinations, pairwise, product

import pytest
import trio

from tests.kit.samples import sample
from tests.server.peer.machines import freezable, open_machines
from trioquorum.client.recipes import Election, Lock
from trioquorum.errors import RequestFailed, TrioquorumError
from trioquorum.testing.ensemble import CLIENT_NODE
from trioquorum.testing.network import node_name

FAULTS = ("dead", "frozen", "cut off", "mute", "deaf", "hung disk")
RENEWAL_S = 2.5
PHASES = (0.0, 0.5, 0.98)
"""The times from a heartbeat to the fault."""

CELLS = [
    *((voters, fault, "") for voters, fault in product((3, 5), FAULTS)),
    *((voters, "", fault) for voters, fault in product((3, 5), FAULTS)),
    *((5, *faults) for faults in product(FAULTS, FAULTS)),
    *((5, "", f"{fault}+{fault}") for fault in FAULTS),
    (5, "cut off", "beside the leader"),
]
"""The number of voters, the leader's fault, and the faults of followers."""


def rotations(peers):
    """Return server lists that begin with each peer, in both directions."""
    return [(*order[at:], *order[:at]) for order in (peers, peers[::-1]) for at in range(len(peers))]


async def lose_locks(it, leader_fault, follower_faults, phase_s):
    """Inject the faults under holders at every server and at every age of their lease; return those that lost."""
    handles, ended = {}, trio.Event()

    async def hold(servers, age):
        await trio.sleep(3 + phase_s - RENEWAL_S * age)
        async with it.ensemble.client(*servers) as client:
            path = f"/{servers}-{age}"
            with suppress(TrioquorumError):
                async with (
                    Lock(client, path) if servers[0] < servers[1] else Election(client, path).leading() as handle
                ):
                    handles[servers, age] = handle
                    await ended.wait()

    holders = list(product(rotations(tuple(it.ensemble.peers)), (0.1, 0.5, 0.98)))
    async with trio.open_nursery() as nursery:
        for holder in holders:
            nursery.start_soon(hold, *holder)
        await trio.sleep(3 + phase_s + RENEWAL_S)
        it.fail(it.leader, leader_fault)
        for follower, fault in zip(it.followers, follower_faults.split("+"), strict=False):
            it.fail(follower, fault)
            if fault == "beside the leader":
                it.fail(follower, "cut off")
                it.network.heal(node_name(follower), node_name(it.leader))
        await trio.sleep(20)
        lost = [holder for holder in holders if handles[holder].lost]
        it.repair()
        ended.set()
    return lost


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("voters", "leader_fault", "follower_faults", "observers", "phase_s"),
    sample(
        [(*cell, observers, phase_s) for cell, observers, phase_s in product(CELLS, (0, 1), PHASES)],
        quick=[(3, "dead", "", 0, 0.0)],
        long=12,
    ),
)
@freezable
async def test_no_lock_is_lost_with_a_minority(voters, leader_fault, follower_faults, observers, phase_s):
    async with open_machines(voters, observers=observers) as it:
        lost = await lose_locks(it, leader_fault, follower_faults, phase_s)
    # A deaf leader keeps sending heartbeats, so it stays for syncLimit (quorum-protocol §15).
    assert bool(lost) == (leader_fault == "deaf"), lost


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["dead", "frozen"])
@freezable
async def test_writes_at_the_survivors_resume_within_a_second_of_the_election(fault):
    async def write(servers, times):
        async with it.ensemble.client(*servers) as client:
            while trio.current_time() < deadline:
                with suppress(RequestFailed):
                    await client.set("/", b"")
                    times.append(trio.current_time())
                await trio.sleep(0.1)

    async with open_machines() as it, trio.open_nursery() as nursery:
        deadline = trio.current_time() + 5
        replies = {servers: [] for servers in rotations((1, 2, 3)) if servers[0] != it.leader}
        for servers, times in replies.items():
            nursery.start_soon(write, servers, times)
        await trio.sleep(0.5)
        it.fail(it.leader, fault)
    for times in replies.values():
        assert max(after - before for before, after in pairwise([*times, deadline])) < 3.6


@pytest.mark.sampled(2)
@pytest.mark.parametrize("fault", ["dead", "frozen"])
@pytest.mark.parametrize("voters", [3, 5])
@freezable
async def test_first_connection_spends_at_most_a_second_on_each_dead_server(voters, fault):
    async with open_machines(voters) as it:
        for peer in it.followers[: voters // 2]:
            it.fail(peer, fault)
        began = trio.current_time()
        async with it.ensemble.client(*it.followers, it.leader):
            assert trio.current_time() - began <= voters // 2


def slow_down_clients(it, handshake_s):
    for peer in it.ensemble.peers:
        it.network.delay(CLIENT_NODE, node_name(peer), handshake_s / 4)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("handshake_s", [0.9, 2, 3.2])
@pytest.mark.parametrize("other", ["slow", "dead", "stopped"])
@pytest.mark.parametrize("servers", [2, 3])
@freezable
async def test_client_connects_over_a_slow_link(servers, other, handshake_s):
    async with open_machines() as it:
        slow_down_clients(it, handshake_s)
        if other == "stopped":
            it.network.delay(CLIENT_NODE, node_name(it.followers[0]), 0)
            await it.ensemble.stop(it.followers[0])
        it.fail(it.followers[0], other)
        async with it.ensemble.client(*[*it.followers, it.leader][:servers]) as client:
            assert await client.exists("/")


async def seconds_to_reconnect(it, slow_down):
    changes = []
    async with it.ensemble.client(*it.followers, on_state=lambda _: changes.append(trio.current_time())):
        changes.clear()
        slow_down()
        for _ in range(2):
            for peer in it.ensemble.peers:
                it.network.break_links(CLIENT_NODE, node_name(peer))
            await trio.sleep(5)
        return [back_at - lost_at for lost_at, back_at in zip(changes[::2], changes[1::2], strict=True)]


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize("handshake_s", [0.7, 0.9, 1.2, 2.4])
@pytest.mark.parametrize("voters", [3, 5])
@freezable
async def test_reconnect_over_a_link_that_has_become_slow_wastes_no_attempt(voters, handshake_s):
    async with open_machines(voters) as it:
        times = await seconds_to_reconnect(it, lambda: slow_down_clients(it, handshake_s))
        assert times == pytest.approx([handshake_s] * 2, abs=0.05)


@freezable
async def test_distant_leader_wastes_no_attempt():
    def slow_down():
        for one, other in combinations(it.ensemble.peers, 2):
            it.network.delay(node_name(one), node_name(other), 0.6)

    async with open_machines() as it:
        assert await seconds_to_reconnect(it, slow_down) == pytest.approx([1.2, 1.2], abs=0.05)


@freezable
async def test_client_reaches_a_distant_server_if_the_near_one_has_no_leader():
    async with open_machines() as it:
        it.fail(near := it.followers[0], "cut off")
        await trio.sleep(15)
        it.network.delay(CLIENT_NODE, node_name(it.leader), 0.5)
        async with it.ensemble.client(it.leader, near) as client:
            assert await client.exists("/")


@pytest.mark.parametrize("voters", [3, 5])
@freezable
async def test_distant_server_is_not_left_again_for_near_ones_that_time_out(voters):
    async with open_machines(voters) as it:
        for peer in (near := it.followers[: voters // 2]):
            it.fail(peer, "cut off")
        it.network.delay(CLIENT_NODE, node_name(it.leader), 0.3)
        began = trio.current_time()
        async with it.ensemble.client(it.leader, *near):
            assert trio.current_time() - began < 9


@pytest.mark.slow
@freezable
async def test_holders_on_a_slow_link_survive_the_loss_of_their_server():
    async def hold(number):
        await trio.sleep(RENEWAL_S * number / 12)
        async with it.ensemble.client(*it.followers) as client, Lock(client, f"/{number}") as handle:
            await trio.sleep(20)
            assert not handle.lost

    async with open_machines() as it, trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(hold, number)
        await trio.sleep(3)
        slow_down_clients(it, 2.4)
        await trio.sleep(5)
        it.fail(it.followers[0], "dead")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("round_trip_s", "fault"),
    sample(
        [(1.0, "dead follower"), (1.2, "none"), (1.2, "broken connections"), (1.2, "dead follower")], quick=1, long=3
    ),
)
@freezable
async def test_holders_wait_for_a_leader_whose_renewals_are_known_to_be_slow(round_trip_s, fault):
    """A leader answers a handshake alone, so its fast handshake says nothing about the time that a renewal needs."""
    handles = []

    async def hold(servers, age):
        await trio.sleep(RENEWAL_S * age)
        async with it.ensemble.client(*servers) as client:
            with suppress(TrioquorumError):
                async with Lock(client, f"/{servers}-{age}") as handle:
                    handles.append(handle)
                    await trio.sleep_forever()

    holders = list(product(rotations((1, 2, 3)), (0.1, 0.35, 0.6, 0.85)))
    async with open_machines() as it, trio.open_nursery() as nursery:
        for holder in holders:
            nursery.start_soon(hold, *holder)
        await trio.sleep(4)
        for share in (0.5, 1):
            for one, other in combinations(it.ensemble.peers, 2):
                it.network.delay(node_name(one), node_name(other), share * round_trip_s / 2)
            await trio.sleep(12 * share)
        if fault == "dead follower":
            it.fail(it.followers[0], "dead")
        elif fault == "broken connections":
            for peer in it.ensemble.peers:
                it.network.break_links(CLIENT_NODE, node_name(peer))
        await trio.sleep(20)
        assert [handle.lost for handle in handles] == [False] * len(holders)
        it.repair()
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["dead", "frozen"])
@freezable
async def test_holders_do_not_wait_on_the_dead_leader_after_a_slow_election(fault):
    async with open_machines() as it:
        for peer in it.ensemble.peers.values():
            peer.disk.flush_latency_s = 0.4
        assert await lose_locks(it, fault, "", 0.5) == []


@freezable
async def test_holder_reaches_a_distant_server_if_the_near_one_has_no_leader():
    async with open_machines() as it:
        it.fail(near := it.followers[0], "cut off")
        await trio.sleep(15)
        async with it.ensemble.client(it.leader, near) as client, Lock(client, "/lock") as handle:
            it.network.delay(CLIENT_NODE, node_name(it.leader), 0.3)
            it.network.break_links(CLIENT_NODE, node_name(it.leader))
            await trio.sleep(20)
            assert not handle.lost
