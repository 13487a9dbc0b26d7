"""Simulated runs with continuous reconfiguration, and the configurations that their clients see."""

import random

import pytest

from tests.kit.samples import sample
from trioquorum.errors import Code
from trioquorum.events import MembershipChanged
from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import ClientHistory
from trioquorum.simulator.simulation import Run, Trace, simulate
from trioquorum.simulator.workloads import Reconfig
from trioquorum.testing import seeded
from trioquorum.wire.records import Op
from trioquorum.wire.txn import SetDataTxn, Txn, TxnHeader

CHOICE = Choice(workloads=("storm", "register"), safety_s=10.0)


@pytest.mark.daily
@pytest.mark.parametrize("seed", sample([2, 8, 11], long=[8]))
def test_reconfig_workload_passes(seed: int) -> None:
    """All peers are members again at the end of the run."""
    plan = CHOICE.plan(seed)
    lines: list[str] = []
    report = simulate(plan, tell=lines.append)
    assert report.failure is None, report.failure
    changed = [line for line in lines if f" {MembershipChanged.__struct_config__.tag} " in line]
    versions = [line.partition("version=")[2].split()[0] for line in changed]
    assert len(set(versions)) > 3


@pytest.mark.daily
def test_reconfig_workload_passes_with_single_peer() -> None:
    assert simulate(Choice(workloads=("storm",), safety_s=1.0, peers=1).plan(704)).failure is None


@pytest.mark.nightly
def test_workload_covers_successful_and_rejected_reconfigs() -> None:
    """Some reconfigs succeed, and every reason for rejection occurs."""
    run = Run(Choice(workloads=("storm",), safety_s=60.0, peers=3, kinds=("break_links",)).plan(3), Trace())
    seeded.run(3, run.main)
    calls = [call for call in run.history.all_calls() if call.op is Op.RECONFIG]
    assert {call.error for call in calls} >= {None, Code.BADVERSION, Code.BADARGUMENTS}
    assert sum(call.succeeded for call in calls) > 5


class NoScene:
    history = ClientHistory(lambda: 0.0)
    rng = random.Random(1)
    over = True


def test_checker_detects_uncommitted_and_invalid_reconfigs() -> None:
    storm = Reconfig(NoScene())  # type: ignore[arg-type]
    header = TxnHeader(1, 1, 0x100000001, 1, Op.RECONFIG)
    truth = CommittedHistory([])
    truth.txns.append((header.zxid, Txn(header, SetDataTxn("/zookeeper/config", b"one", 1))))
    storm.made[header.zxid] = "one"
    storm.check(truth)
    storm.made[header.zxid] = "another"
    with pytest.raises(InvariantViolation, match="an acknowledged reconfig is committed"):
        storm.check(truth)
    storm.made.clear()
    storm.wrong.append("something")
    with pytest.raises(InvariantViolation, match="an invalid reconfig is refused"):
        storm.check(truth)
