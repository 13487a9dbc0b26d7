"""The benchmark of ``trioquorum lock`` measures every figure for both systems."""

import shutil

import pytest

from bench.harness import data_files
from bench.scenarios import lock


@pytest.mark.nightly
@pytest.mark.realtime
@pytest.mark.timeout(240)
@pytest.mark.skipif(shutil.which("etcdctl") is None, reason="no etcdctl (Debian: apt-get install etcd-client)")
def test_one_round(capsys):
    lock.main(["--rounds", "1", "--seconds", "2"])
    series = data_files.parse(capsys.readouterr().out, data_files.PURE)
    values = {(it.figure, it.server): it.values for it in series}
    figures = (lock.HANDOVER, lock.WAKE_UPS, *lock.SUMMED)
    assert values.keys() == {(figure, server) for figure in figures for server in (data_files.PURE, "etcd")}
    assert all(values[figure, data_files.PURE][0] > 0 for figure in (lock.HANDOVER, lock.WAKE_UPS, "RSS, MiB"))
