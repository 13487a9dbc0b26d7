"""A server reports when its next handshake would fail, and stays quiet about files that work."""

import itertools
import shutil
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tests.kit.pki import DAY_S, ca, crl, leaf, write_files
from tests.kit.samples import sample
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.config.security import PeerTlsSettings, TlsSettings, link_settings
from trioquorum.events import CertificateProblem, CertificateProblemsResolved, CertificatesKept, Events
from trioquorum.peer.links.tls import with_credentials
from trioquorum.process.clocks import wall_clock_ms
from trioquorum.server.tls.certificate_checks import inspect_certificates
from trioquorum.server.tls.contexts import Certificates, client_context, server_context
from trioquorum.server.tls.handshake import describe_tls_error
from trioquorum.server.tls.monitor import CertificateMonitor
from trioquorum.transport import Address, Transports
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID, Issuer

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

    async def assert_quiet(self):
        assert (self.report.failures, self.report.warnings, self.logged(), await self.check()) == ({}, [], [], [])
        assert all(each.ends > wall_clock_ms() / 1000 + 5 * DAY_S for each in self.report.expiries)


async def start(**tables):
    server = Server(**tables)
    await server.monitor.start()
    return server


def handshake_error(settings, client=None):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    outbound = client_context(client or settings)
    ends = outbound.wrap_bio(down, up), server_context(settings).wrap_bio(up, down, server_side=True)
    try:
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError as error:
        return error
    return None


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


@pytest.mark.long
@pytest.mark.parametrize("key_store", [False, True])
@pytest.mark.parametrize(
    ("table", "fault"), [*itertools.product(TABLES, FAULTS), *itertools.product(["peer_tls"], PEER_FAULTS)]
)
async def test_faulty_renewal_is_reported_until_it_is_repaired(tmp_path, table, fault, key_store):
    chain, trusted = (FAULTS | PEER_FAULTS)[fault]
    tables = {table: TABLES[table](**write_files(tmp_path, [OWN], [ROOT, crl(ROOT)]), crl=has_lists(trusted))}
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

    write_files(tmp_path, [OWN], [ROOT, crl(ROOT)])
    await server.poll()
    assert (server.report.failures, server.events[-1]) == ({}, CertificateProblemsResolved())


WORKING = {
    "retired CA": ([OWN], [RETIRED, ROOT]),
    "retired CA of the same name": ([leaf(SAME_NAME)], [EXPIRED_ROOT, SAME_NAME]),
    "retired intermediate CA": ([OWN], [EXPIRED_MIDDLE, ROOT, crl(ROOT), crl(MIDDLE, ends=-1)]),
    "list of a retired CA": ([OWN], [OTHER, crl(OTHER, ends=-1), ROOT, crl(ROOT)]),
    "list of a removed CA": ([OWN], [crl(OTHER, ends=-1), ROOT, crl(ROOT)]),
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
    files = write_files(tmp_path, [own, middle], [root, crl(root)])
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


@pytest.mark.parametrize("entry", ["CA", "list"])
@pytest.mark.parametrize(("disconnect_day", "warnings"), [(1.9, 0), (2.1, 1)])
async def test_client_ca_in_use_at_its_expiry_warns_until_the_trust_file_changes(
    tmp_path, entry, disconnect_day, warnings
):
    second = ca("second", ends=2 if entry == "CA" else 100)
    trusted = [ROOT, crl(ROOT), second, crl(second, ends=2)]
    server = await start(tls=TlsSettings(**write_files(tmp_path, [OWN], trusted), crl=entry == "list"))
    disconnect = server.clients.track_client(Issuer("CN=second", b""))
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


@pytest.mark.parametrize(
    "content", [b"", b"0\x82", b"-----BEGIN X509 CRL-----\nMAA=", b"-----BEGIN CERTIFICATE-----\nA"]
)
async def test_unused_trust_file_may_be_malformed(tmp_path, content):
    files = write_files(tmp_path, [OWN], [])
    (tmp_path / "trust").write_bytes(content)
    server = await start(tls=TlsSettings(**files, client_auth="none"))
    await server.assert_quiet()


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
    ("trusted", "hint"), [([ROOT, crl(ROOT, ends=-1)], "this server's trust file"), ([EXPIRED_ROOT], "or its CA")]
)
def test_handshake_error_points_to_the_right_file(tmp_path, trusted, hint):
    settings = PeerTlsSettings(**write_files(tmp_path, [OWN], trusted), crl=has_lists(trusted))
    assert hint in describe_tls_error(handshake_error(settings))
