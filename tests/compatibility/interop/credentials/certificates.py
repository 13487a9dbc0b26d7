"""The steps and checks with which tests install and replace certificates."""

import socket
import ssl
import subprocess

from cryptography import x509

from tests.compatibility.interop.credentials.clients import (
    Login,
)
from tests.compatibility.interop.credentials.deployment import IDS, install
from tests.kit.launcher import HOST, WITHIN_S
from tests.project.docs.pages import blocks


class ManualAuthority:
    """A CA that is created and used with the manual's own ``openssl`` commands."""

    def __init__(self, parent, name):
        self._directory = parent / name
        self._directory.mkdir()
        self.file = self._directory / "ca.pem"
        self._run("tls.md", "trioquorum CA", {"trioquorum CA": name})

    def _run(self, page, part, replacements):
        (script,) = (block for block in blocks(f"ops/docs/{page}", "sh") if part in block)
        for old, new in replacements.items():
            assert old in script
            script = script.replace(old, new)
        subprocess.run(["sh", "-ec", script], cwd=self._directory, check=True, timeout=WITHIN_S)

    def issue(self, file):
        self._run("tls.md", "for ID in", {"1 2 3": "1", "10.0.0.$ID": HOST})
        return (self._directory / "server1.pem").rename(self._directory / file)

    def revoke(self, *certificates, lifetime="-crldays 30"):
        """Revoke ``certificates`` too, and return a trust file with the CA's certificate and a new revocation list."""
        for certificate in certificates:
            self._run("credentials.md", "-revoke", {"old.pem": str(certificate)})
        self._run("credentials.md", "-gencrl", {"-crldays 30": lifetime})
        return self._directory / "trust.pem"


def turn_on_tls(deployment, ca, *, crl=False):
    """Configure TLS on every port. Return a client's login, and the servers' certificates by id."""
    deployment.has_tls = True
    deployment.settings |= {
        "tls.key_file": "$HOME/server.pem",
        "tls.client_auth": "none",
        "peer_tls.key_file": "$HOME/server.pem",
        "peer_tls.trust_file": "$HOME/ca.pem",
        "peer_tls.crl": crl,
    }
    deployment.distribute("ca.pem", ca.revoke(ca.issue("unused.pem")) if crl else ca.file)
    certificates = {i: ca.issue(f"old{i}.pem") for i in IDS}
    for i, certificate in certificates.items():
        install(deployment.homes[i] / "server.pem", certificate)
    return Login(trust=install(deployment.directory / "trusted-by-clients.pem", ca.file)), certificates


def handshake(port, certificate=None):
    """Present ``certificate`` at ``port``. Return the server's certificate, or None if the server refuses."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # TLS 1.3 would report the refusal only after the handshake.
    if certificate:
        context.load_cert_chain(certificate)
    with socket.create_connection((HOST, port), WITHIN_S) as sock:
        try:
            with context.wrap_socket(sock) as secured:
                return x509.load_der_x509_certificate(secured.getpeercert(binary_form=True))
        except ssl.SSLError, ConnectionResetError:
            return None


def check_presented(deployment, i, certificate):
    """Assert that server ``i`` presents ``certificate`` to clients, operators and peers."""
    for ports in (deployment.tls_ports, deployment.admin_ports, deployment.election_ports):
        assert handshake(ports[i], certificate) == x509.load_pem_x509_certificate(certificate.read_bytes())


def check_replaced(ports, old, new):
    """Assert that each of ``ports`` refuses the certificate ``old``, and accepts ``new``."""
    for port in ports.values():
        assert not handshake(port, old)
        assert handshake(port, new)


def renew_servers(deployment, ca, overwrite=install):
    """Follow "Renew a server's certificate", and return the new certificates by id."""
    certificates = {i: ca.issue(f"new{i}.pem") for i in IDS}
    order = deployment.followers_first()
    for i in order:
        overwrite(deployment.homes[i] / "server.pem", certificates[i])
        if i == order[0]:
            deployment.restart(i)
        check_presented(deployment, i, certificates[i])
        deployment.wait_healthy()
    return certificates
