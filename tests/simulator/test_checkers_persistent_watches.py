"""How the history checker treats persistent watches."""

import pytest

from tests.simulator.story import CHANGED, CHILDREN, CREATED, A, B, Story, reconnects, refused, two_sessions
from trioquorum.client import State
from trioquorum.errors import Code
from trioquorum.simulator.history import Call
from trioquorum.wire.records import Op, PathRequest, PathTypeRequest
from trioquorum.wire.txn import DeleteTxn, MultiTxn, SetDataTxn, SubTxn

LASTS = "a persistent watch reports every change, in order, before it is visible"


def adds(story: Story, path: str, zxid: int, *, recursive: bool = False) -> Call:
    """Record that B adds a persistent watch on ``path`` at ``zxid``."""
    call = story.begins(B, Op.ADD_WATCH, PathTypeRequest(path, int(recursive)), watched=True)
    return story.ends(call, zxid)


def lasting(path: str = "/a", *, recursive: bool = False) -> Story:
    """Return a history in which B watches ``path`` from zxid 3, when ``/a`` exists; A creates ``/a/b`` at 4, sets it at
    5.
    """
    story = two_sessions()
    story.turns(B, State.CONNECTED)
    story.creates(A, "/a")
    adds(story, path, 3, recursive=recursive)
    story.creates(A, "/a/b")
    story.sets(A, "/a/b", b"1", 1)
    return story


def shows(story: Story, zxid: int) -> None:
    """Record a reply to B that carries only ``zxid``."""
    story.ends(story.begins(B, Op.WHO_AM_I, PathRequest("/")), zxid)


def test_accepts_complete_persistent_watch_events() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    story.sets(A, "/a", b"1", 1)
    story.notify(B, CHANGED, "/a", 6)
    shows(story, 6)
    story.check()
    story = lasting(recursive=True)
    story.notify(B, CREATED, "/a/b", 4)
    story.notify(B, CHANGED, "/a/b", 5)
    shows(story, 5)
    story.check()


@pytest.mark.parametrize("recursive", [False, True])
def test_detects_missed_event(recursive: bool) -> None:
    story = lasting("/a" if not recursive else "/", recursive=recursive)
    shows(story, 4)
    refused(story, LASTS, "zxid=4, due=", "told=[], seen_by='reply 2'")


def test_detects_gap_in_events() -> None:
    story = lasting(recursive=True)
    story.notify(B, CHANGED, "/a/b", 5)
    refused(story, LASTS, "zxid=4, due=", "told=[], seen_by='NODE_DATA_CHANGED'")


def test_detects_duplicate_event() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    story.notify(B, CHILDREN, "/a", 4)
    shows(story, 4)
    refused(story, LASTS, "zxid=4, due=")


def test_detects_event_for_already_seen_change() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    shows(story, 5)
    story.notify(B, CHILDREN, "/a", 4)
    refused(story, "only requested events are delivered, and only once", "zxid=4")


def test_detects_children_event_from_recursive_watch() -> None:
    story = lasting(recursive=True)
    story.notify(B, CHILDREN, "/a", 4)
    refused(story, "only requested events are delivered, and only once", "event='NODE_CHILDREN_CHANGED'")


def test_detects_reordered_events_within_transaction() -> None:
    def multi() -> Story:
        story = lasting()
        story.notify(B, CHILDREN, "/a", 4)
        first, second = SetDataTxn("/a", b"1", 1), DeleteTxn("/a/b")
        parts = [SubTxn(Op.SET_DATA, first.encode()), SubTxn(Op.DELETE, second.encode())]
        story.txn(A, 9, Op.MULTI, MultiTxn(parts))
        return story

    story = multi()
    story.notify(B, CHANGED, "/a", 6)
    story.notify(B, CHILDREN, "/a", 6)
    shows(story, 6)
    story.check()
    story = multi()
    story.notify(B, CHILDREN, "/a", 6)
    story.notify(B, CHANGED, "/a", 6)
    shows(story, 6)
    refused(story, LASTS, "zxid=6")


def test_detects_event_after_watch_removal() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    story.ends(story.begins(B, Op.REMOVE_WATCHES, PathTypeRequest("/a", 4), watched=True), 5)
    story.sets(A, "/a", b"1", 1)
    shows(story, 6)
    story.check()
    story.notify(B, CHANGED, "/a", 6)
    refused(story, "only requested events are delivered, and only once", "zxid=6")


def test_detects_watch_lost_by_server() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    removing = story.begins(B, Op.REMOVE_WATCHES, PathTypeRequest("/a", 4), watched=True)
    story.ends(removing, 5, error=Code.NOWATCHER)
    refused(story, "a server holds the registered watches", "watch=('/a', False)")


def test_accepts_events_missed_while_disconnected() -> None:
    story = lasting(recursive=True)
    reconnects(story)
    shows(story, 4)
    story.notify(B, CHANGED, "/a/b", 5)
    shows(story, 5)
    story.check()
    story.sets(A, "/a/b", b"2", 2)
    shows(story, 6)
    refused(story, LASTS, "zxid=6")


def test_detects_event_missed_after_reconnect() -> None:
    story = lasting(recursive=True)
    reconnects(story)
    story.notify(B, CREATED, "/a/b", 4)
    shows(story, 5)
    refused(story, LASTS, "zxid=5")


def test_accepts_redelivery_of_unconfirmed_event_after_reconnect() -> None:
    story = lasting(recursive=True)
    story.notify(B, CREATED, "/a/b", 4)
    reconnects(story)
    story.notify(B, CREATED, "/a/b", 4)
    story.notify(B, CHANGED, "/a/b", 5)
    shows(story, 5)
    story.check()
    reconnects(story)
    story.notify(B, CHANGED, "/a/b", 5)
    refused(story, "only requested events are delivered, and only once", "zxid=5")


def test_abandoned_watch_ends_with_connection() -> None:
    story = two_sessions()
    story.turns(B, State.CONNECTED)
    story.creates(A, "/a")
    adds(story, "/a", 3).given_up = True
    story.sets(A, "/a", b"1", 1)
    story.notify(B, CHANGED, "/a", 4)
    reconnects(story)
    story.sets(A, "/a", b"2", 2)
    shows(story, 5)
    story.check()
    story.notify(B, CHANGED, "/a", 5)
    refused(story, "only requested events are delivered, and only once", "zxid=5")


def test_throttled_check_watches_is_ignored() -> None:
    story = lasting()
    story.notify(B, CHILDREN, "/a", 4)
    asked = story.begins(B, Op.CHECK_WATCHES, PathTypeRequest("/a", 4))
    story.ends(asked, 5, error=Code.THROTTLEDOP)
    story.check()
    asked.error = Code.NOWATCHER
    refused(story, "a server holds the registered watches", "kind=4")
