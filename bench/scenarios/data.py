"""Run both servers on the same data: restart time, memory, a snapshot under write load, and log replay."""

import re
import shutil
import statistics
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import trio

from bench.harness import machine
from bench.harness.generate import Job
from bench.harness.loads import Figures, Histogram, Round, run_job
from bench.harness.results import percentile_ms
from bench.harness.warm_up import WarmUp
from bench.harness.workload import Workload
from bench.scenarios.instructions.peers import TIME_MS
from bench.scenarios.lifecycle import Make, until_served
from bench.servers.base import ZooKeepers
from tests.kit.launcher import wait_until
from trioquorum.events import Events
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.snapshot_files import LOG, file_name, write_snapshot
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import OPEN_ACL_LIST, Op
from trioquorum.wire.txn import CreateTxn, Txn, TxnHeader

VALUE_BYTES: Final = 100
SESSION: Final = 1 << 56
CHILDREN: Final = 1_000
BATCH: Final = 1_000
CHUNK_BYTES: Final = 256 << 10
SNAP_COUNT: Final = 3_000
"""The snapCount; a snapshot starts after between half this many writes and this many."""

RATE_PER_S: Final = 500.0
TAKEN: Final = re.compile(r"Snapshot taken in (\d+) ms|snapshot_taken\b.*?\bduration_ms\W+(\d+)")


@contextmanager
def data(make: Make, folder: Path, workload: Workload, warm_up: WarmUp) -> Iterator[Round]:
    """Yield a round that returns the figures, and the ping latencies during snapshots.

    One warm server takes the snapshots of all rounds. The other figures are start-up figures, from new servers.
    """
    prepared = prepare(folder.parent, workload)
    with make(folder / "warm", workload) as servers:
        servers.snapshot_every(SNAP_COUNT)
        copy_to(servers, 1, prepared / "snapshot")
        servers.start()
        until_served(servers, 1, last_path(workload))
        take_snapshots = warm_up.prepare(partial(_take_snapshots, servers, workload))

        def round_() -> tuple[Figures, Histogram]:
            figures, pings = take_snapshots()
            start = partial(_start, make, folder / "new", workload)
            restart_s, rss_mib = start(prepared / "snapshot", last_path(workload))
            empty_s, _ = start(prepared / "empty", "/")
            replay_s, _ = start(prepared / "log", last_path(workload))
            figures |= {"restart_s": restart_s, "rss_mib": rss_mib, "replay_s": replay_s}
            return figures | {"replay_per_s": workload.znodes / (replay_s - empty_s)}, pings

        yield round_


def _parents(workload: Workload) -> int:
    return max(1, workload.znodes // CHILDREN)


def last_path(workload: Workload) -> str:
    """Return the path of the last preloaded znode."""
    return f"/p{_parents(workload) - 1}/n{CHILDREN - 1}"


def copy_to(servers: ZooKeepers, i: int, data: Path) -> None:
    """Copy the directory ``data`` into the data directory of peer ``i``."""
    (folder,) = servers.data_folders(i)
    target = folder if folder.name == "version-2" else folder / "version-2"
    shutil.copytree(data, target, dirs_exist_ok=True)


def _start(make: Make, folder: Path, workload: Workload, data: Path, path: str) -> tuple[float, float]:
    """Return the seconds from a server's start to the first read of ``path``, and its idle RSS in MiB."""
    with make(folder, workload) as servers:
        copy_to(servers, 1, data)
        began = servers.start()
        start_s = until_served(servers, 1, path) - began
        pid = servers.pids()[1]
        machine.wait_idle([pid])
        rss_mib = machine.rss_kib(pid) / 1024
    shutil.rmtree(folder)
    return start_s, rss_mib


def _take_snapshots(servers: ZooKeepers, workload: Workload) -> tuple[Figures, Histogram]:
    """Write at a fixed rate, which triggers snapshots, and measure their duration and the latency of pings."""
    pid = servers.pids()[1]
    before = len(_taken_ms(servers))
    job = Job(
        ports=[servers.peers[1].client],
        pids=[pid],
        root="/during",
        mix=workload.mix,
        connections=workload.clients,
        depth=workload.depth,
        rate=RATE_PER_S,
        measure_s=workload.seconds,
    )
    outcome, jit_share = run_job(servers, job)
    times_ms = wait_until("a snapshot is taken", lambda: _taken_ms(servers)[before:])
    machine.wait_idle([pid])
    (written,) = servers.data_folders(1)
    return {
        "snapshot_s": statistics.median(times_ms) / 1000,
        "snapshot_mib": max(file.stat().st_size for file in written.rglob("snapshot.*")) / (1 << 20),
        "snapshot_rss_mib": machine.rss_kib(pid) / 1024,
        "ping_p50_ms": percentile_ms(outcome.ping_us, 0.5),
        "ping_p99_ms": percentile_ms(outcome.ping_us, 0.99),
        "ping_max_ms": outcome.ping_us[-1][0] / 1000,
        **jit_share,
    }, outcome.ping_us


def _taken_ms(servers: ZooKeepers) -> list[int]:
    """Return the duration of each snapshot in the server's log output."""
    text = (servers.folder / "peer1.log").read_text(errors="replace")
    return [int(java or ours) for java, ours in TAKEN.findall(text)]


# -- the files ---------------------------------------------------------------------------------------------------------


def prepare(folder: Path, workload: Workload) -> Path:
    """Create, once, three data directories below ``folder``: all znodes as a snapshot, all as a log, and none."""
    made = folder / f"prepared-{workload.znodes}"
    if not made.exists():
        command = [sys.executable, "-m", "bench.scenarios.data", str(made), str(_parents(workload))]
        subprocess.run(command, check=True)  # In a process of its own, since it takes half a gigabyte.
    return made


async def _write(folder: Path, parents: int) -> None:
    events = Events()
    for name in ("snapshot", "log", "empty"):
        with RealDisk(folder / name) as disk:
            tree = DataTree()
            if name == "snapshot":
                fill(tree, parents, CHILDREN)
            await write_snapshot(disk, tree, events, CHUNK_BYTES)
            if name == "log":
                log = TxnLog(disk, events)
                await log.recover()
                paths = [
                    f"/p{p}{child}" for p in range(parents) for child in ("", *(f"/n{n}" for n in range(CHILDREN)))
                ]
                for at in range(0, len(paths), BATCH):
                    await log.append([_create(at + n + 1, path) for n, path in enumerate(paths[at : at + BATCH])])
                await log.aclose()
                assert (folder / name / file_name(LOG, 1)).exists()


def fill(tree: DataTree, parents: int, children: int) -> None:
    """Create ``parents`` znodes with ``children`` children each; every child has a distinct value."""
    zxids = count(1)
    for parent in range(parents):
        tree.create(f"/p{parent}", b"", None, 0, -1, next(zxids), TIME_MS)
        for name in range(children):
            zxid = next(zxids)
            tree.create(f"/p{parent}/n{name}", b"%0*d" % (VALUE_BYTES, zxid), None, 0, -1, zxid, TIME_MS)
    tree.last_zxid = next(zxids)


def _create(zxid: int, path: str) -> bytes:
    """Encode a create with the open ACL, as clients send it. A null ACL would miss the decoder's fast path."""
    record = CreateTxn(path, b"%0*d" % (VALUE_BYTES, zxid), OPEN_ACL_LIST, False, -1)
    return Txn(TxnHeader(SESSION, zxid & 0x7FFFFFFF, zxid, TIME_MS, Op.CREATE), record).encode()


if __name__ == "__main__":
    trio.run(_write, Path(sys.argv[1]), int(sys.argv[2]))
