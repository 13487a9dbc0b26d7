"""Restarts an ensemble whose last write survives only on a distant voter, as after a disaster at the main site.

The near voters can elect each other, but they cannot establish a leader, because too many of them have lost their data.
The distant voter must win one of their elections (quorum-protocol §5.5).

Whether its vote arrives in time depends on the delay. The other faults vary their delays and end soon, so an election
that fails once succeeds later by chance. Here the delay stays constant until the ensemble serves, with little jitter,
so that every retry has the same timing. Each start has an ensemble of its own, with the default timeouts.
"""

import random
from collections import Counter
from itertools import combinations
from typing import Final

import msgspec
import trio

from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.simulator.nemesis import NEMESIS_PEER_ID, FaultInjected
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.trace import Trace
from trioquorum.simulator.tuning import LOCAL_DELAY_S
from trioquorum.testing.ensemble import MemoryEnsemble, open_ensemble
from trioquorum.testing.network import SimulatedNetwork, new_network

RULE: Final = "voters that have lost data find a leader with a distant voter"
SERVING_TIMEOUT_S: Final = 60.0
"""Time for two terms that time out, and their elections."""
JITTERS_S: Final = (0.0, 0.0, 0.0005, 0.002)
LAST_WRITE: Final = "/last"


class DistantStart(msgspec.Struct, frozen=True, kw_only=True):
    """One start of all voters, of which ``far`` is ``delay_s`` away from the others, one way.

    The ``lagging`` voters missed the last write, and the ``empty`` ones have lost their disks.
    """

    far: int
    lagging: tuple[int, ...]
    empty: tuple[int, ...]
    delay_s: float
    jitter_s: float
    flush_s: float


async def check(plan: Plan, counts: Counter[str], trace: Trace) -> None:
    """Run one start for each of the plan's ``far_delays_s``. ``counts`` tallies them, and ``trace`` gets every event.

    Raises:
        InvariantViolation: the ensemble does not serve, or has lost the write.
    """
    rng = random.Random(f"distant recovery/{plan.seed}")
    await trio.lowlevel.checkpoint()
    for delay_s in plan.far_delays_s:
        far, *near = rng.sample(range(1, plan.peers + 1), plan.peers)
        minority = (plan.peers - 1) // 2  # Losing more disks is outside the guarantees (guarantees.md, Lost disks).
        start = DistantStart(
            far=far,
            lagging=tuple(near[:minority]),
            empty=tuple(near[-minority:]),
            delay_s=delay_s,
            jitter_s=rng.choice(JITTERS_S),
            flush_s=plan.flush_s,
        )
        counts["starts with the data on a distant voter"] += 1
        network = new_network()
        async with open_ensemble(network, peers=plan.peers, flush_latency_s=plan.flush_s, seed=plan.seed) as ensemble:
            ensemble.subscribe(lambda peer, event: trace.add(trio.current_time(), peer, event))
            await recover(ensemble, network, start, rng, within_s=SERVING_TIMEOUT_S)


async def recover(
    ensemble: MemoryEnsemble, network: SimulatedNetwork, start: DistantStart, rng: random.Random, *, within_s: float
) -> float:
    """Take a running ``ensemble`` through ``start``, and return the time until all voters serve.

    Raises:
        InvariantViolation: the ensemble does not serve ``within_s``, or has lost the write.
    """
    await ensemble.wait_serving()
    async with ensemble.client() as client:
        await client.create("/first")
    await ensemble.stop(*start.lagging)
    await ensemble.wait_serving()
    async with ensemble.client(start.far) as client:
        await client.create(LAST_WRITE)
    await ensemble.stop()
    for peer in start.empty:
        ensemble.peers[peer].disk = MemoryDisk(flush_latency_s=start.flush_s)
        ensemble.safety.wiped(peer)
    for a, b in combinations(ensemble.peers.values(), 2):
        if start.far in (a.id, b.id):
            network.delay(a.node, b.node, start.delay_s, jitter_s=start.jitter_s, random=rng)
        else:
            network.delay(a.node, b.node, LOCAL_DELAY_S)
    ensemble.tell(NEMESIS_PEER_ID, FaultInjected(fault="distant recovery", what=str(start)))
    began = trio.current_time()
    await ensemble.start()
    try:
        leader = await ensemble.wait_serving(within_s=within_s)
    except trio.TooSlowError as error:
        raise InvariantViolation(f"{RULE}: {error}; {start}") from None
    has_write = LAST_WRITE in ensemble.peers[leader].database.tree.nodes
    invariant(has_write, "a write survives on a distant voter", peer=leader, start=str(start))
    return trio.current_time() - began
