"""The failover benchmark counts the disconnects of real servers."""

import pytest

from bench.scenarios import failover_clients
from bench.servers.base import Trioquorum
from bench.servers.etcd import Etcd
from bench.servers.java import JavaZooKeeper

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize(("kind", "disconnects"), [(Trioquorum, 4), (JavaZooKeeper, 12), (Etcd, 4)])
def test_disconnects_include_those_of_the_leader(kind, disconnects, tmp_path):
    samples = failover_clients.run([kind], 1, 0, tmp_path, sessions=30)
    assert ("all_served_s" in samples) == (kind is not Etcd)
    for event in ("stop", "kill"):
        assert samples[f"{event}_disconnects"][kind.name] == [disconnects]
        assert samples[f"{event}_failed_calls"][kind.name][0] >= disconnects
    assert samples["stop_disconnected_percent"][kind.name] == [100 * disconnects / 12]
