"""Liveness without faults: calls are answered promptly, clients reconnect quickly, and connections stay up.

These rules are not promised during faults (guarantees.md, Availability), when an unanswered call is indistinguishable
from a lost connection. The rules for read-only mode are here too.
"""

import math
from bisect import bisect_right
from itertools import pairwise
from typing import Final

from trioquorum.client import State
from trioquorum.errors import Code
from trioquorum.invariants import invariant
from trioquorum.simulator.checkers.requests import WRITE_CODES
from trioquorum.simulator.checkers.sessions import Span
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import Call, ClientHistory, SessionRecord, StateChange
from trioquorum.wire.records import WRITES, Op
from trioquorum.wire.zxid import zxid_counter

REPLY_DEADLINE_S: Final = 0.3
"""Reply deadline, in addition to ``HOPS`` network and disk latencies."""

RECONNECT_DEADLINE_S: Final = 2.0
"""Reconnect deadline, in addition to the same latencies; it allows a retry after a throttled connection."""

HOPS: Final = 20

QUEUED_HOPS: Final = 120
"""Extra latencies if servers take one request at a time: up to 24 may be queued, and each takes at most five."""


def check(
    history: ClientHistory,
    *,
    calm_since: float,
    calm_until: float = math.inf,
    one_way_s: float = 0.0,
    request_max: int | None = None,
    short_epochs: bool = False,
    rollover_s: float = 0.0,
) -> None:
    """Check the latency of all calls that began on a live connection after ``calm_since`` and were due by
    ``calm_until``.

    ``one_way_s`` is the latency of a message plus a flush. ``request_max`` is the servers' limit on concurrent
    requests, if any. With ``short_epochs`` reconnecting clients may repeatedly exhaust the next epoch, so reconnects
    have no deadline. ``rollover_s`` is the time for which a call may wait for an exhausted epoch to end.

    Raises:
        InvariantViolation: a call was answered late or never, or a client took too long to reconnect.
    """
    within_s = REPLY_DEADLINE_S + rollover_s + (HOPS + (QUEUED_HOPS / request_max if request_max else 0)) * one_way_s
    back_within_s = math.inf if short_epochs else RECONNECT_DEADLINE_S + HOPS * one_way_s
    for record in history.sessions:
        turns = [it for it in record.seen if isinstance(it, StateChange)]
        for gone, back in pairwise(turns):
            judged = gone.state is State.CONNECTING and calm_since <= gone.at <= calm_until - back_within_s
            if judged and back.state.connected and not history.was_isolated(record.client, gone.at):
                invariant(
                    back.at - gone.at <= back_within_s,
                    "a healthy ensemble lets clients reconnect promptly",
                    client=record.client,
                    lost_at=round(gone.at, 3),
                    back_at=round(back.at, 3),
                )
        breaks = [it for it in record.seen if isinstance(it, StateChange) and not it.state.connected]
        positions = [it.position for it in breaks]
        for call in record.calls:
            judged = calm_since <= call.began_at <= calm_until - within_s
            if not judged or history.was_isolated(record.client, call.began_at):
                continue
            at = bisect_right(positions, call.began)
            lost = breaks[at] if at < len(breaks) else None
            waited_s = _end_time(call, lost) - call.began_at
            invariant(
                waited_s <= within_s,
                "a healthy ensemble replies promptly",
                client=record.client,
                op=call.op.name,
                xid=call.xid,
                asked_at=round(call.began_at, 3),
                waited_s=round(waited_s, 3),
                answered=not call.unknown,
            )


def _end_time(call: Call, lost: StateChange | None) -> float:
    """Return when the call was answered, or when its connection was lost if that came first."""
    if lost is not None and (call.unknown or lost.position < call.ended):
        return lost.at
    return call.ended_at


# Read-only mode: a peer without a leader serves stale reads, and refuses whatever needs one (client-protocol §19).

REFUSED: Final = WRITE_CODES - {Op.CLOSE_SESSION} | {Op.SYNC}


def must_match_history(call: Call, truth: CommittedHistory) -> bool:
    """Return whether a read-only ``call`` is a read that must match the committed history at its zxid.

    A restarted peer serves its whole log, whose end may never be committed (client-protocol §19); such reads are not
    checked.

    Raises:
        InvariantViolation: a write was not refused.
    """
    if call.zxid is None or call.op == Op.CLOSE_SESSION:
        return False
    if call.op in REFUSED:
        invariant(
            call.error is Code.NOTREADONLY,
            "a read-only peer refuses writes",
            client=call.client,
            xid=call.xid,
            op=call.op.name,
            told=call.error,
        )
        return False
    return truth.is_committed(call.zxid) or not zxid_counter(call.zxid)


# Stability without faults: a client keeps its connection.
#
# A fault may have left a stale connection attempt for the same session. When its peer serves again it takes the session
# over, and the client's next write ends the client's connection. So only connections that were opened or have written
# since the faults are checked (client-protocol §17.6).


def check_steady(history: ClientHistory, *, calm: tuple[Span, ...]) -> None:
    """Check that no connection broke during the ``calm`` intervals, unless its workload or its client ended it.

    Raises:
        InvariantViolation: a connection broke.
    """
    for record in history.sessions:
        for it in record.seen:
            if isinstance(it, StateChange) and it.state is State.CONNECTING and not it.seeks_result:
                begun = next((begin for begin, end in calm if begin <= it.at < end), None)
                broken = (
                    begun is not None and _owned_session(record, begun, it) and not history.parted(record.client, it.at)
                )
                invariant(
                    not broken,
                    "a healthy ensemble keeps its client connections",
                    client=record.client,
                    session=record.session,
                    lost_at=round(it.at, 3),
                )


def _owned_session(record: SessionRecord, begun: float, lost: StateChange) -> bool:
    """Whether the lost connection owned its session at some time since the calm began."""
    for it in record.seen:
        if it is lost:
            break
        if isinstance(it, StateChange) and it.state is State.CONNECTED and it.at >= begun:
            return True
        if isinstance(it, Call) and it.op in WRITES and not it.unknown and it.began_at >= begun:
            return True
    return False
