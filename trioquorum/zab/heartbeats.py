"""The interval between a leader's heartbeats (quorum-protocol §15).

Learners report active sessions in their replies, and clients rely on a report within a quarter of their timeout.
ZooKeeper's shortest timeout is two ticks, hence its two heartbeats per tick. With longer timeouts one is enough.
"""

from typing import Final

HEARTBEATS_PER_SESSION_TIMEOUT: Final = 4
HEARTBEATS_PER_SYNC_LIMIT: Final = 5


def heartbeat_half_ticks(tick_ms: int, sync_limit_ticks: int, shortest_timeout_ms: int) -> int:
    """Return the number of half ticks between heartbeats, given the shortest timeout that any session may have."""
    long_timeouts = shortest_timeout_ms >= HEARTBEATS_PER_SESSION_TIMEOUT * tick_ms
    return 2 if long_timeouts and sync_limit_ticks >= HEARTBEATS_PER_SYNC_LIMIT else 1
