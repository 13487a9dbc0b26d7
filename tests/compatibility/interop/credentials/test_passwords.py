"""The procedures of ``ops/docs/credentials.md`` for passwords and tokens."""

import http.client
from contextlib import closing
from tempfile import mkdtemp

import pytest

from tests.compatibility.interop.credentials.clients import (
    JOBS,
    Login,
    needs_java,
    write_with_java,
)
from tests.compatibility.interop.credentials.deployment import (
    IDS,
    Deployment,
    EmbeddedDeployment,
    ZooCfgDeployment,
    install,
)
from tests.compatibility.interop.credentials.passwords import (
    NEW,
    OLD,
    admitting_servers,
    set_client_passwords,
    set_peer_passwords,
)
from tests.kit.command_line import run
from tests.kit.launcher import HOST, WITHIN_S, wait_until
from tests.kit.samples import sample
from trioquorum.client import Acl, Perm
from trioquorum.client.blocking import Queue
from trioquorum.errors import NoAuthError, SessionExpiredError
from trioquorum.tree.acl import digest_id

pytestmark = [pytest.mark.interop, pytest.mark.realtime]

DEPLOYMENTS = {"toml": Deployment, "jaas": ZooCfgDeployment}


def back_up(deployment, *options):
    """Run ``backup``, which authenticates as a peer, and return its exit code and error message."""
    code, _, error = run("backup", mkdtemp(dir=deployment.directory), "--ensemble", deployment.ensemble, *options)
    return code, error


@pytest.mark.daily
@needs_java
@pytest.mark.parametrize("syntax", sample(DEPLOYMENTS, long=["toml"]))
def test_change_a_clients_password(tmp_path, syntax):
    old, new = (Login(sasl=("billing", password), owner=("sasl", "billing")) for password in (OLD, NEW))
    with DEPLOYMENTS[syntax](tmp_path) as deployment:
        set_client_passwords(deployment, OLD)
        forgotten = deployment.start(old) + deployment.start_writers(old, write_with_java)
        set_client_passwords(deployment, OLD, NEW)
        deployment.roll()

        deployment.start_writers(new)
        deployment.start_writers(new, write_with_java)
        with deployment.connect(old) as producer, deployment.connect(new) as consumer:
            Queue(producer, "/invoices").put(b"private")
            with Queue(consumer, "/invoices").taken(timeout=WITHIN_S) as job:
                assert job == b"private"

        set_client_passwords(deployment, NEW, OLD)
        deployment.roll()
        logins = wait_until(
            "a log names the forgotten clients", lambda: deployment.recent_events("second_password_used")
        )
        assert {(each["user"], each["address"].partition(":")[0]) for each in logins} == {("billing", HOST)}
        assert admitting_servers(deployment, old) == set(IDS)
        deployment.stop_writers(forgotten)

        set_client_passwords(deployment, NEW)
        deployment.roll()
        deployment.finish(new)
        assert not admitting_servers(deployment, old)


@pytest.mark.nightly
@pytest.mark.parametrize("syntax", DEPLOYMENTS)
def test_change_the_servers_password(tmp_path, syntax):
    with DEPLOYMENTS[syntax](tmp_path) as deployment:
        set_peer_passwords(deployment, OLD)
        deployment.start(Login())
        for passwords in ((OLD, NEW), (NEW, OLD), (NEW, None)):
            set_peer_passwords(deployment, *passwords)
            deployment.roll()
            assert back_up(deployment)[0] == 0
        deployment.finish(Login())

        follower = deployment.followers()[0]
        set_peer_passwords(deployment, OLD)
        deployment.restart(follower, wait=False)
        wait_until(
            "a login is refused",
            lambda: any("authentication failed" in each.output() for each in deployment.servers.values()),
        )
        assert deployment.mode(follower) is None
        set_peer_passwords(deployment, NEW)
        deployment.restart(follower)  # The page promises that undoing a wrong step repairs the server.


@pytest.mark.nightly
@pytest.mark.parametrize("replace_worker", [EmbeddedDeployment.restart, EmbeddedDeployment.reload])
def test_change_the_secret_of_an_embedded_cluster(tmp_path, replace_worker):
    def deploy(secret, second_secret):
        deployment.settings = {"secret": secret, "second_secret": second_secret}
        for i in IDS:
            replace_worker(deployment, i)

    old, new = Login(sasl=("cluster", OLD)), Login(sasl=("cluster", NEW))
    with EmbeddedDeployment(tmp_path) as deployment:
        deployment.settings = {"secret": OLD}
        writers = deployment.start(old)
        deploy(OLD, NEW)
        deployment.start_writers(new)
        deploy(NEW, OLD)
        assert admitting_servers(deployment, old) == set(IDS)
        deployment.stop_writers(writers)
        deploy(NEW, None)
        deployment.finish(new)
        assert not admitting_servers(deployment, old)


def digest_login(*passwords, owner):
    """Return a login with all ``passwords``, whose znodes only the password ``owner`` may use."""
    identity = digest_id(f"billing:{owner}".encode())
    return Login(digests=tuple(f"billing:{each}" for each in passwords), owner=("digest", identity))


@pytest.mark.nightly
def test_change_the_password_of_a_digest_acl(deployment):
    def redeploy(login):
        previous = deployment.running_writers()
        deployment.start_writers(login)
        deployment.stop_writers(previous)

    old, both, new = digest_login(OLD, owner=OLD), digest_login(OLD, NEW, owner=NEW), digest_login(NEW, owner=NEW)
    deployment.start(old)
    redeploy(digest_login(OLD, NEW, owner=OLD))
    redeploy(both)
    with deployment.connect(old) as established, deployment.connect(both) as operator:
        established.get(JOBS)
        for path in (JOBS, *(f"{JOBS}/{name}" for name in operator.get_children(JOBS))):
            operator.set_acl(path, [Acl(Perm.ALL, *new.owner)])
        with pytest.raises(NoAuthError):
            established.set(JOBS, b"")
    redeploy(new)
    deployment.finish(new)
    assert not admitting_servers(deployment, old)


@pytest.mark.nightly
def test_change_a_superusers_password(deployment):
    def set_password(password):
        deployment.settings["ensemble.super_digest"] = digest_id(f"super:{password}".encode())
        deployment.settings |= {"auth.sasl_super_users": ["admin"], "auth.sasl_users.admin": password}

    def check_accepted(password, ids):
        for superuser in (Login(digests=(f"super:{password}",)), Login(sasl=("admin", password))):
            assert admitting_servers(deployment, superuser) == set(ids)

    login = digest_login("unchanged", owner="unchanged")
    set_password(OLD)
    deployment.start(login)
    set_password(NEW)
    order = deployment.followers_first()
    for restarted, i in enumerate(order, 1):
        deployment.restart(i)
        check_accepted(NEW, order[:restarted])
        check_accepted(OLD, order[restarted:])
    deployment.finish(login)
    check_accepted(OLD, [])


def scrape_metrics(deployment, token):
    """Return the set of HTTP status codes with which the admin ports respond to ``token``."""
    codes = set()
    for port in deployment.admin_ports.values():
        with closing(http.client.HTTPConnection(HOST, port, timeout=WITHIN_S)) as connection:
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
            with connection.getresponse() as response:
                codes.add(response.status)
    return codes


@pytest.mark.nightly
def test_change_the_admin_token(deployment, tmp_path):
    deployment.options = ["--admin-token-file", install(tmp_path / "token", OLD.encode())]
    deployment.start(Login())
    install(tmp_path / "token", NEW.encode())
    assert scrape_metrics(deployment, OLD) == {200}
    deployment.roll()
    deployment.finish(Login())
    assert scrape_metrics(deployment, OLD) == {401}
    assert scrape_metrics(deployment, NEW) == {200}


@pytest.mark.nightly
@pytest.mark.parametrize("second_restart", ["quick", "slow"])
def test_change_the_link_token(deployment, tmp_path, second_restart):
    deployment.scheme = "ws"
    deployment.options = ["--link-token-file", install(tmp_path / "token", OLD.encode())]
    ours, _ = deployment.start(Login())
    install(tmp_path / "token", NEW.encode())
    first, second, leader = deployment.followers_first()
    deployment.restart(first, wait=False)
    deployment.stop(second)
    if second_restart == "slow":  # Two servers are running, but their tokens differ.
        assert isinstance(wait_until("the outage costs the lock", lambda: ours.error), SessionExpiredError)
        ours.stop()
    deployment.launch(second)
    deployment.restart(leader)
    deployment.start_writers(Login())
    deployment.finish(Login())
    assert back_up(deployment, *deployment.options)[0] == 0
    code, error = back_up(deployment, "--link-token-file", install(tmp_path / "old-token", OLD.encode()))
    assert code != 0
    assert "token" in error
