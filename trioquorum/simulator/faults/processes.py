"""Faults at the moments that matter: right when, or right after, something happened that others do not know of yet.

Drawn by the clock they hardly ever meet: an epoch is promised, a vote changes or a snapshot is half sent for
milliseconds.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import cycle
from typing import Final

import trio

from trioquorum.errors import NotHandedOver
from trioquorum.events import (
    Committed,
    DatabaseLoaded,
    Elected,
    Established,
    Event,
    LearnerSynced,
    LearnerSyncing,
    LogTruncated,
    MembershipChanged,
    MembershipProposed,
    PeerStarted,
    PhaseChanged,
    Proposed,
    SessionCreated,
    SnapshotTaken,
    SyncReceived,
    VoteChanged,
)
from trioquorum.simulator.faults.network import heartbeat_timeout_s
from trioquorum.simulator.nemesis import REVIVE_S, Nemesis, chosen
from trioquorum.simulator.plan import Fault

MOMENTS: Final[tuple[type[Event], ...]] = (
    VoteChanged,
    Elected,
    PhaseChanged,
    LearnerSyncing,
    SyncReceived,
    LearnerSynced,
    LogTruncated,
    Established,
    Proposed,
    Committed,
    DatabaseLoaded,
    SnapshotTaken,
    SessionCreated,
    MembershipProposed,
)

SOON_S: Final = 0.05
"""A fault comes at once, or so much later at most: a step further, or in the middle of what began."""

LASTS_S: Final = (0.05, 0.5, 5.0)


async def at_moment(nemesis: Nemesis, fault: Fault) -> None:
    """Wait for an event, and hit the peer that told of it."""
    moment = chosen(MOMENTS, fault.size)
    fired = trio.Event()
    hit: list[int] = []

    def watch(peer: int, event: Event) -> None:
        if not hit and isinstance(event, moment) and nemesis.ensemble.peers[peer].running:
            hit.append(peer)
            fired.set()

    stop = nemesis.ensemble.subscribe(watch)
    try:
        with trio.move_on_after(fault.lasts_s):
            await fired.wait()
    finally:
        stop()
    if hit:
        await trio.sleep(SOON_S * max(fault.b - 0.5, 0.0))
        action = chosen(ACTIONS, fault.a)
        nemesis.begin(fault, f"{action.__name__.strip('_')} peer {hit[0]} at {moment.__name__}")
        await action(nemesis, hit[0], chosen(LASTS_S, fault.b * 7 % 1))


async def _cut_off(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """No peer reaches it; clients do."""
    others = [nemesis.node(other) for other in nemesis.begun() if other != peer]
    for other in others:
        nemesis.network.cut(nemesis.node(peer), other)
    await trio.sleep(lasts_s)
    for other in others:
        nemesis.network.heal(nemesis.node(peer), other)


async def _disconnect(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Every link of it breaks, and can be made anew."""
    del lasts_s
    for other in (*map(nemesis.node, nemesis.begun()), *nemesis.client_nodes):
        if other != nemesis.node(peer):
            nemesis.network.break_links(nemesis.node(peer), other)
    await trio.lowlevel.checkpoint()


async def _pause(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """It stands still."""
    if nemesis.ensemble.peers[peer].running and peer not in nemesis.frozen:
        nemesis.freeze(peer)
        await trio.sleep(lasts_s)
        nemesis.thaw(peer)


async def _stall(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Its disk takes its time."""
    faults = nemesis.disk_faults[peer]
    faults.flush_extra_s = lasts_s
    await trio.sleep(lasts_s)
    faults.flush_extra_s = 0.0


async def _crash(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Its power goes off."""
    nemesis.power_off(peer)
    await nemesis.revive(peer, min(lasts_s, REVIVE_S))


ACTIONS: Final[tuple[Callable[[Nemesis, int, float], Awaitable[None]], ...]] = (
    _cut_off,
    _disconnect,
    _pause,
    _stall,
    _crash,
)


# Faults of whole processes and machines.

LEADER_DELAY_S: Final = 1.0
"""What a leader about to be overtaken says takes so long to arrive."""

EPOCH_FLUSH_S: Final = 1.0
"""The promises to its successor take so long to be written."""

SUCCESSOR_S: Final = 5.0
"""So long a peer is waited for that takes over."""

LEAVES_SHARE: Final = 0.5
"""How often a leader that gives its leadership away says that it will not follow."""

CRASH_POINTS: Final[tuple[type[Event], ...]] = (
    PeerStarted,
    DatabaseLoaded,
    Elected,
    PhaseChanged,
    LearnerSyncing,
    SyncReceived,
    LogTruncated,
    SnapshotTaken,
    Established,
    Proposed,
    Committed,
    MembershipProposed,
    MembershipChanged,
)
"""Events at which power is cut: at start-up, in elections, in every phase of a synchronisation, in broadcast, and
when a new membership is on disk and not told yet."""


async def crash(nemesis: Nemesis, fault: Fault) -> None:
    """Power off, and on again later."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"peer {peer}")
    nemesis.power_off(peer)
    await nemesis.revive(peer, fault.lasts_s)


async def vanish(nemesis: Nemesis, fault: Fault) -> None:
    """Power off without a word: others take the peer for alive, and it may be back before they miss it."""
    peer = nemesis.peer(fault.a)
    if not nemesis.ensemble.peers[peer].running or peer in nemesis.frozen:
        return
    nemesis.begin(fault, f"peer {peer}")
    for other in nemesis.begun():
        if other != peer:
            nemesis.network.stall_links(nemesis.node(peer), nemesis.node(other))
    nemesis.detected_by = max(nemesis.detected_by, trio.current_time() + heartbeat_timeout_s(nemesis.plan))
    nemesis.power_off(peer)
    await nemesis.revive(peer, REVIVE_S * fault.b)


async def crash_all(nemesis: Nemesis, fault: Fault) -> None:
    """Power off for every peer at once."""
    nemesis.begin(fault, "every peer")
    peers = nemesis.begun()
    for peer in peers:
        nemesis.power_off(peer)
    await trio.sleep(fault.lasts_s / 10)
    for peer in peers:
        await nemesis.revive(peer, fault.size / 2)


async def crash_at(nemesis: Nemesis, fault: Fault) -> None:
    """Power off in the very moment of an event."""
    point = chosen(CRASH_POINTS, fault.size)
    victim = nemesis.peer(fault.a) if fault.b < 0.5 else None
    hit: list[int] = []

    def watch(peer: int, event: Event) -> None:
        if not hit and isinstance(event, point) and victim in (None, peer) and nemesis.ensemble.peers[peer].running:
            hit.append(peer)
            nemesis.begin(fault, f"peer {peer} at {point.__name__}")
            nemesis.power_off(peer)

    stop = nemesis.ensemble.subscribe(watch)
    try:
        await trio.sleep(fault.lasts_s)
    finally:
        stop()
    if hit:
        await nemesis.revive(hit[0], REVIVE_S)


async def overtaken(nemesis: Nemesis, fault: Fault) -> None:
    """A leader dies with transactions that it alone has, and is back before its successor is sure of a quorum."""
    ahead, ensemble = nemesis.ensemble.leader(), nemesis.ensemble
    if ahead is None or ahead in nemesis.frozen:
        return
    nemesis.begin(fault, f"leader {ahead}")
    others = [peer for peer in nemesis.begun() if peer != ahead]
    for peer in others:
        nemesis.network.delay_one_way(nemesis.node(ahead), nemesis.node(peer), LEADER_DELAY_S)
    await trio.sleep(LEADER_DELAY_S * (0.2 + 0.6 * fault.a))
    nemesis.power_off(ahead)
    for peer in others:
        nemesis.network.delay_one_way(nemesis.node(ahead), nemesis.node(peer), nemesis.plan.delay_s)
        nemesis.disk_faults[peer].flush_extra_s = EPOCH_FLUSH_S
    elected = trio.Event()

    def watch(_: int, event: Event) -> None:
        if isinstance(event, Elected):
            elected.set()

    stop = ensemble.subscribe(watch)
    try:
        with trio.move_on_after(SUCCESSOR_S):
            await elected.wait()
        await nemesis.revive(ahead, EPOCH_FLUSH_S * fault.b)
        await trio.sleep(2 * EPOCH_FLUSH_S)
    finally:
        stop()
        for peer in others:
            nemesis.disk_faults[peer].flush_extra_s = 0.0


async def stop(nemesis: Nemesis, fault: Fault) -> None:
    """An ordered stop, and a start later."""
    peer = nemesis.peer(fault.a)
    if nemesis.ensemble.peers[peer].running and peer not in nemesis.frozen:
        nemesis.begin(fault, f"peer {peer}, in order")
        await nemesis.ensemble.stop(peer)
        await nemesis.revive(peer, fault.lasts_s)


async def pause(nemesis: Nemesis, fault: Fault) -> None:
    """SIGSTOP, then SIGCONT."""
    peer = nemesis.peer(fault.a)
    if not nemesis.ensemble.peers[peer].running or peer in nemesis.frozen:
        return
    nemesis.begin(fault, f"peer {peer}")
    nemesis.freeze(peer)
    await nemesis.last(fault)
    nemesis.thaw(peer)


async def stand_still(nemesis: Nemesis, fault: Fault) -> None:
    """The leader alone does nothing for a while: what clients said meanwhile, to it or to others, must count."""
    leader = nemesis.ensemble.leader()
    if leader is None or leader in nemesis.frozen:
        return
    nemesis.begin(fault, f"leader {leader}")
    nemesis.freeze(leader)
    began = trio.current_time()
    try:
        await nemesis.last(fault)
        nemesis.thaw(leader)
    finally:
        nemesis.still.append((began, trio.current_time()))


async def in_turns(nemesis: Nemesis, fault: Fault) -> None:
    """One peer stands still for a third of the time, again and again; or all do, one after the other."""
    peers = [nemesis.peer(fault.a)] if fault.b < 0.6 else nemesis.begun()
    pause_s = 0.2 + fault.size
    nemesis.begin(fault, f"peers {peers}: {pause_s:.3f} s each")
    with trio.move_on_after(fault.lasts_s):
        await trio.lowlevel.checkpoint()
        for peer in cycle(peers):
            await nemesis.hold(peer, pause_s)
            await trio.sleep(2 * pause_s / len(peers))
    nemesis.tell(fault.kind, "is over")


async def hand_over(nemesis: Nemesis, fault: Fault) -> None:
    """A leader gives its leadership away, as before it is restarted."""
    leader = nemesis.ensemble.leader()
    if leader is None or leader in nemesis.frozen:
        return
    nemesis.begin(fault, f"leader {leader}")
    with suppress(NotHandedOver):
        successor = await nemesis.ensemble.peers[leader].leadership.hand_over(leaves=fault.b < LEAVES_SHARE)
        nemesis.tell(fault.kind, f"peer {successor} is to lead")
    await trio.lowlevel.checkpoint()


async def clock_jump(nemesis: Nemesis, fault: Fault) -> None:
    """The wall clock of a peer is set."""
    peer = nemesis.peer(fault.a)
    jump_ms = int((fault.size - 0.5) * 7_200_000)
    nemesis.begin(fault, f"peer {peer}: {jump_ms} ms")
    nemesis.ensemble.peers[peer].wall_offset_ms += jump_ms
    nemesis.clocks_differ_ms += abs(jump_ms)
    await trio.lowlevel.checkpoint()
