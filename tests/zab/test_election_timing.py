"""Elections among distant voters while others are silent, with the real timeouts on a simulated clock.

The model checker shows that every election can end. These tests show that the timeouts let it end at the first attempt:
a voter that follows a peer which does not lead wastes seconds on dialling it, and may do so again and again.
"""

import heapq
import itertools
import random

import pytest

from tests.zab.election_world import World, members
from trioquorum.wire.election import PeerState
from trioquorum.zab.quorum import QuorumConfig

LIMIT_MS = 10_000


def elect(world, starts_ms, delays_ms):
    """Start each voter at its time, and deliver messages and timeouts in the order of their times."""
    queue, order = [], itertools.count()

    def schedule(at_ms, action, *arguments):
        heapq.heappush(queue, (at_ms, next(order), action, arguments))

    def expire(sid, timer):
        if world.timers.get(sid) is timer:
            world.timer_ends(sid)

    for sid, at_ms in starts_ms.items():
        schedule(at_ms, world.look, sid)
    while queue and queue[0][0] < LIMIT_MS:
        now_ms, _, action, arguments = heapq.heappop(queue)
        timers = dict(world.timers)
        action(*arguments)
        for sender, receiver, note in world.wire:
            schedule(now_ms + delays_ms[frozenset((sender, receiver))], world.hear, receiver, sender, note)
        world.wire.clear()
        for sid, timer in world.timers.items():
            if timers.get(sid) is not timer:
                schedule(now_ms + timer.ms, expire, sid, timer)


@pytest.mark.parametrize("resend_ms", [50, 200])
@pytest.mark.parametrize("delay_ms_max", [1, 40, 80, 150])
@pytest.mark.parametrize(("voters", "running"), [(3, 2), (5, 3), (5, 4), (7, 4)])
def test_a_quorum_follows_one_leader_at_the_first_attempt(voters, running, delay_ms_max, resend_ms):
    for seed in range(30):
        rng = random.Random(seed)
        sids = rng.sample(range(1, voters + 1), running)
        delays_ms = {
            frozenset(pair): rng.choice((0.5, rng.uniform(0.5, delay_ms_max), delay_ms_max))
            for pair in itertools.combinations(sids, 2)
        }
        world = World(QuorumConfig(members(range(1, voters + 1))), resend_ms_min=resend_ms)
        elect(world, {sid: rng.uniform(0, rng.choice((100, 1500))) for sid in sids}, delays_ms)
        leaders = [sid for sid, done in world.done.items() if done.state is PeerState.LEADING]
        assert len(leaders) == 1, f"seed {seed}: {world.done}"
        electors = [sid for sid, done in world.done.items() if done.vote.leader == leaders[0]]
        assert world.config.contains_quorum(electors), f"seed {seed}: {world.done}"
