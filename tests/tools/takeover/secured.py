"""Secured servers of either implementation, which get their JVM options from ``java.env`` as in production."""

import os
import socket
from contextlib import suppress

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from kazoo.client import KazooClient
from kazoo.retry import KazooRetry

from tests.kit.certificates import Authority
from tests.kit.launcher import (
    SERVER,
    WITHIN_S,
    Server,
    checkout_variables,
    java_command,
    serve_command,
    srvr_field,
    wait_until,
)

PASSWORD = "s3cret"
SASL_PROVIDER = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
JAAS = f"""
Server {{ org.apache.zookeeper.server.auth.DigestLoginModule required user_app="{PASSWORD}" user_boss="other"; }};
QuorumServer {{ org.apache.zookeeper.server.auth.DigestLoginModule required user_peer="third"; }};
QuorumLearner {{ org.apache.zookeeper.server.auth.DigestLoginModule required username="peer" password="third"; }};
"""


class Credentials:
    """The certificates, the JAAS file and the login of one site, with their files in ``folder``."""

    def __init__(self, folder):
        self.ca = Authority(folder)
        self.key = as_pkcs8(self.ca.issue("server.pem", "127.0.0.1", "127.0.0.2", "127.0.0.3"))
        self.certificate = self.ca.issue("client.pem", common_name="operator")
        trust = folder / "trust.pem"
        trust.write_bytes(self.ca.file.read_bytes() + self.ca.revocations())
        self.peer_lines = [f"ssl.quorum.keyStore.location={self.key}", f"ssl.quorum.trustStore.location={trust}"]
        self.jaas, self.login = folder / "jaas.conf", folder / "login"
        self.jaas.write_text(JAAS)
        self.login.write_text(f"sasl:app:{PASSWORD}\n")
        self.lines = [
            "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
            f"ssl.keyStore.location={self.key}",
            f"ssl.trustStore.location={self.ca.file}",
        ]
        self.tls_options = ["--tls-authority", str(self.ca.file), "--tls-certificate", str(self.certificate)]

    def connect(self, hosts, *, logs_in, timeout_s=30.0):
        """Return a started kazoo client that uses TLS and presents the operator's certificate."""
        client = KazooClient(
            hosts,
            timeout=timeout_s,
            connection_retry=KazooRetry(max_tries=-1, delay=0.02, backoff=1.5, max_delay=0.5),
            use_ssl=True,
            ca=str(self.ca.file),
            certfile=str(self.certificate),
            keyfile=str(self.certificate),
            sasl_options={"mechanism": "DIGEST-MD5", "username": "app", "password": PASSWORD} if logs_in else None,
        )
        client.start(WITHIN_S)
        return client


def as_pkcs8(file):
    """Rewrite the key in a PEM file in the only form that ZooKeeper reads, and return the file."""
    text = file.read_bytes()
    key = load_pem_private_key(text, None).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write_bytes(key + text[text.index(b"-----BEGIN CERTIFICATE") :])
    return file


def write_java_env(folder, options):
    flags = " ".join(f"-D{name}={value}" for name, value in options.items())
    (folder / "java.env").write_text(f'SERVER_JVMFLAGS="{flags}"\n')


class SecuredServer(Server):
    """A server with the TLS port ``host:port``, whose ``zoo.cfg`` and ``java.env`` are in ``folder``."""

    def __init__(self, folder, host, port, credentials):
        super().__init__(folder / "log", port)
        self.folder, self.host = folder, host
        self._tls = credentials.ca.client(credentials.certificate)

    def start(self, kind):
        config = self.folder / "zoo.cfg"
        if kind == "ours":
            self.launch(serve_command("--config", config), os.environ | checkout_variables())
        else:
            _, *arguments = java_command(self.folder, SERVER)
            script = 'set -f; . ./java.env; exec java $SERVER_JVMFLAGS "$@"'
            self.launch(["sh", "-c", script, "sh", *arguments, str(config)], cwd=self.folder)

    def wait_serving(self, timeout_s=WITHIN_S):
        def serves():
            self.check_alive()
            with (
                suppress(OSError),
                socket.create_connection((self.host, self.port), 10) as plain,
                self._tls.wrap_socket(plain, server_hostname=self.host) as link,
            ):
                link.sendall(b"srvr")
                return srvr_field(b"".join(iter(lambda: link.recv(65536), b"")).decode(), "Mode")
            return None

        return wait_until(f"{self.host}:{self.port} serves, see {self.log}", serves, timeout_s)
