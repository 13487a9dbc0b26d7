import pytest
from hypothesis import given, strategies as st

from trioquorum.errors import Code, RequestFailed
from trioquorum.tree.sessions import STORM_RECONNECTS, SessionIds, SessionTracker, TouchTable


def test_session_ids_encode_server_id_and_time() -> None:
    ids = SessionIds(1, 1_700_000_000_000)
    first = ids.next()
    assert first >> 56 == 1
    assert first == 1 << 56 | (1_700_000_000_000 << 24 & 0xFFFF_FFFF_FFFF_FFFF) >> 8
    assert [ids.next(), ids.next()] == [first + 1, first + 2]


def test_session_ids_are_signed_and_skip_reserved_values() -> None:
    assert SessionIds(255, 5).next() >> 56 == -1
    assert SessionIds(0, 0).next() == 1
    assert SessionIds(128, 0).next() == -(2**63) + 1


def test_session_ids_do_not_collide_after_restart() -> None:
    early, late = SessionIds(3, 1_700_000_000_000), SessionIds(3, 1_700_000_000_100)
    given_early = [early.next() for _ in range(1000)]
    assert late.next() > max(given_early)


def test_sessions_expire_on_first_tick_after_timeout() -> None:
    tracker = SessionTracker(2000)
    tracker.add(1, 4000, 500)
    assert tracker.next_deadline() == 6000
    assert tracker.expired(5999) == []
    assert tracker.expired(6000) == [1]
    assert tracker.expired(60_000) == []
    assert tracker.next_deadline() is None


def test_touch_extends_deadline() -> None:
    tracker = SessionTracker(2000)
    tracker.add(1, 4000, 0)
    tracker.add(2, 4000, 0)
    assert tracker.touch(1, 3000)
    assert tracker.touch(2, 100, 30_000)
    assert tracker.expired(6000) == []
    assert tracker.expired(8000) == [1]
    assert tracker.touch(2, 20_000)
    assert tracker.next_deadline() == 52_000


def test_adding_known_session_touches_it_and_keeps_owner() -> None:
    tracker = SessionTracker(2000)
    tracker.add(1, 4000, 0)
    tracker.set_owner(1, "a")
    tracker.add(1, 8000, 0)
    assert tracker.next_deadline() == 10_000
    assert not tracker.claim(1, "b")


def test_expired_or_closing_session_is_rejected() -> None:
    tracker = SessionTracker(1000)
    tracker.add(1, 1000, 0)
    tracker.add(2, 1000, 0)
    tracker.set_closing(2)
    assert tracker.expired(5000) == [1]
    for session in (1, 2, 3):
        assert not tracker.touch(session, 0)
        with pytest.raises(RequestFailed) as failed:
            tracker.check(session, "me")
        assert failed.value.code is Code.SESSIONEXPIRED


def test_only_the_owner_can_claim_a_session() -> None:
    tracker = SessionTracker(1000)
    tracker.add(1, 1000, 0)
    assert [tracker.claim(1, owner) for owner in "aaba"] == [True, True, False, True]
    tracker.set_owner(1, "b")
    assert [tracker.claim(1, owner) for owner in "ab"] == [False, True]
    assert tracker.claim(9, "b")
    tracker.set_owner(9, "b")
    assert 9 not in tracker


def test_removed_sessions_are_forgotten() -> None:
    tracker = SessionTracker(1000)
    for session in (1, 2):
        tracker.add(session, 1000, 0)
    tracker.set_closing(1)
    for session in (1, 2, 3):
        tracker.remove(session)
    assert len(tracker) == 0
    assert tracker.next_deadline() is None
    tracker.add(1, 1000, 0)
    assert tracker.deadlines() == {2000: [1]}


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 5), st.integers(1, 9000), st.integers(0, 3000)), max_size=40))
def test_sessions_expire_within_one_tick_after_timeout(steps: list[tuple[int, int, int]]) -> None:
    tracker = SessionTracker(700)
    now = 0
    due: dict[int, int] = {}
    for session, timeout, pause in steps:
        now += pause
        for gone in tracker.expired(now):
            assert due.pop(gone) < now
            tracker.remove(gone)
        assert all(at + 700 >= now for at in due.values())
        if session in due:
            assert tracker.touch(session, now, timeout)
        else:
            tracker.add(session, timeout, now)
        due[session] = max(due.get(session, 0), now + timeout)


def test_pop_touched_returns_each_session_once() -> None:
    table = TouchTable()
    table.touch(1, 4000)
    table.touch(2, 4000)
    table.touch(1, 5000)
    assert table.pop_touched() == [(1, 5000), (2, 4000)]
    assert table.pop_touched() == []


def test_postpone_extends_deadlines_by_stall() -> None:
    tracker = SessionTracker(1000)
    tracker.add(1, 4000, 0)
    tracker.add(2, 9000, 0)
    tracker.add(3, 4000, 20_500)  # heard of when it was over
    tracker.postpone(20_000, 20_500)
    assert tracker.deadlines() == {25_000: [1, 3], 30_000: [2]}
    assert tracker.expired(24_999) == []
    assert tracker.touch(1, 24_500)
    assert tracker.expired(30_000) == [3, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("tick_ms", [100, 2000])
def test_no_session_expires_while_a_reconnect_storm_lasts_and_dead_ones_do_afterwards(tick_ms) -> None:
    """10,000 clients with a timeout of 10 s return at 200 per second. Session 0 is dead, and so is a new one."""
    tracker, expired_at, returned = SessionTracker(tick_ms), {}, 0
    for session in range(10_001):
        tracker.inherit(session, 10_000, 0)
    tracker.add(-1, 10_000, 0)
    for now_ms in range(tick_ms, 60_000, tick_ms):
        due = min(now_ms // 5, 10_000)
        # The clients that are back send a ping every four seconds.
        for session in range(1 if now_ms % 4000 == 0 else returned + 1, due + 1):
            assert tracker.reconnect(session, now_ms)
        returned = due
        expired_at |= dict.fromkeys(tracker.expired_excluding_pauses(now_ms), now_ms)
    assert expired_at.keys() == {-1, 0}
    assert expired_at[-1] == 10_000 + tick_ms
    assert 50_000 < expired_at[0] <= 50_000 + max(2000, 2 * tick_ms) + tick_ms


@pytest.mark.parametrize(("tick_ms", "window_ms"), [(500, 2000), (2000, 4000)])
@pytest.mark.parametrize(
    ("reconnects", "excess_ms", "expired"),
    [(STORM_RECONNECTS, 0, []), (STORM_RECONNECTS, 1, [0]), (STORM_RECONNECTS - 1, 0, [0])],
)
def test_reconnect_storm_needs_enough_reconnects_within_its_window(tick_ms, window_ms, reconnects, excess_ms, expired):
    """The window is two seconds, or two ticks if that is longer. Session 0 never reconnects."""
    tracker = SessionTracker(tick_ms)
    for session in range(reconnects + 1):
        tracker.inherit(session, 10_000, 0)
    [deadline_ms] = tracker.deadlines()
    for session in range(1, reconnects + 1):
        tracker.reconnect(session, deadline_ms - window_ms - excess_ms)
    tracker.start_ticks(deadline_ms - tick_ms)
    assert tracker.expired_excluding_pauses(deadline_ms) == expired


@pytest.mark.parametrize("before", ["touched", "closing", "removed"])
def test_only_the_first_contact_of_a_live_session_counts_towards_a_storm(before) -> None:
    tracker = SessionTracker(1000)
    for session in range(STORM_RECONNECTS + 1):
        tracker.inherit(session, 4000, 0)
    steps = {"touched": lambda it: tracker.touch(it, 4000), "closing": tracker.set_closing, "removed": tracker.remove}
    for session in range(1, STORM_RECONNECTS + 1):
        steps[before](session)
        assert tracker.reconnect(session, 4000) == (before == "touched")
    tracker.start_ticks(4000)
    assert tracker.expired_excluding_pauses(5000) == [0]


def test_busy_and_new_sessions_do_not_keep_a_dead_inherited_one_alive() -> None:
    tracker = SessionTracker(1000)
    for session in range(10):
        tracker.inherit(session, 4000, 0)
    for now_ms in range(1000, 6000, 1000):
        for session in [*range(1, 10), *range(now_ms, now_ms + 100)] * 5:
            tracker.add(session, 4000, now_ms)
        assert tracker.expired_excluding_pauses(now_ms) == ([0] if now_ms == 5000 else [])


def test_a_lower_timeout_never_moves_a_deadline_backward() -> None:
    tracker = SessionTracker(1000)
    tracker.add(1, 30_000, 0)
    tracker.touch(1, 1000, 4000)
    tracker.postpone(3000, 5000)
    assert tracker.next_deadline() == 31_000
    tracker.touch(1, 30_000)
    assert tracker.next_deadline() == 35_000


def test_last_write_is_kept_for_each_session_across_a_reconnect() -> None:
    tracker = SessionTracker(2000)
    tracker.add(1, 4000, 0)
    tracker.add(2, 4000, 0)
    tracker.record_write(1, 7)
    tracker.record_write(1, 9)
    tracker.touch(1, 3000, 6000)
    tracker.set_owner(1, "another server")
    assert (tracker.last_write(1), tracker.last_write(2)) == (9, 0)


def test_write_of_an_untracked_session_is_not_recorded() -> None:
    tracker = SessionTracker(2000)
    tracker.record_write(1, 7)
    tracker.add(1, 4000, 0)
    assert tracker.last_write(1) == 0


def test_owners_are_compared_by_value():
    """The compiled build passes a large server id as a new object each time."""
    tracker = SessionTracker(2000)
    tracker.add(1, 4000, 0)
    tracker.set_owner(1, int("1000"))
    assert tracker.claim(1, int("1000"))
    assert not tracker.claim(1, 1001)
