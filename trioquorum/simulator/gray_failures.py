"""Checks liveness under gray failures: while one healthy server reaches a quorum of healthy servers, writes continue.

Rules that wait for the end of all faults cannot detect an ensemble that stalls under a partial failure, because it
recovers with the network. So this rule is checked in two ways while the faults last.

``ProgressMonitor`` observes every run. It only reads the state of the network and the peers. Faults come and go there,
and peers may be in any backoff when the last one ends, so its bound is generous.

``check`` injects a gray failure, whose shape the seed draws, into an idle ensemble, and has real clients write. Only
one timeout has to expire then, so its bound is tighter: a reply within little more than syncLimit.

A leader that is merely slow trips no timeout; ``check_slow_leader_hands_over`` requires it to hand over anyway.
"""

import math
import random
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import combinations, pairwise
from typing import Final

import msgspec
import trio

from trioquorum.errors import TrioquorumError
from trioquorum.events import Event
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.simulator.nemesis import FaultInjected, Nemesis, find_leader
from trioquorum.simulator.plan import CLIENTS
from trioquorum.zab.leader_placement import IMPROVEMENT_FACTOR, delay_limit
from trioquorum.zab.quorum import QuorumConfig

RULE: Final = "writes continue while a server reaches a quorum"

LEADER_SHARE: Final = 0.6


class GrayFailure(msgspec.Struct, frozen=True):
    """The shape of a gray failure.

    Traffic from the first to the second peer of each pair in ``cuts`` is blocked, the disks of ``hung`` peers hang, and
    ``frozen`` peers are paused. ``hub`` stays healthy and connected to a healthy quorum.
    """

    hub: int
    cuts: tuple[tuple[int, int], ...]
    hung: tuple[int, ...]
    frozen: tuple[int, ...]

    def __str__(self) -> str:
        parts = [f"nothing from {a} to {b}" for a, b in self.cuts]
        parts += [f"the disk of peer {peer} hangs" for peer in self.hung]
        parts += [f"peer {peer} is paused" for peer in self.frozen]
        return ", ".join([*parts, f"peer {self.hub} still reaches a quorum"])


def draw_gray_failure(rng: random.Random, config: QuorumConfig, leader: int | None) -> GrayFailure:
    """Draw a gray failure in which one voter still reaches a quorum. The ``leader`` is usually affected."""
    voters = sorted(config.voters)
    rng.shuffle(voters)
    if rng.random() < LEADER_SHARE:
        voters.sort(key=lambda peer: peer == leader)
    hub = next(peer for peer in voters if config.weight(peer))  # A voter of weight 0 never leads (quorum-protocol §20).
    voters.sort(key=lambda peer: peer != hub)
    size = next(size for size in range(1, len(voters) + 1) if config.contains_quorum(voters[:size]))
    spared = voters[: rng.choice((size, size, size, len(voters)))]
    share, one_way_share = rng.choice((0.3, 0.7, 1.0, 1.0)), rng.choice((0.0, 0.5))
    cuts: list[tuple[int, int]] = []
    for a, b in combinations(voters, 2):
        if not (a == hub and b in spared) and rng.random() < share:
            cuts += [rng.choice(((a, b), (b, a)))] if rng.random() < one_way_share else [(a, b), (b, a)]
    fates = {peer: rng.choice(("hung", "frozen", "", "")) for peer in voters if peer not in spared}
    hung, frozen = (tuple(sorted(it for it in fates if fates[it] == fate)) for fate in ("hung", "frozen"))
    return GrayFailure(hub, tuple(sorted(cuts)), hung, frozen)


@contextmanager
def gray_failure(nemesis: Nemesis, failure: GrayFailure) -> Iterator[None]:
    """Apply the gray failure to the ensemble for the duration of the block."""
    pairs = [(nemesis.node(a), nemesis.node(b)) for a, b in failure.cuts]
    frozen = [it for it in failure.frozen if nemesis.ensemble.peers[it].running and it not in nemesis.frozen]
    for pair in pairs:
        nemesis.network.cut_one_way(*pair)
    for peer in failure.hung:
        nemesis.disk_faults[peer].hangs = True
    for peer in frozen:
        nemesis.freeze(peer)
    try:
        yield
    finally:
        for pair in pairs:
            nemesis.network.heal(*pair)
        for peer in failure.hung:
            nemesis.disk_faults[peer].hangs = False
        for peer in frozen:
            nemesis.thaw(peer)


# The monitor that runs in every simulation

PLAIN_FAULTS: Final = frozenset(
    ("cut", "one_way", "partition", "half_sick", "hung_disk", "crash", "crash_all", "crash_at", "stop", "vanish")
    + ("pause", "stand_still", "dead_links", "hand_over", "clock_jump", "slow_reader", *CLIENTS)
)
"""Faults under which each link and disk either works or is dead. Progress is not required during other faults."""

LINGERING_FAULTS: Final = (
    "slow_disk",
    "narrow_link",
    "full_disk",
    "flipped_bit",
    "lost_file",
    "empty_disk",
    "at_moment",
)
"""Faults with long aftereffects: a flush or a frame is still in flight, or a voter has no data to vote with."""

LINGER_S: Final = 30.0

CHECK_INTERVAL_S: Final = 0.1

RESENDS: Final = 3
"""A vote is resent twice before its link counts as dead."""

MARGIN_S: Final = 2.0


class ProgressMonitor:
    """Receives every event of a run, and periodically checks that an ensemble that could make progress does."""

    def __init__(self, nemesis: Nemesis) -> None:
        plan = nemesis.plan
        self._nemesis = nemesis
        # The bound is promised for trioquorum voters with a fixed membership (guarantees.md, Availability).
        self._enabled = not (plan.java or plan.reconfigures or plan.edits_server_lists)
        self._next_check = 0.0
        self._stalled_since: float | None = None
        self._applied = -1

    def on_event(self, peer: int, event: Event) -> None:
        """Check progress if a check is due; a callback for ``MemoryEnsemble.subscribe``.

        Raises:
            InvariantViolation: a server has reached a quorum for a long time, but nothing could be written.
        """
        del peer
        now = trio.current_time()
        injected = isinstance(event, FaultInjected) and event.fault not in CLIENTS
        if self._enabled and self._nemesis.first_fault_at <= now and (injected or now >= self._next_check):
            self._next_check = now + CHECK_INTERVAL_S
            self._check_progress(now)
        if injected:
            self._stalled_since = None

    def _check_progress(self, now: float) -> None:
        hub = None if self._is_committing() else self._find_hub(now)
        if hub is None:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        else:
            peers = self._nemesis.ensemble.peers
            config, since = peers[hub].config, round(self._stalled_since, 3)
            waits_ms = (config.sync_limit_ticks + config.init_limit_ticks) * config.tick_time_ms
            within_s = (waits_ms + RESENDS * config.election_resend_ms_max) / 1000 + MARGIN_S
            states = {it.id: it.state for it in peers.values()}
            invariant(now - since <= within_s, RULE, peer=hub, asked_at=since, within_s=within_s, states=states)

    def _healthy_peers(self) -> list[int]:
        nemesis = self._nemesis
        running = [it.id for it in nemesis.ensemble.peers.values() if it.running and it.loaded]
        return [it for it in running if it not in nemesis.frozen and not nemesis.disk_faults[it].hangs]

    def _has_quorum(self, peer: int, others: Collection[int]) -> bool:
        """Whether the peers in ``others`` that ``peer`` reaches in both directions, itself included, are a quorum."""
        network, node = self._nemesis.network, self._nemesis.node
        linked = [it for it in others if it == peer or network.connected(node(peer), node(it))]
        members = self._nemesis.ensemble.peers[peer].configs[0]
        return bool(linked) if self._nemesis.plan.alone else members.contains_quorum(linked)

    def _find_hub(self, now: float) -> int | None:
        """Return a healthy voter that reaches a healthy quorum; None if there is none or other faults obscure it."""
        nemesis = self._nemesis
        if nemesis.links.active:
            return None  # A blocked port has a longer bound (failover.md), which ``faults.links`` checks.
        lingers = any(now < nemesis.ended_at.get(kind, -LINGER_S) + LINGER_S for kind in LINGERING_FAULTS)
        if lingers or nemesis.damaged or any(fault.kind not in PLAIN_FAULTS for fault in nemesis.lasting):
            return None
        well = self._healthy_peers()
        peers = nemesis.ensemble.peers
        candidates = [
            it for it in well if it <= nemesis.plan.peers and (nemesis.plan.alone or peers[it].configs[0].weight(it))
        ]
        return next((it for it in candidates if self._has_quorum(it, well)), None)

    def _is_committing(self) -> bool:
        """Whether a leader is followed by a quorum with working disks, and commits its proposals."""
        ensemble = self._nemesis.ensemble
        leader = find_leader(ensemble)
        if leader is None or leader in self._nemesis.frozen:
            return False
        db, term = ensemble.peers[leader].database, ensemble.peers[leader].established
        before, self._applied = self._applied, db.last_zxid
        terms = {it: ensemble.peers[it].established for it in self._healthy_peers()}
        serving = [it for it, its in terms.items() if its is not None and term is not None and its.epoch == term.epoch]
        commits = db.last_zxid != before or db.last_zxid >= db.log.last_appended
        return commits and self._has_quorum(leader, serving)


# Checks on an idle ensemble

SHARE: Final = 0.4
"""Fraction of runs in which ``check`` injects a gray failure."""

BEHIND_SHARE: Final = 0.4
"""Probability that the voter that reaches a quorum has missed writes."""

HOPS: Final = 60
"""Sequential packets and flushes needed for an election, a history transfer, a new term, a session and a write."""

ELECTION_S: Final = 1.5
"""Allowance for the waits of three election rounds."""


async def check(nemesis: Nemesis) -> None:
    """Inject a gray failure into an ensemble of at least three voters, and have a client of each voter write.

    With fewer voters, the quorum needs every voter and every link between them, so there is nothing to inject.

    Raises:
        InvariantViolation: no client got a reply for too long.
    """
    ensemble, plan = nemesis.ensemble, nemesis.plan
    rng = random.Random(f"half sick/{plan.seed}")
    leader = await ensemble.wait_serving()
    config, members = ensemble.peers[leader].config, ensemble.peers[leader].configs[0]
    if rng.random() >= SHARE or len(members.voters) < 3 or not members.voters.issubset(ensemble.running()):
        return
    failure, tick_s = draw_gray_failure(rng, members, leader), config.tick_time_ms / 1000
    hops_s = HOPS * (plan.delay_s + plan.flush_s)
    # One tick until the next write exposes the fault, and one until the expiry of syncLimit is noticed.
    within_s = (config.sync_limit_ticks + 2) * tick_s + ELECTION_S + hops_s
    await trio.sleep(1 + rng.random() * tick_s)  # Let the new term settle, and randomize the phase of the pings.
    if (
        rng.random() < BEHIND_SHARE
        and failure.hub != leader
        and members.contains_quorum(members.voters - {failure.hub})
    ):
        await _leave_behind(nemesis, failure.hub, leader, within_s)
    answered = [trio.current_time()]
    nemesis.tell("half_sick", str(failure))
    async with trio.open_nursery() as nursery:
        with gray_failure(nemesis, failure):
            for peer in sorted(members.voters):
                nursery.start_soon(write_repeatedly, nemesis, peer, answered, tick_s)
            await trio.sleep(2 * within_s)
        pause_s, since = max((b - a, a) for a, b in pairwise([*answered, trio.current_time()]))
        nursery.cancel_scope.cancel(reason="the gray failure is over")
    facts = {"peer": failure.hub, "asked_at": round(since, 3), "pause_s": round(pause_s, 3), "leader": leader}
    invariant(pause_s <= within_s, RULE, **facts, within_s=round(within_s, 3), failure=failure)
    await trio.sleep(config.sync_limit_ticks * tick_s)  # Terms that only appear to be alive have timed out by then.
    try:
        await ensemble.wait_serving()
    except trio.TooSlowError as error:
        raise InvariantViolation(f"a healed ensemble serves: {error}") from None


async def _leave_behind(nemesis: Nemesis, peer: int, leader: int, lasts_s: float) -> None:
    """Cut ``peer`` off while a client of another peer writes, so that it lags; heal its links before returning."""
    others = [it for it in nemesis.ensemble.running() if it != peer]
    cuts = tuple(pair for other in others for pair in ((peer, other), (other, peer)))
    with gray_failure(nemesis, GrayFailure(leader, cuts, (), ())), trio.move_on_after(lasts_s):
        await write_repeatedly(nemesis, min(set(others) - {leader}), [], lasts_s / 4)


HARMLESS_FAULTS: Final = frozenset(("crash", "crash_all", "crash_at", "stop", "clock_jump", "slow_reader", *CLIENTS))
"""After other faults a leader may have tried or made a handover, and then waits longer before the next one."""

PAUSE_S: Final = 1.0
HANDOVER_TICKS: Final = 10
HANDOVER_S: Final = 12.0
"""In addition to ``HANDOVER_TICKS``: time for three pauses, and one more during the handover."""


async def check_slow_leader_hands_over(nemesis: Nemesis) -> None:
    """Slow down the leader's links or disk, or pause it repeatedly, and check that it hands over leadership.

    Raises:
        InvariantViolation: it keeps leading, or leadership does not stay with its successor.
    """
    ensemble, plan = nemesis.ensemble, nemesis.plan
    leader = await ensemble.wait_serving()
    config, members = ensemble.peers[leader].config, ensemble.peers[leader].configs[0]
    tick_s, others = config.tick_time_ms / 1000, members.voters - {leader}
    slowdown = random.Random(f"slow leader/{plan.seed}").choice((_slow_links, _slow_disk, _pause_repeatedly))
    slow_s = PAUSE_S if slowdown is _pause_repeatedly else 2 * delay_limit(tick_s)
    clear = 4 * IMPROVEMENT_FACTOR * (plan.delay_s + plan.flush_s) <= slow_s <= (config.sync_limit_ticks - 1) * tick_s
    # A reconfiguration that replaces the leader counts as a handover, which delays the next (quorum-protocol §22).
    harmless = not plan.reconfigures and all(fault.kind in HARMLESS_FAULTS for fault in plan.faults)
    if not (clear and harmless and members.contains_quorum(others)):
        return
    nemesis.tell("slow leader", f"{slowdown.__name__.strip('_')}: peer {leader}, {slow_s:g} s")
    within_s, began = HANDOVER_S + HANDOVER_TICKS * tick_s, trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slowdown, nemesis, leader, slow_s)
        nursery.start_soon(write_repeatedly, nemesis, min(others), [], tick_s / 2)
        with suppress(trio.TooSlowError):
            await ensemble.wait_until(lambda: ensemble.leader() in others, within_s)
        successor = ensemble.leader()
        await trio.sleep(HANDOVER_TICKS * tick_s)
        nursery.cancel_scope.cancel(reason="the leader is healthy again")
    facts = {"peer": leader, "asked_at": round(began, 3), "slowdown": slowdown.__name__.strip("_")}
    invariant(successor in others, "a slow leader hands over to a healthy peer", **facts, within_s=within_s)
    invariant(ensemble.leader() == successor, "leadership does not flap", **facts, successor=successor)
    await trio.sleep(config.sync_limit_ticks * tick_s)


async def _slow_links(nemesis: Nemesis, peer: int, slow_s: float) -> None:
    pairs = [(nemesis.node(peer), nemesis.node(other)) for other in nemesis.begun() if other != peer]
    try:
        for pair in pairs:
            nemesis.network.delay(*pair, slow_s / 2)
        await trio.sleep_forever()
    finally:
        for pair in pairs:
            nemesis.network.delay(*pair, nemesis.plan.delay_s)


async def _slow_disk(nemesis: Nemesis, peer: int, slow_s: float) -> None:
    try:
        nemesis.disk(peer).flush_latency_s = slow_s
        await trio.sleep_forever()
    finally:
        nemesis.disk(peer).flush_latency_s = nemesis.plan.flush_s


async def _pause_repeatedly(nemesis: Nemesis, peer: int, slow_s: float) -> None:
    while True:
        await nemesis.hold(peer, slow_s)
        await trio.sleep(2 * slow_s)


async def write_repeatedly(
    nemesis: Nemesis, peer: int, answered: list[float], pause_s: float, data: bytes = b"half sick"
) -> None:
    """Write through ``peer`` in a loop, with a new session for each term, and record the time of each reply."""
    ensemble, server = nemesis.ensemble, nemesis.ensemble.peers[peer]

    async def write() -> None:
        try:
            async with ensemble.client(peer) as client:
                while True:
                    await client.set("/", data)
                    answered.append(trio.current_time())
                    await trio.sleep(pause_s)
        except* TrioquorumError:
            await trio.lowlevel.checkpoint()

    while True:
        term = server.established
        async with trio.open_nursery() as nursery:
            if term is not None:
                nursery.start_soon(write)
            await ensemble.wait_until(lambda: server.established is not term, within_s=math.inf)  # noqa: B023
            nursery.cancel_scope.cancel(reason="the term is over")
