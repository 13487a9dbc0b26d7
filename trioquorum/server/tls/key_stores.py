"""Reads Java key stores, PKCS12 and JKS, and selects keys and trust anchors as the JDK's PKIX managers do.

A store is a list of entries, each either a private key with its certificate chain or a trusted certificate. Only the
latter are trust anchors: the CA that issued the server's own certificate must not admit clients.

``cryptography`` (``trioquorum[keystores]``) parses keys and certificates, and ``pkcs12.py`` lists a PKCS12 file. No
maintained library reads JKS, keytool's default before Java 9, so its format and key encryption are implemented here.
"""

import base64
import hashlib
import secrets
import ssl
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from trioquorum.errors import ConfigError, PeerProtocolError
from trioquorum.server.tls.pkcs12 import Bag, read_bags
from trioquorum.system.platforms.files import private_file
from trioquorum.wire.certificate import SERVER_AUTH_OID, read_certificate

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes

_JKS: Final = b"\xfe\xed\xfe\xed"
_DER_SEQUENCE: Final = 0x30  # the first byte of a PKCS12 file
_DER_OCTETS: Final = 0x04
_RSASSA_PSS: Final = bytes.fromhex("06092a864886f70d01010a")  # the OID 1.2.840.113549.1.1.10
_PRIVATE_KEY, _CERTIFICATE = 1, 2
_SHA1_BYTES: Final = 20
_CACHED_STORES_MAX: Final = 6  # two stores for clients, and four for peers
_PEPPER: Final = b"Mighty Aphrodite"
"""The constant that JKS hashes between the password and the content for its checksum."""


class KeyEntry(NamedTuple):
    """A private key and its certificate chain, which starts with the key's own certificate."""

    chain: list[bytes]
    decrypt: Callable[[], bytes]
    """Returns the key as PKCS #8. A trust store is read without the passwords of its keys."""


class KeyStore(NamedTuple):
    """The entries of a key store, in file order.

    Certificates stay in DER: ``cryptography`` is stricter than OpenSSL, and objects to some in Java's own ``cacerts``.
    """

    keys: list[KeyEntry]
    trusted: list[bytes]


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
    with _reporting_errors(path):
        return _read_jks(data, password) if data.startswith(_JKS) else _read_pkcs12(data, password)


@contextmanager
def _reporting_errors(path: str) -> Iterator[None]:
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        yield
    except (ValueError, struct.error, IndexError, PeerProtocolError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path}: cannot be used: {error}; check the password") from None


def select_keys(path: str, store: KeyStore, purpose: str, now: float, issuers: Collection[str] = ()) -> list[KeyEntry]:
    """Return the entries to present for the extended key usage ``purpose``: at most one for each key algorithm.

    As in the JDK, a certificate that is valid at the Unix time ``now`` is preferred to one that is not, and either to
    one that is meant for another purpose. Among equals the first entry wins. A chain with an issuer in ``issuers``, the
    CAs that the other end is expected to trust, is preferred to all others.

    Raises:
        ConfigError: the store has no private key with a certificate.
    """
    if not store.keys:
        raise ConfigError(f"{path}: contains no private key")
    if len(store.keys) == 1:
        return store.keys

    def rank(entry: KeyEntry) -> tuple[bool, bool, bool]:
        own = read_certificate(entry.chain[0])
        is_known = any(read_certificate(each).issuer in issuers for each in entry.chain)
        is_suitable = own.allows_purpose(purpose) and _allows_key_usage(entry.chain[0], purpose)
        return is_known, is_suitable, own.begins <= now <= own.ends

    with _reporting_errors(path):
        best = max(map(rank, store.keys))
        by_algorithm: dict[bytes, KeyEntry] = {}
        for entry in store.keys:
            if rank(entry) == best:
                public_key = read_certificate(entry.chain[0]).public_key
                oid = _der_content(public_key, _der_content(public_key, 0)[0])
                by_algorithm.setdefault(public_key[oid[0] : oid[1]], entry)
    return list(by_algorithm.values())


def _allows_key_usage(certificate: bytes, purpose: str) -> bool:
    """Return whether the keyUsage extension, if there is one, allows the key to authenticate a TLS handshake."""
    from cryptography import x509

    try:
        usage = x509.load_der_x509_certificate(certificate).extensions.get_extension_for_class(x509.KeyUsage).value
    except x509.ExtensionNotFound:
        return True
    return usage.digital_signature or (purpose == SERVER_AUTH_OID and usage.key_encipherment)


def selection_changes(store: KeyStore) -> list[int]:
    """Return the Unix times at which ``select_keys`` may change its result: a certificate begins or has expired."""
    certificates = [read_certificate(entry.chain[0]) for entry in store.keys] if len(store.keys) > 1 else []
    return [moment for each in certificates for moment in (each.begins, each.ends + 1)]


def load_key(context: ssl.SSLContext, path: str, entry: KeyEntry) -> None:
    """Load the key and certificate chain of ``entry`` into ``context``, which holds one key for each algorithm.

    ``ssl`` loads keys only from files. The temporary file is in memory where possible, so a read-only file system
    works. It is removed immediately, and the key in it is encrypted with a random password.

    Raises:
        ConfigError: the key cannot be decrypted.
        ssl.SSLError: the key does not match the certificate.
    """
    from cryptography.hazmat.primitives import serialization

    with _reporting_errors(path):
        # Validating a large RSA key can take seconds. OpenSSL compares it with the certificate, as it does a PEM key.
        key = serialization.load_der_private_key(entry.decrypt(), None, unsafe_skip_rsa_key_validation=True)
    password = secrets.token_hex(16)
    protection = serialization.BestAvailableEncryption(password.encode())
    private = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, protection)
    if algorithm := _pss_algorithm(entry.chain[0]):
        private = _encrypt_pss_key(key, algorithm, password.encode())
    with private_file(private + to_pem(entry.chain).encode()) as file:
        context.load_cert_chain(file, password=password)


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


def to_pem(certificates: Iterable[bytes]) -> str:
    """Return DER certificates as concatenated PEM."""
    return "".join(map(ssl.DER_cert_to_PEM_cert, certificates))


# -- PKCS12 ------------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=_CACHED_STORES_MAX)
def _read_pkcs12(data: bytes, password: str) -> KeyStore:
    """Group the bags of a PKCS12 store into entries. A certificate is trusted only if it has Java's mark.

    The result is cached by content and password: startup reads a store many times, and ``cryptography`` validates its
    RSA key on each read.
    """
    bags = list(read_bags(data, password))
    certificates = [bag for bag in bags if not bag.is_key]
    keys = [
        KeyEntry(_build_chain(own, certificates), partial(bytes, key.content))
        for key in bags
        if key.is_key and (own := _certificate_of(key, certificates))
    ]
    return KeyStore(keys, [bag.content for bag in certificates if bag.is_trusted])


def _certificate_of(key: Bag, certificates: list[Bag]) -> bytes | None:
    """Return the certificate with the key's id or alias; for a key with neither, the first certificate."""

    def similarity(bag: Bag) -> tuple[bool, bool]:
        return bool(key.key_id) and bag.key_id == key.key_id, bool(key.alias) and bag.alias.lower() == key.alias.lower()

    best = max(certificates, key=similarity, default=None)
    return best.content if best is not None and (any(similarity(best)) or not key.key_id) else None


def _build_chain(own: bytes, certificates: list[Bag]) -> list[bytes]:
    """Follow the issuers of ``own``. Signatures decide between CAs that share a name, as during a key rotation."""
    from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
    from cryptography.x509 import load_der_x509_certificate

    def has_signed(issuer: bytes) -> bool:
        with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            load_der_x509_certificate(chain[-1]).verify_directly_issued_by(load_der_x509_certificate(issuer))
            return True
        return False

    by_subject: dict[str, list[bytes]] = {}
    for bag in certificates:
        with suppress(PeerProtocolError):
            by_subject.setdefault(read_certificate(bag.content).subject, []).append(bag.content)
    chain = [own]
    while candidates := by_subject.get(read_certificate(chain[-1]).issuer):
        issuer = max(candidates, key=has_signed)
        if issuer in chain:
            break
        chain.append(issuer)
    return chain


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
    """Parse a JKS store."""
    secret = password.encode("utf-16-be")
    # As in Java, certificates can be read without a password.
    if password and hashlib.sha1(secret + _PEPPER + data[:-_SHA1_BYTES]).digest() != data[-_SHA1_BYTES:]:
        raise ValueError("checksum mismatch")
    store = KeyStore([], [])
    for key, certificates in _jks_entries(data[:-_SHA1_BYTES]):
        if not key:
            store.trusted.extend(certificates)
        elif certificates:
            store.keys.append(KeyEntry(certificates, partial(_decrypt_jks_key, key, secret)))
    return store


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
