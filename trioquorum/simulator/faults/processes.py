"""Process and machine faults, and faults triggered by a protocol event that other peers have not seen yet.

Faults at random times hardly ever hit those windows: an epoch is promised, a vote changes or a snapshot is half sent
for only milliseconds.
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
from trioquorum.simulator.nemesis import REVIVE_S, Nemesis, chosen, find_leader
from trioquorum.simulator.plan import Fault

TRIGGER_EVENTS: Final[tuple[type[Event], ...]] = (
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

TRIGGER_DELAY_S_MAX: Final = 0.05
"""Maximum delay between the triggering event and the fault."""

DURATIONS_S: Final = (0.05, 0.5, 5.0)


async def at_moment(nemesis: Nemesis, fault: Fault) -> None:
    """Wait for a protocol event, and inject a fault into the peer that emitted it."""
    moment = chosen(TRIGGER_EVENTS, fault.size)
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
        await trio.sleep(TRIGGER_DELAY_S_MAX * max(fault.b - 0.5, 0.0))
        action = chosen(ACTIONS, fault.a)
        nemesis.begin(fault, f"{action.__name__.strip('_')} peer {hit[0]} at {moment.__name__}")
        await action(nemesis, hit[0], chosen(DURATIONS_S, fault.b * 7 % 1))


async def _cut_off(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Cut ``peer`` off from all other peers, but not from clients."""
    others = [nemesis.node(other) for other in nemesis.begun() if other != peer]
    for other in others:
        nemesis.network.cut(nemesis.node(peer), other)
    await trio.sleep(lasts_s)
    for other in others:
        nemesis.network.heal(nemesis.node(peer), other)


async def _disconnect(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Reset all connections of ``peer``; new connections work."""
    del lasts_s
    for other in (*map(nemesis.node, nemesis.begun()), *nemesis.client_nodes):
        if other != nemesis.node(peer):
            nemesis.network.break_links(nemesis.node(peer), other)
    await trio.lowlevel.checkpoint()


async def _pause(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Pause ``peer`` for ``lasts_s``."""
    if nemesis.ensemble.peers[peer].running and peer not in nemesis.frozen:
        nemesis.freeze(peer)
        await trio.sleep(lasts_s)
        nemesis.thaw(peer)


async def _stall(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Slow down the flushes of ``peer`` for ``lasts_s``."""
    faults = nemesis.disk_faults[peer]
    faults.flush_extra_s = lasts_s
    await trio.sleep(lasts_s)
    faults.flush_extra_s = 0.0


async def _crash(nemesis: Nemesis, peer: int, lasts_s: float) -> None:
    """Cut the power of ``peer`` and restart it."""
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
"""Latency of the outgoing links of a leader that is about to be overtaken."""

EPOCH_FLUSH_S: Final = 1.0
"""Flush latency of the other peers while they promise its successor's epoch."""

SUCCESSOR_TIMEOUT_S: Final = 5.0
"""Timeout for the election of that successor."""

LEAVES_SHARE: Final = 0.5
"""Probability that a leader that hands over announces that it will not follow."""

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
"""Events at which power is cut: at start-up, in elections, in every phase of synchronization, in broadcast, and when a
new membership is on disk but not yet announced.
"""


async def crash(nemesis: Nemesis, fault: Fault) -> None:
    """Cut a peer's power, and restart it later."""
    peer = nemesis.peer(fault.a)
    nemesis.begin(fault, f"peer {peer}")
    nemesis.power_off(peer)
    await nemesis.revive(peer, fault.lasts_s)


async def vanish(nemesis: Nemesis, fault: Fault) -> None:
    """Cut a peer's power without resetting its connections; it may be back before the others time out."""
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
    """Cut the power of all peers at once, and restart them."""
    nemesis.begin(fault, "every peer")
    peers = nemesis.begun()
    for peer in peers:
        nemesis.power_off(peer)
    await trio.sleep(fault.lasts_s / 10)
    for peer in peers:
        await nemesis.revive(peer, fault.size / 2)


async def crash_at(nemesis: Nemesis, fault: Fault) -> None:
    """Cut a peer's power at the instant at which it reports a chosen step of the protocol."""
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
    """Crash a leader with transactions that only it has, and restart it before its successor has a quorum."""
    ahead, ensemble = find_leader(nemesis.ensemble), nemesis.ensemble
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
        with trio.move_on_after(SUCCESSOR_TIMEOUT_S):
            await elected.wait()
        await nemesis.revive(ahead, EPOCH_FLUSH_S * fault.b)
        await trio.sleep(2 * EPOCH_FLUSH_S)
    finally:
        stop()
        for peer in others:
            nemesis.disk_faults[peer].flush_extra_s = 0.0


async def stop(nemesis: Nemesis, fault: Fault) -> None:
    """Stop a peer gracefully, and restart it later."""
    peer = nemesis.peer(fault.a)
    if nemesis.ensemble.peers[peer].running and peer not in nemesis.frozen:
        nemesis.begin(fault, f"peer {peer}, gracefully")
        await nemesis.ensemble.stop(peer)
        await nemesis.revive(peer, fault.lasts_s)


async def pause(nemesis: Nemesis, fault: Fault) -> None:
    """Pause a peer and resume it later, like SIGSTOP and SIGCONT."""
    peer = nemesis.peer(fault.a)
    if not nemesis.ensemble.peers[peer].running or peer in nemesis.frozen:
        return
    nemesis.begin(fault, f"peer {peer}")
    nemesis.freeze(peer)
    await nemesis.last(fault)
    nemesis.thaw(peer)


async def stand_still(nemesis: Nemesis, fault: Fault) -> None:
    """Pause only the leader. Heartbeats that clients send meanwhile, to any peer, must still count."""
    leader = find_leader(nemesis.ensemble)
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
    """Repeatedly pause one peer for a third of the time, or all peers in turn."""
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
    """Make the leader hand over leadership, as before a restart. A standalone server has no successor."""
    leader = nemesis.ensemble.leader()
    if leader is None or leader in nemesis.frozen:
        return
    nemesis.begin(fault, f"leader {leader}")
    with suppress(NotHandedOver):
        successor = await nemesis.ensemble.peers[leader].leadership.hand_over(leaves=fault.b < LEAVES_SHARE)
        nemesis.tell(fault.kind, f"peer {successor} is to lead")
    await trio.lowlevel.checkpoint()


async def clock_jump(nemesis: Nemesis, fault: Fault) -> None:
    """Step a peer's wall clock forwards or backwards by up to an hour."""
    peer = nemesis.peer(fault.a)
    jump_ms = int((fault.size - 0.5) * 7_200_000)
    nemesis.begin(fault, f"peer {peer}: {jump_ms} ms")
    nemesis.ensemble.peers[peer].wall_offset_ms += jump_ms
    nemesis.clock_skew_ms += abs(jump_ms)
    await trio.lowlevel.checkpoint()
