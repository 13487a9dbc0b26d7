"""The decisions to park and resume client connections, and the parts of the leader and learner that they rely on."""

import math
from itertools import combinations

import pytest

from tests.zab.kit import config, member, zx
from tests.zab.learner_stage import make_learner, packet
from trioquorum.errors import PeerProtocolError
from trioquorum.wire.moves import append_barrier, encode_moves
from trioquorum.wire.quorum import PacketType, QuorumPacket, encode_revalidate_reply
from trioquorum.zab.leader import Leader
from trioquorum.zab.learner_effects import AnswerPing, Confirmed, Heard, Moved, Revalidated
from trioquorum.zab.parking import (
    MOVED_SESSIONS_MAX,
    NO_BARRIER,
    PING_REPLIES_MAX,
    UNCOUNTED,
    Barrier,
    LeaderContact,
    MoveLog,
    Reason,
    check_connection,
    check_resumption,
    count_required_moves,
    has_time_to_wait,
    parking_deadline,
)
from trioquorum.zab.quorum import QuorumConfig

THREE, FIVE = config(1, 2, 3, observers=[9]), config(1, 2, 3, 4, 5)


def move_log(epoch, *, required=0, count=0):
    log = MoveLog(epoch, required)
    log.record(count, ())
    return log


# Barriers and moves


@pytest.mark.parametrize(
    ("confirmed_round", "applied_zxid", "reached"), [(3, 7, True), (4, 8, True), (2, 7, False), (3, 6, False)]
)
def test_barrier_needs_both_its_round_and_its_zxid(confirmed_round, applied_zxid, reached):
    assert Barrier(round=3, zxid=7).is_reached(confirmed_round, applied_zxid) is reached


def test_empty_barrier_is_reached_from_the_start():
    assert NO_BARRIER.is_reached(0, 0)


def test_move_log_takes_the_leaders_count_and_collects_sessions():
    log = MoveLog(2, required=0)
    assert (log.count, log.sessions) == (0, set())
    log.record(5, [10, 11])
    log.record(7, [11, 12])
    assert (log.count, log.sessions, log.required) == (7, {10, 11, 12}, 0)


def test_overflowing_move_log_forbids_resuming_but_keeps_counting():
    log = MoveLog(2, required=3)
    log.record(MOVED_SESSIONS_MAX, range(MOVED_SESSIONS_MAX))
    assert (len(log.sessions), log.required) == (MOVED_SESSIONS_MAX, 3)
    for count in (MOVED_SESSIONS_MAX + 1, MOVED_SESSIONS_MAX + 2):
        log.record(count, [count])
        assert (log.count, log.sessions, log.required) == (count, set(), None)


@pytest.mark.parametrize(
    ("reports", "configs", "required"),
    [
        pytest.param({1: (4, 0), 2: (4, 0)}, [THREE], 0, id="no moves"),
        pytest.param({1: (4, 2), 2: (4, 7), 3: (4, 1)}, [THREE], 7, id="the maximum"),
        pytest.param({1: (4, 2), 2: (4, 1), 3: None}, [THREE], 2, id="an unknown count beside a quorum"),
        pytest.param({1: (4, 2), 2: (4, 1), 3: (3, 9)}, [THREE], 2, id="an older count beside a quorum"),
        pytest.param({}, [THREE], None, id="no reports"),
        pytest.param({1: (4, 2), 2: None}, [THREE], None, id="an unknown count"),
        pytest.param({1: (4, 2), 2: (3, 2)}, [THREE], None, id="an older epoch"),
        pytest.param({1: (4, 2), 2: (5, 2)}, [THREE], None, id="the new epoch"),
        pytest.param({1: (4, 2), 9: (4, 2)}, [THREE], None, id="an observer"),
        pytest.param({1: (4, 2), 2: (4, 2)}, [THREE, FIVE], None, id="a quorum of only the first configuration"),
        pytest.param({1: (4, 2), 2: (4, 2)}, [FIVE, THREE], None, id="a quorum of only the last configuration"),
        pytest.param({1: (4, 2), 2: (4, 2), 5: (4, 3)}, [THREE, FIVE], 3, id="a quorum of both configurations"),
    ],
)
def test_required_moves_come_from_a_quorum_that_knows_the_previous_epoch(reports, configs, required):
    assert count_required_moves(5, reports, configs) == required


def test_required_moves_respect_weights():
    weighted = QuorumConfig(member(sid, group=0, weight=weight) for sid, weight in {1: 1, 2: 1, 3: 3}.items())
    assert count_required_moves(5, {1: (4, 2), 2: (4, 2)}, [weighted]) is None
    assert count_required_moves(5, {3: (4, 2)}, [weighted]) == 2


# Parking and resuming

PARKABLE = {
    "was_local": False,
    "is_unsettled": False,
    "other_moves": 0,
    "has_logged_timeout": True,
    "is_overtaken": False,
    "has_unfinished_reply": False,
}
CONNECTION_OBSTACLES = [
    ({"was_local": True}, Reason.LOCAL_SESSION),
    ({"is_unsettled": True}, Reason.CONNECTING),
    ({"other_moves": 1}, Reason.MOVED),
    ({"other_moves": -1}, Reason.MOVED),  # The handshake's own move was never reported.
    ({"has_logged_timeout": False}, Reason.OTHER_TIMEOUT),
    ({"is_overtaken": True}, Reason.LOGIN),
    ({"has_unfinished_reply": True}, Reason.UNFINISHED_REPLY),
]
RESUMABLE = {
    "before": move_log(4, count=3),
    "after": move_log(5, required=3),
    "admits": True,
    "has_same_members": True,
    "has_same_history": True,
}


@pytest.mark.parametrize(("changes", "reason"), [({}, None), *CONNECTION_OBSTACLES])
def test_each_obstacle_alone_closes_a_connection(changes, reason):
    assert check_connection(**PARKABLE | changes) is reason


def test_first_of_two_obstacles_is_reported():
    for (first, reason), (second, _) in combinations(CONNECTION_OBSTACLES, 2):
        assert check_connection(**PARKABLE | first | second) is reason


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, None),
        ({"before": move_log(4, count=4)}, None),
        ({"before": move_log(4, required=None), "after": move_log(5)}, None),
        ({"after": None}, Reason.UNSUPPORTED),
        ({"admits": False}, Reason.NOT_ADMITTING),
        ({"has_same_members": False}, Reason.MEMBERSHIP),
        ({"after": move_log(3)}, Reason.OTHER_EPOCH),
        ({"after": move_log(4)}, Reason.OTHER_EPOCH),
        ({"after": move_log(6)}, Reason.OTHER_EPOCH),
        ({"has_same_history": False}, Reason.TREE_REPLACED),
        ({"before": move_log(4, count=2)}, Reason.MISSED_MOVE),
        ({"after": move_log(5, required=None)}, Reason.MISSED_MOVE),
    ],
)
def test_resuming_needs_every_condition(changes, reason):
    assert check_resumption(**RESUMABLE | changes) is reason


# The deadline


@pytest.mark.parametrize(
    ("heard_at", "timeout_s", "deadline"),
    [
        pytest.param(99, 40, 102, id="a tick after the role's end"),
        pytest.param(91, 40, 101, id="syncLimit after the last contact"),
        pytest.param(99, 5, 101.5, id="half a session timeout after the last contact"),
        pytest.param(-math.inf, 40, -math.inf, id="no contact"),
    ],
)
def test_deadline_is_the_earliest_of_three_limits(heard_at, timeout_s, deadline):
    assert parking_deadline(ended_at=100, heard_at=heard_at, tick_s=2, sync_limit_s=10, timeout_s=timeout_s) == deadline


def test_contact_is_the_time_of_the_last_confirmed_reply():
    contact = LeaderContact(dialled_at=10)
    for now in (11, 12, 13, 14):
        contact.record_reply(now)
    assert contact.heard_at == -math.inf
    for replies, heard_at in [(0, 10), (0, 10), (1, 11), (3, 13), (2, 13), (4, 14), (5, 14)]:
        contact.confirm(replies)
        assert contact.heard_at == heard_at


def test_confirming_a_forgotten_reply_proves_no_contact():
    contact = LeaderContact(dialled_at=0)
    for now in range(1, PING_REPLIES_MAX + 2):
        contact.record_reply(now)
    contact.confirm(1)
    assert contact.heard_at == -math.inf
    contact.confirm(2)
    assert contact.heard_at == 2


# The leader's confirmation rounds


def exchange_pings(leader, *followers):
    for sid in followers:
        leader.pinged(sid)
        leader.ping_answered(sid)


@pytest.mark.parametrize(
    ("voters", "sid", "number"), [(config(1), 1, 0), (THREE, 2, 0), (THREE, 1, 1), (THREE, 9, 1), (FIVE, 2, 1)]
)
def test_round_is_needed_unless_the_peer_and_the_leader_are_a_quorum(voters, sid, number):
    leader = Leader(1, voters, epoch=1)
    assert leader.request_round(sid) == number
    assert leader.start_round() is bool(number)


def test_round_is_confirmed_by_a_quorums_replies_to_later_pings():
    leader = Leader(1, FIVE, epoch=1)
    leader.pinged(3)
    assert leader.request_round(2) == leader.request_round(4) == 1
    assert leader.start_round()
    leader.ping_answered(3)
    exchange_pings(leader, 2)
    assert leader.confirmed_round == 0
    exchange_pings(leader, 3)
    assert leader.confirmed_round == 1
    assert not leader.start_round()


def test_move_during_a_round_waits_for_the_next_round():
    leader = Leader(1, THREE, epoch=1)
    leader.request_round(1)
    assert leader.start_round()
    assert leader.request_round(1) == 2
    assert leader.request_round(2) == 0
    assert not leader.start_round()
    exchange_pings(leader, 2)
    assert leader.start_round()
    assert leader.confirmed_round == 1
    exchange_pings(leader, 3)
    assert leader.confirmed_round == 2


def test_sync_waits_only_for_the_round_of_another_sync():
    leader = Leader(1, THREE, epoch=1)
    for _ in range(2):
        leader.request_round(1)
        assert leader.start_round()
        leader.request_round(1)
        leader.sync(2)  # This follower completes a quorum, so its sync needs no round.
        assert not leader.start_round()
        leader.sync(1)
        assert leader.start_round()
        leader.sync(1)
        assert not leader.start_round()
        exchange_pings(leader, 2)
        assert leader.start_round()
        exchange_pings(leader, 2)


# The learner's packets


def receive(*packets, observer=False):
    learner = make_learner(observer=observer)
    learner.receive_batch([packet(text) for text in ("LEADERINFO:2.0", "DIFF:1.5", "NEWLEADER:2.0", "UPTODATE")])
    return learner.receive_batch(list(packets))


@pytest.mark.parametrize("observer", [False, True])
def test_learner_reports_moves_pings_and_confirmations_in_order(observer):
    assert receive(
        QuorumPacket(PacketType.MOVED, 6, encode_moves(2, [10, 11])),
        packet("PING:2.0"),
        QuorumPacket(PacketType.HEARD, 4),
        QuorumPacket(PacketType.CONFIRMED, 3),
        packet("UPTODATE"),  # A repeated one has no effect.
        observer=observer,
    ) == [Moved(count=6, required=2, sessions=(10, 11)), AnswerPing(zx("2.0")), Heard(4), Confirmed(3)]


def test_revalidation_has_a_barrier_only_if_the_leader_sends_one():
    body = encode_revalidate_reply(10, valid=True)
    assert receive(
        QuorumPacket(PacketType.REVALIDATE, 8, append_barrier(body, 3, 7)), QuorumPacket(PacketType.REVALIDATE, 9, body)
    ) == [Revalidated(10, True, 8, Barrier(round=3, zxid=7)), Revalidated(10, True, 9, NO_BARRIER)]


@pytest.mark.parametrize("kind", [PacketType.MOVED, PacketType.REVALIDATE])
def test_missing_body_is_a_protocol_error(kind):
    with pytest.raises(PeerProtocolError):
        receive(QuorumPacket(kind, 1))


@pytest.mark.parametrize(("count", "report"), [(0, (7, 0)), (1, (7, 1)), (UNCOUNTED, None)])
def test_uncounted_epoch_is_reported_as_unknown(count, report):
    moves = MoveLog(7, 0)
    moves.record(count, ())
    assert moves.report == report


@pytest.mark.parametrize(("timeout_ms", "renews", "waits"), [(7999, True, False), (8000, True, True), (1, False, True)])
def test_only_a_holder_needs_a_session_of_four_ticks(timeout_ms, renews, waits):
    assert has_time_to_wait(timeout_ms, 2000, may_hold_lock=renews) is waits
