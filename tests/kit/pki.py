"""Certificate chains and revocation lists with chosen validity periods, which are given in days from now."""

import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

DAY_S = 86400


class Issued(NamedTuple):
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    def public_bytes(self, encoding):
        return self.certificate.public_bytes(encoding)


def ca(name, issuer=None, *, begins=-1000, ends=3650, renews=None):
    """Return a CA. With ``renews``, it has the key of that CA, as after a renewal or a cross-signature."""
    return _issue(name, issuer, begins, ends, [x509.BasicConstraints(True, None)], renews and renews.key)


def leaf(issuer, *, begins=-100, ends=365, address="127.0.0.1", purpose=None):
    """Return a certificate for ``address``. ``purpose`` is the OID of its only extended key usage."""
    extensions = [x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))])]
    extensions += [x509.ExtendedKeyUsage([x509.ObjectIdentifier(purpose)])] if purpose else []
    return _issue("leaf", issuer, begins, ends, extensions)


def crl(issuer, *revoked, ends=7, lifetime=7, extensions=None, name=None):
    """Return a revocation list that was issued ``lifetime`` days before it expires.

    ``extensions`` replace the key identifier, and ``name`` is another encoding of the issuer's name.
    """
    builder = x509.CertificateRevocationListBuilder(
        name or issuer.certificate.subject, _time(ends - lifetime), _time(ends)
    )
    key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key())
    for each in [key_id] if extensions is None else extensions:
        builder = builder.add_extension(each, critical=isinstance(each, x509.DeltaCRLIndicator))
    for each in revoked:
        entry = x509.RevokedCertificateBuilder(each.certificate.serial_number, _time(-1))
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(issuer.key, SHA256())


def write_files(directory, chain, trusted, *, key_store=False):
    """Replace a key file and a trust file, and return their settings. ``key_store`` makes the key file PKCS #12."""
    key, certificate = chain[0]
    own = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + _to_pem(chain)
    if key_store:
        cas = [each.certificate for each in chain[1:]]
        own = pkcs12.serialize_key_and_certificates(b"own", key, certificate, cas, NoEncryption())
    directory.mkdir(exist_ok=True)
    for name, content in ("key", own), ("trust", _to_pem(trusted)):
        (directory / "new").write_bytes(content)
        (directory / "new").replace(directory / name)
    return {"key_file": str(directory / "key"), "trust_file": str(directory / "trust")}


def handshake(client, server):
    """Connect two TLS contexts in memory, and return the error, if any."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        for end in (client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)) * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError as error:
        return error
    return None


def _issue(name, issuer, begins, ends, extensions, key=None):
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    signer, signer_name = (issuer.key, issuer.certificate.subject) if issuer else (key, subject)
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(signer_name, subject, key.public_key(), serial, _time(begins), _time(ends))
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    for each in (*extensions, key_id, x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())):
        builder = builder.add_extension(each, critical=False)
    return Issued(key, builder.sign(signer, SHA256()))


def _time(days):
    return (datetime.now(UTC) + timedelta(days=days)).replace(tzinfo=None)


def _to_pem(entries):
    return b"".join(each.public_bytes(Encoding.PEM) for each in entries)
