"""Faults of single ports and frames (``faulty_links``), and the checks that run while they last.

Each planned fault is first injected among the workloads and the other faults, where the safety rules judge it. That
phase is usually shorter than a failed term and the next election. So ``check`` repeats the fault on the idle ensemble,
and keeps it until writes have succeeded.
"""

import math
import random
from contextlib import suppress
from typing import Final

import trio

from trioquorum.events import Event, LearnerSyncing
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.simulator.faults.lists import replace_disk
from trioquorum.simulator.faults.network import extend_detection_time, heartbeat_timeout_s
from trioquorum.simulator.faulty_links import BlockedPort, ByteNoise, MtuBlackHole, Response
from trioquorum.simulator.gray_failures import ELECTION_S, HOPS, write_repeatedly
from trioquorum.simulator.nemesis import Nemesis, chosen
from trioquorum.simulator.plan import FAILED_WINNER, PATH_FAULTS, Fault
from trioquorum.testing.ensemble import WAIT_S, MemoryEnsemble

RULE: Final = "one badly connected server does not stop writes"
LAST_COPY_RULE: Final = "a write survives the withdrawal of the servers that have it"

PORTS: Final = (("quorum",), ("quorum",), ("quorum", "election"), ("election",))
PATHS: Final = tuple((direction, ports) for direction in ("in", "in", "out") for ports in PORTS)
"""The blocked direction and ports. Only inbound quorum connections can fail a winner, so those are listed most."""

FRAME_BYTES: Final = (300, 1400)
"""The largest frames that pass an MTU black hole."""

HIGHEST_ID_SHARE: Final = 0.7
"""Fraction of faults that hit the voter with the highest id, which wins among equal histories."""

FAILED_TERMS: Final = 3
"""Number of terms that may time out before writes continue (limits.md, Slow failover and lost locks)."""

STALLED_SNAPSHOT_TIMEOUTS: Final = 6
"""Number of initLimit timeouts until writes continue, if a winner's snapshots stall (quorum-protocol §5.6).

Its first withdrawal can miss a voter, so it may fail in two terms. Each lasts up to two timeouts, because a voter can
join one timeout late, and its transfer then extends the term. The voters may also be stuck in a transfer for one
timeout before the first term, and for one after the second.
"""

DOCUMENTED_LIMIT: Final = (
    "this is a documented limit: a leader whose network drops large packets stays, or is elected again; "
    "see limits.md, Slow failover and lost locks"
)
SLOW_RECOVERIES: Final = "recoveries delayed by a documented limit: a winner whose network drops its snapshots"


async def blocked_port(nemesis: Nemesis, fault: Fault) -> None:
    """Drop, refuse, close or ignore a voter's new connections in one direction, through a restart of the leader."""
    await _inject(nemesis, fault)


async def mtu_black_hole(nemesis: Nemesis, fault: Fault) -> None:
    """Stall the quorum links of a voter at their first large frame, through a restart of the leader."""
    await _inject(nemesis, fault)


async def changed_byte(nemesis: Nemesis, fault: Fault) -> None:
    """Change single bytes in the frames of packets that one peer sends and receives."""
    noise = ByteNoise(nemesis.peer(fault.a), 0.0005 * 10**fault.size, random.Random(fault.b))
    nemesis.begin(fault, f"peer {noise.peer}: one byte in {1 / noise.rate:.0f}")
    try:
        with extend_detection_time(nemesis, heartbeat_timeout_s(nemesis.plan)), nemesis.links.apply(noise):
            await nemesis.last(fault)
    finally:
        nemesis.counts["frames changed"] += noise.changed_frames


async def failed_winner(nemesis: Nemesis, fault: Fault) -> None:
    """Restart the leader, and block the quorum port of the next winner until it withdraws."""
    nemesis.begin(fault, "connections to the next winner are dropped")
    with nemesis.links.fail_next_winner(nemesis.ensemble):
        await _crash_leader(nemesis, 0.0)
        await nemesis.last(fault)


async def _inject(nemesis: Nemesis, fault: Fault) -> None:
    link_fault = _draw_link_fault(nemesis, fault)
    nemesis.begin(fault, str(link_fault))
    with extend_detection_time(nemesis, heartbeat_timeout_s(nemesis.plan)), nemesis.links.apply(link_fault):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nemesis.last, fault)
            await trio.sleep(fault.lasts_s / 8)
            await _crash_leader(nemesis, fault.lasts_s / 8)


async def _crash_leader(nemesis: Nemesis, downtime_s: float) -> None:
    if (leader := nemesis.ensemble.leader()) is not None:
        nemesis.tell("crash", f"leader {leader}")
        nemesis.power_off(leader)
        await nemesis.revive(leader, downtime_s)


def _choose_victim(nemesis: Nemesis, fault: Fault) -> int:
    share = max(0.0, fault.a - HIGHEST_ID_SHARE) / (1 - HIGHEST_ID_SHARE)
    return chosen(range(nemesis.plan.peers, 0, -1), share)


def _draw_link_fault(nemesis: Nemesis, fault: Fault) -> BlockedPort | MtuBlackHole:
    victim = _choose_victim(nemesis, fault)
    if fault.kind == "mtu_black_hole":
        return MtuBlackHole(victim, chosen(FRAME_BYTES, fault.size))
    others = [peer for peer in nemesis.ensemble.peers if peer != victim]
    direction, ports = chosen(PATHS, fault.b)
    diallers, listeners = (others, [victim]) if direction == "in" else ([victim], others)
    return BlockedPort(chosen(list(Response), fault.size), diallers, listeners, ports)


# Checks on an idle ensemble


async def check(nemesis: Nemesis) -> None:
    """Repeat the plan's blocked ports, MTU black holes and failed winners on the idle ensemble.

    Raises:
        InvariantViolation: writes stop, a write is lost, or the ensemble does not serve after the repair.
    """
    try:
        for fault in nemesis.plan.faults:
            if fault.kind in PATH_FAULTS:
                await _check_progress(nemesis, fault)
        if nemesis.plan.has_fault(FAILED_WINNER):
            await _check_last_copy_survives(nemesis)
    except trio.TooSlowError as error:
        raise InvariantViolation(f"a healed ensemble serves: {error}") from None


async def _check_progress(nemesis: Nemesis, fault: Fault) -> None:
    """Keep ``fault`` in force through four restarts, and require a write after each one."""
    ensemble, rng = nemesis.ensemble, random.Random(f"restarts/{nemesis.plan.seed}")
    leader, victim = await ensemble.wait_serving(), _choose_victim(nemesis, fault)
    members, tick_s = ensemble.peers[leader].configs[0], ensemble.peers[leader].config.tick_time_ms / 1000
    healthy = sorted(members.voters.intersection(ensemble.running()) - {victim})
    if not members.contains_quorum(healthy):
        return  # Writes may wait for a badly connected server that every quorum needs (failover.md).
    link_fault = _draw_link_fault(nemesis, fault)
    is_mtu = isinstance(link_fault, MtuBlackHole)
    data = rng.randbytes(max(FRAME_BYTES) if is_mtu else 1)
    answered: list[float] = []
    nemesis.tell(fault.kind, str(link_fault))
    with nemesis.links.apply(link_fault):
        async with trio.open_nursery() as nursery:
            for peer in sorted(members.voters):
                nursery.start_soon(write_repeatedly, nemesis, peer, answered, 2 * tick_s, data)
            # A black hole deposes its leader anyway, and is worst while a healthy voter is down.
            for restarts_leader in (not is_mtu, True, True, True):
                await trio.sleep(rng.uniform(0, tick_s))
                peer = (ensemble.leader() if restarts_leader else None) or rng.choice(healthy)
                await _restart(nemesis, peer, rng.uniform(0, 12 * tick_s), crashes=rng.random() < 0.6)
                await _require_write(nemesis, link_fault, answered)
            nursery.cancel_scope.cancel(reason="writes have continued")
    await _wait_until_repaired(nemesis)


async def _require_write(nemesis: Nemesis, link_fault: BlockedPort | MtuBlackHole, answered: list[float]) -> None:
    """Wait until a new write is ``answered``. If the documented limit of an MTU black hole delays it, report that."""
    ensemble, began, within_s = nemesis.ensemble, trio.current_time(), _recovery_bound_s(nemesis)
    monitor = _BlackHoleMonitor(ensemble, link_fault)
    answered.clear()
    unsubscribe = ensemble.subscribe(monitor.on_event)
    with suppress(trio.TooSlowError):
        await ensemble.wait_until(lambda: bool(answered), within_s)
    if not answered and monitor.has_stalled_snapshots:
        nemesis.counts[SLOW_RECOVERIES] += 1
        within_s = _recovery_bound_s(nemesis, STALLED_SNAPSHOT_TIMEOUTS)
        with suppress(trio.TooSlowError):
            await ensemble.wait_until(lambda: bool(answered), began + within_s - trio.current_time())
    unsubscribe()
    still_leads = trio.current_time() - monitor.led_at <= _recovery_bound_s(nemesis, 1)
    facts = {"asked_at": round(began, 3), "within_s": round(within_s, 3), "fault": str(link_fault)}
    invariant(bool(answered), f"{RULE} ({DOCUMENTED_LIMIT})" if still_leads else RULE, **facts)


class _BlackHoleMonitor:
    """Records how the peer behind an MTU black hole leads. For any other fault it records nothing."""

    def __init__(self, ensemble: MemoryEnsemble, link_fault: BlockedPort | MtuBlackHole) -> None:
        self._ensemble = ensemble
        self._victim = link_fault.peer if isinstance(link_fault, MtuBlackHole) else None
        self.led_at = -math.inf  # the time of its last event as an established leader
        self.has_stalled_snapshots = False  # it needed a snapshot transfer to establish a term

    def on_event(self, peer: int, event: Event) -> None:
        if peer != self._victim:
            return
        if self._ensemble.leader() == peer:
            self.led_at = trio.current_time()
        elif isinstance(event, LearnerSyncing) and event.mode == "SNAP":
            self.has_stalled_snapshots |= self._ensemble.peers[peer].established is None


async def _restart(nemesis: Nemesis, peer: int, downtime_s: float, *, crashes: bool) -> None:
    nemesis.tell("crash" if crashes else "stop", f"peer {peer}")
    if crashes:
        nemesis.power_off(peer)
    else:
        await nemesis.ensemble.peers[peer].leadership.leave()
        await nemesis.ensemble.stop(peer)
    await nemesis.revive(peer, downtime_s)


async def _check_last_copy_survives(nemesis: Nemesis) -> None:
    """Commit a write on a bare quorum, wipe one of its disks, and block the quorum ports of the other copies."""
    ensemble, rng = nemesis.ensemble, random.Random(f"last copy/{nemesis.plan.seed}")
    leader, running = await ensemble.wait_serving(), ensemble.running()
    members = ensemble.peers[leader].configs[0]
    holders = set(members.voters.intersection(running))
    if not all(members.contains_quorum(holders - {peer}) for peer in holders):
        return  # A wiped voter that every quorum needs requires an operator (guarantees.md, Lost disks).
    for peer in rng.sample(sorted(holders - {leader}), len(holders) - 1):
        if members.contains_quorum(holders - {peer}):
            holders.remove(peer)
            await ensemble.stop(peer)
    async with ensemble.client(*sorted(holders)) as client:
        path = await client.create("/last-copy")
    await ensemble.crash()
    wiped = rng.choice(sorted(holders))
    await replace_disk(nemesis, wiped)
    blocked = BlockedPort(rng.choice(list(Response)), running, holders - {wiped})
    nemesis.tell(FAILED_WINNER, f"peer {wiped} has an empty disk, and {blocked}")
    with nemesis.links.apply(blocked):
        await ensemble.start(*running)
        await trio.sleep(_recovery_bound_s(nemesis) * rng.uniform(0.4, 1.0))
    leader = await _wait_until_repaired(nemesis)
    invariant(path in ensemble.peers[leader].database.tree.nodes, LAST_COPY_RULE, peer=leader, wiped=wiped)


async def _wait_until_repaired(nemesis: Nemesis) -> int:
    """Wait until all peers serve after the end of a fault, and return the leader."""
    nemesis.tell("calm", "the links are repaired")
    await trio.sleep(heartbeat_timeout_s(nemesis.plan))
    return await nemesis.ensemble.wait_serving(within_s=WAIT_S + _recovery_bound_s(nemesis))


def _recovery_bound_s(nemesis: Nemesis, timeouts: int = FAILED_TERMS) -> float:
    """Return the time for detecting a stalled link, and for this many initLimit ``timeouts`` and their elections."""
    plan, config = nemesis.plan, nemesis.ensemble.peers[1].config
    term_s = config.init_limit_ticks * config.tick_time_ms / 1000
    return heartbeat_timeout_s(plan) + timeouts * (term_s + ELECTION_S) + HOPS * (plan.delay_s + plan.flush_s)
