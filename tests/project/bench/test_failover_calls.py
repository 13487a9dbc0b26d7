"""The benchmark of failed calls and duplicates, with each client library."""

import pytest

from bench.scenarios import failover_calls
from bench.servers.base import Trioquorum
from bench.servers.etcd import Etcd
from bench.servers.java import JavaZooKeeper

pytestmark = pytest.mark.realtime


@pytest.mark.parametrize("kind", [Trioquorum, JavaZooKeeper, Etcd])
def test_only_a_failed_call_can_be_applied_twice(kind, tmp_path):
    samples = failover_calls.run([kind], 1, tmp_path)
    (failed_calls,), (duplicates,) = (samples[f"library_{name}"][kind.name] for name in ("failed_calls", "duplicates"))
    assert 0 <= duplicates <= failed_calls
    assert (failed_calls == 0) == (kind is Trioquorum)
