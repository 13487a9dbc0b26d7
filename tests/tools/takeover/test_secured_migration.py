"""Migrations of ensembles that require a login: complete ones, and ones whose new server lacks the option."""

import gc

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import make_acl

from tests.kit.command_line import run
from tests.kit.launcher import ServerGroup, free_ports, java_missing, write_zoo_cfg
from tests.kit.load import Load
from tests.kit.operators import Operators
from tests.kit.processes import tree_of
from tests.kit.samples import sample
from tests.tools.takeover.secured import SASL_PROVIDER, Credentials, SecuredServer, write_java_env

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.timeout(300),
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

REQUIRED = "zookeeper.sessionRequireClientSASLAuth"
STEPS = {
    "ours": "--stop 'ssh {host} systemctl stop zookeeper' --start 'ssh {host} systemctl start trioquorum'",
    "java": "--back --stop 'ssh {host} systemctl stop trioquorum' --start 'ssh {host} systemctl start zookeeper'",
}


class SecuredEnsemble(ServerGroup):
    """Three servers with only TLS ports, client certificates, a required login, and TLS and SASL between them."""

    def __init__(self, folder, kinds):
        self.folder, self.kinds = folder, dict(enumerate(kinds, 1))
        self.credentials = credentials = Credentials(folder)
        port, quorum, election = free_ports(3)
        lines = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false", f"secureClientPort={port}"]
        lines += [*credentials.lines, *credentials.peer_lines, "sslQuorum=true", f"authProvider.1={SASL_PROVIDER}"]
        lines += [f"quorum.auth.{key}=true" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl")]
        lines += [f"server.{i}=127.0.0.{i}:{quorum}:{election}" for i in self.kinds]
        super().__init__(
            {i: SecuredServer(folder / f"server{i}", f"127.0.0.{i}", port, credentials) for i in self.kinds}
        )
        self.options = {"java.security.auth.login.config": credentials.jaas, "zookeeper.superUser": "boss"}
        for i, server in self.servers.items():
            own = f"secureClientPortAddress={server.host}"
            write_zoo_cfg(server.folder / "zoo.cfg", server.folder / "data", [*lines, own], i)
            write_java_env(server.folder, self.options | {REQUIRED: "true"})
        self.takeover = " ".join(
            ["trioquorum takeover /etc/zookeeper/zoo.cfg", *credentials.tls_options, f"--auth-file {credentials.login}"]
        )

    def start(self):
        for i, kind in self.kinds.items():
            self.become(i, kind)
        for server in self.servers.values():
            server.wait_serving()

    def become(self, i, kind):
        self.kinds[i] = kind
        self.servers[i].start(kind)

    def client(self, i=None, *, timeout_s=30.0):
        del i, timeout_s  # A short session would expire on a busy machine.
        hosts = ",".join(f"{each.host}:{each.port}" for each in self.servers.values())
        return self.credentials.connect(hosts, logs_in=True)

    def assert_protected(self):
        """Assert that each server refuses a client without a login, and serves the superuser."""
        (self.folder / "boss").write_text("sasl:boss:other\n")
        for server in self.servers.values():
            get = ["get", "/vault", "--ensemble", f"{server.host}:{server.port}", *self.credentials.tls_options]
            assert "require authentication" in run(*get)[2]
            assert run(*get, "--auth-file", self.folder / "boss")[1] == "secret"


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
def test_secured_migration_and_its_return(tmp_path):
    with SecuredEnsemble(tmp_path, ["java"] * 3) as ensemble, Operators(ensemble) as operators:
        ensemble.start()
        client = ensemble.client()
        session = client.client_id
        load = Load(ensemble, writers=1)
        client.create("/vault", b"secret", acl=[make_acl("sasl", "owner", all=True)])
        with load, load.paced():
            for kind, steps in STEPS.items():
                before = load.acknowledged
                operators.run(f"{ensemble.takeover} --go {steps}")
                assert set(ensemble.kinds.values()) == {kind}
                assert load.acknowledged > before
                ensemble.assert_protected()
                with pytest.raises(NoAuthError):
                    client.retry(client.get, "/vault")
        assert client.client_id == session
        client.sync("/")
        assert load.check(tree_of(client, load.base)) == []
        client.stop()
        client.close()
    gc.collect()  # kazoo leaks the TLS sockets of refused connections, which must not fail a later test.


@pytest.mark.daily
@pytest.mark.parametrize("to", sample(STEPS, long=["ours"]))
def test_takeover_stops_when_a_new_server_lacks_an_option(tmp_path, to):
    """``takeover`` knows the option, so the checks before the replacement pass. The new server does not get it."""
    with (
        SecuredEnsemble(tmp_path, ["ours", "java" if to == "ours" else "ours", "ours"]) as ensemble,
        Operators(ensemble) as operators,
    ):
        ensemble.start()
        write_java_env(tmp_path / "server2", ensemble.options)
        command = f"{ensemble.takeover} --go --only 2 {STEPS[to]} || echo exit code $?"
        output = operators.run(command)
        assert "server 2 admits clients without a login, unlike the server it replaced" in output
        assert output.endswith("exit code 1\n")
        write_java_env(tmp_path / "server1", ensemble.options)
        resumed = operators.run(command)
        assert "server 2 admits clients without a login, unlike the others" in resumed
        assert resumed.endswith("exit code 1\n")
