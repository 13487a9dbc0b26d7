"""Kills and pauses under load over the transports that the simulator lacks: TLS, WebSocket and I/O workers."""

import gc

import pytest

from tests.compatibility.interop.crashes import check_all, progress, restart
from tests.kit.certificates import Authority
from tests.kit.launcher import free_ports, mode, wait_until
from tests.kit.load import Load
from tests.kit.processes import Ensemble

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(600)]


class TlsEnsemble(Ensemble):
    """An ensemble with TLS between its peers and to its clients."""

    def __init__(self, folder, extra=""):
        authority = Authority(folder)
        files = f'key_file = "{authority.issue("peer.pem", "127.0.0.1", "localhost")}"\ntrust_file = "{authority.file}"'
        super().__init__(folder, extra=f"{extra}\n[tls]\n{files}\n[peer_tls]\n{files}")
        text = self.config.read_text()
        self._secure = dict(zip(self.ids, (port for port in free_ports(20) if f":{port}" not in text), strict=False))
        for peer, port in self._secure.items():
            text = text.replace(f"id = {peer}\n", f'id = {peer}\nsecure_client = "tls://127.0.0.1:{port}"\n')
        self.config.write_text(text)
        pem = str(folder / "peer.pem")
        self._options = {"use_ssl": True, "ca": str(authority.file), "certfile": pem, "keyfile": pem}

    @property
    def hosts(self):
        return ",".join(map(self.host, self.ids))

    def host(self, i):
        return f"127.0.0.1:{self._secure[i]}"

    def client(self, i=None, **more):
        return super().client(i, **self._options, **more)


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
