"""Certificate parsing, with subjects formatted as OpenJDK 17 formats them."""

import datetime as dt
from ipaddress import ip_address, ip_network

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given, strategies as st

from trioquorum.errors import PeerProtocolError
from trioquorum.server.tls.contexts import verify_client_address, verify_host_name
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID, Certificate, read_certificate, read_subject

SUBJECTS = [
    (
        "305c310b3009060355040613024445310b300906035504080c024245310f300d06035504070c064265726c696e31133011060355040a0c0a41636d652c20496e632e310c300a060355040b0c03522644310c300a06035504030c03626f62",
        "CN=bob,OU=R&D,O=Acme\\, Inc.,L=Berlin,ST=BE,C=DE",
    ),
    (
        "307031133011060a0992268993f22c64011916036f726731173015060a0992268993f22c64011916076578616d706c6531123010060a0992268993f22c6401010c027531311e301c06092a864886f70d010901160f626f62406578616d706c652e6f7267310c300a06035504030c03626f62",
        "CN=bob,1.2.840.113549.1.9.1=#160f626f62406578616d706c652e6f7267,UID=u1,DC=example,DC=org",
    ),
    (
        "305a3116300806035504030c0162300a060355040b0c03782b79310e300c06035504090c055765672031310b3009060355040513023737310b3009060355040c0c024472310a3008060355042a0c0142310a3008060355042e130171",
        "2.5.4.46=#130171,2.5.4.42=#0c0142,2.5.4.12=#0c024472,2.5.4.5=#13023737,STREET=Weg 1,CN=b+OU=x\\+y",
    ),
    ("301b3119301706035504030c10206c65616420616e6420747261696c20", "CN=\\ lead and trail\\ "),
    (
        "30233121301f06035504030c1823686173683b3c3e225c3dc3bce282acf09f988020656e64",
        'CN=\\#hash\\;\\<\\>\\"\\\\\\=ü€😀 end',
    ),
    ("30153113301106035504031e0a0062006d0070002000fc", "CN=\\00b\\00m\\00p\\00 \\00�"),
    (
        "3027310e300c06035504031405743631207831153013060355040a1c0c000000750000006e00000069",
        "O=#1c0c000000750000006e00000069,CN=t61 x",
    ),
    ("3000", ""),
    ("30153113301106035504030c0a610d620a6300640d657f", "CN=a\rb\nc\\00d\re\x7f"),
    ("30203110300e06035504031a0776697369626c65310c300a060355040a1603696135", "O=ia5,CN=#1a0776697369626c65"),
]
"""Pairs of a subject in DER and the result of ``X500Principal.getName``."""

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
