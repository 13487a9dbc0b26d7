"""An ensemble of real processes that uses TLS everywhere."""

from tests.kit.certificates import Authority
from tests.kit.launcher import free_ports
from tests.kit.processes import Ensemble


class TlsEnsemble(Ensemble):
    """An ensemble with TLS between its peers and to its clients."""

    def __init__(self, folder, extra="", **options):
        authority = Authority(folder)
        files = f'key_file = "{authority.issue("peer.pem", "127.0.0.1", "localhost")}"\ntrust_file = "{authority.file}"'
        super().__init__(folder, extra=f"{extra}\n[tls]\n{files}\n[peer_tls]\n{files}", **options)
        text = self.config.read_text()
        self.secure_ports = dict(
            zip(self.ids, (port for port in free_ports(20) if f":{port}" not in text), strict=False)
        )
        for peer, port in self.secure_ports.items():
            text = text.replace(f"id = {peer}\n", f'id = {peer}\nsecure_client = "tls://127.0.0.1:{port}"\n')
        self.config.write_text(text)
        pem = str(folder / "peer.pem")
        self.client_context = authority.client(pem)
        self._options = {"use_ssl": True, "ca": str(authority.file), "certfile": pem, "keyfile": pem}

    @property
    def hosts(self):
        return ",".join(map(self.host, self.ids))

    def host(self, i):
        return f"127.0.0.1:{self.secure_ports[i]}"

    def client(self, i=None, **more):
        return super().client(i, **self._options, **more)
