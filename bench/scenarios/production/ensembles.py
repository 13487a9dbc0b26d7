"""Both servers with the same ``zoo.cfg``, optionally with mutual TLS for clients and between peers."""

import ssl
from pathlib import Path
from typing import Final

from bench.harness import machine
from bench.scenarios.production.client import Load
from bench.servers.base import HOST, followers_first
from bench.servers.java import JavaZooKeeper
from tests.kit.launcher import checkout_variables, serve_command

TLS_MODES: Final = ("none", "clients", "peers", "all")


class JavaEnsemble(JavaZooKeeper):
    """ZooKeeper. ``tls`` is one of ``TLS_MODES``; for clients it needs Netty, and otherwise the default NIO is used."""

    sync_marker = b"Synchronizing with Learner sid"
    """The text that a leader logs once for each synchronization of a learner."""

    def __init__(self, folder: Path, count: int, tls: str, *, extended_types: bool = False) -> None:
        super().__init__(folder, count, many_clients=True)
        self._client_tls = None
        self._secure_ports = {}
        settings = {"admin.enableServer": "false"}
        if extended_types:
            settings["extendedTypesEnabled"] = "true"
        if tls != "none":
            context = self._write_certificates()
        for prefix in {"none": (), "clients": ("ssl",), "peers": ("ssl.quorum",), "all": ("ssl", "ssl.quorum")}[tls]:
            settings[f"{prefix}.keyStore.location"] = str(folder / "server.pem")
            settings[f"{prefix}.trustStore.location"] = str(folder / "ca.pem")
        if tls in ("peers", "all"):
            settings["sslQuorum"] = "true"
        if tls in ("clients", "all"):
            settings["serverCnxnFactory"] = "org.apache.zookeeper.server.NettyServerCnxnFactory"
            self._client_tls, self._secure_ports = (
                context,
                dict(zip(self.peers, machine.reserve_ports(count), strict=True)),
            )
        for i in self.peers:
            own = (
                {"secureClientPort": self._secure_ports[i], "secureClientPortAddress": HOST} if self._client_tls else {}
            )
            with (self.peer_folder(i) / "zoo.cfg").open("a") as file:
                file.writelines(f"{key}={value}\n" for key, value in (settings | own).items())

    def _write_certificates(self) -> ssl.SSLContext:
        """Write a CA and an RSA-2048 server certificate, and return a client context with a certificate of that CA."""
        # Only the development environment has these, and the other benchmarks work without it.
        import trustme
        from cryptography.hazmat.primitives import serialization

        ca = trustme.CA(key_type=trustme.KeyType.RSA)
        ca.cert_pem.write_to_path(self.folder / "ca.pem")
        server = ca.issue_cert(HOST, "localhost", key_type=trustme.KeyType.RSA)
        key = serialization.load_pem_private_key(server.private_key_pem.bytes(), None).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )  # Java reads only PKCS #8.
        (self.folder / "server.pem").write_bytes(key + server.cert_chain_pems[0].bytes())
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # The generator's CPU time is scarce.
        context.set_ecdh_curve("prime256v1")  # The default depends on the system; P-384 costs several times as much.
        ca.issue_cert("client", common_name="client").configure_cert(context)
        return context

    def new_load(self) -> Load:
        """Return a load generator for the running peers, followers first."""
        peers = followers_first(self.wait_serving())
        return Load([self._secure_ports.get(i, self.peers[i].client) for i in peers], self._client_tls)

    def cpu_s(self) -> float:
        """Return the CPU time that the running peers have used together, without Java's JIT compiler."""
        return sum(map(machine.cpu_s, self.pids().values())) - sum(map(machine.jit_cpu_s, self.jvm_pids()))

    def count_synchronizations(self) -> int:
        """Return how many synchronizations of a learner the peers have started, according to their logs."""
        return sum(log.read_bytes().count(self.sync_marker) for log in self.folder.glob("peer*.log"))


class OurEnsemble(JavaEnsemble):
    """This server, from ``checkout``."""

    name = "trioquorum"
    is_jvm = False
    sync_marker = b"learner_syncing"
    checkout = machine.REPOSITORY

    def command(self, i: int) -> list[str]:
        return serve_command("--config", self.peer_folder(i) / "zoo.cfg")

    def environment(self) -> dict[str, str]:
        return super().environment() | checkout_variables(self.checkout)


def other_build(name: str, checkout: Path) -> type[OurEnsemble]:
    """Return the ensemble class for this server from another checkout or build."""
    return type("OtherBuild", (OurEnsemble,), {"name": name, "checkout": checkout.resolve()})
