"""A healthy ensemble answers every call promptly; a client that is partitioned is exempt."""

import pytest

from trioquorum.client import State
from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.checkers import liveness
from trioquorum.simulator.history import Call, ClientHistory, StateChange
from trioquorum.wire.records import Op


class Told:
    """The history of one client that makes one call, at 10 s."""

    def __init__(self, *, answered_at: float | None, lost_at: float = 60.0) -> None:
        self.now = 0.0
        self.history = ClientHistory(lambda: self.now)
        record = self.history.session("a")
        record.seen.append(StateChange(State.CONNECTED, 1, 0.0))
        call = Call("a", 7, 1, Op.SYNC, b"", False, 2, 10.0)
        record.calls.append(call)
        call.ended, call.ended_at = 4, lost_at if answered_at is None else answered_at
        if answered_at is not None:
            call.zxid = 5
            call.ended = 3
        record.seen.append(StateChange(State.CONNECTING, 4, lost_at))


@pytest.mark.parametrize("answered_at", [None, 14.0])
def test_detects_late_reply(answered_at: float | None) -> None:
    with pytest.raises(InvariantViolation, match=r"a healthy ensemble replies promptly: client='a', op='SYNC', xid=1"):
        liveness.check(Told(answered_at=answered_at).history, calm_since=5.0)


def test_accepts_prompt_reply_or_disconnect() -> None:
    liveness.check(Told(answered_at=10.1).history, calm_since=5.0)
    liveness.check(Told(answered_at=None, lost_at=10.2).history, calm_since=5.0)
    liveness.check(Told(answered_at=10.5).history, calm_since=5.0, one_way_s=0.03)


def test_reply_deadline_allows_for_throttling() -> None:
    liveness.check(Told(answered_at=12.0).history, calm_since=5.0, one_way_s=0.03, request_max=2)
    with pytest.raises(InvariantViolation):
        liveness.check(Told(answered_at=12.0).history, calm_since=5.0, one_way_s=0.03, request_max=10)


def test_calls_during_faults_or_partition_are_exempt() -> None:
    liveness.check(Told(answered_at=None).history, calm_since=11.0)
    parted = Told(answered_at=None)
    parted.now = 12.0
    parted.history.part("a")
    liveness.check(parted.history, calm_since=5.0)


def test_detects_slow_reconnect() -> None:
    told = Told(answered_at=10.1)
    told.history.sessions[0].seen.append(StateChange(State.CONNECTED, 5, 61.0))
    liveness.check(told.history, calm_since=5.0)
    liveness.check(told.history, calm_since=5.0, calm_until=61.0)
    told.history.sessions[0].seen[-1] = StateChange(State.CONNECTED, 5, 63.0)
    with pytest.raises(
        InvariantViolation, match=r"lets clients reconnect promptly: client='a', lost_at=60.0, back_at=63.0"
    ):
        liveness.check(told.history, calm_since=5.0)
