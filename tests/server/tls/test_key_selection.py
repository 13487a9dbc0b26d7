"""Keys and trust anchors are selected from a store as the JDK selects them, and a failed reload is retried."""

import datetime as dt
import random
import shutil
import ssl
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs12,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.kit.certificates import Authority
from tests.kit.samples import sample
from tests.server.tls.handshakes import shake_hands
from trioquorum.config.security import TlsSettings
from trioquorum.errors import ConfigError
from trioquorum.events import CertificatesKept, CertificatesReloaded
from trioquorum.server.tls import contexts as tls, key_stores
from trioquorum.system.clocks import wall_clock_ms
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID

needs_jdk = pytest.mark.skipif(shutil.which("javac") is None, reason="no JDK (Debian: default-jdk-headless)")

DAY_S = 86400
VALIDITY = {"valid": (-5, 5), "expired": (-9, -2), "future": (2, 9)}
PURPOSES = {"any": None, "server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}
CHAINS = ("root", "middle:root", "rotated")
ALGORITHMS = [f"PBEWithSHA1And{name}" for name in ("RC2_40", "RC2_128", "DESede")] + [
    *("PBEWithHmacSHA256AndAES_256", "PBEWithHmacSHA1AndAES_128", "PBEWithHmacSHA512AndAES_256", "NONE")
]


class Issued(NamedTuple):
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate


def issue(name, issuer=None, days=(-99, 99), purpose=None, *, is_ca=False):
    key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.fromtimestamp(wall_clock_ms() // 1000, dt.UTC)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    signer, signer_name = (issuer.key, issuer.certificate.subject) if issuer else (key, subject)
    times = (now + dt.timedelta(days=each) for each in days)
    builder = x509.CertificateBuilder(signer_name, subject, key.public_key(), x509.random_serial_number(), *times)
    for extension in (
        x509.BasicConstraints(is_ca, None),
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        *([x509.ExtendedKeyUsage([purpose])] if purpose else []),
    ):
        builder = builder.add_extension(extension, critical=False)
    return Issued(key, builder.sign(signer, hashes.SHA256()))


def write_certificates(directory):
    """Write CAs, two of which share a name, and a key for each combination of issuer, validity and purpose."""
    issued = {"root": issue("root", is_ca=True), "rotated": issue("root", is_ca=True)}
    issued["middle"] = issue("middle", issued["root"], is_ca=True)
    entries = []
    for chain in CHAINS:
        issuer = chain.partition(":")[0]
        for validity, days in VALIDITY.items():
            for purpose, oid in PURPOSES.items():
                name = f"{issuer}-{validity}-{purpose}"
                issued[name] = issue(name, issued[issuer], days, oid)
                entries.append(f"key:{name}:{chain}")
    for name, (key, certificate) in issued.items():
        (directory / f"{name}.crt").write_bytes(certificate.public_bytes(Encoding.PEM))
        (directory / f"{name}.key").write_bytes(key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()))
    return entries, {each.certificate.serial_number: name for name, each in issued.items()}


def generate_store(seed, keys):
    rng = random.Random(seed)
    entries = rng.sample(keys, rng.randint(0, 4))
    entries += [
        f"trust:{name}" for name in rng.sample(("root", "middle", "rotated", "root-valid-any"), rng.randint(0, 2))
    ]
    rng.shuffle(entries)
    password = rng.choice(("secret", "a long password " * 5))
    return [f"{seed}.store", rng.choice(("JKS", "PKCS12", "PKCS12")), rng.choice(ALGORITHMS), password, *entries]


def rank(name, purpose):
    """Return how suitable a key is. The JDK chooses among equals in hash order, and treats all mismatches alike."""
    _, validity, meant_for = name.split("-")
    return (validity == "valid", True) if meant_for in ("any", purpose) else (False, False)


@pytest.fixture(scope="module")
def jdk(request, tmp_path_factory):
    """The directory with one batch of stores, their descriptions, the JDK's selections, and the certificates' names."""
    first = 150 * getattr(request, "param", 0)
    directory = tmp_path_factory.mktemp("stores")
    keys, names = write_certificates(directory)
    stores = [generate_store(seed, keys) for seed in range(first, first + 150)]
    fixed = {"renewed": ("root-valid-any", "root-future-any"), "split": ("root-valid-client", "root-valid-server")}
    for file, pair in fixed.items():
        stores.append([file, "PKCS12", "NONE", "secret", *(f"key:{name}:root" for name in pair), "trust:root"])
    source = Path(__file__).with_name("BuildStores.java")
    lines = "".join("\t".join(store) + "\n" for store in stores)
    command = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", source]
    done = subprocess.run(command, input=lines, cwd=directory, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return directory, stores, done.stdout.splitlines(), names


@needs_jdk
@pytest.mark.parametrize("jdk", sample(range(20), long=0), indirect=True)
@pytest.mark.realtime
def test_selection_matches_the_jdk_on_generated_stores(jdk):
    directory, stores, selections, names = jdk

    def named(certificates):
        return [names[x509.load_der_x509_certificate(each).serial_number] for each in certificates]

    for (file, *description), line in zip(stores, selections, strict=True):
        *chains, anchors = ([names[int(serial)] for serial in part.split()] for part in line.split(";"))
        store = key_stores.read(file, (directory / file).read_bytes(), description[2])
        assert sorted(named(store.trusted)) == sorted(anchors), description
        written = [entry.split(":")[1:] for entry in description[3:] if entry.startswith("key:")]
        assert sorted(named(entry.chain) for entry in store.keys) == sorted(written), description
        assert bool(store.keys) == bool(chains[0])
        for theirs, purpose, oid in zip(chains, ("server", "client"), (SERVER_AUTH_OID, CLIENT_AUTH_OID), strict=True):
            if theirs:
                (entry,) = key_stores.select_keys(file, store, oid, wall_clock_ms() / 1000)
                key_stores.load_key(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), file, entry)
                assert rank(named(entry.chain)[0], purpose) == rank(theirs[0], purpose), description


def as_both_stores(file):
    return TlsSettings(key_file=str(file), trust_file=str(file), key_password="secret", trust_password="secret")


@needs_jdk
@pytest.mark.long
@pytest.mark.realtime
def test_each_end_presents_the_key_for_its_purpose(jdk):
    settings = as_both_stores(jdk[0] / "split")
    seen = shake_hands(tls.server_context(settings), tls.client_context(settings))
    assert seen["subject"] == ((("commonName", "root-valid-client"),),)


class Recorder(list):
    emit = list.append


@pytest.fixture
def clock_ms(monkeypatch):
    now = [wall_clock_ms()]
    monkeypatch.setattr(tls, "wall_clock_ms", lambda: now[0])
    return now


@pytest.mark.daily
@needs_jdk
@pytest.mark.realtime
def test_successor_is_presented_once_the_old_certificate_expires(jdk, clock_ms):
    events = Recorder()
    certificates = tls.Certificates(as_both_stores(jdk[0] / "renewed"), events)
    assert events[-1].subject == "CN=root-valid-any"
    clock_ms[0] += 6 * DAY_S * 1000
    certificates.context()
    assert events[-1].subject == "CN=root-future-any"


def test_chain_of_a_key_entry_is_not_trusted(tmp_path):
    ca = issue("ca", is_ca=True)
    data = pkcs12.serialize_key_and_certificates(
        b"own", *issue("own", ca), [ca.certificate], BestAvailableEncryption(b"secret")
    )
    (tmp_path / "own.p12").write_bytes(data)
    with pytest.raises(ConfigError, match="contains no trusted certificate entry"):
        tls.server_context(as_both_stores(tmp_path / "own.p12"))


def test_store_without_a_password_is_read():
    own = issue("own")
    store = key_stores.read("file", pkcs12.serialize_key_and_certificates(None, *own, None, NoEncryption()), "")
    assert [entry.chain for entry in store.keys] == [[own.certificate.public_bytes(Encoding.DER)]]


@pytest.mark.parametrize("error", [ConfigError("cannot be read"), OSError(24, "Too many open files")])
def test_failed_reload_is_retried_although_the_files_are_unchanged(tmp_path, clock_ms, error):
    authority, events, failures = Authority(tmp_path), Recorder(), []

    def make(settings):
        if failures:
            raise failures.pop()
        return tls.server_context(settings)

    settings = TlsSettings(key_file=str(authority.issue("server.pem")), trust_file=str(authority.file))
    certificates = tls.Certificates(settings, events, make, shown_to="")
    old = certificates.context()
    failures += [error] * 2
    authority.file.write_bytes(authority.file.read_bytes() + authority.revocations())
    for remaining in (1, 0):
        assert certificates.context() is certificates.context() is old
        assert len(failures) == remaining  # One attempt in each interval.
        clock_ms[0] += tls.RELOAD_RETRY_MS
    assert certificates.context().cert_store_stats()["crl"] == 1
    assert [type(event) for event in events] == [CertificatesKept, CertificatesReloaded]
