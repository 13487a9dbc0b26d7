"""The benchmark of a blocked successor sees the firewall, and then a write."""

import shutil

import pytest

from bench.scenarios import blocked_successor
from bench.servers.base import Trioquorum
from bench.servers.etcd import Etcd
from tests.compatibility.interop.namespaces.network import missing


@pytest.mark.nightly
@pytest.mark.realtime
@pytest.mark.timeout(120)
@pytest.mark.skipif(shutil.which("etcd") is None, reason="no etcd (Debian: apt-get install etcd-server)")
@pytest.mark.parametrize(("kind", "timeout_s"), [(Trioquorum, 2.0), (Etcd, 0.5)])
def test_one_round(kind, timeout_s, tmp_path):
    if reason := missing():
        pytest.skip(reason)
    [pause_s] = blocked_successor.run([kind], 1, tmp_path)[blocked_successor.PAUSE][kind.name]
    assert pause_s >= timeout_s
    assert pause_s < blocked_successor.TIMEOUT_S, "too slow"
