"""The production workloads run against real servers at a small size, and count and report what happened."""

from contextlib import closing

import pytest

from bench.harness import wire
from bench.harness.results import Lines
from bench.scenarios.production import workloads
from bench.scenarios.production.command import WORKLOADS, Plan, run, summary
from bench.scenarios.production.ensembles import JavaEnsemble, OurEnsemble
from bench.servers import java
from tests.kit.launcher import OTHER_JARS

pytestmark = pytest.mark.realtime


@pytest.mark.nightly
def test_every_workload_runs_over_tls_and_no_session_expires_in_the_storm(tmp_path, monkeypatch):
    monkeypatch.setattr(workloads, "HERD_WATCHERS", 20)
    monkeypatch.setattr(workloads, "CLIENTS", 8)
    plan = Plan(tls="all", rounds=1, seconds=0.2, warm_up_s=0, sessions=40, znodes=2000, writes_per_s=200)
    samples = run([OurEnsemble], WORKLOADS, plan, tmp_path, Lines(tmp_path / "lines"))
    figures = {key: value for key, by_server in samples.items() for [value] in by_server.values()}
    assert figures.pop(("storm", "expired sessions")) == 0
    assert figures["join", "attempts"] == 1
    assert {name for name, _ in figures} == {*WORKLOADS, "fill"}
    assert all(value > 0 for (_, figure), value in figures.items() if "CPU" not in figure and "growth" not in figure)


@pytest.mark.nightly
def test_downloaded_zookeeper_has_the_libraries_for_tls(tmp_path, monkeypatch):
    monkeypatch.setenv(OTHER_JARS, str(java.download_published_release(tmp_path / "jars")))
    plan = Plan(tls="all", rounds=1, seconds=0.2, warm_up_s=0)
    samples = run([JavaEnsemble], ["set"], plan, tmp_path, Lines(tmp_path / "lines"))
    assert {name for name, _ in samples} == {"set"}


@pytest.mark.long
def test_an_error_reply_or_a_failed_multi_stops_the_measurement(tmp_path):
    with OurEnsemble(tmp_path / "servers", 1, "none") as ensemble:
        ensemble.start()
        with closing(ensemble.new_load()) as load:
            [session] = load.open(1)
            session.send(workloads.multi([workloads.create("/a"), workloads.check("/absent")]), workloads.succeeded)
            with pytest.raises(wire.ServerRefused, match="a multi failed"):
                load.wait(bool)
            with pytest.raises(wire.ServerRefused, match="error -101"):
                session.call_all([workloads.get("/absent")])


def test_the_summary_has_the_ratio_of_the_medians_and_its_range():
    samples = {
        ("get", "CPU"): {"trioquorum": [1.0, 2.0, 6.0], "java": [4.0, 4.0, 4.0]},
        ("storm", "expired"): {"trioquorum": [0], "java": [0]},
    }
    _, _, ratio, without = ([cell.strip() for cell in line.split("|")[1:-1]] for line in summary(samples).splitlines())
    assert [float(cell) for cell in ratio[3:6]] == [2, 4, 0.5]
    assert [float(cell) for cell in ratio[6].split("–")] == [0.25, 1.5]
    assert without[5:] == ["–", "–"]
