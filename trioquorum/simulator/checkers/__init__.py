"""Checks what clients observed: compares a ``ClientHistory`` with the ``CommittedHistory`` of the servers.

The checkers do not depend on how the servers ran. Each raises ``InvariantViolation`` with the rule and the
contradicting facts, and runs in O(n log n).
"""

import math

from trioquorum.simulator.checkers import order, replies, requests, sessions, trees, watches
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import ClientHistory


def check_history(
    history: ClientHistory,
    truth: CommittedHistory,
    *,
    clock_skew_ms: int = 0,
    events_have_zxids: bool = True,
    unused_ms: float = math.inf,
    throttled: bool = False,
) -> None:
    """Check all rules that hold for every history. ``clock_skew_ms`` bounds the skew of the servers' wall clocks.

    Watches are checked by the zxids of their events, which ZooKeeper sends from 3.9 on. Containers that never had a
    child may be deleted after ``unused_ms``. ``throttled`` means that simulated servers ran with ``request_max``.

    Raises:
        InvariantViolation: a rule is violated.
    """
    requests.mark_locally_answered(history, truth)
    order.check(history)
    replies.check(history, truth)
    sessions.check(history, truth, clock_slack_ms=sessions.CLOCK_SLACK_MS + clock_skew_ms, throttled=throttled)
    order.check_sequences(history, truth)
    sessions.check_sweeps(truth, clock_slack_ms=sessions.CLOCK_SLACK_MS + clock_skew_ms, unused_ms=unused_ms)
    if events_have_zxids:
        watches.check(history, truth)


__all__ = ["check_history", "order", "replies", "requests", "sessions", "trees", "watches"]
