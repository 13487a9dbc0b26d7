"""The workloads with one request per interval: what the servers receive, the warm-up, and the figures."""

import os
import subprocess
import sys
from collections import Counter
from signal import SIGCONT, SIGSTOP

import pytest
import trio
from msgspec.structs import replace

from bench.harness import generate, machine, wire
from bench.harness.generate import Job
from bench.harness.loads import Ensemble
from bench.harness.results import Lines
from bench.harness.workload import chosen
from bench.scenarios.contest import Contest
from bench.servers import etcd, floor
from bench.servers.base import Trioquorum
from tests.project.bench.kit import fake_server

pytestmark = [pytest.mark.realtime, pytest.mark.skipif(generate.compiler() is None, reason="no C compiler")]

WORKLOADS = {name: replace(it, seconds=0.5) for name, it in chosen(["set-occasional", "get-occasional"]).items()}
needs_etcd = pytest.mark.skipif(etcd.why_missing() is not None, reason=str(etcd.why_missing()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [Trioquorum, floor.Floor, pytest.param(etcd.Etcd, marks=[needs_etcd, pytest.mark.long])],
    ids=lambda kind: kind.name,
)
def test_writes_and_reads_are_measured_after_a_warm_up_without_pauses(kind, tmp_path):
    rates = []

    class Recorded(kind):
        def load(self, job, on_line):
            rates.append(round(job.rate))
            return super().load(job, on_line)

    runs = Contest({"it": Recorded}, 1, 60.0, tmp_path, Lines(tmp_path / "lines")).run(WORKLOADS).runs
    assert rates == [0, 33, 0, 33]
    assert [run.workload for run in runs] == list(WORKLOADS)
    for run in runs:
        assert run.figures.keys() == {"p50_ms", "cpu_us_per_request"}
        assert run.figures["cpu_us_per_request"] > 0


@pytest.mark.slow
async def test_server_receives_neither_pings_nor_queries_for_metrics(tmp_path):
    received = Counter()

    def count(xid, op, reply):
        received[op] += 1
        return reply

    class Fake(Trioquorum):
        def wait_serving(self):
            return {1: "standalone"}

        def pids(self):
            return {1: os.getpid()}

        def fsyncs(self, i):
            pytest.fail("the metrics were queried")

    async with fake_server(count) as port:
        servers = Fake(tmp_path / "servers", 1)
        servers.peers[1].client = port
        await trio.to_thread.run_sync(Ensemble(servers).run_occasional, WORKLOADS["get-occasional"])
    assert received.keys() == {wire.CREATE, wire.GET_DATA, wire.DELETE, wire.CLOSE_SESSION}


@pytest.mark.slow
@pytest.mark.parametrize("from_send", [False, True])
async def test_latency_from_the_send_excludes_a_stall_of_the_generator(from_send, monkeypatch):
    """The generator is stopped for two seconds, so the requests that are due in the first of them are a second late."""
    generate.program_path("load")
    started = []

    class Recorded(subprocess.Popen):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            started.append(self)

    def stall(line):
        if line == "measuring":
            trio.from_thread.run(trio.sleep, 0.2)
            started[0].send_signal(SIGSTOP)
            trio.from_thread.run(trio.sleep, 2)
            started[0].send_signal(SIGCONT)

    monkeypatch.setattr(subprocess, "Popen", Recorded)
    async with fake_server() as port:
        job = Job(ports=[port], pids=[], root="/r", mix={"get": 1}, connections=1, depth=1, rate=20, warm_up_s=0)
        job.from_send = from_send
        outcome = await trio.to_thread.run_sync(generate.load, job, stall)
    late = sum(count for micros, count in outcome.latency_us if micros > 1e6)
    assert (late > 10) != from_send, "too slow"


@pytest.mark.slow
async def test_cpu_time_is_finer_than_a_clock_tick():
    command = [sys.executable, "-c", "import time\nprint(flush=True)\nwhile True: time.sleep(0.01)"]
    with await trio.to_thread.run_sync(lambda: subprocess.Popen(command, stdout=subprocess.PIPE)) as sleeper:
        try:
            await trio.to_thread.run_sync(sleeper.stdout.readline)
            before_s = machine.cpu_s(sleeper.pid)
            async with fake_server() as port:
                job = Job(ports=[port], pids=[sleeper.pid], root="/r", mix={"get": 1}, connections=1, depth=1)
                job.warm_up_s, job.measure_s = 0, 0.3
                outcome = await trio.to_thread.run_sync(generate.load, job)
            assert 0 < outcome.cpu_s[0] <= round(machine.cpu_s(sleeper.pid) - before_s, 6)  # It reports microseconds.
        finally:
            sleeper.kill()
