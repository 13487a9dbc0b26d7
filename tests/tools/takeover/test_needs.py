"""``takeover`` detects the settings that a live ensemble depends on, even if it cannot read where they are set."""

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl
from msgspec import structs
from typer.testing import CliRunner

from tests.kit.mixed import MixedEnsemble
from trioquorum import cli
from trioquorum.config import standalone
from trioquorum.config.security import AuthSettings, TlsSettings
from trioquorum.limits import Limits
from trioquorum.tools.takeover import admission, needs
from trioquorum.tree.acl import digest_id
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import OPEN_ACL_LIST, Acl, Perm

PLAIN = standalone()
JAAS = 'Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_kafka="s3cret"; };'


def with_auth(**settings):
    return {"auth": AuthSettings(**settings)}


@pytest.mark.parametrize(
    ("scheme", "id_", "size", "problem", "solution"),
    [
        ("sasl", "kafka", 0, "java.security.auth.login.config", with_auth(sasl_users={"kafka": "x"})),
        ("sasl", "zk/h@R", 0, "SASL users (zk/h@R)", with_auth(kerberos_keytab="/k", kerberos_principal="z")),
        ("x509", "CN=a", 0, "has an x509 ACL", {"tls": TlsSettings(key_file="k", trust_file="t")}),
        ("digest", digest_id(b"a:b", "sha256"), 0, "digestAlg", with_auth(digest_algorithm="SHA-256")),
        ("ldap", "a", 0, "custom provider", with_auth(skip_acl=True)),
        ("world", "anyone", 2 << 20, "jute.maxbuffer", {"limits": Limits(client_frame_bytes_max=4 << 20)}),
    ],
)
def test_data_that_the_configuration_cannot_serve_is_a_problem(scheme, id_, size, problem, solution):
    tree = DataTree()
    tree.create("/plain", b"", OPEN_ACL_LIST, 0, -1, 1, 0)
    tree.create("/digest", b"", [Acl(Perm.ALL, "digest", "masked:x"), Acl(Perm.ALL, "ip", "10.0.0.1")], 0, -1, 2, 0)
    assert list(needs.unmet_requirements(needs.DataRequirements.from_tree(tree), PLAIN)) == []
    tree.create("/plain/special", bytes(size), [Acl(Perm.ALL, scheme, id_)], 0, -1, 3, 0)
    found = needs.DataRequirements.from_tree(tree)
    (line,) = needs.unmet_requirements(found, PLAIN)
    assert problem in line
    assert list(needs.unmet_requirements(found, structs.replace(PLAIN, **solution))) == []


@pytest.mark.parametrize("live", [None, False, True])
@pytest.mark.parametrize("configured", [False, True])
def test_any_change_of_who_is_admitted_is_a_problem(live, configured):
    for behaviour, auth in (
        (admission.Behaviour(requires_login=live), with_auth(required_schemes=frozenset(["digest"] * configured))),
        (admission.Behaviour(ignores_acls=live), with_auth(skip_acl=configured)),
    ):
        found = list(admission.changed_behaviour(behaviour, structs.replace(PLAIN, **auth)))
        assert len(found) == (live is not None and live != configured)


@pytest.mark.daily
@pytest.mark.interop
@pytest.mark.realtime
def test_mixed_ensemble_with_required_logins_and_hidden_options(tmp_path):
    (tmp_path / "jaas.conf").write_text(JAAS)
    (tmp_path / "login").write_text("sasl:kafka:s3cret\n")
    (tmp_path / "wrong").write_text("sasl:kafka:guess\n")
    options = {
        "java.security.auth.login.config": str(tmp_path / "jaas.conf"),
        "zookeeper.authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "zookeeper.sessionRequireClientSASLAuth": "true",
        "jute.maxbuffer": "4000000",
    }
    with MixedEnsemble(tmp_path, {1: "java", 2: "ours", 3: "ours"}, properties=options) as ensemble:
        ensemble.start().wait_serving()
        login = {"mechanism": "DIGEST-MD5", "username": "kafka", "password": "s3cret"}
        client = KazooClient(f"127.0.0.1:{ensemble.ports[1]}", sasl_options=login)
        client.start(30)
        client.create("/brokers", bytes(2_000_000), acl=[make_acl("sasl", "kafka", all=True)])
        client.create("/other", acl=[make_acl("sasl", "solr", all=True)])
        client.stop()
        client.close()

        def takeover(data_dir, *arguments):
            lines = [f"dataDir={data_dir}", "initLimit=10", "syncLimit=5", *ensemble.server_lines.values()]
            (tmp_path / "zoo.cfg").write_text("\n".join(lines))
            return CliRunner().invoke(cli.app, ["takeover", str(tmp_path / "zoo.cfg"), *arguments])

        auth = "--auth-file", str(tmp_path / "login")
        given = [f"-D{name}={value}" for name, value in options.items()]
        assert "pass one with --auth-file" in takeover("/nowhere", *given).output
        assert "rejects the login" in takeover("/nowhere", *given, "--auth-file", str(tmp_path / "wrong")).output
        for data_dir, remark in (
            ("/nowhere", "such as /other are unreadable"),
            (tmp_path / "server1/data", "have: solr"),
        ):
            blind = takeover(data_dir, *auth)
            blocked = "\n".join(line for line in blind.output.splitlines() if line.startswith("in the way"))
            assert blind.exit_code == 1
            for problem in ("an ACL for SASL users", "/brokers has 2000000 bytes", "the servers require a login"):
                assert problem in blocked
            informed = takeover(data_dir, *auth, *given)
            assert (informed.exit_code, remark in informed.output) == (0, True), informed.output
        back = takeover("/nowhere", *auth, *given, "--back")
        assert (back.exit_code, "ZooKeeper needs a larger -Djute.maxbuffer" in back.output) == (0, True), back.output
