"""The procedures of ``ops/docs/credentials.md`` for certificates, CAs, revocation lists and Kerberos."""

import subprocess
import time
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509

from tests.compatibility.interop.credentials.certificates import (
    ManualAuthority,
    check_presented,
    check_replaced,
    handshake,
    renew_servers,
    turn_on_tls,
)
from tests.compatibility.interop.credentials.clients import (
    Login,
    connect_kazoo,
    needs_java,
    write_with_java,
    write_with_kazoo,
)
from tests.compatibility.interop.credentials.deployment import IDS, ZooCfgDeployment, install
from tests.compatibility.interop.kdc import CLIENT, SERVER, needs_kdc
from tests.kit.certificates import Authority, openssl, subject
from tests.kit.launcher import WITHIN_S, wait_until
from tests.kit.samples import sample
from tests.project.docs.pages import blocks
from trioquorum.client import State

pytestmark = [pytest.mark.interop, pytest.mark.realtime]

SHORT_LIFETIME_S = 30
"""The lifetime of a credential whose expiry a test waits for. No server starts within it."""


@pytest.fixture
def ca(tmp_path):
    return ManualAuthority(tmp_path, "servers")


def require_client_certificates(deployment, servers_ca, clients_ca):
    """Configure TLS with client certificates, and return a client's login."""
    login, _ = turn_on_tls(deployment, servers_ca)
    deployment.settings |= {"tls.client_auth": "need", "tls.trust_file": "$HOME/clients-ca.pem"}
    deployment.distribute("clients-ca.pem", clients_ca.file)
    return replace(login, certificate=clients_ca.issue("client.pem"))


def renew_client(login, certificate):
    """Follow "Renew a client's certificate", and return a copy of the old certificate."""
    old = install(login.certificate.with_name("previous.pem"), login.certificate)
    install(login.certificate, certificate)
    login.context.load_cert_chain(login.certificate)
    return old


def finish_renewal(deployment, ca, login, old, new):
    """Assert that the servers' old certificates stay valid until they are revoked, and that no server needs them."""
    assert handshake(deployment.election_ports[1], old[2])
    deployment.distribute("ca.pem", ca.revoke(*old.values()))
    deployment.finish(login)
    check_replaced(deployment.election_ports, old[2], new[2])


def wait_for_expiry(deployment, expires):
    wait_until("the old credential has expired", lambda: time.time() > expires + 2)
    deployment.wait_healthy()


def mount_secret(path, certificate):
    """Update a Secret beside ``path`` as Kubernetes does: its files link into ``..data``, a link that is swapped."""
    secret = path.with_name("tls")
    version = secret / f"..{certificate.stem}"
    version.mkdir(parents=True)
    key, begin, rest = certificate.read_bytes().partition(b"-----BEGIN CERTIFICATE")
    for name, content in ("tls.key", key), ("tls.crt", begin + rest):
        install(version / name, content)
        if not (secret / name).is_symlink():
            (secret / name).symlink_to(f"..data/{name}")
    (secret / "..next").symlink_to(version.name)
    (secret / "..next").replace(secret / "..data")


@pytest.mark.daily
@pytest.mark.parametrize(
    ("scheme", "overwrite"),
    sample([("tcp", install), ("tcp", mount_secret), ("wss", mount_secret)], long=[("tcp", mount_secret)]),
)
def test_renew_a_servers_certificate(deployment, ca, scheme, overwrite):
    deployment.scheme = scheme
    login, old = turn_on_tls(deployment, ca, crl=True)
    if overwrite is mount_secret:
        (lines,) = (block for block in blocks("ops/docs/tls.md", "toml") if "certificate_file" in block)
        for name, file in tomllib.loads(lines.replace("/etc/trioquorum", "$HOME")).items():
            deployment.settings |= {f"tls.{name}": file, f"peer_tls.{name}": file}
    for i in IDS:
        overwrite(deployment.homes[i] / "server.pem", old[i])
    deployment.start(login)
    new = renew_servers(deployment, ca, overwrite)
    finish_renewal(deployment, ca, login, old, new)


@pytest.mark.nightly
def test_renew_certificates_with_a_zoo_cfg(tmp_path, ca):
    with ZooCfgDeployment(tmp_path) as deployment:
        login, old = turn_on_tls(deployment, ca, crl=True)
        deployment.settings = {
            "ssl.keyStore.location": "$HOME/server.pem",
            "ssl.clientAuth": "none",
            "sslQuorum": "true",
            "ssl.quorum.keyStore.location": "$HOME/server.pem",
            "ssl.quorum.trustStore.location": "$HOME/ca.pem",
            "ssl.quorum.crl": "true",
        }
        deployment.start(login)
        deployment.distribute("server.pem", ca.issue("ignored.pem"))
        for i in IDS:
            check_presented(deployment, i, old[i])
            wait_until("the log reports the unused file", lambda i=i: deployment.events(i, "certificates_kept"))
        deployment.settings |= {"client.certReload": "true", "sslQuorumReloadCertFiles": "true"}
        deployment.roll()
        finish_renewal(deployment, ca, login, old, renew_servers(deployment, ca))


@pytest.mark.nightly
def test_renew_short_lived_certificates_automatically(deployment, tmp_path):
    ca = Authority(tmp_path)
    login, _ = turn_on_tls(deployment, ca)
    deployment.start(login)
    expires = int(time.time()) + SHORT_LIFETIME_S
    old, new = ca.issue("old.pem", ends=expires), ca.issue("new.pem", begins=int(time.time()), ends=expires + 24 * 3600)
    for certificate in (old, new):
        for i in IDS:
            install(deployment.homes[i] / "server.pem", certificate)
            check_presented(deployment, i, certificate)
    wait_for_expiry(deployment, expires)
    deployment.finish(login)
    check_replaced(deployment.election_ports, old, new)


@pytest.mark.nightly
@pytest.mark.parametrize("setting", ["key_password_file", "key_password"])
def test_replace_a_key_store_or_its_password(deployment, ca, setting):
    def write_store(i, certificate, password):
        openssl(deployment.homes[i], f"pkcs12 -export -in {certificate} -out server.p12 -passout pass:{password}")

    def set_password(i, password):
        install(deployment.homes[i] / "password", password.encode())
        for table in ("tls", "peer_tls"):
            deployment.settings[f"{table}.key_file"] = "$HOME/server.p12"
            deployment.settings[f"{table}.{setting}"] = password if setting == "key_password" else "$HOME/password"

    login, old = turn_on_tls(deployment, ca, crl=True)
    for i in IDS:
        write_store(i, old[i], "old-password")
        set_password(i, "old-password")
    deployment.start(login)
    new, order = {i: ca.issue(f"new{i}.pem") for i in IDS}, deployment.followers_first()
    for i in order:
        write_store(i, new[i], "new-password")
        check_presented(deployment, i, old[i])
        wait_until("the log reports the mismatch", lambda i=i: deployment.events(i, "certificates_kept"))
        set_password(i, "new-password")
        if i == order[0] or setting == "key_password":
            deployment.restart(i)
        check_presented(deployment, i, new[i])
    finish_renewal(deployment, ca, login, old, new)


@pytest.mark.nightly
def test_renew_a_clients_certificate(deployment, ca, tmp_path):
    clients_ca = Authority(tmp_path, "clients")
    login = require_client_certificates(deployment, ca, clients_ca)
    deployment.start(login)
    expires = int(time.time()) + SHORT_LIFETIME_S
    login = replace(login, certificate=clients_ca.issue("expiring.pem", ends=expires))
    deployment.start_writers(login)
    old = renew_client(login, clients_ca.issue("new.pem"))
    wait_for_expiry(deployment, expires)
    deployment.roll()  # Every client has to reconnect.
    deployment.finish(login)
    check_replaced(deployment.tls_ports, old, login.certificate)


@pytest.mark.daily
@needs_java
@pytest.mark.parametrize("kind", sample(["root", "intermediate and lists"], long=["root"]))
def test_replace_the_ca_of_the_servers(deployment, ca, tmp_path, kind):
    login, old = turn_on_tls(deployment, ca, crl=kind != "root")
    deployment.start(login)
    java = deployment.start_writers(login, write_with_java)
    if kind == "root":
        root = issuer = ManualAuthority(tmp_path, "new")
        trusted = [root.file]
    else:
        root = Authority(tmp_path, "new")
        issuer = Authority(tmp_path, "intermediate", above=root)
        trusted = [root.file, root.revocations(), issuer.revocations()]

    deployment.distribute("ca.pem", (deployment.homes[1] / "ca.pem").read_bytes(), *trusted)
    install(login.trust, ca.file, root.file)
    login.context.load_verify_locations(login.trust)
    deployment.stop_writers(java)
    deployment.start_writers(login, write_with_java)
    new = renew_servers(deployment, issuer)
    deployment.distribute("ca.pem", *trusted)
    install(login.trust, root.file)
    check_replaced(deployment.election_ports, old[1], new[1])
    deployment.roll()

    deployment.finish(Login(trust=root.file))
    check_replaced(deployment.election_ports, old[1], new[1])


@pytest.mark.nightly
def test_replace_only_an_intermediate_ca(deployment, tmp_path):
    root = Authority(tmp_path, "root")
    old_ca, new_ca = (Authority(tmp_path, name, above=root) for name in ("old", "new"))
    _, old = turn_on_tls(deployment, old_ca)
    deployment.settings["peer_tls.crl"] = True
    deployment.distribute("ca.pem", root.file, root.revocations(), old_ca.revocations())
    login = Login(trust=root.file)
    deployment.start(login)
    lists = old_ca.revocations() + new_ca.revocations()
    deployment.distribute("ca.pem", root.file, root.revocations(), lists)
    new = renew_servers(deployment, new_ca)
    assert handshake(deployment.election_ports[1], old[2])
    deployment.distribute("ca.pem", root.file, root.revocations(old_ca.file), lists)
    deployment.finish(login)
    check_replaced(deployment.election_ports, old[2], new[2])


@needs_java
@pytest.mark.nightly
def test_replace_the_ca_of_the_clients(deployment, ca, tmp_path):
    old_ca, new_ca = ManualAuthority(tmp_path, "old"), ManualAuthority(tmp_path, "new")
    login = require_client_certificates(deployment, ca, old_ca)
    deployment.start(login)
    java = deployment.start_writers(login, write_with_java)
    deployment.distribute("clients-ca.pem", old_ca.file, new_ca.file)
    old = renew_client(login, new_ca.issue("client.pem"))
    deployment.stop_writers(java)
    deployment.start_writers(login, write_with_java)
    with deployment.connect(replace(login, certificate=old)) as established:
        deployment.distribute("clients-ca.pem", new_ca.file)
        check_replaced(deployment.tls_ports, old, login.certificate)
        assert established.exists("/")
        deployment.roll()
        assert established.state is not State.CONNECTED
    deployment.finish(login)
    check_replaced(deployment.tls_ports, old, login.certificate)


@pytest.mark.nightly
def test_revoke_a_certificate(deployment, ca, tmp_path):
    clients_ca = ManualAuthority(tmp_path, "clients")
    login = require_client_certificates(deployment, ca, clients_ca)
    deployment.start(login)
    old_client = renew_client(login, clients_ca.issue("new.pem"))
    old_server = install(tmp_path / "old.pem", deployment.homes[1] / "server.pem")
    new_server = install(deployment.homes[1] / "server.pem", ca.issue("new.pem"))
    deployment.distribute("clients-ca.pem", clients_ca.revoke(old_client))
    deployment.distribute("ca.pem", ca.revoke(old_server))
    deployment.settings |= {"tls.crl": True, "peer_tls.crl": True}
    deployment.roll()
    deployment.finish(login)
    check_replaced(deployment.tls_ports, old_client, login.certificate)
    check_replaced(deployment.election_ports, old_server, new_server)


@pytest.mark.nightly
@pytest.mark.parametrize("when", ["in time", "after the expiry"])
def test_renew_a_revocation_list(deployment, ca, when):
    login, certificates = turn_on_tls(deployment, ca, crl=True)
    deployment.start(login)
    revoked = ca.issue("revoked.pem")
    expiring = ca.revoke(revoked, lifetime=f"-crlsec {SHORT_LIFETIME_S if when == 'in time' else 1}")
    expires = x509.load_pem_x509_crl(expiring.read_bytes()).next_update_utc.timestamp()
    for i in IDS:
        install(deployment.homes[i] / "ca.pem", expiring)
        assert not handshake(deployment.election_ports[i], revoked)
    if when == "after the expiry":
        wait_until(
            "valid certificates are refused", lambda: not handshake(deployment.election_ports[1], certificates[2])
        )
        wait_until("status --strict reports the list", lambda: deployment.status()[0] == 3)
    for i in IDS:
        install(deployment.homes[i] / "ca.pem", ca.revoke())
    wait_for_expiry(deployment, expires)
    deployment.finish(login)
    check_replaced(deployment.election_ports, revoked, certificates[1])


# Kerberos


class KerberosClient:
    """The tickets of kazoo in the test's realm."""

    def __init__(self, realm, caplog):
        self._caplog = caplog
        self._keytab = Path(realm["KRB5_TEST_ENV"], "client.keytab")
        self.cache = Path(realm["KRB5CCNAME"].removeprefix("FILE:"))

    def kinit(self, lifetime_s=3600):
        subprocess.run(["kinit", "-l", f"{lifetime_s}s", "-kt", self._keytab, CLIENT], check=True, timeout=WITHIN_S)

    def check_refused(self, deployment, login, tickets):
        """Assert that kazoo cannot log in to any server when its ticket cache contains ``tickets``."""
        self.cache.write_bytes(tickets)
        for address in deployment.addresses:
            self._caplog.clear()
            with connect_kazoo(address, login):
                wait_until("kazoo reports the failed login", lambda: "AUTH_FAILED" in self._caplog.text)


@pytest.fixture
def tickets(realm, caplog):
    return KerberosClient(realm, caplog)


def kadmin(request):
    subprocess.run(["kadmin.local", *request.split()], check=True, timeout=WITHIN_S)


def start_with_kerberos(deployment, ca, tickets):
    """Start servers that admit our client by certificate and kazoo by ticket. Return the login and the keytab."""
    login = require_client_certificates(deployment, ca, ManualAuthority(deployment.directory, "clients"))
    keytab = deployment.directory / "server.keytab"  # The servers share a host, and therefore a principal.
    kadmin(f"ktadd -k {keytab} {SERVER}")
    deployment.settings |= {
        "tls.client_auth": "want",
        "auth.x509_super_user": subject(login.certificate),
        "auth.kerberos_keytab": str(keytab),
    }
    tickets.kinit()
    login = replace(login, kerberos=True, owner=("sasl", CLIENT))
    deployment.start(login)
    return login, keytab


@needs_kdc
@pytest.mark.nightly
def test_replace_a_servers_keytab(deployment, ca, tickets):
    login, keytab = start_with_kerberos(deployment, ca, tickets)
    old = tickets.cache.read_bytes()
    kadmin(f"ktadd -k {keytab} {SERVER}")
    deployment.start_writers(login, write_with_kazoo)  # A ticket for the old key still works.
    tickets.kinit()  # Every client does this within the maximum ticket lifetime.
    kadmin(f"ktremove -k {keytab} {SERVER} old")
    deployment.start_writers(login, write_with_kazoo)
    deployment.finish(login)
    tickets.check_refused(deployment, login, old)


@needs_kdc
@pytest.mark.nightly
def test_renew_a_clients_ticket(deployment, ca, tickets):
    login, _ = start_with_kerberos(deployment, ca, tickets)
    tickets.kinit(SHORT_LIFETIME_S)
    expires = time.time() + SHORT_LIFETIME_S
    deployment.start_writers(login, write_with_kazoo)
    old = tickets.cache.read_bytes()
    tickets.kinit()
    wait_for_expiry(deployment, expires)
    deployment.roll()  # Every client has to reconnect.
    deployment.finish(login)
    tickets.check_refused(deployment, login, old)
