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
    # The followers' offsets, the absent voters, whether the others are a quorum, whether it agreed earlier, dissenters
    "all agree": ({2: HOUR, 3: HOUR - SKEW_MS}, set(), True, False, ()),
    "one disagrees": ({2: HOUR, 3: 0}, set(), True, True, (3,)),
    "one has not reported yet": ({2: HOUR, 3: None}, set(), True, True, (3,)),
    "older servers": ({}, set(), True, False, ()),
    "a step while one is down": ({2: HOUR}, {3}, True, True, ()),
    "an inherited time while one is down": ({2: HOUR}, {3}, True, False, (3,)),
    "a step without a quorum": ({}, {2, 3}, False, True, (2, 3)),
}


@pytest.mark.parametrize(("offsets", "absent", "has_quorum", "agreed", "dissenters"), DECISIONS.values(), ids=DECISIONS)
def test_leader_whose_wall_clock_is_an_hour_ahead(offsets, absent, has_quorum, agreed, dissenters):
    machine = Machine()
    clock = machine.clock
    clock.reconcile({}, set(), has_quorum=True)
    if not agreed:
        clock.end_term()
    machine.wall_offset = HOUR
    assert clock.reconcile(offsets, absent, has_quorum=has_quorum) == (not dissenters)
    assert (clock.dissenters, clock.now_ms()) == (dissenters, 0 if dissenters else HOUR)
    assert ["+3600 s" in line for line in clock.describe()] == [True] * bool(dissenters)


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
