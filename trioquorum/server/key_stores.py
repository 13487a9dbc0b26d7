"""Converts Java key stores, PKCS12 and JKS, to PEM for Python's ``ssl``.

``cryptography`` (``trioquorum[keystores]``) parses PKCS12, keys and certificates. No maintained library reads JKS,
keytool's default before Java 9, so its entry list and proprietary key encryption are implemented here.
"""

import base64
import hashlib
import secrets
import ssl
import struct
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from trioquorum.errors import ConfigError, PeerProtocolError
from trioquorum.portable import private_file
from trioquorum.wire.certificate import read_certificate

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

_JKS: Final = b"\xfe\xed\xfe\xed"
_DER_SEQUENCE: Final = 0x30  # the first byte of a PKCS12 file
_DER_OCTETS: Final = 0x04
_RSASSA_PSS: Final = bytes.fromhex("06092a864886f70d01010a")  # the OID 1.2.840.113549.1.1.10
_PRIVATE_KEY, _CERTIFICATE = 1, 2
_SHA1_BYTES: Final = 20
_PEPPER: Final = b"Mighty Aphrodite"
"""The constant that JKS hashes between the password and the content for its checksum."""


class KeyStore(NamedTuple):
    """The content of a key store. ``chain`` is the key's certificate chain; ``trusted`` are the entries without a key.

    Java trusts only ``trusted``. If that is empty, we trust the chain. Certificates stay in DER: ``cryptography`` is
    stricter than OpenSSL, and objects to some in Java's own ``cacerts``.
    """

    key: "PrivateKeyTypes | None"
    chain: list[bytes]
    trusted: list[bytes]

    @property
    def certificates(self) -> list[bytes]:
        """All certificates, the key's chain first."""
        return [*self.chain, *self.trusted]


def is_key_store(data: bytes) -> bool:
    """Return whether ``data`` looks like a JKS or PKCS12 store."""
    return data.startswith(_JKS) or data[:1] == bytes([_DER_SEQUENCE])


def read(path: str, data: bytes, password: str) -> KeyStore:
    """Parse the key store ``data``. ``path`` is used in error messages.

    Raises:
        ConfigError: the store is corrupt, the password is wrong, or ``cryptography`` is not installed.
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
        raise ConfigError(f"{path}: cannot be used: {error}; check the password") from None


def load_key(context: ssl.SSLContext, path: str, store: KeyStore) -> None:
    """Load the key and certificate chain of ``store`` into ``context``.

    ``ssl`` loads keys only from files. The temporary file is in memory where possible, so a read-only file system
    works. It is removed immediately, and the key in it is encrypted with a random password.

    Raises:
        ConfigError: the store has no private key.
        ssl.SSLError: the key does not match the certificate.
    """
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    if store.key is None:
        raise ConfigError(f"{path}: contains no private key")
    password = secrets.token_hex(16)
    protection = BestAvailableEncryption(password.encode())
    private = store.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, protection)
    if store.chain and (algorithm := _pss_algorithm(store.chain[0])):
        private = _encrypt_pss_key(store.key, algorithm, password.encode())
    with private_file(private + _pem(store.chain).encode()) as path:
        context.load_cert_chain(path, password=password)


def _pss_algorithm(certificate: bytes) -> bytes:
    """Return the DER AlgorithmIdentifier of the certificate's key if it is RSASSA-PSS, otherwise empty bytes."""
    try:
        public_key = read_certificate(certificate).public_key
    except PeerProtocolError:
        return b""
    start, end = _der_content(public_key, 0)
    return public_key[:end] if public_key.startswith(_RSASSA_PSS, start) else b""


def _encrypt_pss_key(key: "PrivateKeyTypes", algorithm: bytes, password: bytes) -> bytes:
    """Return an RSASSA-PSS key as encrypted PEM (RFC 1421).

    ``cryptography`` loads such a key as plain RSA, which OpenSSL does not match with its certificate. So the PKCS #8
    structure is rebuilt with the certificate's ``algorithm``.
    """
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    def field(tag: int, content: bytes) -> bytes:
        return bytes((tag, 0x82)) + len(content).to_bytes(2, "big") + content

    rsa = key.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    der = field(_DER_SEQUENCE, b"\x02\x01\x00" + algorithm + field(_DER_OCTETS, rsa))
    iv, padding = secrets.token_bytes(16), 16 - len(der) % 16
    encryptor = Cipher(algorithms.AES(hashlib.md5(password + iv[:8]).digest()), modes.CBC(iv)).encryptor()
    body = base64.b64encode(encryptor.update(der + bytes([padding]) * padding))
    lines = [b"-----BEGIN PRIVATE KEY-----", b"Proc-Type: 4,ENCRYPTED", b"DEK-Info: AES-128-CBC," + iv.hex().encode()]
    lines += [b"", *(body[at : at + 64] for at in range(0, len(body), 64)), b"-----END PRIVATE KEY-----", b""]
    return b"\n".join(lines)


def certificates_pem(store: KeyStore) -> str:
    """Return all certificates of a store as concatenated PEM."""
    return _pem(store.certificates)


def own_der(store: KeyStore) -> bytes:
    """Return the certificate of the store's private key, as DER.

    Raises:
        ValueError: the store has no such certificate.
    """
    if not store.chain:
        raise ValueError("no certificate matches a private key")
    return store.chain[0]


def trusted_pem(store: KeyStore) -> str:
    """Return the trusted certificates of a store as concatenated PEM."""
    return _pem(store.trusted or store.chain)


def _pem(certificates: Iterable[bytes]) -> str:
    return "".join(map(ssl.DER_cert_to_PEM_cert, certificates))


def _read_pkcs12(data: bytes, password: str) -> KeyStore:
    """Parse a PKCS12 store. Java writes a certificate twice if it is both trusted and in the key's chain."""
    from cryptography.hazmat.primitives.serialization import pkcs12

    store = pkcs12.load_pkcs12(data, password.encode() if password else None)
    others = [each.certificate for each in store.additional_certs]
    if store.cert is None:
        return KeyStore(store.key, [], _to_der(others))
    chain = [store.cert.certificate]
    while above := next((each for each in others if each.subject == chain[-1].issuer), None):
        others.remove(above)
        chain.append(above)
        if above.subject == above.issuer:
            break
    return KeyStore(store.key, _to_der(chain), _to_der(others))


def _to_der(certificates: "Iterable[Certificate]") -> list[bytes]:
    from cryptography.hazmat.primitives.serialization import Encoding

    return [each.public_bytes(Encoding.DER) for each in certificates]


# -- JKS ---------------------------------------------------------------------------------------------------------------


class _Fields:
    """A sequential reader of big-endian fields."""

    def __init__(self, data: bytes) -> None:
        self.data, self.at = data, 0

    def number(self, form: str) -> int:
        """Read one integer with the ``struct`` format character ``form``."""
        (value,) = struct.unpack_from(f">{form}", self.data, self.at)
        self.at += struct.calcsize(f">{form}")
        return int(value)

    def length_prefixed(self, form: str) -> bytes:
        """Read a length-prefixed byte string."""
        size = self.number(form)
        self.at += size
        if self.at > len(self.data):
            raise ValueError("the file is truncated")
        return self.data[self.at - size : self.at]


def _read_jks(data: bytes, password: str) -> KeyStore:
    """Parse a JKS store: the first private key with its chain, and all trusted certificate entries."""
    from cryptography.hazmat.primitives.serialization import load_der_private_key

    secret = password.encode("utf-16-be")
    # As in Java, certificates can be read without a password.
    if password and hashlib.sha1(secret + _PEPPER + data[:-_SHA1_BYTES]).digest() != data[-_SHA1_BYTES:]:
        raise ValueError("checksum mismatch")
    found, trusted = KeyStore(None, [], []), []
    for key, certificates in _jks_entries(data[:-_SHA1_BYTES]):
        if not key:
            trusted += certificates
        elif found.key is None:
            found = KeyStore(load_der_private_key(_decrypt_jks_key(key, secret), None), certificates, [])
    return found._replace(trusted=trusted)


def _jks_entries(data: bytes) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield the encrypted key (empty for a trusted certificate) and the certificates of each JKS entry."""
    fields = _Fields(data)
    fields.at = len(_JKS)
    version, count = fields.number("I"), fields.number("I")
    for _ in range(count):
        kind = fields.number("I")
        fields.length_prefixed("H")  # alias
        fields.number("Q")  # creation time
        if kind not in (_PRIVATE_KEY, _CERTIFICATE):
            raise ValueError(f"unsupported entry type {kind}")
        key = fields.length_prefixed("I") if kind == _PRIVATE_KEY else b""
        chain = []
        for _ in range(fields.number("I") if key else 1):
            if version > 1:
                fields.length_prefixed("H")  # "X.509"
            chain.append(fields.length_prefixed("I"))
        yield key, chain


def _decrypt_jks_key(protected: bytes, secret: bytes) -> bytes:
    """Decrypt a JKS key to PKCS #8 DER. The last field is: salt, key XOR a SHA-1 stream, checksum."""
    at = _der_content(protected, 0)[0]
    start, end = _der_content(protected, _der_content(protected, at)[1])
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
        raise ValueError("the key password differs from the store password")
    return key


def _der_content(data: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of the content of the DER field at ``at``."""
    size = data[at + 1]
    at += 2
    if size & 0x80:
        more = size & 0x7F
        size, at = int.from_bytes(data[at : at + more], "big"), at + more
    return at, at + size
