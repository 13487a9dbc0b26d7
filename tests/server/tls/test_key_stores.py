"""Key stores created by Java's keytool work like PEM files."""

import sys
import tempfile
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

from tests.kit.certificates import Authority, encrypted
from tests.server.tls.handshakes import shake_hands
from tests.server.tls.key_stores import STORES, settings
from trioquorum.errors import ConfigError
from trioquorum.server.tls.contexts import client_context, own_certificate, server_context


@pytest.mark.parametrize("kind", ["jks", "p12"])
def test_key_store_works_for_client_and_server(kind: str) -> None:
    tls = settings(kind)
    seen = shake_hands(server_context(tls), client_context(tls))
    assert seen is not None
    assert seen["subject"] == ((("commonName", "server.test"),),)


def test_jks_certificate_with_a_negative_serial_number_loads_without_a_warning(tmp_path: Path) -> None:
    """Java's own ``cacerts`` has serial numbers that ``cryptography`` has announced it will reject."""
    data = bytearray((STORES / "trust.jks").read_bytes())
    version_then_serial = bytes.fromhex("a00302010202")
    data[data.index(version_then_serial) + len(version_then_serial) + 1] = 0x80
    (tmp_path / "trust.jks").write_bytes(data)
    changed = settings("jks", trust_file=str(tmp_path / "trust.jks"), trust_password="")
    assert server_context(changed).cert_store_stats()["x509"]


def test_jks_trust_store_needs_no_password() -> None:
    assert server_context(settings("jks", trust_password="")).cert_store_stats()["x509"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"key_password": "other"}, "key.jks: cannot be used: checksum mismatch; check the password"),
        (
            {"key_password": ""},
            "key.jks: cannot be used: the key password differs from the store password; check the password",
        ),
        ({"key_file": str(STORES / "trust.jks")}, "trust.jks: contains no private key"),
        ({"trust_file": str(STORES / "trust.p12"), "trust_password": "other"}, "trust.p12: cannot be used: "),
    ],
)
def test_unusable_key_store_is_reported(changes: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError) as refused:
        server_context(settings("jks", **changes))
    assert str(refused.value).startswith(f"{STORES}/{message}")


def test_missing_keystores_extra_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(ConfigError, match=r"pip install 'trioquorum\[keystores\]'"):
        server_context(settings("p12"))


@pytest.mark.parametrize("size", [5, 12, 40, 300])
def test_truncated_key_store_is_rejected(tmp_path: Path, size: int) -> None:
    cut = tmp_path / "cut.jks"
    cut.write_bytes((STORES / "key.jks").read_bytes()[:size])
    with pytest.raises(ConfigError, match=r"cut.jks: (cannot be used|contains no private key)"):
        server_context(settings("jks", key_file=str(cut), key_password=""))


def authorities(store: Path, kind: str) -> set[str]:
    """Return the names of the CAs that a server trusts when ``store`` is both its key store and its trust store."""
    context = server_context(settings(kind, key_file=str(store), trust_file=str(store)))
    return {dict(part[0] for part in each["subject"])["commonName"] for each in context.get_ca_certs()}


@pytest.mark.parametrize("kind", ["jks", "p12"])
def test_own_chain_is_trusted_only_with_explicit_entry(kind: str) -> None:
    """As in Java, having a certificate from a public CA does not admit that CA's other customers."""
    assert authorities(STORES / f"both.{kind}", kind) == {"Clients"}
    assert authorities(STORES / f"both-again.{kind}", kind) == {"Clients", "Public"}


def test_key_store_loads_without_temp_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    def nowhere(**_: object) -> None:
        raise FileNotFoundError("No usable temporary directory found")

    monkeypatch.setattr(tempfile, "NamedTemporaryFile", nowhere)
    assert server_context(settings("p12"))


def write_pkcs12(path, password):
    key, certificate, _ = pkcs12.load_key_and_certificates((STORES / "key.p12").read_bytes(), b"secret")
    protection = serialization.BestAvailableEncryption(password.encode())
    path.write_bytes(pkcs12.serialize_key_and_certificates(b"key", key, certificate, None, protection))
    return path


@pytest.mark.slow
def test_pkcs12_store_is_validated_once_for_each_content_and_password(tmp_path, monkeypatch):
    """Validating an RSA-4096 key takes most of a second."""
    calls, load = [], pkcs12.load_pkcs12
    monkeypatch.setattr(pkcs12, "load_pkcs12", lambda *args: calls.append(args) or load(*args))
    for count in (1, 2):
        path = str(write_pkcs12(tmp_path / "key.p12", "secret"))
        for read in (server_context, client_context, own_certificate):
            read(settings("jks", key_file=path))
        assert len(calls) == count
    with pytest.raises(ConfigError, match="check the password"):
        server_context(settings("jks", key_file=path, key_password="other"))


@pytest.mark.parametrize("kind", ["p12", "pem"])
@pytest.mark.parametrize(("password", "text"), [(" a b ", " a b \n"), ("a ", "a "), ("a", " a \r\n"), ("a", "a\n")])
def test_password_file_is_tried_with_and_without_surrounding_white_space(tmp_path, kind, password, text):
    if kind == "p12":
        key = write_pkcs12(tmp_path / "key.p12", password)
    else:
        key = encrypted(Authority(tmp_path).issue("key.pem"), password)
    (tmp_path / "password").write_bytes(text.encode())
    assert server_context(settings("jks", key_file=str(key), key_password_file=str(tmp_path / "password")))


@pytest.mark.parametrize("kind", ["jks", "p12"])
def test_revocation_lists_need_a_pem_trust_file(tmp_path, kind):
    with pytest.raises(ConfigError, match=r"a key store cannot hold the revocation lists.*use a PEM file"):
        server_context(settings(kind, crl=True))
    # OpenSSL would skip the store's bytes, so such a file would trust no certificate.
    path = tmp_path / "trust"
    path.write_bytes((STORES / f"trust.{kind}").read_bytes() + b"\n" + Authority(tmp_path).revocations())
    for crl in (True, False):
        with pytest.raises(ConfigError, match="a key store, beside PEM"):
            server_context(settings(kind, trust_file=str(path), crl=crl))
