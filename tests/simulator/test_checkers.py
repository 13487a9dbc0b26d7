"""Each checker rejects the histories that violate its rule, with a reason, and all accept a correct history.

The histories are made by hand, transaction by transaction and call by call.
"""

import random
import re
from contextlib import nullcontext
from typing import Any

import pytest

from tests.simulator.story import (
    ACL,
    CHANGED,
    CHILDREN,
    CREATED,
    DELETED,
    TIMEOUT_MS,
    A,
    B,
    Story,
    reconnects,
    refused,
    two_sessions,
)
from trioquorum.client import State
from trioquorum.errors import Code
from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.checkers import order, replies, sessions, trees
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import Call, ClientHistory, StateChange
from trioquorum.simulator.workloads import Bank, Ephemerals, Readers, Register, Watching, Workload
from trioquorum.simulator.workloads.register import ACCOUNTS
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.wire.records import (
    ChildrenResponse,
    CreateFlag,
    CreateRequest,
    DataResponse,
    MultiHeader,
    Op,
    PathRequest,
    PathResponse,
    PathVersionRequest,
    PathWatchRequest,
    SetDataRequest,
    StatResponse,
)
from trioquorum.wire.txn import CreateTxn, DeleteTxn, ErrorTxn, MultiTxn, SetDataTxn, SubTxn


def test_valid_history_passes() -> None:
    story = two_sessions()
    made = story.creates(A, "/a", b"1")
    first = story.stat("/a")
    story.sets(A, "/a", b"2", 1)
    story.gets(B, "/a", made.zxid or 0, b"1", first)  # a peer behind: an old value, as it was
    story.gets(B, "/a", 4, b"2", story.stat("/a"))
    story.sets(B, "/a", b"3", 2, expected=1)
    story.fails(A, Op.SET_DATA, SetDataRequest("/a", b"x", 1), Code.BADVERSION)
    story.fails(A, Op.CREATE, CreateRequest("/a", b"", ACL, 0), Code.NODEEXISTS)
    story.fails(B, Op.CREATE, CreateRequest("/b/c", b"", ACL, 0), Code.NONODE)
    story.creates(B, "/e", ephemeral=True, count=2)
    lost = story.begins(A, Op.DELETE, PathVersionRequest("/a", -1))
    story.txn(A, lost.xid, Op.DELETE, DeleteTxn("/a"))
    story.ends(lost, None)
    story.ends(story.begins(A, Op.SET_DATA, SetDataRequest("/a", b"never", -1)), None)
    goodbye = story.begins(B, Op.CLOSE_SESSION, None)
    story.ends(goodbye, story.closes(B, xid=goodbye.xid, paths=["/e"]))
    story.check()


# Writes and their answers


def test_detects_lost_acknowledged_write() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    story.txns.pop()
    refused(story, "a write that was answered is committed", "told=3", "committed=None")


def test_detects_acknowledged_write_with_wrong_zxid() -> None:
    story = two_sessions()
    story.creates(A, "/a").zxid = 4
    refused(story, "a write that was answered is committed", "told=4", "committed=3")


def test_detects_transaction_differing_from_request() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"1")
    story.txns[-1][1].record.data = b"2"  # type: ignore[attr-defined]
    refused(story, "a transaction matches its request", "b'1'", "b'2'")


def test_detects_committed_write_reported_as_failed() -> None:
    story = two_sessions()
    call = story.creates(A, "/a")
    call.error, call.result = Code.NODEEXISTS, None
    refused(story, "a write's reply matches its transaction", "NODEEXISTS", "committed=0")


def test_detects_duplicate_write() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    story.sets(A, "/a", b"x", 1)
    story.txn(A, 2, Op.SET_DATA, SetDataTxn("/a", b"x", 2))
    refused(story, "a request is executed once", "zxid=5", "first=4")


def test_detects_lost_write_committed_out_of_order() -> None:
    story = two_sessions()
    lost = story.ends(story.begins(A, Op.DELETE, PathVersionRequest("/a", -1)), None)
    story.creates(A, "/a")
    story.txn(A, lost.xid, Op.DELETE, DeleteTxn("/a"))
    refused(story, "a session's writes commit in request order", "xid=2", "zxid=3", "behind=4")


@pytest.mark.parametrize(
    "code", [Code.SESSIONMOVED, Code.SESSIONEXPIRED, Code.UNIMPLEMENTED, Code.SYSTEMERROR], ids=lambda code: code.name
)
def test_accepts_lost_write_rejected_out_of_order(code: Code) -> None:
    story = two_sessions()
    lost = story.ends(story.begins(A, Op.DELETE, PathVersionRequest("/a", -1)), None)
    story.creates(A, "/a")
    story.txn(A, lost.xid, Op.ERROR, ErrorTxn(code))
    story.check()


@pytest.mark.parametrize("within_epoch", [False, True])
@pytest.mark.parametrize("sent_before_its_epoch", [False, True])
@pytest.mark.parametrize("takes_effect", [False, True])
def test_lost_write_after_a_read_on_a_newer_connection(within_epoch, sent_before_its_epoch, takes_effect):
    story = two_sessions()
    story.creates(A, "/a")
    story.now = 2.0
    lost = story.ends(story.begins(B, Op.DELETE, PathVersionRequest("/a", -1)), None)
    reconnects(story)
    story.gets(B, "/a", 3, b"", story.stat("/a"))
    story.txn(B, lost.xid, *((Op.DELETE, DeleteTxn("/a")) if takes_effect else (Op.ERROR, ErrorTxn(Code.SESSIONMOVED))))
    established_at = {0: 3.0 if sent_before_its_epoch else 1.0}
    is_wrong = takes_effect and (within_epoch or sent_before_its_epoch)
    with pytest.raises(InvariantViolation, match="its session's earlier writes") if is_wrong else nullcontext():
        replies.check_reads_cover_own_writes(story.history, story.truth(), established_at, within_epoch=within_epoch)


def test_detects_unjustified_write_error() -> None:
    story = two_sessions()
    story.fails(A, Op.DELETE, PathVersionRequest("/zookeeper", -1), Code.NONODE)
    refused(story, "a write is refused for a reason", "told='NONODE'", "path='/zookeeper'")


def test_detects_ignored_expected_version() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    story.sets(A, "/a", b"2", 1, expected=7)
    refused(story, "a conditional write has the expected version", "expected=7", "had=0")


def test_detects_skipped_version() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    story.sets(A, "/a", b"2", 2)
    refused(story, "versions count changes", "had=0", "new=2")


def test_detects_stale_stat_in_write_reply() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    old = story.stat("/a")
    story.sets(A, "/a", b"2", 1).result = StatResponse(old)
    refused(story, "a write returns the resulting Stat", "version=0", "version=1")


def test_detects_wrong_path_in_create_reply() -> None:
    story = two_sessions()
    story.creates(A, "/a").result = PathResponse("/b")
    refused(story, "a create returns the created path", "told='/b'", "made='/a'")


# Reads


def test_detects_read_of_unwritten_value() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"1")
    story.gets(B, "/a", 3, b"2", story.stat("/a"))
    refused(story, "a read shows the tree at its zxid", "b'1'", "b'2'", "zxid=3")


def test_detects_stale_read() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"1")
    old = story.stat("/a")
    story.sets(A, "/a", b"2", 1)
    story.gets(A, "/a", 4, b"1", old)
    refused(story, "a read shows the tree at its zxid", "b'1'", "b'2'", "zxid=4")


def test_detects_false_no_node() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    call = story.begins(B, Op.EXISTS, PathWatchRequest("/a", watch=False))
    story.ends(call, 3, error=Code.NONODE)
    refused(story, "a read shows the tree at its zxid", "seen=<Code.NONODE", "czxid=3")


# Order


def test_detects_real_time_order_violation() -> None:
    story = two_sessions()
    early = story.begins(A, Op.CREATE, CreateRequest("/a", b"", ACL, 0))
    late = story.begins(B, Op.CREATE, CreateRequest("/b", b"", ACL, 0))
    story.txn(B, 1, Op.CREATE, CreateTxn("/b", b"", ACL, False, 1))
    story.txn(A, 1, Op.CREATE, CreateTxn("/a", b"", ACL, False, 2))
    story.ends(early, 4, PathResponse("/a"))
    story.ends(late, 3, PathResponse("/b"))
    story.check()  # at the same time: any order will do
    late.began = story.history.step()[0]
    late.ended = late.began + 1
    refused(story, "zxid order respects real time", "'client-a', 1, 4", "'client-b', 1, 3")


def test_detects_decreasing_session_zxid() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    before = story.stat("/a")
    story.creates(A, "/b", count=2)
    story.gets(A, "/a", 3, b"", before)
    refused(story, "a session's zxid never decreases", "zxid=3", "had=4")


def test_detects_replies_out_of_order() -> None:
    story = two_sessions()
    first = story.begins(A, Op.SYNC, PathRequest("/"))
    story.ends(story.begins(A, Op.SYNC, PathRequest("/")), 2)
    story.ends(first, 2)
    refused(story, "replies come in the order of requests", "xid=1", "after=2")


def test_detects_sync_missing_acknowledged_write() -> None:
    story = two_sessions()
    early = story.begins(B, Op.SYNC, PathRequest("/"))
    story.creates(A, "/a")
    story.ends(early, 2)
    story.check()  # it was asked for before the create was done
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 2)
    refused(story, "a sync covers all earlier acknowledged writes", "'client-b', 2, 2", "'client-a', 1, 3")


def test_a_sync_of_an_older_epoch_is_not_excused() -> None:
    story = two_sessions()
    story.ends(story.begins(A, Op.SET_DATA, SetDataRequest("/", b"", -1)), 2 << 32 | 1)
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 1 << 32 | 9)
    with pytest.raises(InvariantViolation, match="a sync covers all earlier"):
        order.check(story.history)


def test_a_sync_must_cover_what_a_read_has_shown() -> None:
    story = two_sessions()
    story.ends(story.begins(A, Op.EXISTS, PathRequest("/")), 5)
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 4)
    with pytest.raises(InvariantViolation, match="a sync covers all earlier"):
        order.check(story.history)


def test_a_refusal_needs_a_transaction_and_a_cause() -> None:
    story = two_sessions()
    call = story.ends(story.begins(A, Op.SET_DATA, SetDataRequest("/", b"", -1)), 2, error=Code.BADVERSION)
    refused(story, "a write that was answered is committed")
    call.error = Code.SYSTEMERROR
    story.check()
    replies.check_refusals_have_causes(story.history, {Code.SYSTEMERROR: True})
    with pytest.raises(InvariantViolation, match="only for a cause that exists"):
        replies.check_refusals_have_causes(story.history, {Code.SYSTEMERROR: False})


# Sessions


def test_detects_premature_session_expiry() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    story.closes(A, time_ms=TIMEOUT_MS - 50)
    refused(story, "a session does not expire before its timeout", "last_write_ms=3", "expired_ms=9950")


@pytest.mark.parametrize("reuses_xid", [False, True])
@pytest.mark.parametrize("throttled", [False, True])
@pytest.mark.parametrize("expires_after_ms", [TIMEOUT_MS - 50, TIMEOUT_MS, TIMEOUT_MS + 2950, TIMEOUT_MS + 3000])
def test_timeout_of_a_throttled_write_counts_from_when_it_was_sent(throttled, reuses_xid, expires_after_ms):
    story = two_sessions()
    earlier = story.creates(A, "/earlier")
    story.now, waited_ms = 2.0, 3000
    sent_ms = WALL_CLOCK_START_MS + 2000
    write = story.ends(story.begins(A, Op.CREATE, CreateRequest("/a", b"", ACL, 0)), None)
    if reuses_xid:  # Another process has resumed the session.
        write.xid = earlier.xid
    story.txn(A, write.xid, Op.CREATE, CreateTxn("/a", b"", ACL, False, 2), sent_ms + waited_ms)
    story.closes(A, time_ms=sent_ms + expires_after_ms)
    is_early = expires_after_ms < TIMEOUT_MS + (0 if throttled else waited_ms)
    with pytest.raises(InvariantViolation, match="does not expire before its timeout") if is_early else nullcontext():
        sessions.check(story.history, story.truth(), throttled=throttled)


def test_detects_live_session_reported_as_expired() -> None:
    story = two_sessions()
    story.turns(A, State.EXPIRED)
    refused(story, "only sessions that ended are called expired", "session=10")


def test_detects_uncommitted_session() -> None:
    story = two_sessions()
    story.txns.pop()
    refused(story, "a session that was granted exists", "session=11")


def test_detects_acknowledged_close_without_transaction() -> None:
    story = two_sessions()
    goodbye = story.begins(A, Op.CLOSE_SESSION, None)
    story.ends(goodbye, story.closes(B, xid=goodbye.xid))
    with pytest.raises(InvariantViolation, match="closeSession ends the session: session=10, told=3, closed=None"):
        sessions.check(story.history, story.truth())


def test_detects_request_served_after_session_end() -> None:
    story = two_sessions()
    story.closes(A, time_ms=TIMEOUT_MS + 1)
    story.ends(story.begins(A, Op.SYNC, PathRequest("/")), 3)
    refused(story, "no request is served after its session has ended", "zxid=3", "closed=3")


def test_detects_ephemeral_outliving_session() -> None:
    story = two_sessions()
    story.creates(A, "/e", ephemeral=True)
    story.closes(A, paths=["/other"], time_ms=TIMEOUT_MS * 2)
    refused(story, "closeSession lists all ephemerals of the session", "'/e'", "'/other'")


def test_detects_write_by_ended_session() -> None:
    story = two_sessions()
    story.closes(A, time_ms=TIMEOUT_MS * 2)
    story.creates(A, "/a")
    refused(story, "only live sessions write", "session=10", "zxid=4")


# Sequential nodes and locks


def queues(story: Story, session: int, number: int, count: int) -> Call:
    """Record the creation of a lock ticket below ``/lock``."""
    prefix = f"/lock/{session:x}-"
    call = story.begins(session, Op.CREATE, CreateRequest(prefix, b"", ACL, int(CreateFlag.EPHEMERAL_SEQUENTIAL)))
    path = f"{prefix}{number:010d}"
    zxid = story.txn(session, call.xid, Op.CREATE, CreateTxn(path, b"", ACL, True, count))
    return story.ends(call, zxid, PathResponse(path))


def test_detects_non_increasing_sequence_numbers() -> None:
    story = two_sessions()
    story.creates(A, "/lock")
    queues(story, A, 1, 1)
    queues(story, B, 2, 2)
    story.check()
    queues(story, A, 2, 3)
    refused(story, "sequence numbers rise", "parent='/lock', number=2, zxid=6, before=2, before_zxid=5")


def test_detects_two_lock_holders() -> None:
    story = two_sessions()
    story.creates(A, "/lock")
    story.creates(A, "/fence", count=2)
    queues(story, A, 0, 1)
    queues(story, B, 1, 2)
    story.sets(A, "/fence", b"A", 1)
    order.check_locks(story.truth(), "/lock", "/fence")
    story.sets(B, "/fence", b"B", 2)
    story.check()
    with pytest.raises(
        InvariantViolation, match="only the holder of a lock acts on it: lock='/lock', zxid=8, acted=11, held=10"
    ):
        order.check_locks(story.truth(), "/lock", "/fence")


# Watches


def watched(*, then: int = 1) -> Story:
    """Return a history in which B watches the data of ``/a`` from zxid 3, and A changes it at 4, 5 and so on."""
    story = two_sessions()
    story.turns(B, State.CONNECTED)
    story.creates(A, "/a", b"0")
    story.gets(B, "/a", 3, b"0", story.stat("/a"), watched=True)
    for version in range(1, then + 1):
        story.sets(A, "/a", b"%d" % version, version)
    return story


def test_accepts_timely_watch_events() -> None:
    story = watched()
    story.notify(B, CHANGED, "/a", 4)
    story.gets(B, "/a", 4, b"1", story.stat("/a"), watched=True)
    reconnects(story)
    story.sets(A, "/a", b"2", 2)
    story.notify(B, CHANGED, "/a", -1)
    story.gets(B, "/a", 5, b"2", story.stat("/a"))
    story.check()


def test_detects_reply_before_watch_event() -> None:
    story = watched()
    story.gets(B, "/a", 4, b"1", story.stat("/a"))
    story.notify(B, CHANGED, "/a", 4)
    refused(
        story,
        "a watch event precedes the reply that shows the change",
        "path='/a', watched_since=3, changed=4, seen=4, by_xid=2",
    )


def test_detects_event_missed_across_reconnect() -> None:
    story = watched()
    reconnects(story)
    story.gets(B, "/a", 4, b"1", story.stat("/a"))
    refused(story, "a watch event precedes the reply that shows the change", "changed=4, seen=4")


def test_detects_duplicate_watch_event() -> None:
    story = watched()
    story.notify(B, CHANGED, "/a", 4)
    story.notify(B, CHANGED, "/a", 4)
    refused(story, "only requested events are delivered, and only once", "'NODE_DATA_CHANGED', zxid=4")


def test_detects_unrequested_watch_event() -> None:
    story = watched()
    story.notify(B, CHILDREN, "/", 3)
    refused(story, "only requested events are delivered, and only once", "path='/', event='NODE_CHILDREN_CHANGED'")


def test_detects_watch_skipping_first_change() -> None:
    story = watched(then=2)
    story.notify(B, CHANGED, "/a", 5)
    refused(
        story, "a one-shot watch reports the first change after it was set", "zxid=5", "first=(4, 'NODE_DATA_CHANGED')"
    )


def test_detects_wrong_watch_event_type() -> None:
    story = watched()
    story.notify(B, DELETED, "/a", 4)
    refused(story, "a one-shot watch reports the first change after it was set", "event='NODE_DELETED'")


def test_detects_event_for_change_before_watch() -> None:
    story = watched(then=0)
    story.notify(B, CREATED, "/a", 3)
    refused(story, "a one-shot watch reports the first change after it was set", "zxid=3", "first=None")


def test_detects_catch_up_event_without_reconnect() -> None:
    story = watched()
    story.notify(B, CHANGED, "/a", -1)
    refused(story, "catch-up events follow only a reconnect", "watched_since=3")


def test_detects_catch_up_event_without_change() -> None:
    story = watched(then=0)
    reconnects(story)
    story.notify(B, CHANGED, "/a", -1)
    refused(story, "a catch-up event reports a real change", "watched_since=3")


def test_accepts_one_catch_up_delete_event_per_watch() -> None:
    story = watched(then=0)
    call = story.begins(B, Op.GET_CHILDREN, PathWatchRequest("/a", watch=True), watched=True)
    story.ends(call, 3, ChildrenResponse([]))
    reconnects(story)
    gone = story.begins(A, Op.DELETE, PathVersionRequest("/a", -1))
    story.ends(gone, story.txn(A, gone.xid, Op.DELETE, DeleteTxn("/a")))
    story.notify(B, DELETED, "/a", -1)
    story.notify(B, DELETED, "/a", -1)
    story.check()
    story.notify(B, DELETED, "/a", -1)
    refused(story, "only requested events are delivered, and only once", "'NODE_DELETED', zxid=-1")


def test_exists_watch_survives_create_and_delete_while_disconnected() -> None:
    story = two_sessions()
    story.turns(B, State.CONNECTED)
    call = story.begins(B, Op.EXISTS, PathWatchRequest("/a", watch=True), watched=True)
    story.ends(call, 2, error=Code.NONODE)
    reconnects(story)
    story.creates(A, "/a")
    gone = story.begins(A, Op.DELETE, PathVersionRequest("/a", -1))
    story.ends(gone, story.txn(A, gone.xid, Op.DELETE, DeleteTxn("/a")))
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 4)
    story.check()
    story.creates(A, "/a", count=2)
    story.notify(B, CREATED, "/a", 5)
    story.check()
    story.records[B].seen.pop()
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 5)
    refused(story, "a watch event precedes the reply that shows the change", "path='/a'", "changed=5, seen=5")


def test_accepts_no_event_for_create_and_delete_in_one_multi() -> None:
    story = two_sessions()
    story.turns(B, State.CONNECTED)
    call = story.begins(B, Op.EXISTS, PathWatchRequest("/a", watch=True), watched=True)
    story.ends(call, 2, error=Code.NONODE)
    reconnects(story)
    made = SubTxn(Op.CREATE, CreateTxn("/a", b"", [], False, 1).encode())
    story.txn(A, 99, Op.MULTI, MultiTxn([made, SubTxn(Op.DELETE, DeleteTxn("/a").encode())]))
    story.ends(story.begins(B, Op.SYNC, PathRequest("/")), 3)
    story.check()


# Multis and what workloads know


def transfers(story: Story, amount: int, *, done: int | None = None) -> Call:
    """Record a transfer that debits ``amount`` from account a and credits ``done`` (default: all) to b."""
    first, second = b"%d" % -amount, b"%d" % (amount if done is None else done)
    parts = [SetDataRequest("/bank/a", first, 0), SetDataRequest("/bank/b", second, 0)]
    body = b"".join(MultiHeader(Op.SET_DATA, False, -1).encode() + part.encode() for part in parts)
    call = story.begins(A, Op.MULTI, None)
    call.body = body + MultiHeader(-1, True, -1).encode()
    txns = [SubTxn(Op.SET_DATA, SetDataTxn(part.path or "", part.data, 1).encode()) for part in parts]
    zxid = story.txn(A, call.xid, Op.MULTI, MultiTxn(txns))
    return story.ends(call, zxid, [story.stat("/bank/a"), story.stat("/bank/b")])


def bank() -> Story:
    story = two_sessions()
    story.creates(A, "/bank")
    for count, account in enumerate(ACCOUNTS, 1):
        story.creates(A, account, count=count)
    return story


class NoScene:
    def __init__(self) -> None:
        self.rng = random.Random(0)
        self.history = ClientHistory(lambda: 0.0)
        self.pause_s = 1.0
        self.over = True


def workload(kind: type[Workload]) -> Any:
    return kind(NoScene())  # type: ignore[arg-type]


def test_detects_partial_multi() -> None:
    story = bank()
    transfers(story, 5)
    story.check()
    workload(Bank).check(story.truth())
    multi: Any = story.txns[-1][1].record
    multi.txns.pop()
    refused(story, "a multi is atomic", "asked=2, done=1")


def test_accepts_multi_rejected_after_session_end() -> None:
    """Each part of the multi has its own error."""
    story = bank()
    late = transfers(story, 5)
    story.txns.pop()
    late.zxid = late.result = None
    goodbye = story.begins(A, Op.CLOSE_SESSION, None)
    story.ends(goodbye, story.closes(A, xid=goodbye.xid))
    codes = Code.SESSIONEXPIRED, Code.RUNTIMEINCONSISTENCY
    refusals = MultiTxn([SubTxn(Op.ERROR, ErrorTxn(code).encode()) for code in codes])
    story.txn(A, late.xid, Op.MULTI, refusals)
    story.check()


def test_detects_failed_multi_with_effects() -> None:
    story = bank()
    transfers(story, 5).result = [Code.OK, Code.BADVERSION]
    refused(story, "a multi that failed changed nothing", "BADVERSION", "done=2")


def test_detects_unbalanced_bank_transfer() -> None:
    story = bank()
    transfers(story, 5, done=6)
    with pytest.raises(InvariantViolation, match="balances sum to zero: zxid=8, total=1"):
        workload(Bank).check(story.truth())


def test_detects_ephemeral_deleted_by_other_session() -> None:
    story = two_sessions()
    story.creates(A, "/ephemerals")
    story.creates(A, "/ephemerals/a", ephemeral=True)
    workload(Ephemerals).check(story.truth())
    story.txn(B, 1, Op.DELETE, DeleteTxn("/ephemerals/a"))
    with pytest.raises(
        InvariantViolation, match=r"only its own session removes an ephemeral: .*owner=10, removed_by=11"
    ):
        workload(Ephemerals).check(story.truth())


def test_detects_two_compare_and_set_winners() -> None:
    story = two_sessions()
    story.creates(A, "/register")
    story.creates(A, "/register/a")
    story.sets(A, "/register/a", b"mine", 1)
    register = workload(Register)
    register.won[4, "/register/a", 1] = b"mine"
    register.check(story.truth())
    register.won[4, "/register/a", 1] = b"other"
    with pytest.raises(
        InvariantViolation, match=r"one client wins each version: .*winner=b'other', there=b'mine', zxid=5"
    ):
        register.check(story.truth())


def test_detects_watcher_called_twice() -> None:
    watching = workload(Watching)
    watching.told = [1, 0, 2]
    with pytest.raises(InvariantViolation, match="a one-shot watcher fires at most once: watcher=2, times=2"):
        watching.check(two_sessions().truth())
    watching.told.clear()
    watching.lasting[DELETED] = 1
    with pytest.raises(InvariantViolation, match="an event is delivered once: event='NODE_DELETED', times=1, events=0"):
        watching.check(two_sessions().truth())


# Histories


def test_history_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    history = ClientHistory(clock=lambda: 0.0)
    monkeypatch.setattr("trioquorum.simulator.history.CALLS_MAX", 10_001)
    assert not history.full
    history.calls = 1
    assert history.full
    history.calls = 10_001
    with pytest.raises(InvariantViolation, match="the client history stays within its limit: calls=10001"):
        history.step()


# Trees


def test_detects_diverged_trees() -> None:
    story = two_sessions()
    one = story.tree()
    story.creates(A, "/a")
    two = story.tree()
    trees.check_equal({"peer_1": two, "peer_2": story.tree()})
    with pytest.raises(
        InvariantViolation, match=r"all peers hold the same tree: peer_1=.*'/a': None.*peer_2=.*'/a': \("
    ):
        trees.check_equal({"peer_1": one, "peer_2": two})


def test_detects_tree_differing_from_model() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"1")
    tree = story.tree()
    truth = CommittedHistory(story.txns, tree)
    trees.check_matches_model(truth)
    tree.set_data("/a", b"2", 0, 3, 3)
    with pytest.raises(InvariantViolation, match=r"a node matches the model: path='/a', tree=.*b'2'.*b'1'"):
        trees.check_matches_model(truth)


def test_tree_diff_shows_only_differing_fields() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"1")
    one, two = story.tree(), story.tree()
    two.set_data("/a", b"1", 7, 3, 3)
    differ = "peer_1={'/a': {'stat': {'version': 0}}}, peer_2={'/a': {'stat': {'version': 7}}}"
    with pytest.raises(InvariantViolation, match=re.escape(differ)):
        trees.check_equal({"peer_1": one, "peer_2": two})


def test_checkers_run_independently() -> None:
    story = two_sessions()
    story.creates(A, "/a")
    truth = story.truth()
    order.check(story.history)
    replies.check(story.history, truth)
    sessions.check(story.history, truth)


# Peers without a leader


def asks_without_a_leader(story: Story, op: Op, zxid: int, error: Code | None = None, result: Any = None) -> Call:
    writes = op is Op.SET_DATA
    call = story.begins(B, op, SetDataRequest("/a", b"1", -1) if writes else PathWatchRequest("/a", watch=False))
    call.read_only = True
    return story.ends(call, zxid, result, error)


def test_accepts_stale_reads_from_read_only_peer() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"0")
    stat = story.stat("/a")
    story.sets(A, "/a", b"1", 1)
    asks_without_a_leader(story, Op.GET_DATA, 3, result=DataResponse(b"0", stat))
    asks_without_a_leader(story, Op.SET_DATA, 3, Code.NOTREADONLY)
    asks_without_a_leader(story, Op.SYNC, 3, Code.NOTREADONLY)
    # Its log ends in what was never committed: nobody can know that.
    asks_without_a_leader(story, Op.GET_DATA, 77, result=DataResponse(b"?", stat))
    story.check()


def test_detects_unwritten_value_from_read_only_peer() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"0")
    asks_without_a_leader(story, Op.GET_DATA, 3, result=DataResponse(b"1", story.stat("/a")))
    refused(story, "a read shows the tree at its zxid", "zxid=3")


def test_detects_decreasing_zxid_on_read_only_peer() -> None:
    story = two_sessions()
    story.creates(A, "/a", b"0")
    asks_without_a_leader(story, Op.GET_DATA, 3, result=DataResponse(b"0", story.stat("/a")))
    asks_without_a_leader(story, Op.GET_DATA, 2, Code.NONODE)
    refused(story, "a session's zxid never decreases", "zxid=2, had=3")


@pytest.mark.parametrize("op", [Op.SET_DATA, Op.SYNC])
def test_detects_write_accepted_by_read_only_peer(op: Op) -> None:
    story = two_sessions()
    asks_without_a_leader(story, op, 2)
    refused(story, "a read-only peer refuses writes", f"op='{op.name}', told=None")


def test_accepts_read_only_client_closing_without_leader() -> None:
    readers = workload(Readers)
    lives = (
        (State.CONNECTED_READ_ONLY, State.CONNECTING, State.CONNECTED_READ_ONLY, State.CLOSED),
        (State.CONNECTED, State.CLOSED),
    )
    for states in lives:
        record = readers.context.history.session("reader-0")
        record.seen.extend(StateChange(state, 1, 0.0) for state in states)
    readers.check(two_sessions().truth())


def test_detects_read_only_session_not_upgraded() -> None:
    readers = workload(Readers)
    record = readers.context.history.session("reader-0")
    for state in (State.CONNECTED_READ_ONLY, State.CONNECTING, State.CONNECTED, State.CLOSED):
        record.seen.append(StateChange(state, 1, 0.0))
    readers.check(two_sessions().truth())
    del record.seen[1:3]
    with pytest.raises(
        InvariantViolation, match="read-only sessions are upgraded once there is a leader: client='reader-0'"
    ):
        readers.check(two_sessions().truth())
