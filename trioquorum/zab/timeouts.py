"""Converts the settings that are given in ticks to seconds (quorum-protocol §15). They are fixed while a peer runs."""

from typing import Final

HEARTBEATS_PER_SESSION_TIMEOUT: Final = 4
HEARTBEATS_PER_SYNC_LIMIT: Final = 5


class Timeouts:
    """One peer's timeouts. A ``connect_ticks`` of 0 means initLimit."""

    def __init__(self, tick_ms: int, init_ticks: int, sync_ticks: int, connect_ticks: int, dial_ms: int) -> None:
        self._tick_ms, self._sync_ticks = tick_ms, sync_ticks
        self.tick_s = tick_ms / 1000
        self.half_tick_s = tick_ms / 2000
        self.init_limit_s = init_ticks * tick_ms / 1000
        self.sync_limit_s = sync_ticks * tick_ms / 1000
        self.history_limit_s = 10 * self.init_limit_s
        self.connect_limit_s = (connect_ticks or init_ticks) * tick_ms / 1000
        self.dial_window_s = dial_ms / 1000  # how long a learner retries a leader whose port is closed
        self.second_leader_s = (sync_ticks + 1) * self.tick_s

    def heartbeat_half_ticks(self, shortest_timeout_ms: int) -> int:
        """Return the number of half ticks between heartbeats, given the shortest timeout that any session may have.

        Learners report active sessions in their replies, and clients rely on a report within a quarter of their
        timeout. ZooKeeper's shortest is two ticks, hence its two heartbeats per tick. With longer ones, one is enough.
        """
        long_timeouts = shortest_timeout_ms >= HEARTBEATS_PER_SESSION_TIMEOUT * self._tick_ms
        return 2 if long_timeouts and self._sync_ticks >= HEARTBEATS_PER_SYNC_LIMIT else 1
