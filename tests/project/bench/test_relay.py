"""The relay delays the traffic between servers. The tests check only lower bounds, which hold on a busy machine too."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from bench.harness import machine
from bench.harness.relay import Relay
from bench.harness.results import Lines
from bench.harness.workload import Workload
from bench.scenarios.contest import Contest
from bench.servers.base import HOST, Trioquorum
from bench.servers.comparators import COMPARATORS, Name

pytestmark = pytest.mark.realtime


def test_relay_delays_and_delivers_all_data_before_the_end_of_the_stream():
    data = bytes(range(251)) * 4000
    [port] = machine.reserve_ports(1)
    with socket.create_server((HOST, 0)) as server, closing(Relay({port: server.getsockname()[1]}, 2000)) as relay:
        assert relay.measure_round_trip_ms() >= 4
        with socket.create_connection((HOST, port)) as near, server.accept()[0] as far, ThreadPoolExecutor(1) as pool:
            for sender, receiver in ((near, far), (far, near)):
                with receiver.makefile("rb") as stream:
                    received = pool.submit(stream.read)
                    sender.sendall(data)
                    sender.shutdown(socket.SHUT_WR)
                    assert received.result() == data


def test_calibration_changes_the_delay_of_a_running_relay():
    with closing(Relay({}, 0)) as relay:
        relay.calibrate(200)
        assert relay.measure_round_trip_ms() > 100


@pytest.mark.nightly
@pytest.mark.parametrize(
    "kind", [Trioquorum, *(COMPARATORS[it].kind for it in (Name.JAVA, Name.ETCD, Name.FLOOR))], ids=lambda it: it.name
)
def test_every_write_waits_for_a_round_trip(kind, tmp_path):
    workload = Workload(clients=1, depth=1, seconds=2.0, round_trip_ms=100)
    [run] = Contest({kind.name: kind}, 1, 0.0, tmp_path, Lines(tmp_path / "lines")).run({"it": workload}).runs
    fastest_us, _ = run.latency_us[0]
    assert min(fastest_us / 1000, run.figures["round_trip_ms"]) > workload.round_trip_ms / 2
