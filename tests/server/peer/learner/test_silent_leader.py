"""A follower leaves a silent leader early, without needless elections or expired sessions (``zab/silence.py``)."""

from itertools import product

import pytest
import trio

from tests.kit.samples import sample
from tests.server.peer.machines import freezable, open_machines
from trioquorum.events import LeaderIsSlow, SessionExpired
from trioquorum.testing.ensemble import CLIENT_NODE
from trioquorum.testing.network import node_name

SYNC_LIMIT_S = 10


async def seconds_until_replaced(it, fault="dead"):
    leader, began = it.ensemble.leader(), trio.current_time()
    it.fail(leader, fault)
    await it.ensemble.wait_until(lambda: it.ensemble.leader() not in (None, leader))
    return trio.current_time() - began


@pytest.mark.sampled(4)
@pytest.mark.parametrize("fault", ["dead", "frozen", "cut off", "mute"])
@pytest.mark.parametrize("voters", [3, 5])
@freezable
async def test_silent_leader_is_replaced_within_three_seconds(voters, fault):
    async with open_machines(voters) as it:
        assert await seconds_until_replaced(it, fault) < 3
        [reason] = [each.event.reason for each in it.ended_roles() if each.peer == it.followers[0]]
        answered = "peer 1" if voters == 3 else "peers 1, 2, 3"
        assert f"leader {it.leader} for 2.5 s, and no reply to a probe that {answered} answered" in reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "silence_s"),
    [
        ({"sync_limit_ticks": 2}, 2.5),
        ({"sync_limit_ticks": 35}, 10),
        ({"min_session_timeout_ms": 8000}, 3.75),
        ({"tick_time_ms": 200}, 1),
        ({"tick_time_ms": 500}, 2.5),
        ({"java": [1]}, SYNC_LIMIT_S),
        ({"java": [3]}, SYNC_LIMIT_S),
    ],
    ids=str,
)
@freezable
async def test_tolerated_silence_follows_the_settings(options, silence_s):
    async with open_machines(**options) as it:
        began = trio.current_time()
        await seconds_until_replaced(it)
        left = [each.time_s - began for each in it.ended_roles() if each.peer not in options.get("java", ())]
        assert min(left) == pytest.approx(silence_s, abs=0.1)


DISTURBANCES = [
    *(("leader", fault, 1.45) for fault in ("frozen", "cut off", "mute", "deaf")),
    *(("all", fault, seconds) for fault in ("frozen", "cut off") for seconds in (1, 3, 8.5)),
    *(("follower", fault, seconds) for fault in ("frozen", "cut off") for seconds in (3, 8.5)),
]


@pytest.mark.sampled(12)
@pytest.mark.parametrize(
    ("target", "fault", "seconds", "voters", "phase_s"),
    sample([(*each, voters, phase_s) for each, voters, phase_s in product(DISTURBANCES, (3, 5), (0, 0.98))], quick=8),
)
@freezable
async def test_disturbance_ends_no_role(target, fault, seconds, voters, phase_s):
    async with open_machines(voters) as it:
        await trio.sleep(phase_s)
        peers = {"leader": [it.leader], "follower": it.followers[:1], "all": it.ensemble.peers}[target]
        await it.disturb(peers, fault, seconds)
        await trio.sleep(SYNC_LIMIT_S)
        assert it.ended_roles() == []
        assert await seconds_until_replaced(it) < (5.5 if target == "leader" else 3.3)


@freezable
async def test_leader_stays_if_its_links_recover_one_retransmission_after_the_others():
    async with open_machines() as it:
        it.ensemble.partition([1], [2], [3])
        await trio.sleep(4.5)
        it.network.heal(*map(node_name, it.followers))
        await it.disturb([it.leader], "cut off", 3.3)
        await trio.sleep(SYNC_LIMIT_S)
        assert it.ended_roles() == []


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("voters", "stall_s", "gap_s"), sample(product((3, 5), (2, 3, 8), (1.3, 10, 60)), quick=[(3, 3, 10)], long=6)
)
@freezable
async def test_load_that_stalls_every_leader_causes_at_most_one_election(voters, stall_s, gap_s):
    async with open_machines(voters) as it:
        for _ in range(6):
            await it.disturb([await it.ensemble.wait_serving()], "frozen", stall_s)
            await trio.sleep(gap_s)
        # A leader that pauses without computing also hands over by itself, which needs no election.
        assert len(it.new_terms()) - len(it.events(LeaderIsSlow)) <= 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("silent_s", "calm_s"), [(4, 125), (12, 1)], ids=["an old stall", "a recent failure"])
@freezable
async def test_only_a_recent_stall_delays_the_next_failover(silent_s, calm_s):
    async with open_machines() as it:
        await it.disturb([it.leader], "frozen", silent_s)
        await trio.sleep(calm_s)
        await it.ensemble.wait_serving()
        assert await seconds_until_replaced(it) < 3


@freezable
async def test_follower_says_why_it_waited_for_the_sync_limit():
    async with open_machines() as it:
        await it.disturb([it.leader], "frozen", 4)
        await trio.sleep(15)
        assert await seconds_until_replaced(it) > SYNC_LIMIT_S - 1
        assert "recently returned from a silence" in it.ended_roles()[-1].event.reason


@freezable
async def test_followers_repair_their_link_to_confirm_a_silence():
    async with open_machines() as it:
        it.network.break_links(*map(node_name, it.followers))
        await trio.sleep(5)
        assert await seconds_until_replaced(it) < 3.5


async def seconds_until_expiry(it, fail):
    """Return how long the 4-second session of a client that vanishes outlives the start of ``fail``."""
    async with it.ensemble.client(it.leader, session_timeout_ms=4000):
        it.network.cut(CLIENT_NODE, node_name(it.leader))
        began = trio.current_time()
        await fail()
        await trio.sleep(25)
        it.repair()
    return next(each.time_s for each in it.events(SessionExpired) if each.peer != it.leader) - began


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("winner", ["left early", "lost its link", "restarted", "crashes", "hands over"])
@freezable
async def test_sessions_get_the_time_for_which_the_old_leader_may_serve(winner):
    async def fail():
        successor = it.followers[0]
        it.fail(it.leader, "cut off")
        if winner == "lost its link":
            it.network.break_links(node_name(it.leader), node_name(successor))
        elif winner == "restarted":
            await it.ensemble.crash(successor)
            await it.ensemble.start(successor)
        assert await it.ensemble.wait_serving(*it.followers, within_s=5) == successor
        if winner == "crashes":
            await it.ensemble.crash(successor)
        elif winner == "hands over":
            await it.ensemble.peers[successor].leadership.hand_over()

    async with open_machines(5) as it:
        assert SYNC_LIMIT_S + 5 <= await seconds_until_expiry(it, fail) <= SYNC_LIMIT_S + 9


@freezable
async def test_sessions_get_no_extra_time_after_a_leader_has_closed_its_links():
    async with open_machines() as it:
        assert await seconds_until_expiry(it, lambda: it.ensemble.crash(it.leader)) < 7
