"""Checks on an idle ensemble that one wrong wall clock does not move the ensemble's time (quorum-protocol §7.5)."""

import random
from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import NotHandedOver
from trioquorum.invariants import invariant
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.zab.ensemble_clock import SKEW_MS

CORRECTION_RULE: Final = "the ensemble's time follows a correction of all clocks"
WRONG_CLOCK_RULE: Final = "one wrong clock does not move the ensemble's time"

ERROR_MS: Final = 3_600_000
SETTLE_TICKS: Final = 3
"""Covers two heartbeats: one to compare the clocks, and one to spread the result."""


async def check(nemesis: Nemesis) -> None:
    """If the plan has clock jumps, correct all clocks, and then let a voter with a wrong clock lead.

    Raises:
        InvariantViolation: a new write has a wrong timestamp.
    """
    ensemble, plan = nemesis.ensemble, nemesis.plan
    leader = await ensemble.wait_serving()
    members = ensemble.peers[leader].configs[0]
    can_compare = len(members.voters) > 1 and members.voters.issubset(ensemble.running())
    if not (plan.has_fault("clock_jump") and can_compare):
        return
    rng = random.Random(f"wrong clock/{plan.seed}")
    for peer in ensemble.peers.values():
        peer.wall_offset_ms = 0
    await _require_right_time(ensemble, CORRECTION_RULE)
    wrong = rng.choice(sorted(members.voters))
    error_ms = ensemble.peers[wrong].wall_offset_ms = rng.choice((ERROR_MS, -ERROR_MS))
    nemesis.tell("clock_jump", f"peer {wrong}: {error_ms} ms, and then it is to lead")
    if wrong != (leader := await ensemble.wait_serving()):
        with suppress(NotHandedOver):
            await ensemble.peers[leader].leadership.hand_over(wrong)
    await _require_right_time(ensemble, WRONG_CLOCK_RULE)
    ensemble.peers[wrong].wall_offset_ms = 0


async def _require_right_time(ensemble: MemoryEnsemble, rule: str) -> None:
    """Wait until the clocks have been compared, and check the timestamp of a new transaction."""
    await trio.sleep(SETTLE_TICKS * ensemble.peers[1].config.tick_time_ms / 1000 + SKEW_MS / 1000)
    leader = await ensemble.wait_serving()
    async with ensemble.client() as client:
        earliest_ms = WALL_CLOCK_START_MS + 1000 * trio.current_time() - SKEW_MS
        stamped_ms = (await client.set("/", b"")).mtime
        latest_ms = WALL_CLOCK_START_MS + 1000 * trio.current_time() + SKEW_MS
    invariant(earliest_ms <= stamped_ms <= latest_ms, rule, leader=leader, stamped_ms=stamped_ms, latest_ms=latest_ms)
