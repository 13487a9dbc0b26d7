"""The benchmark of a frozen leader measures both figures, with our client and with etcd's."""

import shutil

import pytest

from bench.scenarios import silent_failover
from bench.servers.base import Trioquorum
from bench.servers.etcd import Etcd
from tests.kit.frozen_leader import FROZEN_S, HOLDERS, longest_pause_s


def test_pause_is_that_of_the_slowest_writer_even_if_it_never_resumes():
    assert longest_pause_s([[0, 11, 14, 17, 30], [12, 16, 19]], 10, 20) == 4
    assert longest_pause_s([[11, 15], []], 10, 20) == 10


@pytest.mark.nightly
@pytest.mark.realtime
@pytest.mark.timeout(120)
@pytest.mark.skipif(shutil.which("etcdctl") is None, reason="no etcdctl (Debian: apt-get install etcd-client)")
@pytest.mark.parametrize("kind", [Trioquorum, Etcd])
def test_one_round(kind, tmp_path):
    samples = silent_failover.run([kind], 1, 0, tmp_path)
    [pause_s], [lost] = (samples[figure][kind.name] for figure in (silent_failover.PAUSE, silent_failover.LOST))
    assert pause_s > 0
    assert pause_s < FROZEN_S, "too slow"
    assert lost < HOLDERS
