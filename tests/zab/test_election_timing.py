"""Elections among distant voters while others are silent, with the real timeouts on a simulated clock.

The model checker shows that every election can end. These tests show that the timeouts let it end at the first attempt:
a voter that follows a peer which does not lead wastes seconds on dialling it, and may do so again and again.
"""

import heapq
import itertools
import random
from collections import defaultdict

import pytest

from tests.zab.election_world import World, members
from trioquorum.wire.election import PeerState
from trioquorum.zab.election import Election
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.resend_backoff import ROUND_MS_MIN
from trioquorum.zab.retry_policy import EXTRA_SETTLE_MS_FIRST, EXTRA_SETTLE_MS_MAX
from trioquorum.zab.votes import ConnectAll, SendAgain, SendAll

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


@pytest.mark.slow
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


@pytest.mark.parametrize("cap_ms", [50, 200, 300, 500, 999])
@pytest.mark.parametrize("delay_ms", [1, 75, 150, 300])
@pytest.mark.parametrize(("voters", "running"), [(3, 2), (5, 3)])
def test_a_low_resend_cap_does_not_prevent_an_election(voters, running, delay_ms, cap_ms):
    for seed in range(3):
        rng = random.Random(seed)
        sids = rng.sample(range(1, voters + 1), running)
        delays_ms = {frozenset(pair): delay_ms for pair in itertools.combinations(sids, 2)}
        world = World(QuorumConfig(members(range(1, voters + 1))), min(200, cap_ms), cap_ms)
        elect(world, {sid: rng.uniform(0, 1500) for sid in sids}, delays_ms)
        assert {sid: done.vote.leader for sid, done in world.done.items()} == dict.fromkeys(sids, max(sids)), seed


def voter_without_a_quorum(cap_ms):
    """Return a world in which voter 1 receives the votes of only one other voter, and is at its longest timeout."""
    world = World(QuorumConfig(members(range(1, 6))), resend_ms_max=cap_ms)
    world.look(1)
    world.look(2)
    for _ in range(51):
        world.deliver_all()
        world.timer_ends(1)
    world.deliver_all()
    return world


@pytest.mark.parametrize("cap_ms", [200, 300, 999, 1000, 1500])
@pytest.mark.parametrize("queue_idle", [True, False])
def test_votes_are_resent_within_the_cap_but_rounds_are_not_shortened(cap_ms, queue_idle):
    world = voter_without_a_quorum(cap_ms)
    machine = world.machines[1]
    world.look(2)  # Voter 1 joins this newer round, which restarts its timeout.
    for _ in range(2):
        world.deliver_all()
        round_number, elapsed_ms, link_checks = machine.round, 0, 0
        while machine.round == round_number and elapsed_ms < LIMIT_MS:
            assert 0 < world.timers[1].ms <= cap_ms
            elapsed_ms += world.timers[1].ms
            world.effects.clear()
            world.timer_ends(1, queue_idle=queue_idle)
            kinds = [type(effect) for _, effect in world.effects]
            assert {SendAll, SendAgain}.intersection(kinds) if queue_idle else ConnectAll in kinds
            link_checks += kinds.count(SendAgain)
        assert elapsed_ms == max(cap_ms, ROUND_MS_MIN)
        # Each SendAgain counts towards replacing a silent link, which a distant voter must have time to answer.
        assert link_checks == queue_idle


@pytest.mark.parametrize("resend_ms_max", [200, 1000, 2000, 60_000])
@pytest.mark.parametrize("extra_ms", [EXTRA_SETTLE_MS_FIRST, EXTRA_SETTLE_MS_MAX])
@pytest.mark.parametrize("delay_ms", [1, 40, 150])
def test_longer_wait_for_a_better_vote_ends_although_a_voter_abandons_every_round(delay_ms, extra_ms, resend_ms_max):
    """Voter 3 has withdrawn, and has the newest history, so it votes for nobody."""
    world = World(QuorumConfig(members([1, 2, 3])))
    world.zxids[3] = 5
    for sid in (1, 2, 3):
        world.machines[sid] = Election(sid, world.config, resend_ms_max=resend_ms_max)
    world.look = lambda sid: World.look(world, sid, withdrawn=sid == 3, extra_settle_ms=extra_ms)
    elect(world, {1: 0, 2: 0, 3: 0}, defaultdict(lambda: delay_ms))
    assert [world.machines[sid].state for sid in (1, 2)] == [PeerState.FOLLOWING, PeerState.LEADING]


def test_joining_a_round_before_a_quorum_agrees_keeps_the_longer_wait():
    world = World(QuorumConfig(members([1, 2, 3])))
    world.look(1, extra_settle_ms=EXTRA_SETTLE_MS_FIRST)
    world.look(2)
    world.wire.clear()
    world.look(2)
    world.deliver_all()
    assert (world.machines[1].round, world.timers[1].ms) == (2, world.timers[2].ms + EXTRA_SETTLE_MS_FIRST)


@pytest.mark.parametrize("extra_ms", [0, EXTRA_SETTLE_MS_FIRST])
def test_longer_wait_also_applies_to_a_voter_whose_link_is_down(extra_ms):
    world = World(QuorumConfig(members([1, 2, 3])))
    for sid in (1, 2):
        world.look(sid, extra_settle_ms=extra_ms)
        world.link_down(sid, 3)
    world.deliver_all()
    assert world.looking() == ([1, 2] if extra_ms else [])
