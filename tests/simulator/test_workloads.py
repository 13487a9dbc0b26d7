"""Each workload passes all checks on a healthy ensemble and across a leader crash."""

from functools import partial

import pytest

from tests.kit.samples import sample
from tests.simulator.workload_context import leader_crash, perform
from trioquorum.client import State
from trioquorum.simulator.history import StateChange
from trioquorum.simulator.workloads import ALL_WORKLOADS, Reconfig, Resuming
from trioquorum.simulator.workloads.register import LargeMulti
from trioquorum.testing import seeded
from trioquorum.wire.records import Op
from trioquorum.wire.renewal import RENEWAL
from trioquorum.wire.zxid import zxid_epoch

NAMES = [name for name in ALL_WORKLOADS if name != Reconfig.name]
QUICK = [name for name in NAMES if name != LargeMulti.name]


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("name", sample(NAMES, quick=QUICK[::8], long=4))
def test_workload_passes_on_healthy_ensemble(name: str) -> None:
    seconds = 45 if name == "holding" else 30  # Its clients are mostly idle.
    history, _ = seeded.run(1, partial(perform, seconds=seconds), ALL_WORKLOADS[name], 1)
    calls = list(history.all_calls())
    assert len(calls) > 100
    unknown = [call for call in calls if call.unknown and call.op != Op.CLOSE_SESSION]  # That may get no reply.
    # The sharing workload cuts holders off. They drop the connection on which their heartbeat stalls.
    left = {(call.client, call.ended_at) for call in unknown if call.body == RENEWAL and name == "sharing"}
    lost = any((call.client, call.ended_at) not in left for call in unknown)
    break_their_connections = (Resuming.name, "pipelining", "fencing", "jobs", "shards", "schedules")
    assert lost == (name in break_their_connections)


@pytest.mark.daily
@pytest.mark.parametrize("name", sample(NAMES, quick=["ephemerals", "holding", "rush"], long=["quotas"]))
def test_workload_passes_across_leader_crash(name: str) -> None:
    history, _ = seeded.run(2, perform, ALL_WORKLOADS[name], 2, leader_crash)
    states = [it.state for record in history.sessions for it in record.seen if isinstance(it, StateChange)]
    epochs = [{zxid_epoch(call.zxid) for call in record.calls if call.zxid} for record in history.sessions]
    # Only the leader's own clients must reconnect, and it may have none. The others keep their connections.
    assert State.CONNECTING in states or any(len(seen) > 1 for seen in epochs)
