"""The verdicts of a server on interrupted writes, and the results on which they rest."""

import random

import pytest

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.server.pipeline.outcomes import Evidence, judge
from trioquorum.server.storage.results import SESSION_BYTES_MAX, RecentResults
from trioquorum.tree.apply import Applied
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.sessions import RETRACTED_XIDS, SessionTracker
from trioquorum.wire.fields import encode_text
from trioquorum.wire.outcomes import QUERY_XIDS_MAX, TRACKED_XID_MIN, Verdict, decode_query, encode_query
from trioquorum.wire.records import Op
from trioquorum.wire.txn import TxnHeader
from trioquorum.wire.znode_type import TYPE_QUERY

A, B, C = range(TRACKED_XID_MIN, TRACKED_XID_MIN + 3)
XID_MAX = 2**31 - 1
AFTER_ZXID = 100
COMPLETE = Evidence(has_zookeeper_peer=False, is_retracted=True, executed={}, horizon=AFTER_ZXID, loaded_zxid=0)
EXECUTED, NEVER = Verdict.EXECUTED, Verdict.NEVER_EXECUTED

TABLE = {
    "none-executed": ({}, [NEVER] * 3),
    "prefix-executed": ({"executed": {A: True}}, [EXECUTED, NEVER, NEVER]),
    "first-refused-locally": ({"executed": {B: True}}, [NEVER, EXECUTED, NEVER]),
    "unreadable": ({"executed": {A: False, B: True}}, [Verdict.UNREADABLE, EXECUTED, NEVER]),
    "evicted": ({"horizon": 101}, [Verdict.EVICTED] * 3),
    "evicted-prefix": ({"horizon": 101, "executed": {B: True}}, [Verdict.EVICTED, EXECUTED, NEVER]),
    "reloaded": ({"horizon": 101, "loaded_zxid": 101}, [Verdict.RELOADED] * 3),
    "evicted-after-a-reload": ({"horizon": 102, "loaded_zxid": 101}, [Verdict.EVICTED] * 3),
    "reloaded-long-ago": ({"loaded_zxid": AFTER_ZXID}, [NEVER] * 3),
    "not-retracted": ({"is_retracted": False, "executed": {A: True}}, [Verdict.NOT_RETRACTED] * 3),
    "zookeeper-peer": ({"has_zookeeper_peer": True, "executed": {A: True}}, [Verdict.UNSUPPORTED] * 3),
}


@pytest.mark.parametrize("name", TABLE)
def test_table(name):
    facts, expected = TABLE[name]
    assert judge([A, B, C], AFTER_ZXID, COMPLETE._replace(**facts)) == expected


def test_untracked_xid_is_never_called_unexecuted():
    assert judge([TRACKED_XID_MIN - 1], AFTER_ZXID, COMPLETE) == [Verdict.UNSUPPORTED]


def test_only_a_query_is_decoded_as_one():
    assert decode_query(encode_query(7, [XID_MAX, A])) == (7, [XID_MAX, A])
    for path in ("/zookeeper/outcomes", "/zookeeper/outcomeZ", "/" + "a" * 30):
        assert decode_query(encode_text(path)) is decode_query(encode_text(path) + TYPE_QUERY) is None


@pytest.mark.parametrize("xids", [[A, A], list(range(QUERY_XIDS_MAX + 1))], ids=["repeated", "too-many"])
def test_expensive_query_is_refused(xids):
    with pytest.raises(PeerProtocolError):
        decode_query(encode_query(0, xids))


@pytest.mark.parametrize(
    ("retraction", "xid", "is_retracted"),
    [
        (B, A, True),
        (B, C, False),
        (A, XID_MAX, True),
        (XID_MAX, A, False),
        (A + RETRACTED_XIDS, A, True),
        (B, 5, False),
        (5, 4, False),
    ],
)
def test_leader_refuses_the_xids_before_a_retraction(retraction, xid, is_retracted):
    tracker = SessionTracker(2000)
    tracker.add(1, 10_000, 0)
    assert not tracker.is_retracted(1, xid)
    tracker.retract_before(1, retraction)
    assert tracker.is_retracted(1, xid) is is_retracted
    assert not tracker.is_retracted(2, xid)


def test_new_retraction_replaces_one_that_the_xids_have_reached_again():
    tracker = SessionTracker(2000)
    tracker.add(1, 10_000, 0)
    tracker.retract_before(1, C)
    tracker.retract_before(1, A)
    assert not tracker.is_retracted(1, B)


def test_retraction_ends_before_the_xids_wrap_around():
    tracker = SessionTracker(2000)
    tracker.add(1, 10_000, 0)
    tracker.retract_before(1, B)
    assert not tracker.is_retracted(1, C + RETRACTED_XIDS)
    assert not tracker.is_retracted(1, A)


def new_results(sessions, bytes_max):
    tree = DataTree()
    tree.sessions.update(dict.fromkeys(sessions, 10_000))
    return tree, RecentResults(tree, bytes_max)


def add(results, session, zxid, *, data_bytes=0, parts=0, err=0, is_exact=True, op=Op.SET_DATA):
    applied = Applied(err, op, "/a", bytes(data_bytes + 72))
    if parts:
        applied = Applied(0, Op.MULTI, parts=[applied] * parts)
    results.add(TxnHeader(session, A + zxid, zxid, 0, op), applied, is_exact)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("bytes_max", [0, 3_000, 200_000, 8 << 20])
@pytest.mark.parametrize("sessions", [1, 7, 300])
def test_results_are_bounded_and_have_no_gap_after_the_horizon(bytes_max, sessions):
    rng = random.Random(bytes_max + sessions)
    tree, results = new_results(range(1, sessions), bytes_max)  # The last session is local at first.
    executed = {session: [] for session in range(1, sessions + 1)}
    for zxid in range(1, 2000):
        if zxid == 1000:
            tree.sessions[sessions] = 10_000
        session, err = rng.randint(1, sessions), rng.choice([0, 0, Code.BADVERSION, Code.SESSIONMOVED])
        data_bytes, parts = rng.choice([0, 300, 100_000]), rng.choices([0, 3, 3000], [200, 20, 1])[0]
        add(results, session, zxid, data_bytes=data_bytes, parts=parts, err=err, is_exact=zxid > 50)
        if err != Code.SESSIONMOVED:
            executed[session].append(zxid)
        kept = results.find(session)
        assert [each.zxid for each in kept.headers] == [each for each in executed[session] if each > kept.horizon]
        assert all(each.zxid > 50 for each in kept.headers)
        assert kept.size_bytes <= SESSION_BYTES_MAX
        assert results.size_bytes <= bytes_max
    assert results.size_bytes == sum(results.find(session).size_bytes for session in executed)


def test_busy_sessions_do_not_evict_a_quiet_one():
    _, results = new_results(range(1, 10), 100_000)
    add(results, 1, 1)
    for zxid in range(2, 5000):
        add(results, 2 + zxid % 8, zxid)
    assert [each.zxid for each in results.find(1).headers] == [1]


def test_results_keep_no_large_values_alive():
    _, results = new_results([1], 8 << 20)
    for zxid in range(1, 1001):
        add(results, 1, zxid, data_bytes=100_000)
    assert len(results.find(1).results) == 1000
    assert max(len(each.record) for each in results.find(1).results) < 100


@pytest.mark.parametrize("closes", [True, False], ids=["closed", "expired"])
def test_ended_sessions_leave_no_results_and_advance_no_horizon(closes):
    tree, results = new_results([1], 8 << 20)
    for session in range(2, 1000):
        tree.sessions[session] = 10_000
        add(results, session, 2 * session)
        del tree.sessions[session]
        if closes:
            add(results, session, 2 * session + 1, op=Op.CLOSE_SESSION)
    assert results.size_bytes < 5_000
    assert results.find(1).horizon == 0
