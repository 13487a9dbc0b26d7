"""Faults on the way between peers, and unwelcome callers."""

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
from trioquorum.simulator.nemesis import Nemesis, chosen
from trioquorum.simulator.plan import Fault, Plan
from trioquorum.simulator.protocol_probes import read_slowly, stay_silent
from trioquorum.testing.network import CLIENT_PORT
from trioquorum.wire.records import Xid


def between_peers(
    inject: Callable[[Nemesis, Fault, str, str], Awaitable[None]],
) -> Callable[[Nemesis, Fault], Awaitable[None]]:
    """A fault between the nodes of two peers, if there are two."""

    async def inject_between_peers(nemesis: Nemesis, fault: Fault) -> None:
        pair = nemesis.pair(fault)
        if pair is not None:
            await inject(nemesis, fault, *map(nemesis.node, pair))

    return inject_between_peers


@between_peers
async def cut(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Nothing between two peers."""
    nemesis.begin(fault, f"{a} | {b}")
    nemesis.network.cut(a, b)
    await nemesis.last(fault)
    nemesis.network.heal(a, b)


@between_peers
async def one_way(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Nothing from one peer to another."""
    a, b = (a, b) if fault.size < 0.5 else (b, a)
    nemesis.begin(fault, f"nothing from {a} to {b}")
    nemesis.network.cut_one_way(a, b)
    await nemesis.last(fault)
    nemesis.network.heal(a, b)


async def partition(nemesis: Nemesis, fault: Fault) -> None:
    """Groups that do not reach each other."""
    ids = list(nemesis.ensemble.peers)
    if len(ids) < 2:
        return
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
    """Links are cut in any shape, disks hang and peers stand still, but one voter reaches a quorum."""
    members = nemesis.ensemble.peers[nemesis.peer(fault.a)].configs[0]
    failure = draw_gray_failure(random.Random(fault.b), members, nemesis.ensemble.leader())
    nemesis.begin(fault, str(failure))
    with gray_failure(nemesis, failure):
        await nemesis.last(fault)


async def far_peer(nemesis: Nemesis, fault: Fault) -> None:
    """All links of one peer are slow."""
    peer, delay_s = nemesis.peer(fault.a), 0.05 + fault.size
    pairs = [(nemesis.node(peer), nemesis.node(other)) for other in nemesis.ensemble.peers if other != peer]
    nemesis.begin(fault, f"peer {peer}: {delay_s:.3f} s")
    with _extend_detection_time(nemesis, 2 * delay_s + heartbeat_timeout_s(nemesis.plan)):
        for pair in pairs:
            nemesis.network.delay(*pair, delay_s)
        await nemesis.last(fault)
        for pair in pairs:
            nemesis.network.delay(*pair, nemesis.plan.delay_s)


@between_peers
async def slow_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Delay and jitter between two peers."""
    delay_s = fault.size**3
    nemesis.begin(fault, f"{a} - {b}: {delay_s:.3f} s and jitter")
    nemesis.network.delay(a, b, delay_s, jitter_s=delay_s, random=nemesis.rng)
    await nemesis.last(fault)
    nemesis.network.delay(a, b, nemesis.plan.delay_s)


@between_peers
async def slow_way(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Delay from one peer to another; the way back is as it was."""
    a, b = (a, b) if fault.size < 0.5 else (b, a)
    delay_s = 2 * fault.b**3
    nemesis.begin(fault, f"{a} to {b}: {delay_s:.3f} s")
    nemesis.network.delay_one_way(a, b, delay_s)
    await nemesis.last(fault)
    nemesis.network.delay_one_way(a, b, nemesis.plan.delay_s)


@between_peers
async def narrow_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Little bandwidth between two peers."""
    bytes_per_s = int(200 * 10 ** (3 * fault.size))
    nemesis.begin(fault, f"{a} - {b}: {bytes_per_s} bytes/s")
    nemesis.network.bandwidth(a, b, bytes_per_s)
    await nemesis.last(fault)
    nemesis.network.bandwidth(a, b, None)


@between_peers
async def break_links(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Now, again and again while it lasts: between two peers, or between clients and a peer."""
    others = [b] if fault.size < 0.5 else nemesis.client_nodes
    nemesis.begin(fault, f"{a} - {' '.join(others)}")
    ends_at = trio.current_time() + fault.lasts_s
    while trio.current_time() < ends_at:
        for other in others:
            nemesis.network.break_links(a, other)
        await trio.sleep(nemesis.rng.uniform(0.1, 2.0))


@between_peers
async def dead_links(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Links between two peers that stand for both, and through which nothing ever comes again; new ones are well."""
    nemesis.begin(fault, f"{a} - {b}")
    nemesis.network.stall_links(a, b)
    nemesis.detected_by = max(nemesis.detected_by, trio.current_time() + heartbeat_timeout_s(nemesis.plan))
    await trio.lowlevel.checkpoint()


def heartbeat_timeout_s(plan: Plan) -> float:
    """How long a peer waits for a sign of life from another, and a tick for each to look."""
    settings = msgspec.convert(plan.settings, Settings)
    return (settings.sync_limit_ticks + 2) * settings.tick_time_ms / 1000


@between_peers
async def torn_link(nemesis: Nemesis, fault: Fault, a: str, b: str) -> None:
    """Links break in the middle of a frame: between two peers, or between clients and a peer, where a part arrives."""
    others = [b] if fault.size < 0.5 else list(nemesis.client_nodes)
    rate = 0.1 * fault.b**2
    nemesis.begin(fault, f"{a} - {' '.join(others)}: {rate:.4f} a frame")
    for other in others:
        nemesis.network.break_at(a, other, rate, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    await nemesis.last(fault)
    for other in others:
        nemesis.network.break_at(a, other, 0.0, random=nemesis.rng)


async def silence(nemesis: Nemesis, fault: Fault) -> None:
    """Strangers call every port of a peer and say nothing."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"a caller of every port of peer {peer} says nothing")
    await stay_silent(nemesis.network, nemesis.ensemble.addresses(peer), lasts_s=fault.lasts_s)


async def slow_reader(nemesis: Nemesis, fault: Fault) -> None:
    """A client that asks for much and hardly reads."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"a client of peer {peer} reads too slowly")
    address = nemesis.ensemble.addresses(peer)[-1]
    await read_slowly(nemesis.network, address, lasts_s=fault.lasts_s)


# Between clients and servers

FAR_S_MAX: Final = 2.5
RECONNECT_S: Final = 3.0
"""A client that was cut off finds a server again in this time."""

_EVENT: Final = int(Xid.NOTIFICATION).to_bytes(4, signed=True)
"""Behind its length an event begins so."""

SPLIT_EVENTS_SHARE: Final = 0.3
"""How many pieces with several events are torn between two of them."""


@contextmanager
def _extend_detection_time(nemesis: Nemesis, lasts_s: float) -> Iterator[None]:
    """What happens in this block is felt for so much longer, also if it is ended by the calm."""
    try:
        yield
    finally:
        nemesis.detected_by = max(nemesis.detected_by, trio.current_time() + lasts_s)


async def far_clients(nemesis: Nemesis, fault: Fault) -> None:
    """All clients are far away: what a server says is old when they hear it."""
    one_way_s = FAR_S_MAX * fault.b
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(fault, f"to all clients it takes {one_way_s:.3f} s")
    with _extend_detection_time(nemesis, 2 * one_way_s):
        for pair in pairs:
            nemesis.network.delay(*pair, one_way_s)
        await nemesis.last(fault)
        for pair in pairs:
            nemesis.network.delay(*pair, 0.0)


async def cut_client(nemesis: Nemesis, fault: Fault) -> None:
    """One client reaches nobody, most often until its session is over."""
    if not nemesis.client_nodes:
        return
    client = chosen(nemesis.client_nodes, fault.a)
    peers = list(map(nemesis.node, nemesis.ensemble.peers))
    nemesis.begin(fault, client)
    with _extend_detection_time(nemesis, RECONNECT_S):
        for peer in peers:
            nemesis.network.cut(client, peer)
        await nemesis.last(fault)
        for peer in peers:
            nemesis.network.heal(client, peer)


async def torn_events(nemesis: Nemesis, fault: Fault) -> None:
    """Links to clients break between two events that were sent together: the client has seen one of them."""
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(fault, "between two events")
    break_at = partial(nemesis.network.break_at, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    for pair in pairs:
        break_at(*pair, 0.0, seam=partial(_between_events, nemesis.rng))
    await nemesis.last(fault)
    for pair in pairs:
        break_at(*pair, 0.0)


def _between_events(rng: random.Random, piece: bytes) -> int:
    """Where the second of two events begins that a piece of a client's stream begins with; mostly 0."""
    second = 4 + int.from_bytes(piece[:4])
    two = piece.startswith(_EVENT, 4) and piece.startswith(_EVENT, second + 4)
    return second if two and rng.random() < SPLIT_EVENTS_SHARE else 0
