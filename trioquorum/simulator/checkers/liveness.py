"""Where nothing is wrong, every call is answered, and soon; who comes back is taken back.

Elsewhere this cannot be asked: a client whose call has no answer takes it for a lost connection, and so would a judge.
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
from trioquorum.simulator.history import Call, History, SessionRecord, StateChange
from trioquorum.wire.records import WRITES, Op
from trioquorum.wire.zxid import counter_of

ANSWERED_WITHIN_S: Final = 0.3
"""Beside what networks and disks take, which is ``WAYS`` times theirs at most."""

BACK_WITHIN_S: Final = 2.0
"""Beside the same: a server may have too many callers at once, and is asked again."""

WAYS: Final = 20

QUEUED_WAYS: Final = 120
"""Where servers take one request at a time: 24 may be under way at one of them, and each takes five ways at most."""


def check(
    history: History,
    *,
    calm_since: float,
    calm_until: float = math.inf,
    one_way_s: float = 0.0,
    request_max: int | None = None,
    short_epochs: bool = False,
) -> None:
    """All calls that began at ``calm_since`` or later, while their connection stood, and could end by ``calm_until``.

    ``one_way_s``: how long a message takes, and the flush of a disk. ``request_max``: how many requests servers take at
    once, if that is limited. With ``short_epochs`` the clients that return may use up the next epoch at once, again and
    again, so nobody is promised a connection.

    Raises:
        InvariantViolation: one was not answered in time, or never, or a client was long without a connection.
    """
    within_s = ANSWERED_WITHIN_S + (WAYS + (QUEUED_WAYS / request_max if request_max else 0)) * one_way_s
    back_within_s = math.inf if short_epochs else BACK_WITHIN_S + WAYS * one_way_s
    for record in history.sessions:
        turns = [it for it in record.seen if isinstance(it, StateChange)]
        for gone, back in pairwise(turns):
            judged = gone.state is State.CONNECTING and calm_since <= gone.at <= calm_until - back_within_s
            if judged and back.state.connected and not history.was_apart(record.client, gone.at):
                invariant(
                    back.at - gone.at <= back_within_s,
                    "a sound ensemble takes its clients back soon",
                    client=record.client,
                    lost_at=round(gone.at, 3),
                    back_at=round(back.at, 3),
                )
        breaks = [it for it in record.seen if isinstance(it, StateChange) and not it.state.connected]
        positions = [it.position for it in breaks]
        for call in record.calls:
            judged = calm_since <= call.began_at <= calm_until - within_s
            if not judged or history.was_apart(record.client, call.began_at):
                continue
            at = bisect_right(positions, call.began)
            lost = breaks[at] if at < len(breaks) else None
            waited_s = _end(call, lost) - call.began_at
            invariant(
                waited_s <= within_s,
                "a sound ensemble answers soon",
                client=record.client,
                op=call.op.name,
                xid=call.xid,
                asked_at=round(call.began_at, 3),
                waited_s=round(waited_s, 3),
                answered=not call.unknown,
            )


def _end(call: Call, lost: StateChange | None) -> float:
    """When the call was answered, or could no longer be: at the latest when its client left."""
    if lost is not None and (call.unknown or lost.position < call.ended):
        return lost.at
    return call.ended_at


# What a peer without a leader answers: old data, and nothing that takes a leader (client-protocol §19).

REFUSED: Final = WRITE_CODES - {Op.CLOSE_SESSION} | {Op.SYNC}


def shows_history(call: Call, truth: CommittedHistory) -> bool:
    """Whether ``call`` is a read that must show the committed history up to its zxid.

    A peer that was started again shows all of its log, of which the end may never be committed; that cannot be known
    then.

    Raises:
        InvariantViolation: a write was not refused.
    """
    if call.zxid is None or call.op == Op.CLOSE_SESSION:
        return False
    if call.op in REFUSED:
        invariant(
            call.error is Code.NOTREADONLY,
            "who has no leader refuses writes",
            client=call.client,
            xid=call.xid,
            op=call.op.name,
            told=call.error,
        )
        return False
    return truth.is_committed(call.zxid) or not counter_of(call.zxid)


# Where nothing is wrong nothing breaks: a client keeps the connection that it has.
#
# A fault may have left another connection behind that asked for the same session: where a peer serves again, it takes
# it over, and the next write ends the client's. So what counts are connections that were made since, or have written
# since.


def check_steady(history: History, *, calm: tuple[Span, ...]) -> None:
    """All connections that broke, other than by their client's own doing.

    Raises:
        InvariantViolation: one did while all was ``calm``.
    """
    for record in history.sessions:
        for it in record.seen:
            if isinstance(it, StateChange) and it.state is State.CONNECTING:
                begun = next((begin for begin, end in calm if begin <= it.at < end), None)
                broken = begun is not None and _is_its(record, begun, it) and not history.parted(record.client, it.at)
                invariant(
                    not broken,
                    "a sound ensemble keeps its clients",
                    client=record.client,
                    session=record.session,
                    lost_at=round(it.at, 3),
                )


def _is_its(record: SessionRecord, begun: float, lost: StateChange) -> bool:
    """Whether the session belonged to the connection that was lost, at some moment since the calm had begun."""
    for it in record.seen:
        if it is lost:
            break
        if isinstance(it, StateChange) and it.state is State.CONNECTED and it.at >= begun:
            return True
        if isinstance(it, Call) and it.op in WRITES and not it.unknown and it.began_at >= begun:
            return True
    return False
