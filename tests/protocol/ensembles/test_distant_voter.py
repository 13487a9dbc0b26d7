"""The longer wait for a better vote (quorum-protocol §5.5): whom it lets win, and which elections it does not delay."""

import random
from itertools import product

import pytest
import trio

from tests.kit.samples import sample
from trioquorum.config import Settings
from trioquorum.events import PhaseChanged
from trioquorum.simulator.distant_recovery import DistantStart, recover
from trioquorum.testing import open_ensemble
from trioquorum.testing.configuration import TICKS
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

LAGGING_AND_EMPTY = {
    "three": (3, (1,), (2,)),
    "three, both empty": (3, (1,), (1, 2)),
    "five": (5, (1, 2), (3, 4)),
    "five, all empty": (5, (1, 2), (1, 2, 3, 4)),
}
DELAYS_MS = sorted({1, 20, 50, *range(80, 100, 2), *range(100, 401, 10), 179, 218, 296, 309})
JITTER_AND_FLUSH_MS = [(0, 2), (0.5, 2), (2, 2), (10, 2), (30, 2), (0, 100)]
STARTS = [(disks, delay, *rest) for disks, delay, rest in product(LAGGING_AND_EMPTY, DELAYS_MS, JITTER_AND_FLUSH_MS)]
QUICK = [("three", 90, 0, 2)]
IN_CI = list(product(LAGGING_AND_EMPTY, (82, 98, 179, 200, 218, 296, 400), [0], [2]))


async def measure_start(disks, delay_ms, jitter_ms, flush_ms, within_s=20):
    voters, lagging, empty = LAGGING_AND_EMPTY[disks]
    times = {"delay_s": delay_ms / 1000, "jitter_s": jitter_ms / 1000, "flush_s": flush_ms / 1000}
    start = DistantStart(far=voters, lagging=lagging, empty=empty, **times)
    async with open_ensemble(MemoryNetwork(), peers=voters, flush_latency_s=start.flush_s) as ensemble:
        return await recover(ensemble, ensemble.network, start, random.Random(1), within_s=within_s)


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("disks", "delay_ms", "jitter_ms", "flush_ms"), sample(STARTS, quick=QUICK, long=IN_CI))
def test_distant_voter_with_the_last_write_serves_within_20_seconds(disks, delay_ms, jitter_ms, flush_ms):
    assert run(1, measure_start, disks, delay_ms, jitter_ms, flush_ms) <= 20


async def measure_leader_change(change, voters, settings):
    """Return the time from the loss of the leader until the other voters serve.

    A leader that is lost during discovery is the next winner, after its followers have accepted its epoch.
    """
    network, lost = MemoryNetwork(), []

    def lose(peer):
        lost.append(peer)
        ensemble.partition([peer]) if change.startswith("silence") else ensemble.power_off(peer)

    def lose_winner(peer, event):
        if isinstance(event, PhaseChanged) and event.phase == "synchronization" and not lost:
            lose(peer)

    async with open_ensemble(network, peers=voters, settings=Settings(**settings), flush_latency_s=0.002) as ensemble:
        leader, began = await ensemble.wait_serving(), trio.current_time()
        if change.endswith("during discovery"):
            ensemble.subscribe(lose_winner)
            await ensemble.crash(leader)
            await ensemble.start(leader)
            await ensemble.wait_until(lambda: bool(lost))
        elif change == "handover":
            await ensemble.peers[leader].leadership.leave()
            await ensemble.stop(leader)
        else:
            lose(leader)
        await ensemble.wait_serving(*(peer for peer in ensemble.running() if peer not in lost))
        return trio.current_time() - began


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("settings", [{}, TICKS], ids=["default timeouts", "short timeouts"])
@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize(
    "change", ["crash", "silence", "handover", "crash during discovery", "silence during discovery"]
)
def test_other_leader_changes_take_as_long_as_without_the_rule(monkeypatch, change, voters, settings):
    with_rule_s = run(1, measure_leader_change, change, voters, settings)
    monkeypatch.setattr("trioquorum.zab.retry_policy.EXTRA_SETTLE_MS_MAX", 0)
    assert with_rule_s == run(1, measure_leader_change, change, voters, settings)
