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
from trioquorum.simulator.gray_failures import draw_sickness, sick
from trioquorum.simulator.nemesis import Nemesis, chosen
from trioquorum.simulator.plan import Plan, Strike
from trioquorum.simulator.protocol_probes import read_slowly, stay_silent
from trioquorum.testing.network import CLIENT_PORT
from trioquorum.wire.records import Xid


def between_peers(
    fault: Callable[[Nemesis, Strike, str, str], Awaitable[None]],
) -> Callable[[Nemesis, Strike], Awaitable[None]]:
    """A fault between the nodes of two peers, if there are two."""

    async def strike_them(nemesis: Nemesis, strike: Strike) -> None:
        pair = nemesis.pair(strike)
        if pair is not None:
            await fault(nemesis, strike, *map(nemesis.node, pair))

    return strike_them


@between_peers
async def cut(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Nothing between two peers."""
    nemesis.begin(strike, f"{a} | {b}")
    nemesis.network.cut(a, b)
    await nemesis.last(strike)
    nemesis.network.heal(a, b)


@between_peers
async def one_way(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Nothing from one peer to another."""
    a, b = (a, b) if strike.size < 0.5 else (b, a)
    nemesis.begin(strike, f"nothing from {a} to {b}")
    nemesis.network.cut_one_way(a, b)
    await nemesis.last(strike)
    nemesis.network.heal(a, b)


async def partition(nemesis: Nemesis, strike: Strike) -> None:
    """Groups that do not reach each other."""
    ids = list(nemesis.ensemble.peers)
    if len(ids) < 2:
        return
    rng = random.Random(strike.b)
    rng.shuffle(ids)
    if strike.size < 0.3:
        alone = nemesis.peer(strike.a)
        groups = [[alone], [peer for peer in ids if peer != alone]]
    elif strike.size < 0.6:
        middle = max(1, len(ids) // 2)
        groups = [ids[:middle], ids[middle:]]
    elif strike.size < 0.8:
        # One peer reaches both sides, which do not reach each other.
        middle = max(1, (len(ids) - 1) // 2)
        groups = [ids[:middle], ids[middle:-1]]
    else:
        groups = [[peer] for peer in ids]
    nemesis.begin(strike, " | ".join(" ".join(map(str, sorted(group))) for group in groups))
    nemesis.ensemble.partition(*groups)
    await nemesis.last(strike)
    for a, b in combinations(ids, 2):
        nemesis.network.heal(nemesis.node(a), nemesis.node(b))


async def half_sick(nemesis: Nemesis, strike: Strike) -> None:
    """Links are cut in any shape, disks hang and peers stand still, but one voter reaches a quorum."""
    members = nemesis.ensemble.peers[nemesis.peer(strike.a)].configs[0]
    sickness = draw_sickness(random.Random(strike.b), members, nemesis.ensemble.leader())
    nemesis.begin(strike, str(sickness))
    with sick(nemesis, sickness):
        await nemesis.last(strike)


async def far_peer(nemesis: Nemesis, strike: Strike) -> None:
    """All links of one peer are slow."""
    peer, delay_s = nemesis.peer(strike.a), 0.05 + strike.size
    pairs = [(nemesis.node(peer), nemesis.node(other)) for other in nemesis.ensemble.peers if other != peer]
    nemesis.begin(strike, f"peer {peer}: {delay_s:.3f} s")
    with _aftermath(nemesis, 2 * delay_s + patience_s(nemesis.plan)):
        for pair in pairs:
            nemesis.network.delay(*pair, delay_s)
        await nemesis.last(strike)
        for pair in pairs:
            nemesis.network.delay(*pair, nemesis.plan.delay_s)


@between_peers
async def slow_link(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Delay and jitter between two peers."""
    delay_s = strike.size**3
    nemesis.begin(strike, f"{a} - {b}: {delay_s:.3f} s and jitter")
    nemesis.network.delay(a, b, delay_s, jitter_s=delay_s, random=nemesis.rng)
    await nemesis.last(strike)
    nemesis.network.delay(a, b, nemesis.plan.delay_s)


@between_peers
async def slow_way(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Delay from one peer to another; the way back is as it was."""
    a, b = (a, b) if strike.size < 0.5 else (b, a)
    delay_s = 2 * strike.b**3
    nemesis.begin(strike, f"{a} to {b}: {delay_s:.3f} s")
    nemesis.network.delay_one_way(a, b, delay_s)
    await nemesis.last(strike)
    nemesis.network.delay_one_way(a, b, nemesis.plan.delay_s)


@between_peers
async def narrow_link(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Little bandwidth between two peers."""
    bytes_per_s = int(200 * 10 ** (3 * strike.size))
    nemesis.begin(strike, f"{a} - {b}: {bytes_per_s} bytes/s")
    nemesis.network.bandwidth(a, b, bytes_per_s)
    await nemesis.last(strike)
    nemesis.network.bandwidth(a, b, None)


@between_peers
async def break_links(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Now, again and again while it lasts: between two peers, or between clients and a peer."""
    others = [b] if strike.size < 0.5 else nemesis.client_nodes
    nemesis.begin(strike, f"{a} - {' '.join(others)}")
    ends_at = trio.current_time() + strike.lasts_s
    while trio.current_time() < ends_at:
        for other in others:
            nemesis.network.break_links(a, other)
        await trio.sleep(nemesis.rng.uniform(0.1, 2.0))


@between_peers
async def dead_links(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Links between two peers that stand for both, and through which nothing ever comes again; new ones are well."""
    nemesis.begin(strike, f"{a} - {b}")
    nemesis.network.stall_links(a, b)
    nemesis.noticed_at = max(nemesis.noticed_at, trio.current_time() + patience_s(nemesis.plan))
    await trio.lowlevel.checkpoint()


def patience_s(plan: Plan) -> float:
    """How long a peer waits for a sign of life from another, and a tick for each to look."""
    settings = msgspec.convert(plan.settings, Settings)
    return (settings.sync_limit_ticks + 2) * settings.tick_time_ms / 1000


@between_peers
async def torn_link(nemesis: Nemesis, strike: Strike, a: str, b: str) -> None:
    """Links break in the middle of a frame: between two peers, or between clients and a peer, where a part arrives."""
    others = [b] if strike.size < 0.5 else list(nemesis.client_nodes)
    rate = 0.1 * strike.b**2
    nemesis.begin(strike, f"{a} - {' '.join(others)}: {rate:.4f} a frame")
    for other in others:
        nemesis.network.break_at(a, other, rate, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    await nemesis.last(strike)
    for other in others:
        nemesis.network.break_at(a, other, 0.0, random=nemesis.rng)


async def silence(nemesis: Nemesis, strike: Strike) -> None:
    """Strangers call every port of a peer and say nothing."""
    peer = nemesis.peer(strike.a)
    nemesis.begin(strike, f"a caller of every port of peer {peer} says nothing")
    await stay_silent(nemesis.network, nemesis.ensemble.addresses(peer), lasts_s=strike.lasts_s)


async def slow_reader(nemesis: Nemesis, strike: Strike) -> None:
    """A client that asks for much and hardly reads."""
    peer = nemesis.peer(strike.a)
    nemesis.begin(strike, f"a client of peer {peer} reads too slowly")
    address = nemesis.ensemble.addresses(peer)[-1]
    await read_slowly(nemesis.network, address, lasts_s=strike.lasts_s)


# Between clients and servers

FAR_S_MAX: Final = 2.5
BACK_S: Final = 3.0
"""A client that was cut off finds a server again in this time."""

_EVENT: Final = int(Xid.NOTIFICATION).to_bytes(4, signed=True)
"""Behind its length an event begins so."""

SEAM_SHARE: Final = 0.3
"""How many pieces with several events are torn between two of them."""


@contextmanager
def _aftermath(nemesis: Nemesis, lasts_s: float) -> Iterator[None]:
    """What happens in this block is felt for so much longer, also if it is ended by the calm."""
    try:
        yield
    finally:
        nemesis.noticed_at = max(nemesis.noticed_at, trio.current_time() + lasts_s)


async def far_clients(nemesis: Nemesis, strike: Strike) -> None:
    """All clients are far away: what a server says is old when they hear it."""
    way_s = FAR_S_MAX * strike.b
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(strike, f"to all clients it takes {way_s:.3f} s")
    with _aftermath(nemesis, 2 * way_s):
        for pair in pairs:
            nemesis.network.delay(*pair, way_s)
        await nemesis.last(strike)
        for pair in pairs:
            nemesis.network.delay(*pair, 0.0)


async def cut_client(nemesis: Nemesis, strike: Strike) -> None:
    """One client reaches nobody, most often until its session is over."""
    if not nemesis.client_nodes:
        return
    client = chosen(nemesis.client_nodes, strike.a)
    peers = list(map(nemesis.node, nemesis.ensemble.peers))
    nemesis.begin(strike, client)
    with _aftermath(nemesis, BACK_S):
        for peer in peers:
            nemesis.network.cut(client, peer)
        await nemesis.last(strike)
        for peer in peers:
            nemesis.network.heal(client, peer)


async def torn_events(nemesis: Nemesis, strike: Strike) -> None:
    """Links to clients break between two events that were sent together: the client has seen one of them."""
    pairs = list(product(nemesis.client_nodes, map(nemesis.node, nemesis.ensemble.peers)))
    nemesis.begin(strike, "between two events")
    break_at = partial(nemesis.network.break_at, random=nemesis.rng, stream_ports=(CLIENT_PORT,))
    for pair in pairs:
        break_at(*pair, 0.0, seam=partial(_between_events, nemesis.rng))
    await nemesis.last(strike)
    for pair in pairs:
        break_at(*pair, 0.0)


def _between_events(rng: random.Random, piece: bytes) -> int:
    """Where the second of two events begins that a piece of a client's stream begins with; mostly 0."""
    second = 4 + int.from_bytes(piece[:4])
    two = piece.startswith(_EVENT, 4) and piece.startswith(_EVENT, second + 4)
    return second if two and rng.random() < SEAM_SHARE else 0
