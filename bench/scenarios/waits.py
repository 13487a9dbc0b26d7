"""Measure the longest client latency on a large tree during snapshots, log rolls and the join of an empty follower."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness import machine
from bench.harness.generate import Job
from bench.harness.loads import Figures, Histogram, Round, run_job
from bench.harness.warm_up import WarmUp
from bench.harness.workload import Workload
from bench.scenarios.data import copy_to, last_path, prepare
from bench.scenarios.lifecycle import Make, remove_follower, until_served
from bench.servers.base import ZooKeepers, followers_first

SNAP_COUNT: Final = 10_000
"""The snapCount; each peer takes a snapshot and rolls its log after between half this many writes and this many."""


@contextmanager
def waits(make: Make, folder: Path, workload: Workload, warm_up: WarmUp) -> Iterator[Round]:
    """Yield a round that returns the figures and the request latencies.

    Clients use the leader and one follower. The other follower has lost its data, and rejoins when the measurement
    starts. It is starting up, so only the other servers are warm.
    """
    prepared = prepare(folder.parent, workload)
    with make(folder, workload) as servers:
        servers.snapshot_every(SNAP_COUNT)
        for i in servers.peers:
            copy_to(servers, i, prepared / "snapshot")
        servers.start()
        yield warm_up.prepare(partial(_measure, servers, workload))


def _measure(servers: ZooKeepers, workload: Workload) -> tuple[Figures, Histogram]:
    joins = remove_follower(servers)
    serving = followers_first(servers.wait_serving())
    pids = servers.pids()
    job = Job(
        ports=[servers.peers[i].client for i in serving],
        pids=[pids[i] for i in serving],
        root="/during",
        mix=workload.mix,
        connections=workload.clients,
        depth=workload.depth,
        value_bytes=workload.value_bytes,
        rate=workload.rate,
        measure_s=workload.seconds,
    )
    with ThreadPoolExecutor(1) as beside:
        joined = []

        def on_line(line: str) -> None:
            if line == "measuring":
                began = servers.start(joins)
                joined.append((began, beside.submit(until_served, servers, joins, last_path(workload))))

        outcome, jit_share = run_job(servers, job, on_line)
    ((began, served),) = joined
    machine.wait_idle(servers.pids().values())
    return {
        "rate_per_s": outcome.operations / outcome.elapsed_s,
        "longest_ms": max(outcome.latency_us[-1][0], outcome.ping_us[-1][0]) / 1000,
        "ping_max_ms": outcome.ping_us[-1][0] / 1000,
        "join_s": served.result() - began,
        **jit_share,
    }, outcome.latency_us
