"""Java's key stores, PKCS12 and JKS, as PEM for Python's ``ssl``.

A library (``trioquorum[keystores]``) reads PKCS12, keys and certificates. None that is maintained reads JKS, which
keytool wrote before Java 9: a list of entries, and keys under a protection of their own.
"""

import hashlib
import os
import secrets
import ssl
import struct
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from trioquorum.errors import ConfigError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

_JKS: Final = b"\xfe\xed\xfe\xed"
_DER_SEQUENCE: Final = 0x30  # what PKCS12 begins with
_PRIVATE_KEY, _CERTIFICATE = 1, 2
_SHA1_BYTES: Final = 20
_PEPPER: Final = b"Mighty Aphrodite"
"""Stands between password and content when JKS computes its checksum."""


class KeyStore(NamedTuple):
    """``chain`` is the certificate of the key and those above it; ``trusted`` are the entries without a key.

    Java trusts only the latter. A store that has none of them is trusted for its chain.
    """

    key: "PrivateKeyTypes | None"
    chain: "list[Certificate]"
    trusted: "list[Certificate]"

    @property
    def certificates(self) -> "list[Certificate]":
        """All of them, those of the key first."""
        return [*self.chain, *self.trusted]


def is_key_store(data: bytes) -> bool:
    """Whether ``read`` may know it."""
    return data.startswith(_JKS) or data[:1] == bytes([_DER_SEQUENCE])


def read(path: str, data: bytes, password: str) -> KeyStore:
    """What the store ``path`` holds, whose content is ``data``.

    Raises:
        ConfigError: it is damaged, the password is wrong, or the library is not installed.
    """
    try:
        import cryptography  # noqa: F401
    except ImportError:
        raise ConfigError(
            f"{path}: a library is needed for key stores; run pip install 'trioquorum[keystores]', or convert it to PEM"
        ) from None
    try:
        return _read_jks(data, password) if data.startswith(_JKS) else _read_pkcs12(data, password)
    except (ValueError, struct.error, IndexError) as error:
        raise ConfigError(f"{path}: cannot be used: {error}; is the password right?") from None


def load_key(context: ssl.SSLContext, path: str, store: KeyStore) -> None:
    """Have ``context`` show the certificate of ``store``.

    Python takes keys from files alone. This one is in memory where the system can do that, so a read-only file system
    will do; it is gone at once, and its key is under a password that nobody else has.

    Raises:
        ConfigError: there is no key in it.
        ssl.SSLError: key and certificate do not belong together.
    """
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    if store.key is None:
        raise ConfigError(f"{path}: holds no private key")
    password = secrets.token_hex(16)
    protection = BestAvailableEncryption(password.encode())
    private = store.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, protection)
    with _file_of(private + _pem(store.chain).encode()) as path:
        context.load_cert_chain(path, password=password)


@contextmanager
def _file_of(data: bytes) -> Iterator[str]:
    """The path of a file with this content, as long as the block runs."""
    if hasattr(os, "memfd_create") and Path("/proc/self/fd").is_dir():
        with os.fdopen(os.memfd_create("trioquorum-key"), "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(prefix="trioquorum-", suffix=".pem") as file:
            file.write(data)
            file.flush()
            yield file.name


def certificates_pem(store: KeyStore) -> str:
    """All certificates of a store in PEM, one after the other."""
    return _pem(store.certificates)


def own_der(store: KeyStore) -> bytes:
    """The certificate of the key.

    Raises:
        ValueError: there is none.
    """
    from cryptography.hazmat.primitives.serialization import Encoding

    if not store.chain:
        raise ValueError("no certificate belongs to a key")
    return store.chain[0].public_bytes(Encoding.DER)


def trusted_pem(store: KeyStore) -> str:
    """The certificates that a store vouches for others with, in PEM."""
    return _pem(store.trusted or store.chain)


def _pem(certificates: "Iterable[Certificate]") -> str:
    from cryptography.hazmat.primitives.serialization import Encoding

    return "".join(each.public_bytes(Encoding.PEM).decode() for each in certificates)


def _read_pkcs12(data: bytes, password: str) -> KeyStore:
    """Java writes a certificate twice that is both trusted and above the key's, so one copy is the chain's."""
    from cryptography.hazmat.primitives.serialization import pkcs12

    store = pkcs12.load_pkcs12(data, password.encode() if password else None)
    others = [each.certificate for each in store.additional_certs]
    if store.cert is None:
        return KeyStore(store.key, [], others)
    chain = [store.cert.certificate]
    while above := next((each for each in others if each.subject == chain[-1].issuer), None):
        others.remove(above)
        chain.append(above)
        if above.subject == above.issuer:
            break
    return KeyStore(store.key, chain, others)


# -- JKS ---------------------------------------------------------------------------------------------------------------


class _Fields:
    """Reads big-endian fields one after the other."""

    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def number(self, form: str) -> int:
        """The next number, as ``struct`` writes its form."""
        (value,) = struct.unpack_from(f">{form}", self.data, self.at)
        self.at += struct.calcsize(f">{form}")
        return int(value)

    def counted(self, form: str) -> bytes:
        """Bytes with their length in front."""
        size = self.number(form)
        self.at += size
        if self.at > len(self.data):
            raise ValueError("it ends too early")
        return self.data[self.at - size : self.at]


def _read_jks(data: bytes, password: str) -> KeyStore:
    """The first key with its chain, and the certificates that have an entry of their own."""
    from cryptography.hazmat.primitives.serialization import load_der_private_key
    from cryptography.x509 import load_der_x509_certificate

    secret = password.encode("utf-16-be")
    # Certificates alone can be read without a password, as Java does it.
    if password and hashlib.sha1(secret + _PEPPER + data[:-_SHA1_BYTES]).digest() != data[-_SHA1_BYTES:]:
        raise ValueError("its checksum is wrong")
    found, trusted = KeyStore(None, [], []), []
    for key, chain in _jks_entries(data[:-_SHA1_BYTES]):
        certificates = [load_der_x509_certificate(each) for each in chain]
        if not key:
            trusted += certificates
        elif found.key is None:
            found = KeyStore(load_der_private_key(_open_jks_key(key, secret), None), certificates, [])
    return found._replace(trusted=trusted)


def _jks_entries(data: bytes) -> Iterator[tuple[bytes, list[bytes]]]:
    """Each entry's protected key, empty where there is none, and its certificates."""
    fields = _Fields(data)
    fields.at = len(_JKS)
    version, count = fields.number("I"), fields.number("I")
    for _ in range(count):
        kind = fields.number("I")
        fields.counted("H")  # its name
        fields.number("Q")  # when it was made
        if kind not in (_PRIVATE_KEY, _CERTIFICATE):
            raise ValueError(f"an entry of kind {kind}")
        key = fields.counted("I") if kind == _PRIVATE_KEY else b""
        chain = []
        for _ in range(fields.number("I") if key else 1):
            if version > 1:
                fields.counted("H")  # "X.509"
            chain.append(fields.counted("I"))
        yield key, chain


def _open_jks_key(protected: bytes, secret: bytes) -> bytes:
    """PKCS #8 in DER. What protects it is the last field: salt, key under a stream of SHA-1 sums, checksum."""
    at = _inside(protected, 0)[0]
    start, end = _inside(protected, _inside(protected, at)[1])
    salt, hidden, checksum = (
        protected[start : start + _SHA1_BYTES],
        protected[start + _SHA1_BYTES : end - _SHA1_BYTES],
        protected[end - _SHA1_BYTES : end],
    )
    stream, last = b"", salt
    while len(stream) < len(hidden):
        last = hashlib.sha1(secret + last).digest()
        stream += last
    key = bytes(a ^ b for a, b in zip(hidden, stream, strict=False))
    if hashlib.sha1(secret + key).digest() != checksum:
        raise ValueError("its key has another password")
    return key


def _inside(data: bytes, at: int) -> tuple[int, int]:
    """Where the content of the DER field at ``at`` begins and ends."""
    size = data[at + 1]
    at += 2
    if size & 0x80:
        more = size & 0x7F
        size, at = int.from_bytes(data[at : at + more], "big"), at + more
    return at, at + size
