"""Third-party clients authenticate with SASL, TLS and Kerberos."""

import gc
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.security import make_acl

from tests.compatibility.interop.kazoo_suite.run import run
from tests.compatibility.interop.kdc import CLIENT, LOCALHOST, REALM, SERVER, TRUSTED, needs_kdc
from tests.kit.certificates import Authority, subject
from tests.kit.launcher import WITHIN_S, Zookeeper, four_letter, free_ports, java_command, java_missing, wait_until
from tests.kit.processes import Ensemble
from trioquorum.config import ServerConfig
from trioquorum.config.security import AuthSettings
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.server.pipeline.kerberos import REPLAY_CACHE, acceptor
from trioquorum.tree.acl import digest_id
from trioquorum.wire.sasl import SaslFailed

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# kazoo proves who it is to an ensemble, and its writes through followers are judged by that.

USERS = '\n[auth]\nsasl_super_users = ["root"]\n[auth.sasl_users]\nbob = "secret"\nroot = "pw"\n'


@pytest.fixture(scope="module")
def ensemble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ensemble]:
    with Ensemble(tmp_path_factory.mktemp("sasl"), extra=USERS) as started:
        started.start().wait_serving()
        yield started


def sasl(user: str, password: str) -> dict[str, str]:
    return {"mechanism": "DIGEST-MD5", "username": user, "password": password}


@pytest.mark.interop
@pytest.mark.slow
def test_sasl_through_a_follower(ensemble: Ensemble) -> None:
    follower = ensemble.followers()[0]
    bob = ensemble.client(follower, sasl_options=sasl("bob", "secret"))
    root = ensemble.client(ensemble.leader(), sasl_options=sasl("root", "pw"))
    nobody = ensemble.client(follower)
    bob.create("/bob", b"1", acl=[make_acl("sasl", "bob", all=True)])
    bob.set("/bob", b"2")
    assert bob.get("/bob")[0] == b"2"
    with pytest.raises(NoAuthError):
        nobody.set("/bob", b"3")
    with pytest.raises(NoAuthError):
        nobody.get("/bob")
    root.set("/bob", b"4")
    bob.create("/mine", b"", acl=[make_acl("auth", "", all=True)])
    assert [(acl.id.scheme, acl.id.id) for acl in bob.get_acls("/mine")[0]] == [("sasl", "bob")]
    nobody.add_auth("digest", "al:pw")
    nobody.create("/al", b"", acl=[make_acl("auth", "", all=True)])
    assert nobody.get_acls("/al")[0][0].id.id == digest_id(b"al:pw")
    for client in (bob, root, nobody):
        client.stop()
        client.close()


@pytest.mark.interop
@pytest.mark.slow
def test_sasl_after_a_reconnect(ensemble: Ensemble) -> None:
    """Identities belong to a connection, so the client must authenticate again on the next server."""
    first, second = ensemble.followers()
    client = KazooClient(
        hosts=f"{ensemble.host(first)},{ensemble.host(second)}",
        sasl_options=sasl("bob", "secret"),
        randomize_hosts=False,
    )
    client.start(WITHIN_S)
    client.create("/again", b"", acl=[make_acl("sasl", "bob", all=True)])
    session = client.client_id[0]
    ensemble.kill(first)
    client.retry(client.sync, "/again")  # the first one may be lost with its connection
    assert client.get("/again")[0] == b""
    assert client.client_id[0] == session
    client.stop()
    client.close()
    ensemble.start(first).wait_serving()


# ----------------------------------------------------------------------------------------------------------------------
# kazoo over TLS: an ensemble whose peers have a port for it, and a plain one that takes both.


class Secure:
    """Three peers that serve clients over TLS, and the CA that signs the server and client certificates."""

    def __init__(self, folder: Path) -> None:
        self.ca = Authority(folder)
        self.key = self.ca.issue("server.pem", "localhost", "127.0.0.1")
        tls = f'[tls]\nkey_file = "{self.key}"\ntrust_file = "{self.ca.file}"\nport_unification = true\n'
        self.ensemble = Ensemble(folder, extra=tls)
        self.ports = dict(zip(self.ensemble.ids, free_ports(3), strict=True))
        text = self.ensemble.config.read_text()
        for i, port in self.ports.items():
            plain = f'client = "tcp://127.0.0.1:{self.ensemble.ports[i]}"\n'
            assert plain in text
            text = text.replace(plain, f'{plain}secure_client = "tls://127.0.0.1:{port}"\n')
        self.ensemble.config.write_text(text)

    def client(self, hosts: str, certificate: Path) -> KazooClient:
        """Return a connected kazoo client that presents ``certificate``."""
        options: dict[str, Any] = {"keyfile": str(certificate), "certfile": str(certificate), "ca": str(self.ca.file)}
        client = KazooClient(hosts, timeout=10, handler=SequentialThreadingHandler(), use_ssl=True, **options)
        client.start(WITHIN_S)
        return client

    def host(self, i: int) -> str:
        """Return the TLS address of peer ``i``."""
        return f"127.0.0.1:{self.ports[i]}"


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secure]:
    made = Secure(tmp_path_factory.mktemp("tls"))
    with made.ensemble as ensemble:
        ensemble.start().wait_serving()
        yield made
    gc.collect()  # kazoo leaves the sockets of refused connections to it


@pytest.mark.interop
@pytest.mark.slow
def test_kazoo_over_tls(secure: Secure) -> None:
    """Uses both kinds of TLS port and a follower; the leader checks ACLs against the certificate's subject."""
    follower, leader = secure.ensemble.followers()[0], secure.ensemble.leader()
    certificate = secure.ca.issue("bob.pem", common_name="bob")
    bob = secure.client(secure.host(follower), certificate)
    again = secure.client(secure.ensemble.host(leader), certificate)
    other = secure.client(secure.host(follower), secure.ca.issue("al.pem", common_name="al"))
    plain = secure.ensemble.client(follower)
    bob.create("/bob", b"1", acl=[make_acl("x509", subject(certificate), all=True)])
    bob.create("/mine", b"1", acl=[make_acl("auth", "", all=True)])
    for path in ("/bob", "/mine"):
        bob.set(path, b"2")
        again.sync(path)
        again.set(path, b"3")
        for stranger in (other, plain):
            with pytest.raises(NoAuthError):
                stranger.get(path)
            with pytest.raises(NoAuthError):
                stranger.set(path, b"4")
    assert [acl.id.id for acl in bob.get_acls("/mine")[0]] == [subject(certificate)]
    data = bytes(range(256)) * 3000
    bob.create("/large", data)
    assert plain.sync("/large") == "/large"
    assert plain.get("/large")[0] == data
    for client in (bob, again, other, plain):
        client.stop()
        client.close()


@pytest.mark.interop
@pytest.mark.slow
def test_tls_session_fails_over(secure: Secure) -> None:
    """The session moves to another peer when its own peer is killed."""
    first, second = secure.ensemble.followers()
    hosts = f"{secure.host(first)},{secure.host(second)}"
    certificate = secure.ca.issue("moving.pem")
    client = secure.client(hosts, certificate)
    client.create("/ephemeral", ephemeral=True)
    session = client.client_id[0]
    home = next(i for i in (first, second) if f"sid={session:#x}" in cons(secure.ensemble, i))
    secure.ensemble.kill(home)
    elsewhere = first + second - home
    wait_until("the session is on the other peer", lambda: f"sid={session:#x}" in cons(secure.ensemble, elsewhere))
    assert client.exists("/ephemeral").ephemeralOwner == session
    client.stop()
    client.close()
    secure.ensemble.start(home).wait_serving()


def trusts(context: ssl.SSLContext, port: int) -> bool:
    """Whether a client with this context accepts the certificate shown at ``port``."""
    with socket.create_connection(("127.0.0.1", port), WITHIN_S) as sock:
        try:
            context.wrap_socket(sock, server_hostname="127.0.0.1").close()
        except ssl.SSLCertVerificationError:
            return False
        return True


def cons(ensemble: Ensemble, i: int) -> str:
    return four_letter(ensemble.ports[i], "cons")


@pytest.mark.interop
@pytest.mark.slow
def test_certificates_are_reloaded_while_serving(secure: Secure, tmp_path: Path) -> None:
    peer = secure.ensemble.followers()[0]
    old = secure.key.read_bytes()
    renewed = Authority(tmp_path, "renewed").issue("server.pem", "127.0.0.1")
    certificate = secure.ca.issue("client.pem")
    shutil.copyfile(renewed, secure.key)
    try:
        strict = secure.ca.client(certificate)
        wait_until("the new certificate is shown", lambda: not trusts(strict, secure.ports[peer]))
        wait_until("the reload is logged", lambda: secure.ensemble.events(peer, "certificates_reloaded"))
    finally:
        secure.key.write_bytes(old)
    client = secure.client(secure.host(peer), certificate)
    assert client.exists("/") is not None
    client.stop()
    client.close()


# ----------------------------------------------------------------------------------------------------------------------
# Clients that log in by Kerberos, with a key distribution centre of MIT's on loopback.


def configured(folder: Path, keytab: str, more: str = "", principal: str = SERVER) -> ServerConfig:
    (folder / "jaas.conf").write_text(
        "Server {\n  com.sun.security.auth.module.Krb5LoginModule required\n  useKeyTab=true\n"
        f'  keyTab="{keytab}"\n  storeKey=true\n  principal="{principal}";\n}};\n'
    )
    (folder / "zoo.cfg").write_text(
        f"dataDir={folder}\nclientPort=2181\njava.security.auth.login.config={folder}/jaas.conf\n{more}"
    )
    return load_zoo_cfg(folder / "zoo.cfg")[0]


def login(settings: AuthSettings, data_dir: Path | None = None) -> str:
    """Log in with a Kerberos ticket to a server with these settings, and return the resulting user name."""
    import gssapi

    name = gssapi.Name(SERVER, gssapi.NameType.kerberos_principal)
    client, server = gssapi.SecurityContext(name=name, usage="initiate"), acceptor(settings, data_dir)()
    token = client.step()
    while not client.complete:
        token = client.step(server.step(token or b"")) or b""
    offer = server.step(token or b"")
    assert client.unwrap(offer).message == b"\x01\0\0\0"
    # Java's client sends requests when it gets no token at all.
    assert server.step(client.wrap(b"\x01\0\0\0", False).message) is None
    return server.user


@needs_kdc
def test_kerberos_identities_match_zookeeper(realm: Mapping[str, str], tmp_path: Path) -> None:
    subprocess.run(["kinit", "-kt", f"{realm['KRB5_TEST_ENV']}/client.keytab", "client"], check=True)
    keytab = f"{realm['KRB5_TEST_ENV']}/server.keytab"
    assert login(configured(tmp_path, keytab).auth) == CLIENT
    assert login(configured(tmp_path, keytab, "kerberos.removeRealmFromPrincipal=true\n").auth) == "client"
    assert login(configured(tmp_path, keytab, principal="zookeeper/127.0.0.1").auth) == CLIENT


@needs_kdc
def test_replay_cache_falls_back_to_data_dir(
    realm: Mapping[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KRB5RCACHEDIR", "/nowhere")
    subprocess.run(["kinit", "-kt", f"{realm['KRB5_TEST_ENV']}/client.keytab", "client"], check=True)
    settings = configured(tmp_path, f"{realm['KRB5_TEST_ENV']}/server.keytab").auth
    with pytest.raises(SaslFailed, match="No such file"):
        login(settings)
    assert login(settings, tmp_path) == CLIENT
    assert (tmp_path / REPLAY_CACHE).stat().st_size


@needs_kdc
@pytest.mark.interop
@pytest.mark.skipif(java_missing() is not None, reason=str(java_missing()))
def test_java_client_authenticates_with_kerberos(realm: Mapping[str, str], tmp_path: Path) -> None:
    """Java's client sends no request until it considers its login complete."""
    folder = realm["KRB5_TEST_ENV"]
    configured(tmp_path, f"{folder}/localhost.keytab", principal=LOCALHOST)  # writes the file for the server
    (tmp_path / "client.conf").write_text(
        "Client {\n  com.sun.security.auth.module.Krb5LoginModule required\n  useKeyTab=true storeKey=true\n"
        f'  keyTab="{folder}/client.keytab" principal="{CLIENT}";\n}};\n'
    )
    properties = {
        "java.security.krb5.conf": realm["KRB5_CONFIG"],
        "java.security.auth.login.config": f"{tmp_path}/client.conf",
        "zookeeper.sasl.client.canonicalize.hostname": "false",
    }
    (port,) = free_ports(1)
    command = java_command(tmp_path, "org.apache.zookeeper.ZooKeeperMain", properties)
    login_file = {"java.security.auth.login.config": f"{tmp_path}/jaas.conf"}
    server = Zookeeper("ours", tmp_path / "server", port, properties=login_file)
    try:
        server.start()
        server.wait_serving()
        command += ["-server", f"localhost:{port}", "whoami"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=True)
    finally:
        server.stop()
    assert f"sasl: {CLIENT}" in result.stdout, result.stderr


@needs_kdc
def test_invalid_kerberos_ticket_is_rejected(realm: Mapping[str, str], tmp_path: Path) -> None:
    server = acceptor(configured(tmp_path, f"{realm['KRB5_TEST_ENV']}/server.keytab").auth)()
    with pytest.raises(SaslFailed, match="not accepted"):
        server.step(b"nonsense")
    assert server.user == ""


@needs_kdc
def test_keytab_without_server_key_is_rejected_at_startup(realm: Mapping[str, str], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has no usable key for"):
        acceptor(configured(tmp_path, f"{realm['KRB5_TEST_ENV']}/client.keytab").auth)
    with pytest.raises(ConfigError, match="has no usable key for any principal"):
        acceptor(AuthSettings(kerberos_keytab=str(tmp_path / "missing")))


@needs_kdc
@pytest.mark.skipif(find_spec("kerberos") is None, reason="kazoo needs the package kerberos for this")
def test_kazoo_gssapi_tests_pass(realm: Mapping[str, str]) -> None:
    found = run("ours", ["sasl"], "GSSAPI")
    assert {test.rpartition("::")[2]: it.outcome for test, it in found.items()} == {
        "test_connect_gssapi_auth": "passed",
        "test_invalid_gssapi_auth": "passed",
    }, found


def test_missing_kerberos_extra_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "gssapi", None)
    with pytest.raises(ConfigError, match=r"trioquorum\[kerberos\]"):
        acceptor(AuthSettings(kerberos_keytab="k", kerberos_principal=SERVER))


@needs_kdc
def test_client_of_a_trusted_realm_is_not_mistaken_for_a_local_user(realm: Mapping[str, str], tmp_path: Path) -> None:
    keytabs, strip = realm["KRB5_TEST_ENV"], "kerberos.removeRealmFromPrincipal=true\n"
    subprocess.run(["kinit", "-kt", f"{keytabs}/trusted.keytab", f"client@{TRUSTED}"], check=True)
    assert login(configured(tmp_path, f"{keytabs}/server.keytab", strip).auth) == f"client@{TRUSTED}"
    rules = "security.auth_to_local=RULE:[1:$1@$0](.*@TRUSTED.ORG)s/@.*/-guest/ DEFAULT"
    assert login(configured(tmp_path, f"{keytabs}/server.keytab", strip + rules).auth) == "client-guest"


@needs_kdc
@pytest.mark.parametrize("source", ["KRB5_CONFIG", "java.security.krb5.conf", "java.security.krb5.realm"])
def test_default_rule_applies_to_the_default_realm_and_not_to_that_of_the_server(realm, tmp_path, monkeypatch, source):
    keytabs, lines = realm["KRB5_TEST_ENV"], "kerberos.removeRealmFromPrincipal=true\n"
    other = tmp_path / "krb5.conf"
    other.write_text(Path(realm["KRB5_CONFIG"]).read_text().replace(f"realm = {REALM}", f"realm = {TRUSTED}"))
    if source == "KRB5_CONFIG":
        monkeypatch.setenv(source, str(other))
    else:
        lines += f"{source}={other if source.endswith('conf') else TRUSTED}\n"
    settings = configured(tmp_path, f"{keytabs}/server.keytab", lines).auth
    for keytab, principal, identity in (("trusted", f"client@{TRUSTED}", "client"), ("client", CLIENT, CLIENT)):
        subprocess.run(["kinit", "-kt", f"{keytabs}/{keytab}.keytab", principal], check=True)
        assert login(settings) == identity
