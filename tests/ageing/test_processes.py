"""Real servers live through restarts, elections and expired sessions under a memory limit."""

import os
import resource
import signal
import sys
from contextlib import AsyncExitStack
from itertools import cycle
from pathlib import Path

import pytest
import trio

from tests.ageing import driver
from tests.ageing.driver import SESSION_TIMEOUT_MS, SNAP_COUNT, SWEEP_INTERVAL_MS
from tests.ageing.old_data import SNAPSHOT_NAME, make_snapshot
from tests.kit.launcher import four_letter
from tests.kit.processes import Ensemble
from trioquorum.client import blocking, connect_tcp
from trioquorum.simulator.quiescent_checks import SNAPSHOT_LAG_FACTOR

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.nightly,
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs /proc and RLIMIT_DATA"),
]

MEMORY_LIMIT_BYTES = 140 << 20
LARGE_WRITES, LARGE_WRITE_BYTES = 140, 700_000
"""A log that a server could not read into its memory at once."""

SETTINGS = f"""
container_check_interval_ms = {SWEEP_INTERVAL_MS}
sync_limit_ticks = 10
init_limit_ticks = 100
log_preallocate_bytes = 65536
[limits]
snap_count = {SNAP_COUNT}
"""

LIMITED_SERVER = f"""
import resource, runpy
resource.setrlimit({resource.RLIMIT_DATA}, ({MEMORY_LIMIT_BYTES}, {MEMORY_LIMIT_BYTES}))
runpy.run_module("trioquorum", run_name="__main__")
"""

DYING_HOLDER = """
import os, sys
from trioquorum.client.blocking import Client, Lock
Lock(Client(sys.argv[1], session_timeout_ms=1000).start(), f"/orders/died-{os.getpid()}").acquire()
os._exit(0)
"""


class LimitedEnsemble(Ensemble):
    def program(self, i):
        return ["-c", LIMITED_SERVER]


def count_entries(pid, directory):
    return len(list(Path(f"/proc/{pid}/{directory}").iterdir()))


def read_resident_bytes(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def list_sizes(directory):
    return [file.stat().st_size for file in directory.glob("*") if file.is_file()]


class AgeingProcesses:
    """Three server processes, of which the first is never restarted. The clients are in the test's process."""

    allowances = driver.TREE_ALLOWANCES | {
        "resident bytes": 32 << 20,
        "threads": 4,
        "descriptors": 4,
        "resident bytes of the clients": 32 << 20,
        "threads of the clients": 4,
        "descriptors of the clients": 4,
    }
    maximums = driver.STORAGE_MAXIMUMS | {
        "watches": 2,  # Each client watches the configuration.
        # A server takes no snapshot in the first second of a role, and in real time several roles can be shorter.
        "replayed transactions": SNAP_COUNT * SNAPSHOT_LAG_FACTOR,
    }

    def __init__(self, ensemble):
        self.ensemble, self.clients = ensemble, []
        self.disturbances = (self.deploy, self.crash, self.pause_leader, self.deploy, self.expire_session)
        self._victims = cycle((2, 3))

    async def wait_serving(self):
        await trio.to_thread.run_sync(self.ensemble.wait_serving)

    async def restart(self, peer, stop):
        await trio.to_thread.run_sync(stop, peer)
        self.ensemble.start(peer)
        await self.wait_serving()

    async def deploy(self):
        for peer in (2, 3):
            await self.restart(peer, self.ensemble.stop)

    async def crash(self):
        await self.restart(next(self._victims), self.ensemble.kill)

    async def pause_leader(self):
        leader = await trio.to_thread.run_sync(self.ensemble.leader)
        self.ensemble.servers[leader].signal(signal.SIGSTOP)
        await trio.to_thread.run_sync(self.ensemble.wait_serving, *(set(self.ensemble.ids) - {leader}))
        await trio.to_thread.run_sync(self.ensemble.leader)
        self.ensemble.resume(leader)

    async def expire_session(self):
        await trio.run_process([sys.executable, "-c", DYING_HOLDER, self.ensemble.hosts])

    async def take_census(self):
        await self.wait_serving()
        ensemble, own = self.ensemble, os.getpid()
        pids = [process.pid for process in ensemble.processes.values()]
        reports = [four_letter(port, "mntr", 20).splitlines() for port in ensemble.ports.values()]
        metrics = [dict(line.split("\t") for line in report) for report in reports]
        files = [list_sizes(ensemble.data_dir(i) / "version-2") for i in ensemble.ids]
        quarantined = [list_sizes(ensemble.data_dir(i) / "version-2" / "quarantine") for i in ensemble.ids]
        starts = [event for i in ensemble.ids for event in ensemble.events(i, "database_loaded")]
        return {
            "znodes": max(int(each["zk_znode_count"]) for each in metrics),
            "watches": sum(int(each["zk_watch_count"]) for each in metrics),
            "sessions": max(int(each["zk_global_sessions"]) for each in metrics),
            "resident bytes": max(map(read_resident_bytes, pids)),
            "threads": max(count_entries(pid, "task") for pid in pids),
            "descriptors": max(count_entries(pid, "fd") for pid in pids),
            "resident bytes of the clients": read_resident_bytes(own),
            "threads of the clients": count_entries(own, "task"),
            "descriptors of the clients": count_entries(own, "fd"),
            "replayed transactions": max(event["log_txns"] for event in starts),
            "files": max(map(len, files)),
            "file bytes": max(map(sum, files)),
            "quarantined files": max(map(len, quarantined)),
            "quarantined bytes": max(map(sum, quarantined)),
        }


@pytest.fixture
def ensemble(tmp_path):
    with LimitedEnsemble(tmp_path, extra=SETTINGS) as servers:
        for i in servers.ids:
            (servers.data_dir(i) / "version-2").mkdir(parents=True)
            (servers.data_dir(i) / "version-2" / SNAPSHOT_NAME).write_bytes(make_snapshot())
        servers.start().wait_serving()
        yield servers


@pytest.mark.parametrize(
    ("steps", "census_interval"), [pytest.param(200, 40, id="full"), pytest.param(10, 10, id="small")]
)
async def test_resources_return_to_fixed_bounds(ensemble, steps, census_interval):
    system = AgeingProcesses(ensemble)
    async with AsyncExitStack() as stack:
        for _ in range(2):
            client = connect_tcp(ensemble.hosts, session_timeout_ms=SESSION_TIMEOUT_MS, renew=True)
            system.clients.append(await stack.enter_async_context(client))
        await driver.age(system, steps, census_interval, print)


def test_restart_with_a_long_log_stays_within_the_memory_limit(ensemble):
    before = {i: read_resident_bytes(process.pid) for i, process in ensemble.processes.items()}
    with blocking.Client(ensemble.hosts) as client:
        for _ in range(LARGE_WRITES):
            client.retry(client.set, "/data", bytes([1]) * LARGE_WRITE_BYTES)
    for i in ensemble.ids:
        ensemble.kill(i)
        ensemble.start(i).wait_serving()
        assert (
            read_resident_bytes(ensemble.processes[i].pid) <= before[i] + AgeingProcesses.allowances["resident bytes"]
        )
