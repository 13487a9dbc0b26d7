"""The rule by which a follower leaves a silent leader, step by step."""

import math

import pytest

from trioquorum.zab.silence import Action, SilenceDetector

LEADER, OTHER = 3, 2


def run_silence(detector, began=0.0, *, lasts_s=math.inf, answer_s=0.0, late_s=0.0, is_quorum=lambda _: True):
    """Drive the detector like a follower, for up to 60 s; return the times of its probes and its leaving."""
    now, answer_at, actions = began, math.inf, []
    detector.start_role()
    while now < began + 60:
        if answer_at <= now:
            detector.on_notification(answer_at, OTHER, 0)
        has_ended = now > began + lasts_s
        action = detector.check(now, LEADER, now if has_ended else began, is_quorum)
        if action is not Action.WAIT:
            actions.append(now - began)
            answer_at = now + answer_s
        if action is Action.LEAVE:
            detector.leave(began)
        if action is Action.LEAVE or has_ended:
            break
        assert detector.check_at > now
        now = detector.check_at + late_s
    return actions


@pytest.fixture
def detector():
    return SilenceDetector(heartbeat_s=1, sync_limit_s=10)


@pytest.mark.parametrize(
    ("heartbeat_s", "sync_limit_s", "times"), [(1, 10, [1.25, 2.5]), (0.1, 3, [1.25, 2.5]), (2, 40, [2.5, 7.5])]
)
def test_probe_and_wait_scale_above_their_floor(heartbeat_s, sync_limit_s, times):
    assert run_silence(SilenceDetector(heartbeat_s, sync_limit_s)) == times


@pytest.mark.parametrize(("sync_limit_s", "applies"), [(1, False), (2.5, False), (2.6, True)])
def test_rule_applies_only_if_it_can_act_before_the_sync_limit(sync_limit_s, applies):
    assert SilenceDetector(0.1, sync_limit_s).applies == applies


@pytest.mark.parametrize("options", [{"answer_s": math.inf}, {"is_quorum": lambda _: False}])
def test_follower_stays_without_the_answers_of_a_quorum(detector, options):
    detector.on_notification(1, OTHER, 0)
    assert detector.answered() == set()
    assert run_silence(detector, **options) == [1.25]


def test_late_answer_lengthens_the_wait_by_its_delay(detector):
    assert run_silence(detector, answer_s=2.01) == [1.25, 6.5]


def test_pauses_of_the_follower_do_not_count(detector):
    assert run_silence(detector, late_s=1) == [2.25, 13.5]


def test_reply_of_the_leader_restarts_the_silence(detector):
    assert detector.check(1.25, LEADER, 0, bool) is Action.PROBE
    detector.on_notification(1.25, LEADER, 0)
    assert detector.check(1.375, LEADER, 0, bool) is Action.WAIT
    assert (detector.check_at, detector.answered()) == (2.5, set())
    assert detector.check(2.5, LEADER, 0, bool) is Action.PROBE


def test_longest_recent_silence_lengthens_the_wait(detector):
    run_silence(detector, lasts_s=2)
    run_silence(detector, 10, lasts_s=1.5)
    assert [detector.extra_wait_s(now) for now in (122, 122.125)] == [1.5, 0]
    run_silence(detector, 20, lasts_s=2)
    assert run_silence(detector, 130) == [1.25, 4]


@pytest.mark.parametrize(("sender", "heard_at", "extra_s"), [(LEADER, 109.9, 10), (LEADER, 110, 0), (OTHER, 105, 0)])
def test_only_a_leader_that_returns_within_the_sync_limit_suspends_the_rule(detector, sender, heard_at, extra_s):
    run_silence(detector, 100)
    detector.on_notification(heard_at, sender, 0)
    run_silence(detector, 111, lasts_s=0)
    assert detector.extra_wait_s(115) == extra_s


def test_return_of_a_leader_counts_once(detector):
    run_silence(detector)
    detector.on_notification(3, LEADER, 0)
    detector.on_notification(9, LEADER, 0)
    assert detector.extra_wait_s(123) == 0


def test_sessions_get_the_longest_grace_but_a_peer_reports_only_its_own(detector):
    assert (detector.own_grace_ms(0), detector.session_grace_ms(0), detector.extra_wait_s(0)) == (0, 0, 0)
    run_silence(detector, 100)
    assert (detector.own_grace_ms(103), detector.session_grace_ms(103)) == (8000, 8000)
    detector.on_notification(103, OTHER, 9000)
    detector.on_notification(104, OTHER, 0)
    assert (detector.own_grace_ms(104), detector.session_grace_ms(104)) == (7000, 8000)
    assert (detector.own_grace_ms(113), detector.session_grace_ms(113)) == (0, 0)
