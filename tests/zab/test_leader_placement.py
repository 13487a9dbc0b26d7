"""When a degraded leader hands over, and to which peer."""

from itertools import pairwise, product

import pytest

from tests.zab.election_world import members
from trioquorum.zab.leader_placement import (
    BACKOFF_TICKS,
    Delay,
    FollowerReport,
    LatePings,
    LeaderReport,
    LogReport,
    QuerySchedule,
    Stalls,
    Trouble,
    Verdict,
    decide,
    time_to_quorum,
)
from trioquorum.zab.quorum import QuorumConfig

FIVE = QuorumConfig(members([1, 2, 3, 4, 5]))


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ({2: 0.1, 3: 0.3, 4: 0.2, 5: 9.0}, 0.2),
        ({2: 0.1, 3: 0.3}, 0.3),
        ({2: 0.1}, None),
        ({2: 0.1, 6: 0.1, 7: 0.1}, None),
        ({}, None),
    ],
)
def test_time_to_quorum_with_majority(times: dict[int, float], expected: float | None) -> None:
    assert time_to_quorum(FIVE, 1, times) == expected


def test_time_to_quorum_with_groups() -> None:
    config = QuorumConfig(members([1, 2, 3, 4], groups={1: 1, 2: 1, 3: 2, 4: 2}))
    assert time_to_quorum(config, 1, {2: 0.1, 3: 0.2}) is None
    assert time_to_quorum(config, 1, {2: 0.1, 3: 0.2, 4: 0.3}) == 0.3


def test_time_to_quorum_of_a_single_voter_is_zero() -> None:
    assert time_to_quorum(QuorumConfig(members([1])), 1, {}) == 0.0


def leader(config=FIVE, synced=(2, 3, 4, 5), **state):
    return LeaderReport(1, config, tick_s=1.0, sync_limit_s=5.0, synced=frozenset(synced), **state)


TROUBLED = {
    Trouble.HUNG_LOG: {"log": LogReport(flush_s=5.0)},
    Trouble.NO_CAPACITY: {"shortage": "memory"},
    Trouble.SLOW: {"delay": Delay(flush_s=1.0)},
}


@pytest.mark.parametrize(
    ("log", "hangs"),
    [
        (LogReport(flush_s=4.9), False),
        (LogReport(flush_s=5.0), True),
        (LogReport(flush_s=0.4, half_full=True), False),
        (LogReport(flush_s=0.5, half_full=True), True),
        (LogReport(flush_s=1.9, flush_bytes=20_000_000, half_full=True), False),
        (LogReport(flush_s=2.0, flush_bytes=20_000_000, half_full=True), True),
        (LogReport(flush_s=5.0, flush_bytes=900_000_000, half_full=True), True),
    ],
)
def test_flush_timeout_is_sync_limit_and_shorter_once_the_queue_is_half_full(log, hangs):
    """With a half-full queue, a flush gets half a tick, or the time that a healthy disk needs for its size."""
    assert QuerySchedule().observe(0, leader(log=log)) is (Trouble.HUNG_LOG if hangs else None)


@pytest.mark.parametrize(("voters", "expected"), [([1], None), ([1, 2], None), ([1, 2, 3], Trouble.HUNG_LOG)])
def test_hung_log_is_a_trouble_only_if_the_other_voters_are_a_quorum(voters, expected):
    report = leader(QuorumConfig(members(voters)), synced=voters[1:], **TROUBLED[Trouble.HUNG_LOG])
    assert QuerySchedule().observe(0, report) is expected


def test_slowness_requires_consecutive_slow_ticks() -> None:
    schedule, delays = QuerySchedule(), (0.5, 0.4, 0.5, 1.5, 0.5, 0.0, 3.0)
    due = [tick for tick, delay in enumerate(delays) if schedule.observe(tick, leader(delay=Delay(delay)))]
    assert due == [3, 4]


def test_recent_handovers_raise_slowness_threshold() -> None:
    for handovers, ticks in enumerate((2, 8, 32)):
        schedule, slow = QuerySchedule(), leader(delay=Delay(5.0), recent_handovers=handovers)
        assert [schedule.observe(tick, slow) for tick in range(ticks)] == [None] * (ticks - 1) + [Trouble.SLOW]


@pytest.mark.parametrize("trouble", Trouble)
def test_queries_back_off_without_delaying_those_for_another_trouble(trouble):
    schedule, queries = QuerySchedule(), []
    first, longest = BACKOFF_TICKS[trouble]
    for now in (half_ticks / 2 for half_ticks in range(6 * longest)):
        if schedule.observe(now, leader(**TROUBLED[trouble])):
            queries.append(now)
            schedule.postpone(now, trouble)
    pauses = [after - before for before, after in pairwise(queries)]
    assert pauses == [min(first * 2**count, longest) for count in range(len(pauses))]
    assert pauses[-1] == longest
    schedule.postpone(now, trouble)
    for other in {Trouble.HUNG_LOG, Trouble.NO_CAPACITY} - {trouble}:
        assert schedule.observe(now, leader(**TROUBLED[trouble], **TROUBLED[other])) is other


REPLIES = {
    "healthy": FollowerReport(7, 0.01, has_capacity=True),
    "slow": FollowerReport(7, 0.9, has_capacity=True),
    "full": FollowerReport(7, 0.01, has_capacity=False),
    "older version": FollowerReport(7, -0.001, has_capacity=None),
    "silent": None,
}
UNAFFECTED = {
    Trouble.HUNG_LOG: {"healthy", "slow", "full", "older version"},
    Trouble.NO_CAPACITY: {"healthy", "slow"},
    Trouble.SLOW: {"healthy"},
}


@pytest.mark.parametrize("weights", [None, {1: 1, 2: 1, 3: 1, 4: 1, 5: 0}], ids=["majority", "weight 0"])
@pytest.mark.parametrize("trouble", Trouble)
def test_leader_hands_over_exactly_if_a_quorum_does_not_share_its_trouble(trouble, weights):
    config = QuorumConfig(members(range(1, 6), groups=dict.fromkeys(weights, 1), weights=weights)) if weights else FIVE
    for kinds, queue_full, reconfigures in product(product(REPLIES, repeat=4), (False, True), (False, True)):
        kind_of = dict(enumerate(kinds, start=2))
        replies = {sid: REPLIES[kind] for sid, kind in kind_of.items() if REPLIES[kind]}
        state = TROUBLED[trouble] | {"log": LogReport(flush_s=5.0, full=queue_full), "reconfigures": reconfigures}
        verdict = decide(trouble, leader(config, **state), replies)
        unaffected = {sid for sid, kind in kind_of.items() if kind in UNAFFECTED[trouble]}
        if config.contains_quorum(unaffected) and not reconfigures:
            able = {sid for sid in unaffected if config.can_lead(sid)}
            assert verdict in ({sid for sid in able if kind_of[sid] != "full"} or able)
        else:
            assert verdict is (Verdict.STEP_DOWN if trouble is Trouble.HUNG_LOG and queue_full else Verdict.STAY)


@pytest.mark.parametrize("trouble", Trouble)
@pytest.mark.parametrize("synced", [(2, 3), (2, 3, 4)])
def test_only_a_hung_leader_that_its_followers_need_steps_down_without_a_query(trouble, synced):
    state = TROUBLED[trouble] | {"log": LogReport(flush_s=5.0, full=True)}
    steps_down = trouble is Trouble.HUNG_LOG and len(synced) == 2
    assert decide(trouble, leader(synced=synced, **state), None) is (Verdict.STEP_DOWN if steps_down else Verdict.STAY)


@pytest.mark.parametrize("trouble", [Trouble.NO_CAPACITY, Trouble.SLOW])
def test_leader_stays_if_its_trouble_ended_during_the_query(trouble):
    assert decide(trouble, leader(), dict.fromkeys((2, 3, 4, 5), FollowerReport(7, 0.0, True))) is Verdict.STAY


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (1.0, {2: 0.25, 3: 0.01}, 3),
        (1.0, {2: 0.01, 3: 0.01}, 3),
        (1.0, {2: 0.25, 3: 0.9}, 2),
        (1.0, {2: 0.0, 3: 0.9}, 2),
        (1.0, {2: 0.26, 3: 0.9}, None),
        (1.0, {2: 1.0, 3: 1.0}, None),
        (1.0, {}, None),
    ],
)
def test_successor_must_be_much_faster(own: float, others: dict[int, float], expected: int | None) -> None:
    replies = {sid: FollowerReport(7, delay_s, has_capacity=True) for sid, delay_s in others.items()}
    assert decide(Trouble.SLOW, leader(delay=Delay(own)), replies) == (expected or Verdict.STAY)


@pytest.mark.parametrize(("trouble", "expected"), [(Trouble.SLOW, 2), (Trouble.HUNG_LOG, 3), (Trouble.NO_CAPACITY, 3)])
def test_successor_is_the_fastest_for_a_slow_leader_and_otherwise_has_the_longest_log(trouble, expected):
    replies = {2: FollowerReport(7, 0.01, True), 3: FollowerReport(9, 0.1, True), 4: FollowerReport(8, 0.05, True)}
    assert decide(trouble, leader(**TROUBLED[trouble]), replies) == expected


@pytest.mark.parametrize(("delay_s", "expected"), [(0.499, Verdict.STAY), (0.5, 2)])
def test_leader_hands_over_from_a_delay_of_half_a_tick(delay_s: float, expected: int | Verdict) -> None:
    replies = {2: FollowerReport(7, 0.01, has_capacity=True)}
    assert decide(Trouble.SLOW, leader(delay=Delay(delay_s)), replies) == expected


def stalls(*ends: float, length: float = 1.0) -> Stalls:
    found = Stalls()
    for end in ends:
        found.add(end, length)
    return found


@pytest.mark.parametrize(
    ("ends", "now", "expected"),
    [
        ((1, 4), 4, 0.0),
        ((1, 4, 7), 7, 1.0),
        ((1, 4, 7), 14, 1.0),
        ((1, 4, 7), 14.1, 0.0),
        ((1, 15, 29), 29, 1.0),
        ((1, 15, 30), 30, 1.0),
        ((1, 16, 31), 31, 0.0),
        ((1, 100, 103, 106), 106, 1.0),
    ],
)
def test_recurring_stall_threshold(ends: tuple[float, ...], now: float, expected: float) -> None:
    assert stalls(*ends).recurring(now) == expected


def test_stall_history_reports_recurring_and_longest_durations() -> None:
    found = stalls(1, 4)
    found.add(9, 3.0)
    assert (found.recurring(9), found.longest(9), found.longest(69), found.longest(70)) == (1.0, 3.0, 3.0, 0.0)
    found.clear()
    assert (found.recurring(9), found.longest(9)) == (0.0, 0.0)


@pytest.mark.parametrize("trouble", Trouble)
@pytest.mark.parametrize(
    ("failed", "expected"), [((), 5), ((5,), 4), ((5, 4), 3), ((5, 4, 3, 2), 5), ((5, 5, 4, 4, 3, 3, 2), 2)]
)
def test_successor_has_the_fewest_failed_handovers(trouble, failed, expected):
    followers = {sid: FollowerReport(sid, 0.0, True) for sid in (2, 3, 4, 5)}
    assert decide(trouble, leader(failed_successors=failed, **TROUBLED[trouble]), followers) == expected


@pytest.mark.parametrize("trouble", Trouble)
def test_only_a_hung_log_justifies_a_successor_that_failed_twice(trouble):
    followers = {sid: FollowerReport(sid, 0.0, True) for sid in (2, 3, 4, 5)}
    verdict = decide(trouble, leader(failed_successors=(2, 3, 4, 5) * 2, **TROUBLED[trouble]), followers)
    assert verdict == (5 if trouble is Trouble.HUNG_LOG else Verdict.STAY)


def test_failed_successor_is_preferred_to_one_without_capacity():
    trouble = Trouble.HUNG_LOG  # No other trouble makes a follower without capacity a candidate.
    followers = {sid: FollowerReport(sid, 0.0, sid == 2) for sid in (2, 3, 4, 5)}
    assert decide(trouble, leader(failed_successors=(2,), **TROUBLED[trouble]), followers) == 2


@pytest.mark.parametrize(
    ("replies", "now", "rtt_s", "expected_s"),
    [
        pytest.param([], 0, 0.25, 0.25, id="a fast link"),
        pytest.param([], 1, 0.5, 0, id="an unanswered ping"),
        pytest.param([(0, 5), (1, 5), (4, 5)], 5, 1, 0, id="one outage"),
        pytest.param([(0, 5), (6, 6.25)], 7, 1, 0, id="a fast ping after the outage"),
        pytest.param([(0, 0.5), (0.5, 1)], 1, 0.5, 0.5, id="two late round trips in a row"),
        pytest.param([(0, 1), (59, 61)], 61, 2, 2, id="two outages within a minute"),
        pytest.param([(0, 1), (60, 62)], 62, 2, 0, id="two outages far apart"),
    ],
)
def test_late_ping_counts_only_if_lateness_recurs(replies, now, rtt_s, expected_s):
    pings = LatePings(tick_s=2)
    for sent_at, answered_at in replies:
        pings.record_reply(answered_at, sent_at)
    assert pings.discount_outage(now, rtt_s) == expected_s
