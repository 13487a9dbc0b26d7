"""Whole simulated runs: a seed repeats them byte for byte, with every hash seed; faults of each kind pass."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import trio
from trio.testing import MockClock

from tests.bugs.catalogue.disks import follower_acknowledges_what_it_has_not_flushed
from tests.kit.samples import sample
from trioquorum.events import Committed, Proposed
from trioquorum.invariants import InvariantViolation
from trioquorum.limits import Limits
from trioquorum.simulator import simulation
from trioquorum.simulator.campaign import Choice, campaign
from trioquorum.simulator.committed_history import committed
from trioquorum.simulator.failure import first_zxid_in, moment
from trioquorum.simulator.plan import KINDS, STAND_STILL, Fault
from trioquorum.simulator.quiescent_checks import IN_FLIGHT_MAX, check_idle_traffic, check_snapshots_are_taken
from trioquorum.simulator.simulation import Report, simulate
from trioquorum.simulator.trace import PAGE_LINES, Trace
from trioquorum.testing import MemoryEnsemble, open_ensemble
from trioquorum_transports.memory import MemoryNetwork

ROOT = Path(__file__).parents[2]

SAME = """
import sys
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.simulation import simulate
report = simulate(Choice(safety_s=4.0).plan(int(sys.argv[1])), hashed=True)
print(report.digest, report.steps, report.calls, report.failure)
"""


def simulated_by(python: str, seed: int, hash_seed: str, prelude: str = "") -> str:
    """Run a seed in another interpreter, and return its output."""
    env = {
        **os.environ,
        "PYTHONHASHSEED": hash_seed,
        "PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "transports"))),
    }
    found = subprocess.run(
        [python, "-c", prelude + SAME, str(seed)], cwd=ROOT, env=env, capture_output=True, text=True, check=False
    )
    assert found.returncode == 0, found.stderr
    return found.stdout


@pytest.mark.long
@pytest.mark.parametrize("seed", sample([1, 7], long=[1]))
def test_trace_is_independent_of_hash_seed(seed: int) -> None:
    report = simulate(Choice(safety_s=4.0).plan(seed), hashed=True)
    here = f"{report.digest} {report.steps} {report.calls} {report.failure}\n"
    assert report.failure is None
    assert report.steps > 1000
    assert simulated_by(sys.executable, seed, "1") == here
    assert simulated_by(sys.executable, seed, "2") == here


@pytest.mark.daily
@pytest.mark.realtime
def test_trace_is_identical_without_epoll_and_eventfd():
    here = simulated_by(sys.executable, 3, "1")
    assert simulated_by(sys.executable, 3, "1", "import tests.kit.without_linux\n") == here


@pytest.mark.daily
def test_different_seeds_give_different_runs() -> None:
    one, other = (simulate(Choice(safety_s=2.0).plan(seed), hashed=True) for seed in (1, 2))
    assert one.digest != other.digest


@pytest.mark.slow
@pytest.mark.parametrize("kind", sample(KINDS, quick=KINDS[::8], long=16))
def test_run_survives_each_fault_kind(kind: str) -> None:
    choice = Choice(kinds=(kind,), peers=3, safety_s=6.0, workloads=("register",))
    plans = (choice.plan(seed) for seed in range(10_000))
    report = simulate(next(plan for plan in plans if any(fault.kind == kind for fault in plan.faults)))
    assert report.failure is None, report.failure
    assert report.transactions > 0


@pytest.mark.daily
def test_campaign_summary_totals_reports() -> None:
    reports: list[Report] = []
    summary = campaign(range(3), Choice(safety_s=1.0), jobs=1, done=reports.append)
    assert [report.plan.seed for report in reports] == [0, 1, 2]
    assert summary.seeds == 3
    assert summary.failures == []
    assert summary.transactions == sum(report.transactions for report in reports) > 0
    assert summary.virtual_s == sum(report.virtual_s for report in reports)


def test_campaign_stops_at_time_limit() -> None:
    assert campaign(range(1000), Choice(safety_s=1.0), jobs=1, limit_s=0.0).seeds == 0


def test_committed_zxids_have_no_gaps_inside_an_epoch() -> None:
    assert list(committed([0x100000002, 0x100000003, 0x300000001])) == [
        0x100000001,
        0x100000002,
        0x100000003,
        0x300000001,
    ]


# A failure names peer, line and moment, and the trace ends there.


def test_violation_reports_peer_line_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    bug = follower_acknowledges_what_it_has_not_flushed
    bug.plant(monkeypatch)
    report = simulate(bug.checkers[0].plan(0))
    failure = report.failure
    assert failure is not None
    assert failure.peer > 0
    assert failure.line.startswith("trioquorum/")
    assert failure.where == f"peer {failure.peer}, {failure.line}, {failure.at_s:.3f} s"
    assert 0 < len(report.tail) <= PAGE_LINES
    last_s = float(report.tail[-1].split()[0])
    assert last_s == pytest.approx(failure.at_s, abs=1e-5), "the shutdown explains nothing"


def test_trace_excerpt_is_centered_on_failing_zxid() -> None:
    trace = Trace()
    for number in range(1, 200):
        trace.add(number, 1, Proposed(first_zxid=1 << 32 | number, last_zxid=1 << 32 | number))
        trace.add(number + 0.5, 1, Committed(zxid=1 << 32 | number))
    zxid = first_zxid_in(
        f"InvariantViolation: a node is created once: path='/a', zxid={1 << 32 | 70}, there_since=None"
    )
    assert zxid == 1 << 32 | 70
    page = trace.page(zxid)
    assert len(page) == PAGE_LINES
    assert "0x100000046" in page[PAGE_LINES // 2]
    assert trace.time_of(zxid) == 70
    assert "0x1000000c7" in trace.page()[-1]


def test_trace_excerpt_is_centered_on_failing_call() -> None:
    trace = Trace()
    for number in range(1, 200):
        trace.add(number, 1, Committed(zxid=1 << 32 | number))
    asked_s = moment("InvariantViolation: a healthy ensemble replies promptly: xid=30, asked_at=17.745, waited_s=1.063")
    assert asked_s == 17.745
    page = trace.page(at_s=asked_s)
    assert "0x100000012" in page[PAGE_LINES // 2 - 3]
    assert moment("a healthy ensemble keeps its leader: lost=[]") is None


# What an ensemble at rest is asked for: that a sound one has it, and that one is found that has not.


SNAP_COUNT = 10


async def write_much(ensemble: MemoryEnsemble) -> None:
    """Write enough transactions that every peer should take a snapshot."""
    await ensemble.wait_serving()
    async with ensemble.client() as client:
        for _ in range(SNAP_COUNT + IN_FLIGHT_MAX + 1):
            await client.create("/a-", sequence=True)


async def test_snapshot_check_passes_under_write_load(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), limits=Limits(snap_count=SNAP_COUNT)) as ensemble:
        await write_much(ensemble)
        await check_snapshots_are_taken(ensemble, dict.fromkeys(ensemble.peers, 0), SNAP_COUNT)


async def test_detects_missing_snapshot(autojump_clock: MockClock) -> None:
    """A snapshot that a peer already had when it began to serve does not count."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await write_much(ensemble)
        last = ensemble.peers[1].database.last_zxid
        await check_snapshots_are_taken(ensemble, dict.fromkeys(ensemble.peers, last), SNAP_COUNT)
        with pytest.raises(InvariantViolation, match=r"snapshots are taken on schedule: replayed_by=\{2: \d+\}"):
            await check_snapshots_are_taken(ensemble, {1: last, 2: 0, 3: last}, SNAP_COUNT)


async def test_snapshot_check_tolerates_few_extra_transactions(autojump_clock):
    """They may have been proposed before the snapshot began, however small ``snap_count`` is."""
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            for _ in range(5):
                await client.create("/a-", sequence=True)
        began = trio.current_time()
        await check_snapshots_are_taken(ensemble, dict.fromkeys(ensemble.peers, 0), 2)
        assert trio.current_time() == began


async def test_idle_peers_send_only_heartbeats(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork()) as ensemble:
        await ensemble.wait_serving()
        await check_idle_traffic(ensemble)


async def test_detects_excessive_heartbeats(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        hasty = ensemble.peers[3]
        tick_ms = hasty.config.tick_time_ms // 2
        hasty.config = msgspec.structs.replace(hasty.config, tick_time_ms=tick_ms, min_session_timeout_ms=2 * tick_ms)
        await ensemble.start()
        assert await ensemble.wait_serving() == hasty.id
        with pytest.raises(InvariantViolation, match="idle peers send only heartbeats"):
            await check_idle_traffic(ensemble)


@pytest.mark.slow
def test_failing_run_terminates_despite_hung_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fails(nemesis, fault):
        await trio.lowlevel.checkpoint()
        raise InvariantViolation("planted")

    monkeypatch.setattr(simulation, "INJECTORS", {**simulation.INJECTORS, "crash": fails})
    hang, failure = (
        Fault(at_s=at_s, kind=kind, lasts_s=9.0, a=0.0, b=0.0, size=0.0)
        for at_s, kind in ((1.0, "hung_disk"), (4.0, "crash"))
    )
    plan = Choice(peers=3, safety_s=8.0, kinds=(), workloads=("register",), plain=True).plan(0)
    report = simulate(msgspec.structs.replace(plan, faults=(hang, failure), pause_s=0.1))
    assert "planted" in report.failure.what


@pytest.mark.slow
def test_pause_of_the_leader_makes_its_followers_leave_early():
    pause = Fault(at_s=1.0, kind=STAND_STILL, lasts_s=5.0, a=0.0, b=0.0, size=0.0)
    plans = (Choice(safety_s=7.0).plan(seed) for seed in range(100))
    plan = next(it for it in plans if it.peers == 3 and it.settings["tick_time_ms"] == 2000 and not it.java)
    report = simulate(msgspec.structs.replace(plan, faults=(pause,)))
    assert report.failure is None, report.failure
    assert report.counts["silent leaders left early"] >= 2
