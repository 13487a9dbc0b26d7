"""A server reports when its next handshake would fail, and stays quiet about files that work."""

import gc
import itertools
import shutil
import threading
import weakref
from pathlib import Path

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.name import _ASN1Type

from tests.kit.certificates import openssl
from tests.kit.launcher import WITHIN_S
from tests.kit.pki import DAY_S, ca, crl, handshake, leaf, write_files
from tests.kit.samples import sample
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.config.security import PeerTlsSettings, TlsSettings, link_settings
from trioquorum.events import CertificateProblem, CertificateProblemsResolved, CertificatesKept, Events
from trioquorum.server.peer.links.tls import with_credentials
from trioquorum.server.tls import certificate_checks, contexts
from trioquorum.server.tls.certificate_checks import inspect_certificates
from trioquorum.server.tls.contexts import Certificates, client_context, server_context
from trioquorum.server.tls.monitor import CertificateMonitor
from trioquorum.system.clocks import wall_clock_ms
from trioquorum.system.net.tls_handshake import describe_tls_error
from trioquorum.transport import Address, Transports
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID, Issuer, read_issuer

pytestmark = pytest.mark.realtime

ROOT, OTHER, RETIRED = ca("root"), ca("other", ends=5000), ca("retired", ends=-1)
MIDDLE = ca("middle", ROOT, ends=2000)
EXPIRED_ROOT = ca("root", ends=-1, renews=ROOT)
EXPIRED_MIDDLE = ca("middle", ROOT, ends=-1, renews=MIDDLE)
CROSS_SIGNED = ca("root", RETIRED, ends=-1, renews=ROOT)
SAME_NAME = ca("root")
OWN, NESTED, SELF_SIGNED = leaf(ROOT), leaf(MIDDLE), leaf(None)
TABLES = {"tls": TlsSettings, "peer_tls": PeerTlsSettings}


class Server:
    """The TLS part of a server, with a wall clock that ``poll`` can advance."""

    def __init__(self, client_scheme="tls", peer_scheme="tcp", admin=None, **tables):
        quorum, election = (Address(peer_scheme, "127.0.0.1", port) for port in (1, 2))
        peer = PeerSpec(id=1, quorum=quorum, election=election, admin=admin)
        port = Address(client_scheme, "127.0.0.1", 3)
        self.config = config = ServerConfig(
            my_id=1, peers=(peer,), client_addresses=(port,), data_dir=Path(), data_log_dir=Path(), **tables
        )
        self.events, self._ahead_ms = [], 0
        events = Events(self.events.append)
        _, peers = with_credentials(Transports(), config.peer_tls, config.links, events)
        self.clients = clients = config.tls and Certificates(config.tls, events)
        self.monitor = CertificateMonitor(config, clients, peers, events, lambda: wall_clock_ms() + self._ahead_ms)
        self.report = self.monitor.report

    async def poll(self, day=0):
        self._ahead_ms = int(day * DAY_S * 1000)
        await self.monitor.poll()

    async def check(self):
        return [each.text for each in await inspect_certificates(self.config, wall_clock_ms() / 1000)]

    def logged(self, kind=CertificateProblem):
        return [each.reason for each in self.events if isinstance(each, kind)]

    def assert_warns(self, part):
        assert (len(self.report.warnings), self.report.failures) == (1, {}), self.report
        assert part in self.report.warnings[0]

    async def assert_quiet(self):
        assert (self.report.failures, self.report.warnings, self.logged(), await self.check()) == ({}, [], [], [])
        assert all(each.ends > wall_clock_ms() / 1000 + 5 * DAY_S for each in self.report.expiries)


async def start(**tables):
    server = Server(**tables)
    await server.monitor.start()
    return server


def handshake_error(settings, client=None):
    return handshake(client_context(client or settings), server_context(settings))


def connect_client(server, issuer):
    return server.clients.track_client(read_issuer(leaf(issuer).public_bytes(Encoding.DER)))


def has_lists(trusted):
    return any(not isinstance(each, tuple) for each in trusted)


FAULTS = {
    "key: this server's certificate expired": ([leaf(ROOT, ends=-1)], [ROOT]),
    "key: this server's certificate is not valid yet": ([leaf(ROOT, begins=2)], [ROOT]),
    "key: this server's certificate is not for serverAuth": ([leaf(ROOT, purpose=CLIENT_AUTH_OID)], [ROOT]),
    "key: the CA CN=middle expired": ([NESTED, EXPIRED_MIDDLE], [ROOT]),
    "trust: the CA CN=root expired": ([OWN], [EXPIRED_ROOT]),
    "trust: the revocation list of CN=root expired": ([OWN], [ROOT, crl(ROOT, ends=-1)]),
    "trust: the revocation list of CN=root is not valid yet": ([OWN], [ROOT, crl(ROOT, ends=9)]),
    "trust: the revocation list of CN=root is missing": ([OWN], [ROOT, crl(OTHER)]),
}
PEER_FAULTS = {
    "key: this server's certificate fails verification": ([NESTED], [ROOT]),
    "key: this server's certificate is not for clientAuth": ([leaf(ROOT, purpose=SERVER_AUTH_OID)], [ROOT]),
    "key: this server's certificate is for 127.0.0.9": ([leaf(ROOT, address="127.0.0.9")], [ROOT]),
    "key: this server's certificate or its CA is revoked": ([OWN], [ROOT, crl(ROOT, OWN)]),
    "trust: the CA CN=root expired on": ([OWN], [SAME_NAME, EXPIRED_ROOT]),
    "trust: the revocation list of CN=middle is missing": ([NESTED, MIDDLE], [ROOT, crl(ROOT)]),
}


@pytest.mark.sampled(14)
@pytest.mark.long
@pytest.mark.parametrize("key_store", [False, True])
@pytest.mark.parametrize(
    ("table", "fault"), [*itertools.product(TABLES, FAULTS), *itertools.product(["peer_tls"], PEER_FAULTS)]
)
async def test_faulty_renewal_is_reported_until_it_is_repaired(tmp_path, table, fault, key_store):
    chain, trusted = (FAULTS | PEER_FAULTS)[fault]
    working = [ROOT, crl(ROOT)] if has_lists(trusted) else [ROOT]
    tables = {table: TABLES[table](**write_files(tmp_path, [OWN], working), crl=has_lists(trusted))}
    server = await start(**tables)
    await server.assert_quiet()

    write_files(tmp_path, chain, trusted, key_store=key_store)
    await server.poll()
    await server.poll(day=0.01)
    (text,) = server.report.failures
    assert text.startswith(str(tmp_path / fault))
    assert server.logged() == await server.check() == [text]
    restarted = await start(**tables)
    assert [*restarted.report.failures, *restarted.report.warnings] == [text]

    write_files(tmp_path, [OWN], working)
    await server.poll()
    assert (server.report.failures, server.events[-1]) == ({}, CertificateProblemsResolved())


WORKING = {
    "retired CA": ([OWN], [RETIRED, ROOT]),
    "retired CA of the same name": ([leaf(SAME_NAME)], [EXPIRED_ROOT, SAME_NAME]),
    "retired intermediate CA": ([OWN], [EXPIRED_MIDDLE, ROOT, crl(ROOT), crl(MIDDLE, ends=-1)]),
    "list of a removed CA": ([OWN], [crl(OTHER), ROOT, crl(ROOT)]),
    "lists of CAs with the same name": ([OWN], [ROOT, crl(ROOT, lifetime=8), SAME_NAME, crl(SAME_NAME)]),
    "new CA without a list": ([OWN], [OTHER, ROOT, crl(ROOT)]),
    "future CA": ([OWN], [ca("future", begins=2, ends=9000), ROOT]),
    "renewed CA": ([OWN], [EXPIRED_ROOT, ROOT]),
    "renewed list": ([OWN], [ROOT, crl(ROOT, ends=-1), crl(ROOT, ends=1), crl(ROOT)]),
    "outdated root in the chain": ([OWN, EXPIRED_ROOT], [ROOT]),
    "cross-signed root": ([OWN, CROSS_SIGNED], [RETIRED, ROOT]),
    "trusted intermediate CA": ([NESTED], [MIDDLE, EXPIRED_ROOT]),
    "pinned certificates": ([SELF_SIGNED], [leaf(None, ends=-1), SELF_SIGNED]),
    "large bundle": ([OWN], [ROOT, *(ca(f"public {days}", ends=days) for days in range(-5, 25))]),
}


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, pytest.param(-1, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("client_auth", ["none", "need"])
@pytest.mark.parametrize("case", WORKING)
async def test_working_files_raise_no_alarm(tmp_path, case, client_auth, order):
    chain, trusted = WORKING[case]
    files = write_files(tmp_path, chain, trusted[::order]) | {"crl": has_lists(trusted)}
    assert handshake_error(TlsSettings(**files)) is None
    clients = files if client_auth == "need" else {"key_file": files["key_file"]}
    server = await start(tls=TlsSettings(**clients, client_auth=client_auth), peer_tls=PeerTlsSettings(**files))
    await server.assert_quiet()


CHAINS = [[], [MIDDLE], [EXPIRED_MIDDLE], [EXPIRED_MIDDLE, MIDDLE], [MIDDLE, CROSS_SIGNED], [MIDDLE, ROOT]]
LIST_EXPIRIES = [(), (7, 7), (-1, 7), (7, -1)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("chain", "lists"), sample(list(itertools.product(CHAINS, LIST_EXPIRIES)), long=4))
async def test_findings_agree_with_openssl(tmp_path, chain, lists):
    cas = [MIDDLE, EXPIRED_MIDDLE, ROOT, EXPIRED_ROOT, CROSS_SIGNED, SAME_NAME]
    revocations = [crl(issuer, ends=ends) for issuer, ends in zip((ROOT, MIDDLE), lists, strict=False)]
    for trusted in itertools.combinations(cas, 2):
        settings = PeerTlsSettings(**write_files(tmp_path, [NESTED, *chain], [*trusted, *revocations]), crl=bool(lists))
        found, error = await Server(peer_tls=settings).check(), handshake_error(settings)
        assert bool(found) == bool(error), ([*map(cas.index, trusted)], found, error)


async def test_every_step_of_a_ca_replacement_is_quiet(tmp_path):
    old, new = [OTHER, crl(OTHER)], [ROOT, crl(ROOT), crl(MIDDLE)]
    files = write_files(tmp_path, [leaf(OTHER)], old)
    server = await start(tls=TlsSettings(**files, crl=True), peer_tls=PeerTlsSettings(**files, crl=True))
    for chain, trusted in ([leaf(OTHER)], old + new), ([NESTED, MIDDLE], old + new), ([NESTED, MIDDLE], new):
        write_files(tmp_path, chain, trusted)
        await server.poll()
        await server.assert_quiet()


@pytest.mark.parametrize("chain", [[OWN], [SELF_SIGNED], [NESTED, MIDDLE, CROSS_SIGNED]])
async def test_certificate_for_clients_may_come_from_any_ca(tmp_path, chain):
    server = await start(tls=TlsSettings(**write_files(tmp_path, [leaf(OTHER)], [OTHER])))
    write_files(tmp_path, chain, [OTHER])
    await server.poll()
    await server.assert_quiet()


@pytest.mark.parametrize("has_old_root", [False, True])
@pytest.mark.parametrize("trusted", ["neither", "new", "old", "both"])
@pytest.mark.parametrize("expired", ["issuing CA", "cross-signed root"])
async def test_higher_ca_is_a_failure_only_if_a_trust_file_needs_it(tmp_path, expired, trusted, has_old_root):
    roots = {"neither": [ca("clients")], "new": [ROOT], "old": [OTHER], "both": [OTHER, ROOT]}[trusted]
    issuing = ca("middle", ROOT, ends=30 if expired == "issuing CA" else 900)
    cross_signed = ca("root", OTHER, renews=ROOT, ends=30 if expired == "cross-signed root" else 900)
    chain = [leaf(issuing), issuing, cross_signed, *([OTHER] if has_old_root else [])]
    server = await start(tls=TlsSettings(**write_files(tmp_path, chain, roots)))
    await server.assert_quiet()
    await server.poll(day=31)
    is_failure = expired == "issuing CA" or trusted == "old"
    assert bool(server.report.failures) == is_failure
    assert bool(server.report.warnings) == (not is_failure and trusted == "neither" and has_old_root)


async def test_renewal_that_drops_the_intermediate_ca_for_clients_warns(tmp_path):
    server = await start(tls=TlsSettings(**write_files(tmp_path, [NESTED, MIDDLE], []), client_auth="none"))
    write_files(tmp_path, [NESTED], [])
    await server.poll()
    (text,) = server.logged()
    assert "no longer contains the intermediate CA CN=middle" in text


async def test_certificates_of_one_purpose_are_quiet(tmp_path):
    inbound = write_files(tmp_path / "in", [leaf(ROOT, purpose=SERVER_AUTH_OID)], [ROOT])
    outbound = write_files(tmp_path / "out", [leaf(OTHER, purpose=CLIENT_AUTH_OID)], [OTHER])
    for tables in (
        {
            "peer_tls": PeerTlsSettings(
                **inbound, calls_key_file=outbound["key_file"], callers_trust_file=outbound["trust_file"]
            )
        },
        {"peer_tls": PeerTlsSettings(**inbound, client_auth="none")},
        {"links": link_settings(None, "token", Path(inbound["key_file"]), None, None)},
    ):
        server = await start(**tables)
        await server.assert_quiet()


@pytest.mark.parametrize("issuer", [None, ROOT])
async def test_trust_file_may_list_only_the_other_peers(tmp_path, issuer):
    others = [leaf(issuer), leaf(issuer)]
    server = await start(peer_tls=PeerTlsSettings(**write_files(tmp_path, [leaf(issuer)], others)))
    write_files(tmp_path, [leaf(issuer)], others)
    await server.poll()
    await server.assert_quiet()


@pytest.mark.parametrize(
    ("own", "options"),
    [(leaf(OTHER), {}), (leaf(ROOT, address="127.0.0.9"), {}), (leaf(ROOT, ends=-1), {"dials": False})],
)
async def test_doubt_that_exists_since_startup_is_only_a_warning(tmp_path, own, options):
    server = await start(peer_tls=PeerTlsSettings(**write_files(tmp_path, [own], [ROOT]), **options))
    await server.poll(day=1)
    assert (len(server.report.warnings), server.report.failures) == (1, {})


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("first", ["certificate", "CA CN=middle", "CA CN=root", "list of CN=root"])
async def test_expiry_is_announced_and_reported_as_time_passes(tmp_path, table, first):
    week = {first: {"begins": 0, "ends": 7}}
    root = ca("root", **week.get("CA CN=root", {}))
    middle = ca("middle", root, **week.get("CA CN=middle", {}))
    own = leaf(root if "list" in first else middle, **week.get("certificate", {}))
    files = write_files(tmp_path, [own, middle], [root, crl(root)] if "list" in first else [root])
    server = await start(**{table: TABLES[table](**files, crl="list" in first)})
    await server.poll(day=0.001)
    expiries = server.report.expiries
    await server.poll(day=5)
    assert server.report.expiries is expiries, "an idle server repeated the inspection"
    await server.assert_quiet()
    await server.poll(day=5.5)
    assert ([f"{first} expires on" in text for text in server.report.warnings], server.report.failures) == ([True], {})
    await server.poll(day=7.1)
    assert [f"{first} expired on" in text for text in server.report.failures] == [True]
    assert len(server.logged()) == 2


@pytest.mark.parametrize(("table", "setting"), [("tls", "client.certReload"), ("peer_tls", "sslQuorumReloadCertFiles")])
async def test_without_reloading_the_loaded_certificate_counts(tmp_path, table, setting):
    files = write_files(tmp_path, [OWN], [ROOT])
    server = await start(**{table: TABLES[table](**files, reload=False)})
    write_files(tmp_path, [OWN], [ROOT])
    await server.poll()
    await server.assert_quiet()

    write_files(tmp_path, [leaf(ROOT, ends=900)], [ROOT])
    await server.poll()
    await server.poll()
    (text,) = server.logged(CertificatesKept)
    assert text.startswith(f"{files['key_file']}: has changed")
    assert f"({setting})" in text
    assert (server.report.warnings, server.report.failures) == ([text], {})
    await server.poll(day=366)
    assert ["certificate expired" in each for each in server.report.failures] == [True]


@pytest.mark.parametrize("table", TABLES)
async def test_fallback_to_an_older_revocation_list_is_announced_and_stays_a_warning(tmp_path, table):
    files = write_files(tmp_path, [OWN], [ROOT, crl(ROOT, ends=20, lifetime=30), crl(ROOT)])
    server = await start(**{table: TABLES[table](**files, crl=True)})
    await server.assert_quiet()
    for day, expected in (6, "expires on"), (8, "later revocations are ignored"):
        await server.poll(day)
        (text,) = server.report.warnings
        assert (expected in text, "; replace" in text, server.report.failures) == (True, True, {})
    await server.poll(day=21)
    assert len(server.report.failures) == 1


@pytest.mark.parametrize(("disconnect_day", "warnings"), [(1.9, 0), (2.1, 1)])
async def test_client_ca_in_use_at_its_expiry_warns_until_the_trust_file_changes(tmp_path, disconnect_day, warnings):
    second = ca("second", ends=2)
    trusted = [ROOT, second]
    server = await start(tls=TlsSettings(**write_files(tmp_path, [OWN], trusted)))
    disconnect = connect_client(server, second)
    await server.poll(disconnect_day)
    disconnect()
    await server.poll(disconnect_day)
    write_files(tmp_path, [leaf(ROOT)], trusted)
    await server.poll(day=3)
    assert (len(server.report.warnings), server.report.failures) == (warnings, {})
    write_files(tmp_path, [OWN], [each for each in trusted if each is not second])
    await server.poll(day=3)
    assert server.report.warnings == []


@pytest.mark.parametrize(
    ("table", "ports", "is_used"),
    [
        ("tls", {"client_scheme": "tcp"}, False),
        ("tls", {"client_scheme": "tcp", "admin": "http://127.0.0.1:4"}, False),
        ("tls", {"client_scheme": "tcp", "admin": "https://127.0.0.1:4"}, True),
        ("peer_tls", {"peer_scheme": "ws"}, False),
        ("peer_tls", {"peer_scheme": "wss"}, True),
        ("links", {"peer_scheme": "tcp"}, False),
        ("links", {"peer_scheme": "wss"}, True),
        ("links", {"client_scheme": "wss"}, True),
    ],
)
async def test_expired_certificate_is_a_failure_only_if_a_port_uses_it(tmp_path, table, ports, is_used):
    files = write_files(tmp_path, [leaf(ROOT, ends=-1)], [ROOT])
    settings = TABLES[table](**files) if table in TABLES else link_settings(None, "", tmp_path / "key", None, None)
    server = await start(**ports, **{table: settings})
    assert (len(server.report.failures), len(server.report.warnings)) == ((1, 0) if is_used else (0, 1))


async def test_expired_intermediate_ca_at_startup_is_a_warning_because_clients_may_have_its_renewal(tmp_path):
    settings = TlsSettings(**write_files(tmp_path, [NESTED, EXPIRED_MIDDLE], [ROOT]))
    client = TlsSettings(**write_files(tmp_path / "client", [OWN], [ROOT, MIDDLE]))
    assert handshake_error(settings, client) is None
    server = await start(tls=settings)
    assert (len(server.report.warnings), server.report.failures) == (1, {})


async def test_work_is_linear_in_the_number_of_revocation_lists(tmp_path, monkeypatch):
    cas = [ROOT, *(ca(f"number {i}") for i in range(100))]
    calls, matches = itertools.count(1), Issuer.matches
    monkeypatch.setattr(Issuer, "matches", lambda *issuers: next(calls) and matches(*issuers))
    files = write_files(tmp_path, [OWN], [*cas, *map(crl, cas)])
    assert await Server(tls=TlsSettings(**files, crl=True)).check() == []
    assert next(calls) < 10 * len(cas)


async def test_file_that_cannot_be_reloaded_is_a_warning(tmp_path):
    server = await start(peer_tls=PeerTlsSettings(**write_files(tmp_path, [OWN], [ROOT])))
    (tmp_path / "key").unlink()
    await server.poll()
    assert (["cannot be read" in text for text in server.report.warnings], server.report.failures) == ([True], {})
    assert server.report.collect_metrics()["trioquorum_certificate_reload_errors"] == 1
    write_files(tmp_path, [OWN], [ROOT])
    await server.poll()
    assert server.report.collect_metrics()["trioquorum_certificate_reload_errors"] == 0


@pytest.mark.parametrize(
    "content", [b"", b"0\x82", b"-----BEGIN X509 CRL-----\nMAA=", b"-----BEGIN CERTIFICATE-----\nA"]
)
async def test_unused_trust_file_may_be_malformed(tmp_path, content):
    files = write_files(tmp_path, [OWN], [])
    (tmp_path / "trust").write_bytes(content)
    server = await start(tls=TlsSettings(**files, client_auth="none"))
    await server.assert_quiet()


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.skipif(shutil.which("keytool") is None, reason="the JDK is not installed")
@pytest.mark.parametrize("kind", ["JKS", "PKCS12"])
async def test_expired_ca_in_a_trust_store_is_reported(tmp_path, kind):
    files, store = write_files(tmp_path, [OWN], [EXPIRED_ROOT], key_store=True), str(tmp_path / "store")
    options = ["-file", files["trust_file"], "-keystore", store, "-storetype", kind, "-storepass", "secret"]
    await trio.run_process(["keytool", "-importcert", "-noprompt", *options], capture_stderr=True)
    server = await start(peer_tls=PeerTlsSettings(**files | {"trust_file": store}, trust_password="secret"))
    (text,) = server.report.failures
    assert text.startswith(f"{store}: the CA CN=root expired")


@pytest.mark.parametrize(
    ("trusted", "hint"),
    [
        ([ROOT, crl(OTHER)], "add its CA's revocation list"),
        ([ROOT, crl(ROOT, ends=-1)], "this server's trust file"),
        ([EXPIRED_ROOT], "or its CA"),
    ],
)
def test_handshake_error_points_to_the_right_file(tmp_path, trusted, hint):
    settings = PeerTlsSettings(**write_files(tmp_path, [OWN], trusted), crl=has_lists(trusted))
    assert hint in describe_tls_error(handshake_error(settings))


LIST_WARNINGS = {
    "CN=other expired": [OTHER, crl(OTHER, ends=-1)],
    "CN=middle expired": [crl(MIDDLE, ends=-1)],
    "an older one is in use": [crl(MIDDLE, lifetime=30), crl(MIDDLE, ends=-1)],
    "several CAs named CN=other": [OTHER, ca("other"), crl(OTHER, extensions=[])],
    "its revocation lists are ignored": [crl(ROOT)],
}


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("warning", LIST_WARNINGS)
async def test_doubtful_list_is_a_warning_until_it_is_removed(tmp_path, table, warning):
    working = [ROOT] if "ignored" in warning else [ROOT, crl(ROOT)]
    server = await start(**{table: TABLES[table](**write_files(tmp_path, [OWN], working), crl=has_lists(working))})
    write_files(tmp_path, [OWN], working + LIST_WARNINGS[warning])
    await server.poll()
    server.assert_warns(warning)
    assert server.logged() == await server.check() == server.report.warnings
    write_files(tmp_path, [OWN], working)
    await server.poll()
    assert server.report.warnings == []


@pytest.mark.parametrize("enforcing", TABLES)
async def test_lists_in_a_shared_file_warn_unless_both_tables_enforce_them(tmp_path, enforcing):
    files = write_files(tmp_path, [OWN], [ROOT, crl(ROOT)])
    server = await start(**{name: table(**files, crl=name == enforcing) for name, table in TABLES.items()})
    server.assert_warns("its revocation lists are ignored")


@pytest.mark.parametrize("string_type", ["PrintableString", "T61String", "IA5String", "BMPString"])
async def test_list_is_found_whatever_the_string_type_of_its_issuer(tmp_path, string_type):
    root = ca("our root,2.5.4.17=ab 12")
    attributes = [(each.oid, each.value.upper().replace(" ", "  ")) for each in root.certificate.subject]
    name = x509.Name(x509.NameAttribute(*each, _ASN1Type[string_type]) for each in attributes)
    settings = PeerTlsSettings(**write_files(tmp_path, [leaf(root)], [root, crl(root, name=name)]), crl=True)
    assert handshake_error(settings) is None
    server = await start(peer_tls=settings)
    await server.assert_quiet()


async def test_root_with_another_key_is_not_mistaken_for_a_pinned_peer(tmp_path):
    files = write_files(tmp_path, [OWN], [])
    options = "-addext authorityKeyIdentifier=none -keyout ca.key -out trust"
    openssl(tmp_path, f"req -x509 -newkey ed25519 -nodes -subj /CN=root {options}")
    server = await start(peer_tls=PeerTlsSettings(**files))
    server.assert_warns("fails verification")
    assert await server.check() == server.report.warnings


@pytest.mark.parametrize("new", [OTHER, SAME_NAME])
async def test_swapped_peer_ca_warns_until_the_old_one_returns(tmp_path, new):
    server = await start(peer_tls=PeerTlsSettings(**write_files(tmp_path, [OWN], [ROOT])))
    for _ in range(2):
        write_files(tmp_path, [leaf(new)], [new])
        await server.poll()
        server.assert_warns("none of its previous CAs")
    write_files(tmp_path, [leaf(new)], [ROOT, new])
    await server.poll()
    assert server.report.warnings == []


@pytest.mark.parametrize("is_polled_first", [False, True])
@pytest.mark.parametrize(
    ("issuer", "before", "after", "lost"),
    [
        (ROOT, [ROOT, OTHER], [OTHER], "the CA"),
        (ROOT, [ROOT], [SAME_NAME], "the CA"),
        (ROOT, [ROOT, OTHER, crl(ROOT), crl(OTHER)], [ROOT, OTHER, crl(OTHER)], "a revocation list"),
        (MIDDLE, [ROOT, crl(ROOT), crl(MIDDLE)], [ROOT, crl(ROOT)], "a revocation list"),
        (ROOT, [ROOT, OTHER], [ca("root", renews=ROOT)], None),
        (MIDDLE, [ROOT, OTHER], [ROOT], None),
    ],
)
async def test_lost_trust_warns_while_its_clients_are_connected(tmp_path, issuer, before, after, lost, is_polled_first):
    server = await start(tls=TlsSettings(**write_files(tmp_path, [OWN], before), crl=has_lists(before)))
    disconnect = connect_client(server, issuer)
    if is_polled_first:
        await server.poll()
    write_files(tmp_path, [OWN], after)
    for day in 0, 0.01:
        await server.poll(day)
        if lost:
            server.assert_warns(f"no longer contains {lost}")
        else:
            await server.assert_quiet()
    disconnect()
    await server.poll()
    assert server.report.warnings == []


@pytest.mark.parametrize("lookups", list(itertools.product(["match", "mismatch", "timeout"], repeat=2)), ids="-".join)
async def test_dns_timeout_changes_no_finding(tmp_path, monkeypatch, lookups):
    for i, lookup in enumerate([*lookups, "mismatch"]):
        files = write_files(tmp_path, [OWN if lookup == "match" else leaf(ROOT, address="127.0.0.9")], [ROOT])
        if i == 0:
            server = Server(peer_tls=PeerTlsSettings(**files))
        monkeypatch.setattr(certificate_checks, "DNS_TIMEOUT_S", 0 if lookup == "timeout" else 60)
        before = server.report.warnings, server.report.failures
        await (server.poll() if i else server.monitor.start())
        assert lookup != "timeout" or (server.report.warnings, server.report.failures) == before
    assert (len(server.report.failures), len(server.report.warnings)) == ((1, 0) if "match" in lookups else (0, 1))


async def test_expiry_is_reported_while_the_mount_hangs(tmp_path, monkeypatch):
    server = await start(tls=TlsSettings(**write_files(tmp_path, [OWN], [ROOT]), reload=False))
    responds, finished = threading.Event(), []
    monkeypatch.setattr(contexts, "_signature", lambda _: finished.append(responds.wait(30)))
    await server.poll()
    await server.poll(day=366)
    assert (len(server.report.failures), finished) == (1, [])
    responds.set()


async def test_reload_releases_the_old_context(tmp_path):
    server = await start(tls=TlsSettings(**write_files(tmp_path, [OWN], [ROOT])))
    old = weakref.ref(server.clients.context())
    write_files(tmp_path, [leaf(ROOT)], [ROOT])
    server.clients.context()
    with trio.fail_after(WITHIN_S):
        while old() is not None:  # The inspection's thread may still be returning.
            gc.collect()
            await trio.sleep(0.05)
