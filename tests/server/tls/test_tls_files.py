"""TLS files as the usual tools write them: delta revocation lists, separate keys, and damaged line breaks."""

import itertools
import threading
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.kit.launcher import wait_until
from tests.kit.pki import ca, crl, handshake, leaf, write_files
from trioquorum.config.security import PeerTlsSettings, TlsSettings, admin_tls, link_settings
from trioquorum.errors import ConfigError
from trioquorum.events import Events
from trioquorum.server.tls import contexts, key_stores
from trioquorum.server.tls.contexts import Certificates, client_context, own_certificate, server_context

ROOT = ca("root")
OWN, REVOKED = leaf(ROOT), leaf(ROOT)
ENDS = {
    "client port": (TlsSettings, server_context),
    "admin port": (lambda **files: admin_tls("https://a:1", TlsSettings(**files), None), server_context),
    "inbound peer": (lambda **files: PeerTlsSettings(**files).for_callers(), server_context),
    "outbound peer": (lambda **files: PeerTlsSettings(**files).for_calls(), client_context),
    "WebSocket": (lambda **files: link_settings(PeerTlsSettings(**files), "token", None, None, None), server_context),
}


def load(end, **files):
    make_settings, make_context = ENDS[end]
    return Certificates(make_settings(**files), Events(), make_context)


def accepts(certificates, directory, remote):
    settings = TlsSettings(**write_files(directory / "remote", [remote], [ROOT]))
    if certificates.loaded.is_outbound:
        return handshake(certificates.context(), server_context(settings)) is None
    return handshake(client_context(settings), certificates.context()) is None


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["complete delta", "delta complete", "delta"])
@pytest.mark.parametrize("end", ENDS)
def test_delta_list_never_readmits_a_revoked_certificate(tmp_path, end, layout):
    lists = {
        "complete": crl(ROOT, REVOKED, lifetime=8, extensions=[x509.CRLNumber(1)]),
        "delta": crl(ROOT, extensions=[x509.CRLNumber(2), x509.DeltaCRLIndicator(1)]),
    }
    running = load(end, **write_files(tmp_path, [OWN], [ROOT, lists["complete"]]), crl=True)
    files = write_files(tmp_path, [OWN], [ROOT, *map(lists.get, layout.split())])
    assert [accepts(running, tmp_path, each) for each in (OWN, REVOKED)] == [True, False]
    assert "has a delta revocation list of CN=root" in running.reload_error
    with pytest.raises(ConfigError, match="has a delta revocation list"):
        load(end, **files, crl=True)
    assert accepts(load(end, **files), tmp_path, OWN)


def write_pair(directory, key, certificate):
    files = {"key_file": directory / "tls.key", "certificate_file": directory / "tls.crt"}
    contents = (
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        certificate.public_bytes(Encoding.PEM),
    )
    for file, content in zip(files.values(), contents, strict=True):
        if not file.exists() or file.read_bytes() != content:
            (directory / "new").write_bytes(content)
            (directory / "new").replace(file)
    return {name: str(file) for name, file in files.items()}


@pytest.mark.parametrize("first", ["key", "certificate", "key of another algorithm"])
@pytest.mark.parametrize("end", ENDS)
def test_old_pair_stays_in_use_until_both_files_match(tmp_path, end, first):
    running = load(end, **write_files(tmp_path, [OWN], [ROOT]) | write_pair(tmp_path, *OWN))
    old, new = running.context(), leaf(ROOT, address="127.0.0.2")
    key = {"key": new.key, "certificate": OWN.key}.get(first) or ed25519.Ed25519PrivateKey.generate()
    files = write_pair(tmp_path, key, new if first == "certificate" else OWN)
    assert running.context() is old
    assert all(file in running.reload_error for file in files.values())
    write_pair(tmp_path, *new)
    assert accepts(running, tmp_path, OWN)
    assert (running.reload_error, running.loaded.chain.certificates[0].names) == ("", ("127.0.0.2",))


def test_overriding_key_brings_its_own_certificate(tmp_path):
    files = write_files(tmp_path, [leaf(ROOT, address="127.0.0.2")], [ROOT])
    peers = PeerTlsSettings(**files | write_pair(tmp_path, *OWN), calls_key_file=files["key_file"])
    for settings in peers.for_calls(), link_settings(peers, "", Path(files["key_file"]), None, None):
        assert handshake(client_context(settings), server_context(peers)) is None
        assert own_certificate(settings).names == ("127.0.0.2",)


def test_certificate_file_beside_a_key_store_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="remove certificate_file"):
        load("client port", **write_pair(tmp_path, *OWN) | write_files(tmp_path, [OWN], [ROOT], key_store=True))


@pytest.mark.parametrize("file", ["key", "trust"])
@pytest.mark.parametrize(("old", "new", "remedy"), [(b"-\n-", b"--", "add a newline"), (b"\n", b"\r", "to LF")])
def test_wrong_line_breaks_are_named(tmp_path, file, old, new, remedy):
    files = write_files(tmp_path, [OWN], [ROOT, ca("other")])
    (tmp_path / file).write_bytes((tmp_path / file).read_bytes().replace(old, new))
    with pytest.raises(ConfigError, match=f"{file}: .*{remedy}"):
        load("client port", **files)


def test_contexts_share_one_copy_of_a_trust_file(tmp_path):
    files = write_files(tmp_path, [OWN], [ROOT, crl(ROOT)])
    running = [load(end, **files, crl=True) for end in ENDS]
    assert len({each.loaded.trust for each in running}) == 1


@pytest.mark.realtime
def test_next_entry_of_a_key_store_waits_for_a_hung_mount(tmp_path, monkeypatch):
    now_ms, responds, calls = contexts.wall_clock_ms(), threading.Event(), itertools.count()
    monkeypatch.setattr(key_stores, "selection_changes", lambda _: [now_ms / 1000 + 500])
    running = load("client port", **write_files(tmp_path, [OWN], [ROOT], key_store=True), reload=False)
    old = running.context()
    monkeypatch.setattr(contexts, "wall_clock_ms", lambda: now_ms + 600_000)
    monkeypatch.setattr(contexts, "_signature", lambda _: (next(calls), responds.wait(30)))
    assert [running.context() for _ in range(3)] == [old] * 3
    assert next(calls) <= 1
    responds.set()
    wait_until("the context is rebuilt", lambda: running.context() is not old)
