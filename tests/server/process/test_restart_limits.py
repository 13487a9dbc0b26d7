"""A server restarts within the memory, free space and file descriptors with which it was running."""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
from kazoo.exceptions import SystemZookeeperError

from tests.kit.launcher import HOST, four_letter, serve_command, wait_until
from tests.kit.processes import Ensemble
from tests.kit.samples import sample

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.slow,
    pytest.mark.timeout(280),
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs Linux's resource limits"),
]

MIB = 1 << 20


class LimitedEnsemble(Ensemble):
    """Peers that run under the given options of ``prlimit``."""

    def __init__(self, folder, peers, *limits, extra=""):
        super().__init__(folder, peers, tick_time_ms=2000, extra=extra)
        self._limits = limits

    def launch(self, i):
        options = ("--id", i, "--peers", self.config, "--data-dir", self.data_dir(i), "--log-json")
        self.servers[i].launch(["prlimit", *self._limits, *serve_command(*options)])

    def start(self, *ids):
        for i in ids or self.ids:
            self.launch(i)
        self.wait_serving()
        return self

    @contextmanager
    def connected(self, i):
        self.check_alive()
        with closing(self.client(i, timeout_s=30)) as client:
            try:
                yield client
            finally:
                client.stop()

    def restart(self, i):
        self.kill(i)
        self.start(i)

    def metric(self, i, name):
        return int(dict(line.split("\t") for line in four_letter(self.ports[i], "mntr", 30).splitlines())[f"zk_{name}"])


# Memory


def overwrite(client, total_bytes):
    """Log ``total_bytes`` without growing the tree."""
    value = os.urandom(100_000)
    for _ in range(total_bytes // len(value)):
        client.set("/", value)


def fill(client, value_bytes):
    """Create znodes until the server refuses them."""
    with suppress(SystemZookeeperError):
        while True:
            parent, batch = client.create("/fill", sequence=True), client.transaction()
            for number in range(max(100_000 // (value_bytes + 100), 1)):
                batch.create(f"{parent}/{number}", bytes(value_bytes))
            if any(isinstance(result, Exception) for result in batch.commit()):
                break


@pytest.mark.daily
def test_restart_after_a_long_log_needs_no_more_memory(tmp_path):
    with LimitedEnsemble(tmp_path, 1, f"--data={140 * MIB}") as ensemble:
        with ensemble.start().connected(1) as client:
            overwrite(client, 95 * MIB)
        ensemble.restart(1)
        with ensemble.connected(1) as client:
            client.create("/after", bytes(500_000))
        assert ensemble.metric(1, "memory_used_bytes") < 0.7 * 140 * MIB  # The shipped alert fires above this.


@pytest.mark.daily
@pytest.mark.parametrize(
    ("value_bytes", "snap_count"),
    sample([(size, count) for size in (10, 2000, 100_000) for count in (50, 100_000)], long=[(100_000, 50)]),
)
def test_server_with_full_memory_restarts_and_accepts_deletes(tmp_path, value_bytes, snap_count):
    with LimitedEnsemble(tmp_path, 1, f"--data={160 * MIB}", extra=f"[limits]\nsnap_count = {snap_count}") as ensemble:
        with ensemble.start().connected(1) as client:
            fill(client, value_bytes)
        znodes = ensemble.metric(1, "znode_count")
        ensemble.restart(1)
        assert ensemble.metric(1, "znode_count") == znodes
        with ensemble.connected(1) as client:
            client.delete("/fill0000000000/0")


@pytest.mark.nightly
def test_follower_that_restarts_late_receives_a_snapshot_within_its_memory(tmp_path):
    """Its own tree and the leader's do not fit in memory together."""
    with LimitedEnsemble(tmp_path, 3, f"--data={180 * MIB}") as ensemble:
        leader, follower = ensemble.start().leader(), ensemble.followers()[0]
        with ensemble.connected(leader) as client:
            for number in range(580):
                client.create(f"/{number}", bytes(100_000))
            ensemble.wait_equal()
            ensemble.kill(follower)
            overwrite(client, 30 * MIB)
        snapshots_sent = ensemble.metric(leader, "snap_count")
        ensemble.start(follower).wait_equal()
        assert ensemble.metric(leader, "snap_count") == snapshots_sent + 1


# Free space


@contextmanager
def small_volume(folder):
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "trioquorum-test", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.daily
@pytest.mark.interop
@pytest.mark.parametrize("free_bytes", sample([6 * MIB, 2 * MIB, 64 << 10], long=[64 << 10]))
def test_restart_needs_no_more_free_space(tmp_path, free_bytes):
    """The log and the tree are larger than the free space, and a snapshot is due at the restart."""
    ensemble = LimitedEnsemble(tmp_path, 1, extra=f"disk_reserve_bytes = {4 * MIB}\n[limits]\nsnap_count = 1000")
    folder = ensemble.data_dir(1)
    with small_volume(folder), ensemble:
        with ensemble.start().connected(1) as client:
            for number in range(100):
                client.create(f"/{number}", bytes(100_000))
            (folder / "ballast").write_bytes(bytes(shutil.disk_usage(folder).free - free_bytes))
            client.delete("/0")
        ensemble.config.write_text(ensemble.config.read_text().replace("snap_count = 1000", "snap_count = 10"))
        for number in (1, 2):
            ensemble.restart(1)
            with ensemble.connected(1) as client:
                wait_until("the scheduler has run", lambda: ensemble.metric(1, "uptime") > 2500)
                client.delete(f"/{number}")
                assert len(client.get_children("/")) == 100 - number
        assert not ensemble.events(1, "disk_is_full")


# File descriptors


@pytest.mark.daily
def test_restart_needs_no_more_file_descriptors(tmp_path):
    """The directory has more files than the limit allows to be open, and more clients than that reconnect at once."""
    with LimitedEnsemble(tmp_path, 1, "--nofile=64:64") as ensemble, ExitStack() as crowd:
        with ensemble.start().connected(1) as client:
            client.create("/before")
        ensemble.kill(1)
        folder = ensemble.data_dir(1) / "version-2"
        for number in range(100):
            shutil.copy(folder / "snapshot.0", folder / f"saved-{number}")
        with max(folder.glob("log.*"), key=os.path.getmtime).open("ab") as log:
            log.write(b"a torn record, which the start moves to the quarantine")

        def connect():
            with suppress(ConnectionRefusedError):
                return [crowd.enter_context(socket.create_connection((HOST, ensemble.ports[1]))) for _ in range(100)]

        ensemble.launch(1)
        wait_until("the client port is bound", connect)
        wait_until("the data is loaded", lambda: len(ensemble.events(1, "peer_started")) == 2)
        crowd.close()
        with ensemble.connected(1) as client:
            client.delete("/before")
        assert ensemble.events(1, "torn_tail_cut")
