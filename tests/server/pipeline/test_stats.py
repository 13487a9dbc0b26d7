"""The pipeline's statistics and reports: quota violations, operation counts and latencies."""

import pytest
import trio
from trio.testing import MockClock

from tests.kit.frame_client import Raw, slow_disks
from trioquorum.events import PAUSE_S, Event, Events, LogRateLimiter, QuotaExceeded
from trioquorum.server.client_port.metric_values import operations, quantiles
from trioquorum.server.pipeline.stats import QuotaReporter, ServerStats, Traffic
from trioquorum.testing import open_ensemble
from trioquorum.tree.quotas import Excess
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork

# ----------------------------------------------------------------------------------------------------------------------
# Which of the writes that exceed a quota the operator hears of.


class Operator:
    """Drives a ``QuotaReporter`` on a manual clock and records its events."""

    def __init__(self) -> None:
        self.now = 0.0
        self.heard: list[Event] = []
        self.reports = QuotaReporter(Events(self.heard.append), lambda: self.now)

    def hears_of(self, path: str, kind: str = "count", *, refused: bool = False) -> bool:
        """Exceed a quota now, and return whether that was reported."""
        self.heard.clear()
        self.reports(Excess(path, kind, True, 1, 2), refused=refused)
        event = QuotaExceeded(path=path, kind=kind, hard=True, limit=1, found=2, refused=refused)
        assert self.heard in ([], [event])
        return bool(self.heard)


def test_quota_warnings_are_rate_limited_per_quota() -> None:
    operator = Operator()
    assert operator.hears_of("/a")
    assert not operator.hears_of("/a")
    assert operator.hears_of("/a", "bytes")
    assert operator.hears_of("/a", refused=True)
    assert operator.hears_of("/b")
    operator.now = PAUSE_S - 1
    assert not operator.hears_of("/a")
    operator.now = PAUSE_S
    assert operator.hears_of("/a")


def test_rate_limiter_state_is_bounded() -> None:
    seldom = LogRateLimiter(lambda: 0.0, cases_max=3)
    assert all(map(seldom.is_due, ["/1", "/2", "/3"]))
    assert not any(map(seldom.is_due, ["/1", "/2", "/3"]))
    assert seldom.is_due("/4")
    assert not seldom.is_due("/4")
    assert seldom.is_due("/1")


# ----------------------------------------------------------------------------------------------------------------------
# ``op_count_*``, quantiles and the quorum's time: what clients did is what is told.


async def mntr(ensemble, peer):
    raw = await Raw.dial(ensemble, peer)
    await raw.send(b"mntr")
    said = b""
    while data := await raw.receive():
        said += data
    return {name: value for name, _, value in (line.partition("\t") for line in said.decode().splitlines())}


async def test_requests_are_counted_on_receiving_peer(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        other = next(peer for peer in ensemble.peers if peer != leader)
        slow_disks(ensemble, 0.02)
        async with ensemble.client(other) as client:
            await client.create("/a", b"")
            for _ in range(3):
                await client.get("/a")
            await client.exists("/b")
            await client.set("/a", b"1")
        reported = await mntr(ensemble, other)
        counted = {name.removeprefix("zk_op_count_"): int(reported[name]) for name in reported if "op_count_" in name}
        assert {name: count for name, count in counted.items() if count} == {
            "create_session": 1,
            "create": 1,
            "get_data": 3,
            "exists": 1,
            "set_data": 1,
            "close_session": 1,
            "total": 8,
        }
        assert 20 <= float(reported["zk_p50_updatelatency"]) < 60
        assert float(reported["zk_p99_readlatency"]) == 0
        reported = await mntr(ensemble, leader)
        assert int(reported["zk_cnt_quorum_ack_latency"]) >= 4
        assert 20 <= float(reported["zk_avg_quorum_ack_latency"]) < 60
        assert int(reported["zk_op_count_total"]) == 0


async def test_counting_resumes_after_srst(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=1) as ensemble:
        peer = await ensemble.wait_serving()
        slow_disks(ensemble, 0.02)
        async with ensemble.client(peer) as client:
            await client.create("/a", b"")
            await (await Raw.dial(ensemble, peer)).send(b"srst")
            await trio.sleep(1)
            assert float((await mntr(ensemble, peer))["zk_p50_updatelatency"]) == 0
            await client.set("/a", b"1")
            reported = await mntr(ensemble, peer)
            assert (int(reported["zk_op_count_create"]), int(reported["zk_op_count_set_data"])) == (0, 1)
            assert float(reported["zk_p50_updatelatency"]) >= 20


@pytest.mark.slow
async def test_leader_reports_ack_latency_per_peer(autojump_clock: MockClock) -> None:
    async with open_ensemble(MemoryNetwork(), peers=3) as ensemble:
        leader = await ensemble.wait_serving()
        quick, slow = (peer for peer in ensemble.peers if peer != leader)
        async with ensemble.client(leader) as client:
            # The session starts a log file, which takes extra flushes (quorum-protocol §21.1). Measure after that.
            await trio.sleep(1)
            earlier = int((await mntr(ensemble, leader))[f"zk_cnt_{slow}_ack_latency"])
            slow_disks(ensemble, 0.01, leader, quick)
            slow_disks(ensemble, 0.3, slow)
            for number in range(200):
                await client.create(f"/{number}", b"")
        reported = await mntr(ensemble, leader)
        assert float(reported[f"zk_avg_{quick}_ack_latency"]) < 30
        assert float(reported[f"zk_avg_{slow}_ack_latency"]) > 250
        assert 3 <= int(reported[f"zk_cnt_{slow}_ack_latency"]) - earlier <= 20
        assert not any("_ack_latency" in name and name[7].isdecimal() for name in await mntr(ensemble, quick))


def test_opcodes_have_distinct_counter_slots() -> None:
    assert len({op & 127 for op in Op}) == len(Op)


@pytest.mark.parametrize(("at_once", "p50", "p99"), [(0, 50, 99), (100, 0, 98), (10_000, 0, 0)])
def test_immediate_reads_count_as_zero_latency(at_once: int, p50: float, p99: float) -> None:
    stats, traffic = ServerStats(), Traffic(at_once=at_once)
    for value in range(100):
        stats.recent_reads.append(value)
        traffic.reads.add(value)
    reported = quantiles(stats, traffic)
    assert (reported["p50_readlatency"], reported["p99_readlatency"]) == (p50, p99)


def test_reset_clears_op_counts() -> None:
    stats = ServerStats()
    stats.ops[Op.GET_DATA] = 5
    stats.reset()
    assert operations(stats)["op_count_total"] == 0
