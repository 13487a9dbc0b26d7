"""The simulator reaches every outcome of a client connection at a leader change, and those runs pass its checks."""

import pytest
from msgspec.structs import replace

from tests.kit.samples import sample
from tests.simulator.leader_changes import LIMITS, SETTINGS, abandon, fault, interrupt
from trioquorum.simulator.backups import BACKUPS_TAKEN
from trioquorum.simulator.checkers.parking import CLOSED, RESUBMITTED, RESUMED
from trioquorum.simulator.faults.connections import LATE_BYTES, Activity, Move, Progress
from trioquorum.simulator.plan import Plan
from trioquorum.simulator.simulation import simulate
from trioquorum.zab.parking import Reason

BASE = Plan(
    seed=0,
    peers=3,
    observers=0,
    groups=(),
    masters=(),
    safety_s=4.0,
    pause_s=1.0,
    delay_s=0.005,
    flush_s=0.005,
    disk_rates={},
    settings=SETTINGS,
    limits=LIMITS,
    workloads=(),
    faults=(),
)
CLIENTS = ("register", "bank", "watching")
"""Workloads with enough clients that every server has one."""

WRITE = interrupt(Progress.FORWARDED)


def plan(*faults, settings=None, **changes):
    return replace(BASE, faults=faults, settings=SETTINGS | (settings or {}), **changes)


CLOSING_PLANS = {
    Reason.UNSUPPORTED: plan(WRITE, closing_peers=(3,)),
    Reason.ORACLE: plan(WRITE, peers=2, settings={"oracle_path": "oracle"}),
    Reason.DEPOSED: plan(fault("partition", lasts_s=3.0), workloads=CLIENTS, settings={"tick_time_ms": 200}),
    Reason.LEAVING: plan(fault("hand_over"), workloads=CLIENTS),
    Reason.NOT_ADMITTING: plan(interrupt(Progress.LOGGED), settings={"leader_serves": False}),
    Reason.MEMBERSHIP: plan(workloads=(*CLIENTS, "storm"), joiners=1, safety_s=10.0),
    Reason.TREE_REPLACED: plan(interrupt(Progress.COMMITTED), settings={"force_snapshot_sync": True}),
    Reason.OTHER_EPOCH: plan(
        fault("crash", 3.0, lasts_s=0.1),
        fault("hand_over", 3.7, b=1.0),
        safety_s=5.0,
        observers=2,
        workloads=CLIENTS,
        settings={"observer_election_delay_ms": 1000},
    ),
    Reason.MISSED_MOVE: plan(abandon(Move.MISSED)),
    Reason.DEADLINE: plan(WRITE, peers=2),
    Reason.SHORT_SESSION: plan(
        interrupt(Progress.FORWARDED, Activity.PIPELINING), settings={"max_session_timeout_ms": 5000}
    ),
    Reason.LOCAL_SESSION: plan(WRITE, settings={"local_sessions": True, "local_sessions_upgrading": True}),
    Reason.CONNECTING: plan(abandon(Move.UNCONFIRMED)),
    Reason.MOVED: plan(abandon(Move.REPORTED)),
    Reason.OTHER_TIMEOUT: plan(interrupt(Progress.FORWARDED, Activity.CHANGING_TIMEOUT)),
    Reason.LOGIN: plan(interrupt(Progress.FORWARDED, Activity.LOGGING_IN)),
    Reason.UNFINISHED_REPLY: plan(  # The throttle refuses the third request while the second one is in flight.
        interrupt(Progress.FORWARDED, Activity.PIPELINING),
        flush_s=0.05,
        throttles={"request_max": 2, "throttled_op_wait_time_ms": 10},
    ),
    Reason.OTHER_TRANSACTION: plan(interrupt(Progress.COMMITTED, Activity.CLOSING_SESSION)),
    Reason.DISCONNECTED: plan(interrupt(Progress.FORWARDED, Activity.DISCONNECTING), sockets=True),
}


def count_outcomes(plan):
    report = simulate(plan)
    assert report.failure is None, report.failure
    return report.counts


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("reason", sample(Reason, quick=[Reason.MISSED_MOVE]), ids=lambda reason: reason.name)
def test_each_reason_to_close_is_reached(reason):
    assert count_outcomes(CLOSING_PLANS[reason])[CLOSED.format(reason)] > 0


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("progress", sample(Progress, quick=[Progress.FORWARDED]))
def test_connection_is_resumed_and_only_unlogged_writes_are_resubmitted(progress):
    counts = count_outcomes(plan(interrupt(progress)))
    assert counts[RESUMED] >= 1
    assert counts[RESUBMITTED] == (2 if progress is Progress.FORWARDED else 0)


@pytest.mark.slow
def test_connections_are_resumed_after_backups():
    counts = count_outcomes(plan(interrupt(Progress.FORWARDED, at_s=7.0), safety_s=10.0, takes_backups=True))
    assert counts[BACKUPS_TAKEN] >= 2
    assert counts[RESUMED] >= 1
    assert counts[CLOSED.format(Reason.MISSED_MOVE)] == 0


@pytest.mark.daily
@pytest.mark.parametrize("move", sample(Move))
def test_late_bytes_of_an_abandoned_connection_are_not_resubmitted(move):
    counts = count_outcomes(plan(abandon(move), sockets=True))
    assert counts[LATE_BYTES] == (move in (Move.REPORTED, Move.MISSED))
    assert counts[RESUBMITTED] == 0


@pytest.mark.slow
def test_plan_without_the_setting_keeps_no_connection():
    counts = count_outcomes(replace(plan(WRITE), settings={}))
    assert counts["interrupt"] == 1
    assert not [name for name in counts if name.startswith("connections ")]
