"""Authentication of peer links: by a transport's secret, by TLS and by SASL."""

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path

import msgspec
import pytest
import trio
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.kit.certificates import Authority, peer_tls, peer_transports
from tests.kit.launcher import WITHIN_S
from trioquorum.config.security import PeerSaslSettings, PeerTlsSettings
from trioquorum.errors import CallRefused, FrameRefused, LinkClosed, PeerProtocolError
from trioquorum.events import Events
from trioquorum.server.peer.links import sasl
from trioquorum.server.peer.links.sasl import PeerAuthenticator
from trioquorum.server.peer.links.tls import PeerTls, secured
from trioquorum.transport import Address, ByteLink, Link, Transports

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Certificates and tokens of WebSocket links.


async def reached(accepting: Transports, dialling: Transports, at: str, by: str) -> bool:
    """Return whether a frame reaches a listener of the scheme ``at`` when it is dialled with the scheme ``by``."""
    listener = await accepting[at].listen(Address(at, "127.0.0.1"), frame_bytes_max=100)
    address = Address(by, "127.0.0.1", listener.address.port)
    try:
        with trio.fail_after(WITHIN_S):
            link = await dialling[by].connect(address, frame_bytes_max=100)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.send, b"a vote")
                accepted = await listener.accept()
                assert await accepted.receive() == b"a vote"
            await accepted.aclose()
            await link.aclose()
    except LinkClosed:
        return False
    finally:
        await listener.aclose()
    return True


@pytest.mark.slow
async def test_mutual_tls_accepts_only_certificates_from_trusted_ca(tmp_path: Path) -> None:
    ours, others = Authority(tmp_path, "ours"), Authority(tmp_path, "others")
    known, foreign = ours.issue("known.pem"), others.issue("foreign.pem")
    peer = peer_transports(certificate=known, authority=ours.file)
    assert await reached(peer, peer, "wss", "wss")
    for dialling in (
        peer_transports(authority=ours.file),
        peer_transports(certificate=foreign, authority=ours.file),
        peer_transports(certificate=known, authority=others.file),
        peer_transports(certificate=known),
    ):
        assert not await reached(peer, dialling, "wss", "wss")
    assert await reached(peer_transports(certificate=known), peer_transports(authority=ours.file), "wss", "wss")


@pytest.mark.slow
async def test_wss_applies_peer_tls(tmp_path: Path) -> None:
    ours, others = Authority(tmp_path, "ours"), Authority(tmp_path, "others")
    known, revoked = ours.issue("known.pem"), ours.issue("revoked.pem")
    misnamed, foreign = ours.issue("misnamed.pem", "10.9.8.7"), others.issue("foreign.pem")
    ours.file.write_bytes(ours.file.read_bytes() + ours.revocations(revoked))

    def peer(file: Path, **more: bool) -> Transports:
        return peer_transports(PeerTlsSettings(key_file=str(file), trust_file=str(ours.file), crl=True, **more))

    assert await reached(peer(known), peer(known), "wss", "wss")
    for file in (revoked, misnamed, foreign):
        assert not await reached(peer(known), peer(file), "wss", "wss")
        assert not await reached(peer(file), peer(known), "wss", "wss")
    assert await reached(peer(known, client_hostname_verification=False), peer(misnamed), "wss", "wss")
    assert await reached(peer(misnamed), peer(known, hostname_verification=False), "wss", "wss")


async def test_link_options_override_peer_tls_only_for_wss(tmp_path: Path) -> None:
    of_table, of_options = Authority(tmp_path, "table"), Authority(tmp_path, "options")
    table = PeerTlsSettings(key_file=str(of_table.issue("table-key.pem")), trust_file=str(of_table.file))
    options = {"certificate": of_options.issue("options-key.pem"), "authority": of_options.file}
    both = peer_transports(table, **options)
    assert await reached(both, peer_transports(**options), "wss", "wss")
    assert not await reached(both, peer_transports(table), "wss", "wss")
    assert await reached(peer_transports(**options), Transports(), "tcp", "tcp")
    proxied = peer_transports(certificate=of_options.issue("proxied.pem", "10.9.8.7"), authority=of_options.file)
    assert await reached(both, proxied, "wss", "wss")
    assert not await reached(proxied, both, "wss", "wss")


async def test_system_cas_are_trusted_only_for_the_exact_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Anybody can get a public certificate for a name of their own, and let that name resolve to a peer's address."""
    public = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(public.file))
    for name, is_trusted in (("127.0.0.1", True), ("localhost", False)):
        accepting = peer_transports(token="ours", certificate=public.issue("peer.pem", name))
        assert await reached(accepting, peer_transports(token="ours"), "wss", "wss") == is_trusted


@pytest.mark.parametrize("at", ["ws", "tcp+ws"])
@pytest.mark.slow
async def test_token_is_required_to_connect(at: str) -> None:
    peer = peer_transports(token="ours")
    assert await reached(peer, peer, at, "ws")
    for dialling in (peer_transports(), peer_transports(token="others")):
        assert not await reached(peer, dialling, at, "ws")


# ----------------------------------------------------------------------------------------------------------------------
# TLS and SASL between peers: who is let in, who is not, and what is said about it.

HOST = "127.0.0.1"
ANYWHERE = Address("tcp", HOST)
FRAME_BYTES_MAX = 1 << 20


def tls(folder: Path, *names: str, signed_by: trustme.CA | None = None, **more: bool | int) -> PeerTls:
    folder.mkdir(exist_ok=True)
    peer_tls(folder, *(names or ("127.0.0.1",)), signed_by=signed_by)
    files = {"key_file": str(folder / "peer.pem"), "trust_file": str(folder / "authority.pem")}
    return PeerTls(PeerTlsSettings(**files, **more), Events([].append))


@asynccontextmanager
async def linked(accepting: PeerTls | None, dialling: PeerTls | None) -> AsyncIterator[tuple[Link, Link]]:
    """Yield both ends of a new link, the accepting end first."""
    ours = Transports() if accepting is None else secured(Transports(), accepting)
    theirs = Transports() if dialling is None else secured(Transports(), dialling)
    listener = await ours["tcp"].listen(ANYWHERE, frame_bytes_max=FRAME_BYTES_MAX)
    found: list[Link] = []

    async def accept() -> None:
        accepted.append(await listener.accept())
        found.append(accepted[0])
        # The handshake takes both ends.
        assert isinstance(accepted[0], ByteLink)
        try:
            await accepted[0].peek(1)
        except (LinkClosed, PeerProtocolError) as error:
            reasons.append(str(error))

    accepted: list[Link] = []
    reasons: list[str] = []
    try:
        with trio.fail_after(WITHIN_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(accept)
                try:
                    link = await theirs["tcp"].connect(listener.address, frame_bytes_max=FRAME_BYTES_MAX)
                    found.append(link)
                    await link.send(b"hello")
                except LinkClosed as error:
                    reasons.append(str(error))
        if reasons:
            raise LinkClosed("; ".join(reasons))
        yield accepted[0], link
    finally:
        for each in found:
            await each.aclose()
        await listener.aclose()


async def test_frames_and_bytes_pass_through_tls(tmp_path: Path) -> None:
    peer = tls(tmp_path)
    async with linked(peer, peer) as (accepted, dialled):
        assert await accepted.receive() == b"hello"
        frame = bytes(FRAME_BYTES_MAX)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accepted.send, frame)
            assert await dialled.receive() == frame
        assert isinstance(accepted, ByteLink)
        assert isinstance(dialled, ByteLink)
        await accepted.write(b"abc")
        assert await dialled.peek(3) == b"abc"
        await accepted.write(b"def")
        assert await dialled.peek(6) == b"abcdef"
        assert await dialled.read(4) == b"abcd"
        assert await dialled.read(4) == b"ef"


@pytest.mark.slow
async def test_untrusted_peer_certificate_is_rejected(tmp_path: Path) -> None:
    peer, stranger = tls(tmp_path / "a"), tls(tmp_path / "b")
    with pytest.raises(LinkClosed, match=r"(?i)certificate|unknown ca"):
        async with linked(peer, stranger):
            pass


@pytest.mark.sampled(1)
@pytest.mark.parametrize("elsewhere", ["10.9.8.7", "10.0.0.0/8"])
@pytest.mark.slow
async def test_hostname_verification_can_be_disabled(tmp_path: Path, elsewhere: str) -> None:
    other = tls(tmp_path, elsewhere)
    with pytest.raises(LinkClosed, match="does not match its address"):
        async with linked(other, other):
            pass
    lenient = tls(tmp_path, elsewhere, hostname_verification=False)
    async with linked(lenient, lenient) as (accepted, _):
        assert await accepted.receive() == b"hello"


async def test_certificate_hostname_may_resolve_to_peer_address(tmp_path: Path) -> None:
    peer = tls(tmp_path, "localhost")
    async with linked(peer, peer) as (accepted, _):
        assert await accepted.receive() == b"hello"


@pytest.mark.slow
async def test_oversized_frame_closes_tls_link(tmp_path: Path) -> None:
    peer = tls(tmp_path)
    async with linked(peer, peer) as (accepted, dialled):
        assert await accepted.receive() == b"hello"
        assert isinstance(dialled, ByteLink)
        await dialled.write((FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
        with pytest.raises(FrameRefused):
            await accepted.receive()
        with pytest.raises(LinkClosed):
            await dialled.receive()


@pytest.mark.slow
@pytest.mark.parametrize(("said", "reason"), [([b"hello"], "plain text"), ([], "no TLS handshake received")])
async def test_non_tls_connection_is_closed(tmp_path: Path, said: list[bytes], reason: str) -> None:
    peer = tls(tmp_path, detection_timeout_ms=5000 if said else 10)
    listener = await secured(Transports(), peer)["tcp"].listen(ANYWHERE, frame_bytes_max=FRAME_BYTES_MAX)
    link = await Transports()["tcp"].connect(listener.address, frame_bytes_max=FRAME_BYTES_MAX)
    for frame in said:
        await link.send(frame)
    accepted = await listener.accept()
    with pytest.raises(PeerProtocolError, match=reason):
        await accepted.receive()
    with pytest.raises(LinkClosed):
        await link.receive()
    await link.aclose()
    await listener.aclose()


@pytest.mark.slow
async def test_plaintext_requires_port_unification(tmp_path: Path) -> None:
    with pytest.raises(LinkClosed, match="plain text, but peers require TLS"):
        async with linked(tls(tmp_path), None):
            pass
    both = tls(tmp_path, port_unification=True, dials=False)
    secret = PeerTls(msgspec.structs.replace(both.settings, dials=True), Events([].append))
    for dialling in (both, secret):
        async with linked(both, dialling) as (accepted, _):
            assert await accepted.receive() == b"hello"


def proofs(
    password: str = "secret", *, proves: bool = True, required: bool = True, votes: bool = True
) -> PeerAuthenticator:
    settings = PeerSaslSettings(
        users={"peer": "secret"}, user="peer", password=password, proves=proves, required=required
    )
    return PeerAuthenticator(settings, lambda: "nonce", votes=votes)


async def proven(dialler: PeerAuthenticator, acceptor: PeerAuthenticator) -> list[str]:
    """Run authentication on both ends of a link, and return their errors."""
    found: list[str] = []

    async def note(work: Callable[[ByteLink], Awaitable[None]], link: Link) -> None:
        assert isinstance(link, ByteLink)
        try:
            await work(link)
        except (LinkClosed, PeerProtocolError) as error:
            found.append(str(error))
            await link.aclose()

    async with linked(None, None) as (accepted, dialled):
        assert await accepted.receive() == b"hello"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note, acceptor.check, accepted)
            await note(dialler.prove, dialled)
            if not found:
                await dialled.send(b"and now")
        if not found:
            assert await accepted.receive() == b"and now"
    return found


async def test_slow_learner_can_authenticate(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the learner's first bytes arrive late."""
    monkeypatch.setattr(sasl, "SASL_DETECT_TIMEOUT_S", 0.0)
    assert await proven(proofs(), proofs(required=False)) == []


async def test_peers_authenticate_with_sasl() -> None:
    assert await proven(proofs(), proofs()) == []


async def test_wrong_password_is_reported_on_both_ends() -> None:
    found = await proven(proofs("guess"), proofs())
    assert any("does not accept the password of 'peer'" in each for each in found)
    assert any("authentication failed for 'peer'" in each for each in found)


async def test_unauthenticated_peer_is_rejected_when_sasl_is_required() -> None:
    assert await proven(proofs(proves=False, required=False), proofs()) == [
        "the peer did not authenticate, but SASL is required"
    ]
    assert await proven(proofs(proves=False, required=False), proofs(required=False)) == []
    assert await proven(proofs("guess"), proofs(required=False)) != []


def issued(
    folder: Path, *, names: Sequence[str] = ("127.0.0.1",), purpose: x509.ObjectIdentifier | None = None
) -> PeerTls:
    """Return TLS settings with a self-signed certificate for ``names``, optionally restricted to one ``purpose``."""
    folder.mkdir()
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "127.0.0.1")])
    made = x509.CertificateBuilder().subject_name(subject).issuer_name(subject).public_key(key.public_key())
    made = (
        made.serial_number(1)
        .not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(2100, 1, 1, tzinfo=UTC))
    )
    made = made.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    if names:
        listed = [x509.IPAddress(ip_address(name)) for name in names]
        made = made.add_extension(x509.SubjectAlternativeName(listed), critical=False)
    if purpose is not None:
        made = made.add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
    certificate = made.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "peer.pem").write_bytes(private + certificate)
    (folder / "authority.pem").write_bytes(certificate)
    files = {"key_file": str(folder / "peer.pem"), "trust_file": str(folder / "authority.pem")}
    return PeerTls(PeerTlsSettings(**files), Events([].append))


async def test_common_name_is_used_only_without_san(tmp_path: Path) -> None:
    """ZooKeeper's guide creates certificates with only a common name."""
    nameless, elsewhere = issued(tmp_path / "a", names=()), issued(tmp_path / "b", names=("10.9.8.7",))
    async with linked(nameless, nameless) as (accepted, _):
        assert await accepted.receive() == b"hello"
    with pytest.raises(LinkClosed, match=r"its certificate is for 10\.9\.8\.7, and does not match its address"):
        async with linked(elsewhere, elsewhere):
            pass


SERVER_AUTH_OID, CLIENT_AUTH_OID = x509.ExtendedKeyUsageOID.SERVER_AUTH, x509.ExtendedKeyUsageOID.CLIENT_AUTH


@pytest.mark.slow
async def test_separate_client_and_server_certificates(tmp_path: Path) -> None:
    """Public CAs only issue single-purpose certificates. As with ZooKeeper, one of the two is not enough."""
    serving, calling = (
        issued(tmp_path / "a", purpose=SERVER_AUTH_OID).settings,
        issued(tmp_path / "b", purpose=CLIENT_AUTH_OID).settings,
    )
    with pytest.raises(LinkClosed, match="extendedKeyUsage"):
        async with linked(PeerTls(serving, Events()), PeerTls(serving, Events())):
            pass
    both = msgspec.structs.replace(serving, calls_key_file=calling.key_file, callers_trust_file=calling.trust_file)
    peer = PeerTls(both, Events())
    async with linked(peer, peer) as (accepted, _):
        assert await accepted.receive() == b"hello"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
@pytest.mark.slow
async def test_certificate_rejection_is_reported_on_both_ends(tmp_path: Path, version: str) -> None:
    known, stranger = tls(tmp_path / "a"), tls(tmp_path / "b")
    lenient = msgspec.structs.replace(
        stranger.settings, trust_file=known.settings.trust_file, protocols=frozenset((version,))
    )
    listener = await secured(Transports(), known)["tcp"].listen(ANYWHERE, frame_bytes_max=FRAME_BYTES_MAX)
    reasons: list[str] = []

    async def accept() -> None:
        link = await listener.accept()
        with pytest.raises(LinkClosed) as refused:
            await link.receive()
        reasons.append(str(refused.value))

    async def call() -> None:
        """Connect and read; in TLS 1.3 a client learns of its rejection only when it reads."""
        transport = secured(Transports(), PeerTls(lenient, Events()))["tcp"]
        link = await transport.connect(listener.address, frame_bytes_max=FRAME_BYTES_MAX)
        try:
            await link.receive()
        finally:
            await link.aclose()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        with pytest.raises(CallRefused, match="it refuses this server's certificate, whose CA it does not"):
            await call()
    await listener.aclose()
    assert "its certificate is refused: " in reasons[0]


async def test_peer_without_certificate_is_rejected(tmp_path: Path) -> None:
    peer = tls(tmp_path)
    listener = await secured(Transports(), peer)["tcp"].listen(ANYWHERE, frame_bytes_max=FRAME_BYTES_MAX)
    stranger = ssl.create_default_context(cafile=str(tmp_path / "authority.pem"))
    stranger.check_hostname = False
    async with trio.open_nursery() as nursery:

        async def call() -> None:
            stream = await trio.open_ssl_over_tcp_stream(HOST, listener.address.port, ssl_context=stranger)
            try:
                await stream.send_all(b"hello")
                await stream.receive_some(1)
            except trio.BrokenResourceError:
                await trio.aclose_forcefully(stream)

        nursery.start_soon(call)
        link = await listener.accept()
        assert isinstance(link, ByteLink)
        with pytest.raises((LinkClosed, PeerProtocolError), match=r"(?i)certificate"):
            await link.peek(1)
        await link.aclose()
    await listener.aclose()


@pytest.mark.slow
@pytest.mark.parametrize("dials_tls", [True, False])
async def test_tls_links_support_nowait_send_and_delivery(tmp_path: Path, dials_tls: bool) -> None:
    peer = tls(tmp_path, port_unification=True, dials=dials_tls)
    async with linked(peer, peer) as (accepted, dialled):
        assert await accepted.receive() == b"hello"
        for sender, receiver in ((accepted, dialled), (dialled, accepted)):
            frames: list[bytes] = []
            assert sender.send_nowait(b"polled") == 0
            await receiver.deliver(lambda frame, frames=frames: bool(frames.append(frame)), list)
            assert frames == [b"polled"]
