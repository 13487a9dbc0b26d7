"""Certificates for tests: of clients and their servers, and of peers."""

import datetime as dt
import ssl
import subprocess
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from trioquorum.config.security import link_settings
from trioquorum.events import Events
from trioquorum.server.peer.links.tls import with_credentials
from trioquorum.transport import Transports

# ----------------------------------------------------------------------------------------------------------------------
# Certificates that live as long as a test: authorities, keys, revocation lists, and TLS contexts of clients.

SERVER_NAME = "server.test"


class Authority:
    """A CA that issues server and client certificates, with its files in ``folder``."""

    def __init__(self, folder: Path, name: str = "ca", above: "Authority | None" = None) -> None:
        """``above`` is the parent CA; without one, the certificate is a self-signed root."""
        self._ca = trustme.CA(organization_name=name) if above is None else above._ca.create_child_ca()
        self._folder = folder
        self.file = folder / f"{name}.pem"
        self._ca.cert_pem.write_to_path(str(self.file))

    def issue(
        self, file: str, *names: str, common_name: str | None = None, begins: int | None = None, ends: int | None = None
    ) -> Path:
        """Return a file with a key and its certificate for these hosts. ``begins`` and ``ends`` are Unix times."""
        path = self._folder / file
        not_before = None if begins is None else dt.datetime.fromtimestamp(begins, dt.UTC)
        not_after = None if ends is None else dt.datetime.fromtimestamp(ends, dt.UTC)
        names = names or (SERVER_NAME, "127.0.0.1")
        issued = self._ca.issue_cert(*names, common_name=common_name, not_before=not_before, not_after=not_after)
        issued.private_key_and_cert_chain_pem.write_to_path(str(path))
        return path

    def issue_for_key_agreement(self, file: str) -> Path:
        """Return a file with a key and a certificate whose keyUsage allows only keyAgreement."""
        path = self.issue(file)
        pem = path.read_bytes()
        old = x509.load_pem_x509_certificate(pem)
        new = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            dt.datetime(2000, 1, 1, tzinfo=dt.UTC),
            dt.datetime(2999, 1, 1, tzinfo=dt.UTC),
        )
        agreement = x509.KeyUsage(*(bit == 4 for bit in range(9)))
        for each in old.extensions:
            new = new.add_extension(agreement if each.oid == agreement.oid else each.value, each.critical)
        signed = new.sign(load_pem_private_key(self._ca.private_key_pem.bytes(), None), hashes.SHA256())
        path.write_bytes(pem[: pem.index(b"-----BEGIN CERTIFICATE")] + signed.public_bytes(serialization.Encoding.PEM))
        return path

    def revocations(self, *certificates: Path, days: int = 1) -> bytes:
        """Return a PEM revocation list for these certificates that is valid for ``days`` days."""
        ca = x509.load_pem_x509_certificate(self._ca.cert_pem.bytes())
        key = load_pem_private_key(self._ca.private_key_pem.bytes(), None)
        now = dt.datetime.now(dt.UTC)
        made = x509.CertificateRevocationListBuilder().issuer_name(ca.subject).last_update(now - dt.timedelta(days=2))
        made = made.next_update(now + dt.timedelta(days=days))
        for path in certificates:
            serial = x509.load_pem_x509_certificate(path.read_bytes()).serial_number
            revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
            made = made.add_revoked_certificate(revoked)
        return made.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)  # type: ignore[arg-type]

    def client(self, certificate: Path | None = None) -> ssl.SSLContext:
        """Return a client SSL context that trusts this CA and presents ``certificate``."""
        context = ssl.create_default_context(cafile=str(self.file))
        if certificate is not None:
            context.load_cert_chain(certificate)
        return context


def subject(path: Path) -> str:
    """Return a certificate's subject as ``cryptography`` formats it, with every ``#`` escaped as Java does."""
    return x509.load_pem_x509_certificate(path.read_bytes()).subject.rfc4514_string().replace("#", "\\#")


def encrypted(path: Path, password: str) -> Path:
    """Write a copy of a PEM file with its key encrypted with ``password``, and return its path."""
    key = load_pem_private_key(path.read_bytes(), None)
    protection = serialization.BestAvailableEncryption(password.encode())
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    chain = path.read_bytes()[path.read_bytes().index(b"-----BEGIN CERTIFICATE") :]
    made = path.with_suffix(".secret.pem")
    made.write_bytes(key.private_bytes(encoding, form, protection) + chain)
    return made


# ----------------------------------------------------------------------------------------------------------------------
# Certificates and users of an ensemble's peers, in the forms that Apache ZooKeeper and we both read.


def peer_transports(settings=None, *, token="", certificate=None, key=None, authority=None) -> Transports:
    """Return the transports of a peer with the ``[peer_tls]`` ``settings`` and these ``--link-...`` options."""
    links = link_settings(settings, token, certificate, key, authority)
    return with_credentials(Transports(), settings, links, Events())[0]


def peer_tls(folder: Path, *names: str, signed_by: trustme.CA | None = None) -> list[str]:
    """Return the ``zoo.cfg`` lines for TLS between peers, with a certificate for ``names`` and its CA."""
    authority = trustme.CA(key_type=trustme.KeyType.RSA)
    authority.cert_pem.write_to_path(str(folder / "authority.pem"))
    issued = (signed_by or authority).issue_cert(*names, key_type=trustme.KeyType.RSA)
    key = load_pem_private_key(issued.private_key_pem.bytes(), None)
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    chain = b"".join(blob.bytes() for blob in issued.cert_chain_pems)
    (folder / "peer.pem").write_bytes(key.private_bytes(encoding, form, serialization.NoEncryption()) + chain)
    return [
        f"ssl.quorum.keyStore.location={folder / 'peer.pem'}",
        f"ssl.quorum.trustStore.location={folder / 'authority.pem'}",
    ]


def peer_sasl(folder: Path) -> dict[str, str]:
    """The property that names a JAAS file with one user for all peers."""
    file = folder / "jaas.conf"
    file.write_text(
        "QuorumServer {\n  org.apache.zookeeper.server.auth.DigestLoginModule required\n"
        '  user_peer="secret";\n};\n'
        "QuorumLearner {\n  org.apache.zookeeper.server.auth.DigestLoginModule required\n"
        '  username="peer"\n  password="secret";\n};\n'
    )
    return {"java.security.auth.login.config": str(file)}


def openssl(directory, arguments):
    subprocess.run(["openssl", *arguments.split()], cwd=directory, check=True, capture_output=True, timeout=60)
