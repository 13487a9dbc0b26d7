"""Proofs that what clients saw was right: a ``History`` held against the ``CommittedHistory`` its servers committed.

Nothing here knows what the servers ran on. Every checker raises ``InvariantViolation`` with the rule and the facts
that contradict each other, and takes time that grows like n log n.
"""

import math

from trioquorum.simulator.checkers import order, replies, requests, sessions, trees, watches
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import History


def check_history(
    history: History,
    truth: CommittedHistory,
    *,
    clocks_differ_ms: int = 0,
    events_have_zxids: bool = True,
    unused_ms: float = math.inf,
) -> None:
    """Everything that holds for every history; ``clocks_differ_ms``: how far servers' wall clocks are apart at most.

    Watches are checked by the zxids of their events, which ZooKeeper's servers tell from 3.9 on. Containers that never
    had a child go after ``unused_ms``.

    Raises:
        InvariantViolation: something does not.
    """
    requests.note_apart(history, truth)
    order.check(history)
    replies.check(history, truth)
    sessions.check(history, truth, clock_slack_ms=sessions.CLOCK_SLACK_MS + clocks_differ_ms)
    order.check_sequences(history, truth)
    sessions.check_passing(truth, clock_slack_ms=sessions.CLOCK_SLACK_MS + clocks_differ_ms, unused_ms=unused_ms)
    if events_have_zxids:
        watches.check(history, truth)


__all__ = ["answers", "check_history", "locks", "order", "sequences", "sessions", "trees", "watches"]
