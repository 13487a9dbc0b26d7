"""The decisions about the ensemble's time, and the CLOCK packet (quorum-protocol §7.5)."""

import pytest

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.clock import UNKNOWN, ClockReading, decode_clock, encode_clock
from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.zab.ensemble_clock import SKEW_MS, ClockLink, EnsembleClock, FollowerClock

HOUR = 3_600_000


class Machine:
    """Two clocks that a test sets, and the ``clock`` that reads them."""

    def __init__(self, monotonic_ms=0):
        self.monotonic_ms, self.wall_offset = monotonic_ms, 0
        self.clock = EnsembleClock(lambda: self.monotonic_ms + self.wall_offset, lambda: self.monotonic_ms / 1000)


DECISIONS = {
    # The offsets that voters 2 and 3 report, the absent voters, the followers that a quorum needs, whether the time is
    # the leader's own, and the dissenters. A connected voter without an offset is an older server.
    "all agree": ({2: HOUR, 3: HOUR - SKEW_MS}, set(), 1, False, ()),
    "a step that nobody shares": ({2: 0, 3: 0}, set(), 1, True, (2, 3)),
    "a step of a quorum": ({2: HOUR, 3: 0}, set(), 1, True, ()),
    "a step of a minority": ({2: HOUR, 3: 0}, set(), 2, True, (3,)),
    "a needed one has not reported yet": ({2: HOUR, 3: None}, set(), 2, True, (3,)),
    "a step while one is down": ({2: HOUR}, {3}, 1, True, ()),
    "an inherited time while one is down": ({2: HOUR}, {3}, 1, False, (3,)),
    "an inherited time while one disagrees": ({2: HOUR, 3: 0}, set(), 1, False, (3,)),
    "a step without a quorum": ({}, {2, 3}, 1, True, (2, 3)),
    "an inherited time, and clocks that are a little off": ({2: HOUR - 3000, 3: HOUR + 3000}, set(), 1, False, ()),
    "an inherited time, and a clock just past halfway": ({2: HOUR, 3: HOUR // 2 + 1}, set(), 1, False, ()),
    "an inherited time, and a clock halfway": ({2: HOUR, 3: HOUR // 2}, set(), 1, False, (3,)),
    "an inherited time, and a clock far behind": ({2: HOUR, 3: -9 * HOUR}, set(), 1, False, (3,)),
    "an inherited time, and a clock far ahead": ({2: HOUR, 3: 9 * HOUR}, set(), 1, False, ()),
    "a step that only a clock far ahead resembles": ({2: 9 * HOUR, 3: 0}, set(), 1, True, (2, 3)),
    "all other clocks are far ahead": ({2: 9 * HOUR, 3: 9 * HOUR}, set(), 1, False, (2, 3)),
    "older servers": ({}, set(), 1, False, ()),
    "an older server and one that disagrees": ({3: 0}, set(), 1, True, (3,)),
    "an older server, and a step while one is down": ({}, {3}, 1, True, ()),
    "a quorum by itself, and all disagree": ({2: 0, 3: 0}, set(), 0, True, (2, 3)),
    "a quorum by itself, and a step while all are down": ({}, {2, 3}, 0, True, ()),
}


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize(("offsets", "absent", "needed", "is_own", "dissenters"), DECISIONS.values(), ids=DECISIONS)
def test_leader_whose_wall_clock_is_an_hour_off(offsets, absent, needed, is_own, dissenters, sign):
    offsets = {sid: offset and sign * offset for sid, offset in offsets.items()}
    machine = Machine()
    clock = machine.clock
    clock.reconcile({}, set(), set(), lambda _: True)
    clock.end_term()
    if not is_own:
        FollowerClock(clock)
    machine.wall_offset = sign * HOUR
    assert clock.reconcile(offsets, {2, 3} - absent, absent, lambda it: len(it) >= needed) == (not dissenters)
    assert (clock.dissenters, clock.now_ms()) == (dissenters, 0 if dissenters else sign * HOUR)
    assert any(f"{sign * 3600:+} s" in line for line in clock.describe()) == bool(dissenters)


@pytest.mark.parametrize("offset", [None, 0, SKEW_MS])
@pytest.mark.parametrize(("offsets", "absent"), [({2: HOUR, 3: HOUR}, set()), ({2: None}, {3}), ({}, {2, 3})])
def test_leader_needs_no_consent_for_a_wall_clock_that_agrees_with_the_time(offset, offsets, absent):
    clock = Machine().clock
    clock.offset = offset
    assert not clock.reconcile(offsets, {2, 3} - absent, absent, bool)
    assert (clock.dissenters, clock.offset) == ((), 0)


@pytest.mark.parametrize(("offset", "is_named"), [(None, False), (SKEW_MS, False), (SKEW_MS + 1, True), (-HOUR, True)])
def test_leader_names_a_voter_whose_clock_differs_until_its_term_ends(offset, is_named):
    clock = Machine().clock
    clock.reconcile({2: 0, 3: offset}, {2, 3}, set(), bool)
    assert ["peers [3]" in line for line in clock.describe()] == [True] * is_named
    clock.end_term()
    assert list(clock.describe()) == []


def test_only_a_step_beyond_the_skew_is_reported():
    machine, steps = Machine(), []
    machine.clock.on_step = lambda: steps.append(machine.wall_offset)
    for machine.wall_offset in (0, SKEW_MS, HOUR, HOUR, 0):
        machine.clock.now_ms()
    assert steps == [HOUR, 0]


@pytest.mark.parametrize(
    ("out_ms", "back_ms", "error_ms"), [(0, 0, 0), (500, 500, 0), (0, 2000, -1000), (0, 3000, None)]
)
def test_reading_counts_only_if_its_round_trip_was_short(out_ms, back_ms, error_ms):
    leader, follower = Machine(), Machine(7000)
    ends = ClockLink(leader.clock), ClockLink(follower.clock)
    for sender, receiver, delay_ms in ((*reversed(ends), out_ms), (*ends, back_ms)):
        reading = decode_clock(encode_clock(sender.stamp(leader.monotonic_ms)))
        leader.monotonic_ms += delay_ms
        follower.monotonic_ms += delay_ms
        receiver.receive(reading)
    assert [end.offset for end in ends] == [None, None if error_ms is None else error_ms - 7000]


@pytest.mark.parametrize(("age_ms", "is_kept"), [(0, True), (SKEW_MS, True), (SKEW_MS + 1, False)])
def test_follower_keeps_the_time_of_a_recent_reading(age_ms, is_kept):
    clock = Machine().clock
    clock.offset = 5
    FollowerClock(clock).receive(ClockReading(HOUR, 0, -age_ms))
    assert clock.offset == (HOUR + age_ms // 2 if is_kept else 5)


def test_follower_replies_to_the_first_reading_at_once_and_to_later_ones_with_the_next_ping():
    machine = Machine()
    machine.wall_offset = HOUR
    follower, reading = FollowerClock(machine.clock), ClockReading(0, 7000, UNKNOWN)
    reply = ClockReading(HOUR, 0, 7000)
    assert (follower.receive(reading), follower.on_ping()) == (reply, None)
    assert (follower.receive(reading), follower.on_ping(), follower.on_ping()) == (None, reply, None)


def test_follower_forgets_the_time_under_a_leader_that_reports_none():
    clock = Machine().clock
    clock.offset = HOUR
    reporting, silent = FollowerClock(clock), FollowerClock(clock)
    reporting.receive(ClockReading(0, 0, UNKNOWN))
    assert (reporting.on_ping(), clock.offset) == (None, HOUR)
    assert (silent.on_ping(), clock.offset) == (None, None)


@pytest.mark.parametrize("body", [None, bytes(15)])
def test_short_clock_packet_is_refused(body):
    with pytest.raises(PeerProtocolError, match="the body of CLOCK"):
        decode_clock(QuorumPacket(PacketType.CLOCK, 0, body))
