"""The systems that the benchmarks compare with: etcd, the floor and PySyncObj."""

import base64
import json
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
import trio

from bench.harness import generate
from bench.harness.generate import GeneratorFailed, Job, Outcome
from bench.harness.loads import Ensemble
from bench.harness.results import Lines
from bench.harness.workload import Workload
from bench.scenarios.contest import Contest
from bench.servers import etcd, floor, syncobj
from bench.servers.base import HOST
from tests.kit.samples import sample
from tests.project.bench.etcd_kit import Fields, decode, encode, fake_etcd

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# etcd's load generator, against an etcd that misbehaves, and against a real one where there is one.

needs_compiler = pytest.mark.skipif(generate.compiler() is None, reason="no C compiler")
needs_etcd = pytest.mark.skipif(etcd.why_missing() is not None, reason=etcd.why_missing() or "etcd is there")
LATER = 40


def job(port: int, mix: dict[str, int], **more: object) -> Job:
    settings = {"warm_up_s": 0.05, "measure_s": 0.2, "connections": 2, "depth": 8, "probes": False} | more
    return Job(ports=[port], pids=[], root="/r", mix=mix, **settings)  # type: ignore[arg-type]


async def load(wanted: Job) -> Outcome:
    return await trio.to_thread.run_sync(partial(generate.load, wanted, program="etcd"))


@needs_compiler
@pytest.mark.slow
@pytest.mark.parametrize("mix", [{"get": 1}, {"set": 1}, {"get": 4, "set": 1}, {"create": 1}], ids=str)
async def test_etcd_generator_counts_every_call(mix: dict[str, int]) -> None:
    asked: Counter[str] = Counter()
    deleted = 0

    def count(method: str, answer: Fields) -> Fields:
        nonlocal deleted
        asked[method] += 1
        if method == "DeleteRange":
            deleted += answer[2]  # type: ignore[operator]
        return answer

    async with fake_etcd(count) as port:
        outcome = await load(job(port, mix))
    setup_writes = 2 * (1 + 1)  # of each connection a folder and a key
    assert outcome.checked == asked.total()
    assert asked["DeleteRange"] == 2
    puts, gets = asked["Put"] - setup_writes, asked["Range"]
    assert outcome.sets + outcome.creates <= puts
    assert outcome.gets <= gets
    assert outcome.operations >= 2 * 8
    assert sum(count for _, count in outcome.latency_us) == outcome.operations
    assert deleted == setup_writes + (puts if "create" in mix else 0)


@needs_compiler
@pytest.mark.slow
async def test_etcd_generator_respects_flow_control() -> None:
    async with fake_etcd() as port:
        outcome = await load(job(port, {"set": 1}, value_bytes=8000, depth=32))
    assert outcome.sets > 32


def other_value(answer: Fields) -> Fields:
    pair = decode(answer[2])  # type: ignore[arg-type]
    value = pair[5]
    assert isinstance(value, bytes)
    return answer | {2: encode(pair | {5: value[:-1] + bytes([value[-1] ^ 1])})}


def other_key(answer: Fields) -> Fields:
    return answer | {2: encode(decode(answer[2]) | {1: b"/other"})}  # type: ignore[arg-type]


def of_revision(number: int, revision: int) -> Callable[[Fields], Fields]:
    return lambda answer: answer | {number: encode(decode(answer[number]) | {3: revision})}  # type: ignore[arg-type]


@needs_compiler
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "spoiled", "message"),
    [
        ("Put", lambda answer: None, "etcd refused a call"),
        ("Put", of_revision(1, 3), "made revision 3, when"),
        ("Put", lambda answer: {}, "without a revision"),
        ("Range", lambda answer: None, "etcd refused a call"),
        ("Range", other_value, "has a value that was not written"),
        ("Range", other_key, "was asked for"),
        ("Range", of_revision(2, 2), "of revision 2 at"),
        ("Range", lambda answer: {1: answer[1]}, "0 keys came"),
        ("DeleteRange", lambda answer: answer | {2: 1}, "1 keys were deleted instead of 2"),
    ],
    ids=["failed put", "revision", "empty", "failed range", "value", "key", "stale", "nothing", "deleted"],
)
async def test_invalid_etcd_response_fails_run(
    method: str, spoiled: Callable[[Fields], Fields | None], message: str
) -> None:
    asked: Counter[str] = Counter()

    def spoil(called: str, answer: Fields) -> Fields | None:
        asked[called] += 1
        wrong = called == method and (method == "DeleteRange" or asked[called] == LATER)
        return spoiled(answer) if wrong else answer

    async with fake_etcd(spoil) as port:
        with pytest.raises(GeneratorFailed, match=message):
            await load(job(port, {"get": 1} if method == "Range" else {"set": 1}, measure_s=0.5))


@needs_compiler
@pytest.mark.slow
@needs_etcd
async def test_etcd_counts_match_server_state(tmp_path: Path) -> None:
    """The generator's reported counts match the data stored in etcd."""
    with etcd.Etcd(tmp_path / "servers", 1) as servers:
        servers.start()
        assert await trio.to_thread.run_sync(servers.wait_serving) == {1: "standalone"}
        flushed = servers.fsyncs(1)
        wanted = job(servers.peers[1].client, {"set": 2, "get": 1}, nodes=3, keep=True)
        outcome = await load(wanted)
        assert servers.fsyncs(1) > flushed
        versions = [_version(servers.peers[1].client, f"/r/{i}/n{n}") for i in range(2) for n in range(3)]
    puts = sum(versions) + 2  # and a folder of each connection
    sets = sum(versions) - 6
    assert 0 < outcome.sets <= sets
    assert 0 < outcome.gets <= outcome.checked - puts


def _version(port: int, key: str) -> int:
    request = json.dumps({"key": base64.b64encode(key.encode()).decode(), "serializable": True})
    with urlopen(f"http://{HOST}:{port}/v3/kv/range", request.encode()) as answer:
        return int(json.load(answer)["kvs"][0]["version"])


@needs_compiler
@pytest.mark.nightly
@needs_etcd
def test_etcd_cluster_benchmark_runs(tmp_path: Path) -> None:
    workloads = {
        name: Workload(mix=mix, clients=3, depth=4, seconds=0.3) for name, mix in (("s", {"set": 1}), ("g", {"get": 1}))
    }
    contest = Contest({"etcd": etcd.Etcd}, 1, 0.0, tmp_path / "servers", Lines(tmp_path / "lines"))
    writes, reads = contest.run(workloads).runs
    assert writes.note == etcd.Etcd.note
    assert writes.figures["rate_per_s"] > 0
    assert writes.figures["fsyncs_per_s"] > 0
    assert {"leader_share", "follower_share", "generator_share", "rss_mib"} <= writes.figures.keys()
    assert reads.figures["rate_per_s"] > 0
    assert "ping_p99_ms" not in reads.figures


# ----------------------------------------------------------------------------------------------------------------------
# The floor answers as a ZooKeeper does, so that the same load can be put on both.

needs_floor = pytest.mark.skipif(floor.why_missing() is not None, reason=str(floor.why_missing()))


@needs_floor
@pytest.mark.parametrize("peers", sample([1, 3], long=[3]))
@pytest.mark.parametrize("mix", ["set", "create"])
def test_floor_benchmark_runs(tmp_path: Path, peers: int, mix: str) -> None:
    with floor.Floor(tmp_path / "floor", peers) as servers:
        servers.start()
        servers.wait_serving()
        figures, latencies = Ensemble(servers).run(Workload(mix={mix: 1}, peers=peers, clients=4, depth=8, seconds=0.1))
    assert figures["rate_per_s"] > 0
    assert sum(count for _, count in latencies) > 0


@needs_floor
@pytest.mark.parametrize("workload", [Workload(mix={"get": 1}), Workload(znodes=16), Workload(measure="start")])
def test_floor_supports_only_write_workloads(workload: Workload) -> None:
    assert floor.Floor.why_not(workload)


# ----------------------------------------------------------------------------------------------------------------------
# PySyncObj under the harness, where the Python that runs the tests has it.

needs_syncobj = pytest.mark.skipif(syncobj.why_missing() is not None, reason=syncobj.why_missing() or "it is there")


@needs_syncobj
@pytest.mark.nightly
@pytest.mark.parametrize("mix", [{"set": 1}, {"create": 1}], ids=str)
def test_pysyncobj_benchmark_runs(mix: dict[str, int], tmp_path: Path) -> None:
    workload = Workload(mix=mix, clients=4, depth=8, seconds=1.0)
    kind = syncobj.PySyncObj
    contest = Contest({kind.name: kind}, 1, 0.0, tmp_path / "servers", Lines(tmp_path / "lines"))
    (run,) = contest.run({"it": workload}).runs
    assert "not durable" in run.contestant
    assert run.note == kind.note
    assert run.figures["rate_per_s"] * 1.0 == pytest.approx(sum(count for _, count in run.latency_us), rel=0.2)
    assert run.figures["p99_ms"] >= run.figures["p50_ms"] > 0
    assert {"cpu_s_per_100k", "leader_share", "follower_share", "rss_mib"} <= run.figures.keys()
    assert not {"generator_share", "fsyncs_per_s", "ping_p99_ms"} & run.figures.keys()


@needs_syncobj
@pytest.mark.slow
def test_unexpected_pysyncobj_result_fails_run(tmp_path: Path) -> None:
    with syncobj.PySyncObj(tmp_path / "servers", 1) as servers:
        servers.start()
        assert servers.wait_serving() == {1: "standalone"}
        port = servers.peers[1].client
        job = Job(ports=[port], pids=[], root="/r", mix={"set": 1}, connections=2, depth=4)
        job.warm_up_s, job.measure_s = 0.1, 0.3
        for _ in range(2):  # what the first one wrote is forgotten
            outcome = servers.load(job, lambda line: None)
            assert outcome.sets == sum(count for _, count in outcome.latency_us)
            assert outcome.checked >= outcome.sets > 0
        with ExitStack() as stack:
            peer = servers.reach(stack, port, 10.0)
            syncobj.tell(peer, "begin", root="/r", callers=[1], depth=1, value_bytes=10, creates=False)
            assert syncobj.tell(peer, "end")["failure"] == ""
        with pytest.raises(GeneratorFailed, match="due: version 1 of /r/1; came: 2"):
            servers.load(job, lambda line: None)
