"""Each alert fires for the fault that it describes, and no other alert fires.

The peers are real, with in-memory disks and network and virtual time. Their `/metrics` are scraped every 30 seconds, as
by Prometheus, and `promtool` evaluates the rules on these samples.
"""

import json
import random
import re
import resource
import shutil
import subprocess
from collections import Counter, defaultdict
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio
from trio.testing import memory_stream_pair

from tests.server.admin.scene import answer_of
from trioquorum.config import Settings
from trioquorum.errors import ConnectFailed, TrioquorumError
from trioquorum.limits import Limits
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.peer.run import serve
from trioquorum.testing import open_ensemble
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum_transports.memory import MemoryNetwork

RULES = Path(__file__).parents[3] / "ops/monitoring/alerts.yaml"
EVERY_S = 30
WRITE_S = 5
MISSING = "_"

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed (Debian: prometheus)"),
]


class Prometheus:
    """Reads the metrics of an ensemble, and says which alerts fire."""

    def __init__(self):
        self.admins = {}
        self._series = defaultdict(list)
        self._scrapes = 0

    def watch(self, ensemble):
        """Scrape ``ensemble``, whose peers have not started yet, from now on."""
        self._ensemble = ensemble
        for peer in ensemble.peers.values():
            peer.serve = self._serve

    def add_constants(self, series, minutes):
        """Add the same sample of each of ``series`` for the given time."""
        for _ in range(minutes * 60 // EVERY_S):
            for name, value in series.items():
                self._add(name, value)
            self._scrapes += 1

    async def _serve(self, config, events, env):
        """Run a peer with an admin server that does not listen on a socket."""
        admin = Admin(config, events, AdminSettings(host="127.0.0.1", port=1), env)
        self.admins[config.my_id] = admin
        with ExitStack() as stack:
            stack.callback(self.admins.pop, config.my_id)
            stack.callback(events.subscribe(admin.read))
            await serve(admin.with_bridge_address(config), events, admin.watched(env))

    async def scrape(self, minutes):
        for _ in range(int(minutes * 60 / EVERY_S)):
            await trio.sleep(EVERY_S)
            for peer in self._ensemble.peers:
                labels = f'job="zookeeper",instance="{peer}"'
                admin = self.admins.get(peer)
                self._add(f"up{{{labels}}}", int(admin is not None))
                for line in [] if admin is None else await _metrics(admin):
                    name, value = line.rsplit(" ", 1)
                    bare, _, own = name.rstrip("}").partition("{")
                    self._add(f"{bare}{{{own + ',' if own else ''}{labels}}}", value)
            self._scrapes += 1

    def _add(self, series, value):
        """Append a sample. The first missing sample before it is marked stale, as Prometheus does."""
        values = self._series[series]
        if gap := self._scrapes - len(values):
            values += ["stale" if values else MISSING, *[MISSING] * (gap - 1)]
        values.append(value)

    def firing(self, folder):
        """Alerts that fire at any time."""
        names = re.findall(r"alert: (\w+)", RULES.read_text())
        for series in self._series:
            if gap := self._scrapes - len(self._series[series]):
                self._series[series] += ["stale", *[MISSING] * (gap - 1)]
        times = [f"{at}s" for at in range(EVERY_S, self._scrapes * EVERY_S, EVERY_S)]
        test = {
            "interval": f"{EVERY_S}s",
            "input_series": [
                {"series": series, "values": " ".join(map(str, values))} for series, values in self._series.items()
            ],
            "alert_rule_test": [
                {"eval_time": at, "alertname": name, "exp_alerts": []} for at in times for name in names
            ],
        }
        file = folder / "test.yaml"
        file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{EVERY_S}s", "tests": [test]}))
        result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
        found = set(re.findall(r"alertname: (\w+), time:", result.stdout + result.stderr))
        assert bool(found) == bool(result.returncode), result.stdout + result.stderr
        return {name.removeprefix("ZooKeeper") for name in found}


async def _metrics(admin):
    ours, theirs = memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.port.serve_stream, theirs)
        await ours.send_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1:1\r\nConnection: close\r\n\r\n")
        status, _, body = await answer_of(ours)
    assert status == 200
    return [line for line in body.decode().splitlines() if not line.startswith("#")]


@asynccontextmanager
async def watched(peers=3, **options):
    """Yield an ensemble, its disk faults, and a ``Prometheus`` that has scraped it while it was healthy."""
    faults = {peer: DiskFaults() for peer in range(1, peers + options.get("observers", 0) + 1)}

    def disk(peer):
        return SimDisk(random.Random(peer), faults[peer], Counter())

    async with open_ensemble(MemoryNetwork(), peers=peers, start=False, disk=disk, **options) as ensemble:
        prometheus = Prometheus()
        prometheus.watch(ensemble)
        await ensemble.start()
        await ensemble.wait_serving()
        await prometheus.scrape(2)
        yield ensemble, faults, prometheus


async def write(client):
    while True:
        with suppress(TrioquorumError):
            await client.set("/", b"again")
        await trio.sleep(WRITE_S)


def others(ensemble):
    return [peer for peer in ensemble.peers if peer != ensemble.leader()]


@asynccontextmanager
async def written(ensemble):
    """Keep a client writing for the duration of the block."""
    async with ensemble.client() as client, trio.open_nursery() as nursery:
        nursery.start_soon(write, client)
        yield
        nursery.cancel_scope.cancel()


def hang(disk):
    """Make every flush of ``disk`` hang."""
    disk.stall_rate, disk.stall_s = 1.0, 1e6


@pytest.mark.daily
async def test_no_alerts_for_healthy_ensemble(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus), written(ensemble):
        await prometheus.scrape(10)
    assert prometheus.firing(tmp_path) == set()


async def test_no_alerts_for_standalone_server(autojump_clock, tmp_path):
    async with watched(peers=1, alone=True) as (ensemble, _, prometheus), written(ensemble):
        await prometheus.scrape(5)
    assert prometheus.firing(tmp_path) == set()


async def test_alerts_on_quorum_loss(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus):
        await ensemble.stop(ensemble.leader(), others(ensemble)[0])
        await prometheus.scrape(3)
    assert prometheus.firing(tmp_path) == {"ServerDown", "NoLeader", "NotServing"}


async def test_alerts_when_all_peers_are_down(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus):
        await ensemble.stop()
        await prometheus.scrape(3)
    assert prometheus.firing(tmp_path) == {"ServerDown", "NoLeader"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("leader_serves", [True, False])
async def test_alerts_when_one_follower_is_down(autojump_clock, tmp_path, leader_serves):
    async with watched(settings=Settings(leader_serves=leader_serves)) as (ensemble, _, prometheus):
        await ensemble.stop(others(ensemble)[0])
        await prometheus.scrape(4)
    assert prometheus.firing(tmp_path) == {"ServerDown", "LeaderLacksFollowers"}


async def test_alerts_when_no_epoch_is_established(autojump_clock, tmp_path):
    """Leaders are elected and step down repeatedly, because no follower can persist the new epoch."""
    async with watched() as (ensemble, faults, prometheus):
        old = ensemble.leader()
        for peer in others(ensemble):
            hang(faults[peer])
        await ensemble.crash(old)
        await ensemble.start(old)
        await prometheus.scrape(4)
    assert prometheus.firing(tmp_path) == {"NoLeader", "NotServing"}


@pytest.mark.daily
async def test_alerts_on_leader_flapping(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus):
        for _ in range(6):
            leader = ensemble.leader()
            await ensemble.crash(leader)
            await prometheus.scrape(0.5)
            await ensemble.start(leader)
            await prometheus.scrape(1)
    assert prometheus.firing(tmp_path) == {"ElectsAgainAndAgain"}


@pytest.mark.daily
@pytest.mark.parametrize(("peers", "observers"), [(3, 0), (5, 1)])
async def test_no_alerts_for_the_handover_drill(autojump_clock, tmp_path, peers, observers):
    async with (
        watched(peers, observers=observers) as (ensemble, _, prometheus),
        written(ensemble),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(prometheus.scrape, 2)
        for successor in 2 * [*range(1, peers + 1), 1]:
            await ensemble.peers[ensemble.leader()].leadership.hand_over(successor)
            await trio.sleep(5)
            assert ensemble.leader() == successor
    assert prometheus.firing(tmp_path) == set()


async def test_alerts_on_nearly_full_disk(autojump_clock, tmp_path):
    settings = Settings(disk_reserve_bytes=50_000)
    async with watched(settings=settings) as (ensemble, faults, prometheus):
        faults[1].capacity_bytes = ensemble.peers[1].disk.used_bytes() + 40_000
        await prometheus.scrape(0.5)
    assert prometheus.firing(tmp_path) == {"DiskNearlyFull"}


async def test_alerts_on_full_disk(autojump_clock, tmp_path):
    """The alert keeps firing after the peer has stopped serving."""
    async with watched(settings=Settings(disk_reserve_bytes=5000)) as (ensemble, faults, prometheus):
        peer = others(ensemble)[0]
        faults[peer].capacity_bytes = ensemble.peers[peer].disk.used_bytes() + 50
        async with written(ensemble):
            await prometheus.scrape(4)
            assert not ensemble.peers[peer].established
    assert prometheus.firing(tmp_path) == {"DiskNearlyFull", "NotServing", "LeaderLacksFollowers", "ServerRefuses"}


async def test_a_voter_has_lost_its_log_and_the_leader_is_down(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus):
        leader, damaged = ensemble.leader(), others(ensemble)[0]
        async with ensemble.client() as client:
            await client.create("/written")
        await ensemble.stop(leader, damaged)
        ensemble.peers[damaged].disk.lose_log_directory()
        ensemble.safety.wiped(damaged)
        await ensemble.start(damaged)
        await prometheus.scrape(3)
        [line] = [line for line in await _metrics(prometheus.admins[damaged]) if line.startswith("trioquorum_refusing")]
        assert "is not mounted" in line
        assert "`trioquorum status`" in line
    assert prometheus.firing(tmp_path) >= {"ServerDown", "NoLeader", "ServerRefuses"}


@pytest.mark.daily
async def test_a_client_is_refused_for_long(autojump_clock, tmp_path):
    async with watched(limits=Limits(connections_max=1)) as (ensemble, _, prometheus), ensemble.client(1):

        async def connect_repeatedly():
            while True:
                with suppress(TrioquorumError):
                    async with ensemble.client(1, connect_timeout_ms=500):
                        pass
                await trio.sleep(30)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(connect_repeatedly)
            await prometheus.scrape(7)
            nursery.cancel_scope.cancel()
    assert prometheus.firing(tmp_path) == {"ClientsRefused", "ConnectionsRefused"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("percent", "alerts"), [(72, {"MemoryLow"}), (95, {"MemoryLow", "ServerRefuses"})])
async def test_memory_runs_low(autojump_clock, tmp_path, percent, alerts):
    async with watched(limits=Limits(memory_bytes_max=100 << 20)) as (ensemble, _, prometheus):
        async with ensemble.client() as client:
            for number in range(4):  # A tree below a twelfth of the reserve is always admitted.
                await client.create(f"/{number}", bytes(1_000_000))
        for peer in ensemble.peers.values():
            peer.other_memory_bytes = (percent << 20) - 4_000_000
        await prometheus.scrape(3)
    assert prometheus.firing(tmp_path) == alerts


@pytest.mark.daily
async def test_alerts_on_slow_disk(autojump_clock, tmp_path):
    async with watched() as (ensemble, faults, prometheus), written(ensemble):
        faults[others(ensemble)[0]].flush_extra_s = 0.3
        await prometheus.scrape(10.5)
    assert prometheus.firing(tmp_path) == {"DiskSlow"}


@pytest.mark.daily
async def test_alerts_on_slow_writes(autojump_clock, tmp_path):
    async with watched() as (ensemble, faults, prometheus), written(ensemble):
        for peer in ensemble.peers:
            faults[peer].flush_extra_s = 1.5
        await prometheus.scrape(10.5)
    assert prometheus.firing(tmp_path) == {"DiskSlow", "RequestsPileUp"}


async def test_alerts_on_hung_follower_disk(autojump_clock, tmp_path):
    """The follower cannot even leave its role, and must not report that it is serving."""
    async with watched() as (ensemble, faults, prometheus), written(ensemble):
        hang(faults[others(ensemble)[0]])
        await prometheus.scrape(4)
    assert prometheus.firing(tmp_path) == {"DiskHangs", "NotServing", "LeaderLacksFollowers"}


@pytest.mark.daily
async def test_alerts_on_slow_link(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus), written(ensemble):
        one, other = others(ensemble)
        ensemble.network.delay(f"peer{one}", f"peer{other}", 1.5)
        await prometheus.scrape(5)
    assert prometheus.firing(tmp_path) == {"LinkSlow"}


@pytest.mark.daily
async def test_alerts_on_partition_between_followers(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus), written(ensemble):
        one, other = others(ensemble)
        ensemble.network.cut(f"peer{one}", f"peer{other}")
        await prometheus.scrape(5)
        ensemble.network.heal_all()
    assert prometheus.firing(tmp_path) == {"LinkCut"}


async def test_alerts_on_repeated_stalls(autojump_clock, tmp_path):
    async def stand_still():
        while True:
            await trio.sleep(3)
            autojump_clock.jump(1.5)

    async with watched() as (ensemble, _, prometheus), written(ensemble), trio.open_nursery() as nursery:
        nursery.start_soon(stand_still)
        await prometheus.scrape(3)
        nursery.cancel_scope.cancel()
    assert prometheus.firing(tmp_path) == {"ServerStandsStill"}


async def test_alerts_on_rejected_connections(autojump_clock, tmp_path):
    async with watched(limits=Limits(connections_max=1)) as (ensemble, _, prometheus), ensemble.client(1):
        with pytest.raises(ConnectFailed):
            async with ensemble.client(1):
                pass
        await prometheus.scrape(1)
    assert prometheus.firing(tmp_path) == {"ConnectionsRefused"}


async def test_alerts_on_digest_mismatch(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus), written(ensemble):
        await prometheus.scrape(0.5)
        ensemble.safety.check = ensemble.safety.frame = lambda *_, **__: None  # they would end the test
        tree = ensemble.peers[others(ensemble)[0]].database.tree
        tree.nodes._sum ^= 1
        await prometheus.scrape(2)
    assert prometheus.firing(tmp_path) == {"TreesDiffer"}


async def test_alerts_on_damaged_file(autojump_clock, tmp_path):
    async with watched() as (ensemble, _, prometheus):
        await prometheus.scrape(0.5)
        disk = ensemble.peers[ensemble.leader()].disk
        disk.files["snapshot.0"][30] ^= 1
        await prometheus.scrape(2)
    assert prometheus.firing(tmp_path) == {"DataDamaged"}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("options", [{}, {"peers": 1, "alone": True}], ids=["ensemble", "standalone"])
@pytest.mark.parametrize(("is_wiped", "alerts"), [(False, set()), (True, {"CameBackEmpty"})])
async def test_alerts_if_all_servers_restart_without_their_data(autojump_clock, tmp_path, options, is_wiped, alerts):
    async with watched(**options) as (ensemble, _, prometheus):
        async with written(ensemble):
            await prometheus.scrape(3)
        await ensemble.stop()
        if not is_wiped:
            await ensemble.start()
            await prometheus.scrape(1)
    if is_wiped:
        async with open_ensemble(MemoryNetwork(), start=False, **options) as ensemble:
            prometheus.watch(ensemble)
            await ensemble.start()
            async with written(ensemble):
                await prometheus.scrape(1)
    assert prometheus.firing(tmp_path) == alerts


SYSTEMD_FAILED = 'node_systemd_unit_state{name="trioquorum-backup.service",state="failed"}'
SCHEDULED = 'kube_cronjob_status_last_schedule_time{cronjob="zookeeper-backup"}'
SUCCEEDED = 'kube_cronjob_status_last_successful_time{cronjob="zookeeper-backup"}'


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("series", "alerts"),
    [
        ({SYSTEMD_FAILED: 0, SCHEDULED: 0, SUCCEEDED: 0}, set()),
        ({SYSTEMD_FAILED: 1}, {"BackupFails"}),
        ({SCHEDULED: 0, SUCCEEDED: -7200}, {"BackupFails"}),
        ({SCHEDULED: 0}, {"BackupFails"}),
    ],
    ids=["succeeds", "unit failed", "CronJob fails", "CronJob never succeeded"],
)
def test_alerts_on_failing_backups(tmp_path, series, alerts):
    """Other programs export these metrics, so the samples are written here. Prometheus' clock begins at 0."""
    prometheus = Prometheus()
    prometheus.add_constants(series, minutes=32)
    assert prometheus.firing(tmp_path) == alerts


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("outcome", "alerts"), [("failed", {"BackupFails"}), ("inactive", set())])
def test_backup_alert_is_reset_by_a_success_but_not_by_an_attempt(tmp_path, outcome, alerts):
    prometheus, states = Prometheus(), ("failed", "activating", "inactive")
    for current, minutes in (("failed", 25), ("activating", 2), (outcome, 5)):
        prometheus.add_constants({SYSTEMD_FAILED.replace("failed", it): int(it == current) for it in states}, minutes)
    assert prometheus.firing(tmp_path) == alerts


async def test_alerts_on_file_descriptor_exhaustion(autojump_clock, tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = len(list(Path("/proc/self/fd").iterdir()))
    async with watched() as (_, _, prometheus):
        resource.setrlimit(resource.RLIMIT_NOFILE, (used + 1, hard))
        try:
            await prometheus.scrape(6.5)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert prometheus.firing(tmp_path) == {"FilesRunOut"}


async def test_alerts_on_expiring_certificate(autojump_clock, tmp_path):
    async with watched() as (_, _, prometheus):
        # Prometheus' own test begins in 1970.
        prometheus.admins[1].state.certificates["peers"] = 10 * 86400
        prometheus.admins[2].state.certificates["peers"] = 20 * 86400
        await prometheus.scrape(1)
    assert prometheus.firing(tmp_path) == {"CertificateExpires"}


@pytest.mark.parametrize("count", [1, 2])
def test_only_a_second_digest_mismatch_keeps_alerting(tmp_path, count):
    prometheus = Prometheus()
    prometheus.add_constants({'digest_mismatches_count{job="zookeeper",instance="1"}': count}, minutes=10)
    assert ("TreesDiffer" in prometheus.firing(tmp_path)) == (count == 2)
