"""Measure the longest client latency on a large tree during snapshots, log rolls and the join of an empty follower."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.harness import generate
from bench.harness.generate import Job
from bench.harness.loads import Figures, Histogram
from bench.harness.workload import Workload
from bench.scenarios.data import copy_to, last_path
from bench.scenarios.lifecycle import Make, until_served
from bench.servers.base import followers_first

SNAP_COUNT: Final = 10_000
"""The snapCount; each peer takes a snapshot and rolls its log after between half this many writes and this many."""


def run(make: Make, folder: Path, workload: Workload, prepared: Path) -> tuple[Figures, Histogram]:
    """Return the figures and the request latencies. ``prepared`` is the result of ``data.prepare``.

    Clients use the leader and one follower. The other follower has lost its data, and rejoins when the measurement
    starts.
    """
    with make(folder, workload) as servers, ThreadPoolExecutor(1) as beside:
        servers.snapshot_every(SNAP_COUNT)
        for i in servers.peers:
            copy_to(servers, i, prepared / "snapshot")
        servers.start()
        joins, *asked = followers_first(servers.wait_serving())
        servers.kill(joins)
        servers.wipe(joins)
        pids = servers.pids()
        joined = []

        def on_line(line: str) -> None:
            if line == "measuring":
                began = servers.start(joins)
                joined.append((began, beside.submit(until_served, servers, joins, last_path(workload))))

        job = Job(
            ports=[servers.peers[i].client for i in asked],
            pids=[pids[i] for i in asked],
            root="/during",
            mix=workload.mix,
            connections=workload.clients,
            depth=workload.depth,
            value_bytes=workload.value_bytes,
            rate=workload.rate,
            measure_s=workload.seconds,
        )
        outcome = generate.load(job, on_line)
        ((began, served),) = joined
        return {
            "rate_per_s": outcome.operations / outcome.elapsed_s,
            "longest_ms": max(outcome.latency_us[-1][0], outcome.ping_us[-1][0]) / 1000,
            "ping_max_ms": outcome.ping_us[-1][0] / 1000,
            "join_s": served.result() - began,
        }, outcome.latency_us
