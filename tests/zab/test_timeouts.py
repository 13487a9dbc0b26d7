"""The conversion of ticks to seconds, and the interval between a leader's heartbeats."""

import pytest

from trioquorum.zab.timeouts import Timeouts


def test_ticks_become_seconds():
    timeouts = Timeouts(tick_ms=2000, init_ticks=10, sync_ticks=5, connect_ticks=3, dial_ms=1400)
    assert (timeouts.tick_s, timeouts.half_tick_s, timeouts.dial_window_s) == (2, 1, 1.4)
    assert (timeouts.init_limit_s, timeouts.history_limit_s) == (20, 200)
    assert (timeouts.sync_limit_s, timeouts.second_leader_s) == (10, 12)
    assert timeouts.connect_limit_s == 6


def test_connect_limit_defaults_to_the_init_limit():
    assert Timeouts(tick_ms=2000, init_ticks=10, sync_ticks=5, connect_ticks=0, dial_ms=0).connect_limit_s == 20


@pytest.mark.parametrize(
    ("sync_limit_ticks", "shortest_timeout_ms", "half_ticks"), [(5, 8000, 2), (5, 7999, 1), (4, 8000, 1), (5, 4000, 1)]
)
def test_one_heartbeat_per_tick_needs_four_per_session_timeout_and_five_per_sync_limit(
    sync_limit_ticks, shortest_timeout_ms, half_ticks
):
    assert Timeouts(2000, 10, sync_limit_ticks, 0, 0).heartbeat_half_ticks(shortest_timeout_ms) == half_ticks
