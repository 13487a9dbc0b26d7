"""Kills and pauses under load over the transports that the simulator lacks: TLS, WebSocket and I/O workers."""

import gc

import pytest

from tests.compatibility.interop.crashes import check_all, progress, restart
from tests.compatibility.interop.tls_ensemble import TlsEnsemble
from tests.kit.launcher import mode, wait_until
from tests.kit.load import Load
from tests.kit.processes import Ensemble

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(600)]


WORKERS = "client_processes = 1"
ENSEMBLES = [
    pytest.param(lambda folder: Ensemble(folder, scheme="ws", extra=WORKERS), id="WebSocket and workers"),
    pytest.param(TlsEnsemble, id="TLS", marks=pytest.mark.nightly),
    pytest.param(lambda folder: TlsEnsemble(folder, WORKERS), id="TLS and workers", marks=pytest.mark.nightly),
]


# kazoo leaves the socket of a failed TLS connection to the garbage collector.
@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
@pytest.mark.parametrize("create", ENSEMBLES)
@pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.nightly)])
def test_no_write_is_lost(create, rounds, tmp_path):
    with create(tmp_path).start() as ensemble:
        ensemble.wait_serving()
        with Load(ensemble) as load:
            for _ in range(rounds):
                progress(load)
                ensemble.kill(leader := ensemble.leader())
                progress(load)
                restart(ensemble, load, leader)

                ensemble.pause(leader := ensemble.leader())
                others = [port for peer, port in ensemble.ports.items() if peer != leader]
                wait_until("another leader", lambda others=others: "leader" in map(mode, others))
                progress(load)
                ensemble.resume(leader)
                ensemble.wait_serving()

                for peer in ensemble.ids:
                    ensemble.kill(peer)
                ensemble.start().wait_serving()
                progress(load)
        check_all(ensemble, load)
    gc.collect()
