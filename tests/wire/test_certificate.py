"""Certificate parsing, with subjects formatted as OpenJDK 17 formats them."""

import datetime as dt
from ipaddress import ip_address, ip_network

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given, strategies as st

from tests.wire.subjects import SUBJECTS
from trioquorum.errors import PeerProtocolError
from trioquorum.server.tls.contexts import verify_client_address, verify_host_name
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID, Certificate, read_certificate, read_subject

SEQUENCE = 0x30


def der(tag: int, *parts: bytes) -> bytes:
    content = b"".join(parts)
    size = len(content)
    return bytes((tag, size) if size < 128 else (tag, 0x82, size >> 8, size & 0xFF)) + content


def certificate(subject: bytes, *, version: bool = True) -> bytes:
    """Build a minimal unsigned certificate with the fields up to the subject and one after it."""
    fields = [der(0xA0, der(2, b"\x02"))] if version else []
    fields += [der(2, b"\x05"), der(SEQUENCE, der(6, b"\x2a")), der(SEQUENCE), der(SEQUENCE), subject, der(SEQUENCE)]
    return der(SEQUENCE, der(SEQUENCE, *fields), der(SEQUENCE), der(3, b"\0"))


@pytest.mark.parametrize(("subject", "java"), SUBJECTS)
@pytest.mark.parametrize("version", [True, False])
def test_subject_format_matches_java(subject: str, java: str, version: bool) -> None:
    assert read_subject(certificate(bytes.fromhex(subject), version=version)) == java


def test_truncated_certificate_is_rejected() -> None:
    whole = certificate(bytes.fromhex(SUBJECTS[0][0]))
    for size in range(len(whole)):
        with pytest.raises(PeerProtocolError):
            read_subject(whole[:size])


@given(st.binary(max_size=100))
def test_arbitrary_subject_parses_or_raises_protocol_error(content: bytes) -> None:
    try:
        assert isinstance(read_subject(certificate(der(SEQUENCE, content))), str)
    except PeerProtocolError:
        pass


def made(*extensions: x509.ExtensionType, ends: int = 2049) -> Certificate:
    """Create a certificate with ``cryptography``, and parse it with our parser."""
    key = ec.generate_private_key(ec.SECP256R1())
    names = [x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in ("first", "zk1.example.org")]
    subject = x509.Name(names)
    begins = dt.datetime(2020, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
    built = x509.CertificateBuilder().subject_name(subject).issuer_name(subject).public_key(key.public_key())
    built = built.serial_number(1).not_valid_before(begins).not_valid_after(begins.replace(year=ends))
    for extension in extensions:
        built = built.add_extension(extension, critical=False)
    return read_certificate(built.sign(key, hashes.SHA256()).public_bytes(Encoding.DER))


@pytest.mark.parametrize("ends", [2049, 2050])
def test_validity_period(ends: int) -> None:
    """Times from 2050 on use a different encoding."""
    found = made(ends=ends)
    assert dt.datetime.fromtimestamp(found.begins, dt.UTC) == dt.datetime(2020, 1, 2, 3, 4, 5, tzinfo=dt.UTC)
    assert dt.datetime.fromtimestamp(found.ends, dt.UTC) == dt.datetime(ends, 1, 2, 3, 4, 5, tzinfo=dt.UTC)


def test_host_names_from_san_or_common_name() -> None:
    """The common name is used only if no host is listed; a network entry is not a host name, but counts as listed."""
    assert made().names == ("zk1.example.org",)
    mail = x509.SubjectAlternativeName([x509.RFC822Name("a@b.test")])
    assert made(mail).names == ("zk1.example.org",)
    hosts = x509.SubjectAlternativeName([x509.DNSName("*.b.test"), x509.IPAddress(ip_address("::1"))])
    assert made(hosts).names == ("*.b.test", "::1")
    network = x509.SubjectAlternativeName([x509.IPAddress(ip_network("10.0.0.0/8"))])
    assert not any(made(network).names)


def test_extended_key_usage() -> None:
    usage = x509.ExtendedKeyUsageOID
    for purposes, expected in (
        ([], (True, True)),
        ([usage.SERVER_AUTH], (True, False)),
        ([usage.CLIENT_AUTH], (False, True)),
        ([usage.ANY_EXTENDED_KEY_USAGE], (True, True)),
    ):
        found = made(*([x509.ExtendedKeyUsage(purposes)] if purposes else []))
        assert (found.allows_purpose(SERVER_AUTH_OID), found.allows_purpose(CLIENT_AUTH_OID)) == expected


@pytest.mark.realtime
@pytest.mark.parametrize("verify", [verify_host_name, verify_client_address])
@pytest.mark.parametrize("resolve_names", [False, True])
@pytest.mark.parametrize("name", ["127.0.0.1", "127.0.0.1.", "127.1", "2130706433", "0X7F000001", "0177.0.0.1", "::1"])
async def test_only_an_ip_entry_matches_an_address(verify, resolve_names: bool, name: str) -> None:
    address = "::1" if ":" in name else "127.0.0.1"
    entries = [x509.DNSName(name), x509.IPAddress(ip_address(address))]
    assert not await verify(made(x509.SubjectAlternativeName(entries[:1])), address, resolve_names=resolve_names)
    assert await verify(made(x509.SubjectAlternativeName(entries)), address, resolve_names=resolve_names)
