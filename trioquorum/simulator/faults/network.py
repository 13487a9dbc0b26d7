"""Network faults between peers and between clients and peers, and misbehaving clients."""

import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import combinations, product
from typing import Final

import msgspec
import trio

from trioquorum.config import Settings
from trioquorum.simulator.gray_failures import draw_gray_failure, gray_failure
from trioquorum.simulator.misbehaving_clients import read_slowly, stay_silent
from trioquorum.simulator.nemesis import Nemesis, chosen
from trioquorum.simulator.plan import Fault, Plan
from trioquorum.testing.network import CLIENT_PORT
from trioquorum.wire.records import Xid


def between_peers(
    inject: Callable[[Nemesis, Fault, str, str], Awaitable[None]],
) -> Callable[[Nemesis, Fault], Awaitable[None]]:
    """Decorate an injector that takes the nodes of two peers. A single server is paired with a client instead."""

    async def inject_between_peers(nemesis: Nemesis, fault: Fault) -> None:
        pair = nemesis.pair(fault)
        if pair is not None:
            await inject(nemesis, fault, *map(nemesis.node, pair))
        elif nemesis.client_nodes:
            server, client = nemesis.node(nemesis.peer(fault.a)), chosen(nemesis.client_nodes, fault.b)
            with extend_detection_time(nemesis, CLIENT_TIMEOUT_S if fault.kind == "dead_links" else RECONNECT_S):
                await inject(nemesis, fault, server, client)

    inject_between_peers.__doc__ = inject.__doc__  # The summary of a simulation prints it.
    return inject_between_peers


@between_peers
async def cut(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Block all traffic between two peers."""
    nemesis.begin(fault, f"{a} | {b}")
    nemesis.network.cut(a, b)
    await nemesis.last(fault)
    nemesis.network.heal(a, b)


@between_peers
async def one_way(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Block traffic from one peer to another, in one direction only."""
    a, b = (a, b) if fault.size < 0.5 else (b, a)
    nemesis.begin(fault, f"nothing from {a} to {b}")
    nemesis.network.cut_one_way(a, b)
    await nemesis.last(fault)
    nemesis.network.heal(a, b)


async def partition(nemesis: Nemesis, fault: Fault) -> None:
    """Partition the peers into groups that cannot reach each other."""
    ids = list(nemesis.ensemble.peers)
    if len(ids) < 2:
        return  # A single server can only be separated from clients, which ``cut`` does.
    rng = random.Random(fault.b)
    rng.shuffle(ids)
    if fault.size < 0.3:
        alone = nemesis.peer(fault.a)
        groups = [[alone], [peer for peer in ids if peer != alone]]
    elif fault.size < 0.6:
        middle = max(1, len(ids) // 2)
        groups = [ids[:middle], ids[middle:]]
    elif fault.size < 0.8:
        # One peer reaches both sides, which do not reach each other.
        middle = max(1, (len(ids) - 1) // 2)
        groups = [ids[:middle], ids[middle:-1]]
    else:
        groups = [[peer] for peer in ids]
    nemesis.begin(fault, " | ".join(" ".join(map(str, sorted(group))) for group in groups))
    nemesis.ensemble.partition(*groups)
    await nemesis.last(fault)
    for a, b in combinations(ids, 2):
        nemesis.network.heal(nemesis.node(a), nemesis.node(b))


async def half_sick(nemesis: Nemesis, fault: Fault) -> None:
    """Inject a gray failure: cut links, hung disks and paused peers, while one voter still reaches a quorum."""
    members = nemesis.ensemble.peers[nemesis.peer(fault.a)].configs[0]
    if not members.voters:
        return  # A standalone server is its own quorum, which this fault spares.
    failure = draw_gray_failure(random.Random(fault.b), members, nemesis.ensemble.leader())
    nemesis.begin(fault, str(failure))
    with gray_failure(nemesis, failure):
        await nemesis.last(fault)


async def far_peer(nemesis: Nemesis, fault: Fault) -> None:
    """Add latency to all links of one peer."""
    peer, delay_s = nemesis.peer(fault.a), 0.05 + fault.size
    pairs = [(nemesis.node(peer), nemesis.node(other)) for other in nemesis.ensemble.peers if other != peer]
    nemesis.begin(fault, f"peer {peer}: {delay_s:.3f} s")
    with extend_detection_time(nemesis, 2 * delay_s + heartbeat_timeout_s(nemesis.plan)):
        for pair in pairs:
            nemesis.network.delay(*pair, delay_s)
        await nemesis.last(fault)
        for pair in pairs:
            nemesis.network.delay(*pair, nemesis.plan.delay_s)


@between_peers
async def slow_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Add latency and jitter between two peers."""
    delay_s = fault.size**3
    nemesis.begin(fault, f"{a} - {b}: {delay_s:.3f} s and jitter")
    nemesis.network.delay(a, b, delay_s, jitter_s=delay_s, random=nemesis.rng)
    await nemesis.last(fault)
    nemesis.network.delay(a, b, nemesis.plan.delay_s)


@between_peers
async def slow_way(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Add latency from one peer to another, in one direction only."""
    a, b = (a, b) if fault.size < 0.5 else (b, a)
    delay_s = 2 * fault.b**3
    nemesis.begin(fault, f"{a} to {b}: {delay_s:.3f} s")
    nemesis.network.delay_one_way(a, b, delay_s)
    await nemesis.last(fault)
    nemesis.network.delay_one_way(a, b, nemesis.plan.delay_s)


@between_peers
async def narrow_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Limit the bandwidth between two peers."""
    bytes_per_s = int(200 * 10 ** (3 * fault.size))
    nemesis.begin(fault, f"{a} - {b}: {bytes_per_s} bytes/s")
    nemesis.network.bandwidth(a, b, bytes_per_s)
    await nemesis.last(fault)
    nemesis.network.bandwidth(a, b, None)


@between_peers
async def break_links(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Repeatedly reset the connections between two peers, or between the clients and a peer."""
    others = [b] if fault.size < 0.5 else nemesis.client_nodes
    nemesis.begin(fault, f"{a} - {' '.join(others)}")
    ends_at = trio.current_time() + fault.lasts_s
    while trio.current_time() < ends_at:
        for other in others:
            nemesis.network.break_links(a, other)
        await trio.sleep(nemesis.rng.uniform(0.1, 2.0))


@between_peers
async def dead_links(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Blackhole the existing connections between two peers, without a reset; new connections work."""
    nemesis.begin(fault, f"{a} - {b}")
    nemesis.network.stall_links(a, b)
    nemesis.detected_by = max(nemesis.detected_by, trio.current_time() + heartbeat_timeout_s(nemesis.plan))
    await trio.lowlevel.checkpoint()


def heartbeat_timeout_s(plan: Plan) -> float:
    """Return the time within which peers detect a dead link: syncLimit, plus one tick on each side."""
    settings = msgspec.convert(plan.settings, Settings)
    return (settings.sync_limit_ticks + 2) * settings.tick_time_ms / 1000


@between_peers
async def torn_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Reset connections mid-frame: between two peers, or between clients and a peer, where a part is delivered."""
    others = [b] if fault.size < 0.5 else list(nemesis.client_nodes)
    rate = 0.1 * fault.b**2
    nemesis.begin(fault, f"{a} - {' '.join(others)}: {rate:.4f} a frame")
    for other in others:
        nemesis.network.break_at(a, other, rate, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    await nemesis.last(fault)
    for other in others:
        nemesis.network.break_at(a, other, 0.0, random=nemesis.rng)


async def silence(nemesis: Nemesis, fault: Fault) -> None:
    """Open a connection to every port of a peer and send nothing."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"a caller of every port of peer {peer} says nothing")
    await stay_silent(nemesis.network, nemesis.ensemble.addresses(peer), lasts_s=fault.lasts_s)


async def slow_reader(nemesis: Nemesis, fault: Fault) -> None:
    """Connect a client that sends many requests and hardly reads the replies."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"a client of peer {peer} reads too slowly")
    address = nemesis.ensemble.addresses(peer)[-1]
    await read_slowly(nemesis.network, address, lasts_s=fault.lasts_s)


# Between clients and servers

FAR_DELAY_S_MAX: Final = 2.5
RECONNECT_S: Final = 3.0
"""Time within which a client that was cut off reconnects to a server."""
CLIENT_TIMEOUT_S: Final = 10.0
"""Time within which a workload's client detects a dead connection, and reconnects."""

_EVENT: Final = int(Xid.NOTIFICATION).to_bytes(4, signed=True)
"""The first bytes of a watch event, after the length prefix."""

SPLIT_EVENTS_SHARE: Final = 0.3
"""Probability that a chunk with several events is cut between two of them."""


@contextmanager
def extend_detection_time(nemesis: Nemesis, lasts_s: float) -> Iterator[None]:
    """Record that the effects of this block last ``lasts_s`` beyond its end, even if it is cancelled."""
    try:
        yield
    finally:
        nemesis.detected_by = max(nemesis.detected_by, trio.current_time() + lasts_s)


async def far_clients(nemesis: Nemesis, fault: Fault) -> None:
    """Add latency to all clients, so that replies are stale when they arrive."""
    one_way_s = FAR_DELAY_S_MAX * fault.b
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(fault, f"to all clients it takes {one_way_s:.3f} s")
    with extend_detection_time(nemesis, 2 * one_way_s):
        for pair in pairs:
            nemesis.network.delay(*pair, one_way_s)
        await nemesis.last(fault)
        for pair in pairs:
            nemesis.network.delay(*pair, 0.0)


async def cut_client(nemesis: Nemesis, fault: Fault) -> None:
    """Cut one client off from all peers, usually until its session expires."""
    if not nemesis.client_nodes:
        return
    client = chosen(nemesis.client_nodes, fault.a)
    peers = list(map(nemesis.node, nemesis.ensemble.peers))
    nemesis.begin(fault, client)
    with extend_detection_time(nemesis, RECONNECT_S):
        for peer in peers:
            nemesis.network.cut(client, peer)
        await nemesis.last(fault)
        for peer in peers:
            nemesis.network.heal(client, peer)


async def torn_events(nemesis: Nemesis, fault: Fault) -> None:
    """Reset client connections between two watch events that were sent together, so that only the first arrives."""
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(fault, "between two events")
    break_at = partial(nemesis.network.break_at, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    for pair in pairs:
        break_at(*pair, 0.0, seam=partial(_event_boundary, nemesis.rng))
    await nemesis.last(fault)
    for pair in pairs:
        break_at(*pair, 0.0)


def _event_boundary(rng: random.Random, piece: bytes) -> int:
    """Return the offset at which to cut a chunk that starts with two watch events, or 0 (most often) for no cut."""
    second = 4 + int.from_bytes(piece[:4])
    two = piece.startswith(_EVENT, 4) and piece.startswith(_EVENT, second + 4)
    return second if two and rng.random() < SPLIT_EVENTS_SHARE else 0
