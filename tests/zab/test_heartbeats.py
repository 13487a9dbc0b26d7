"""The interval between a leader's heartbeats."""

import pytest

from trioquorum.zab.heartbeats import heartbeat_half_ticks


@pytest.mark.parametrize(
    ("sync_limit_ticks", "shortest_timeout_ms", "half_ticks"), [(5, 8000, 2), (5, 7999, 1), (4, 8000, 1), (5, 4000, 1)]
)
def test_one_heartbeat_per_tick_needs_four_per_session_timeout_and_five_per_sync_limit(
    sync_limit_ticks, shortest_timeout_ms, half_ticks
):
    assert heartbeat_half_ticks(2000, sync_limit_ticks, shortest_timeout_ms) == half_ticks
