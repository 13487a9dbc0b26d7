"""Our clients and commands log in with Kerberos, at our servers and at ZooKeeper's, with a real KDC.

Each server has its own host name, principal and keytab. The member list has IP addresses, which have no principals.
"""

import os
import re
import secrets
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import anyio
import pytest
from anyio.abc import ByteStream

from tests.client.kit import BACKENDS
from tests.compatibility.interop.interrupted import WRITES, interrupt_writes
from tests.compatibility.interop.kdc import CLIENT, LOCALHOST, REALM, TRUSTED, call, needs_kdc
from tests.kit.command_line import run
from tests.kit.launcher import (
    HOST,
    WITHIN_S,
    Zookeeper,
    ZookeeperGroup,
    free_ports,
    java_missing,
    port_tables,
    wait_until,
)
from tests.kit.samples import sample
from tests.tools.lock.kit import Wrappers, finish
from trioquorum.client import Acl, AuthFailedError, ConnectFailed, Kerberos, Perm, State, connect, connect_tcp
from trioquorum.client.blocking import Client, Lock
from trioquorum.client.login import kerberos as kerberos_module, keytab as keytab_module

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.long, needs_kdc]

JAAS_FILE = "java.security.auth.login.config"
PROVIDER = "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
REQUIRED = {"zookeeper.sessionRequireClientSASLAuth": "true"}
KINDS = ["ours", pytest.param("java", marks=pytest.mark.nightly)]
PATIENT = {"connect_timeout_ms": 60_000, "session_timeout_ms": 30_000}


def create_server(kdc, kind, folder, port, name, lines=(), properties=REQUIRED, my_id=None):
    """Return a server with the principal ``zookeeper/NAME``, or without SASL if ``name`` is None."""
    folder.mkdir()
    properties = dict(properties)
    if name is not None:
        principal = f"zookeeper/{name}@{REALM}"
        if principal != LOCALHOST:
            kdc.add_keytab(name, principal)
        (folder / "jaas.conf").write_text(f"Server {{ {kdc.format_login_module(name, principal)} }};")
        properties[JAAS_FILE] = str(folder / "jaas.conf")
    if kind == "java":
        if reason := java_missing():
            pytest.skip(reason)
        (folder / "hosts").write_text(f"{HOST} localhost {name} {socket.gethostname()}\n")
        properties |= {"java.security.krb5.conf": kdc.variables["KRB5_CONFIG"], "jdk.net.hosts.file": folder / "hosts"}
    lines = ["tickTime=500", "maxSessionTimeout=30000", "4lw.commands.whitelist=*", PROVIDER, *lines]
    return Zookeeper(kind, folder, port, lines, my_id=my_id, properties=properties)


class NamedEnsemble(ZookeeperGroup):
    """Three servers that require a Kerberos login, on the hosts ``zk1.test`` to ``zk3.test``."""

    def __init__(self, kdc, kind, folder):
        client, quorum, election = port_tables((1, 2, 3), 3)
        self.lines = ["initLimit=40", "syncLimit=20"]
        self.lines += [f"server.{i}={HOST}:{quorum[i]}:{election[i]};{HOST}:{client[i]}" for i in client]
        super().__init__(
            {
                i: create_server(kdc, kind, folder / f"{i}", client[i], f"zk{i}.test", self.lines, my_id=i)
                for i in client
            }
        )
        self.hosts = ",".join(map(self.host, self.ids))

    def host(self, i):
        return f"zk{i}.test:{self.ports[i]}"


@pytest.fixture(scope="module", params=KINDS)
def running(request, kdc, tmp_path_factory):
    with NamedEnsemble(kdc, request.param, tmp_path_factory.mktemp("kerberos")) as ensemble:
        yield ensemble


@pytest.fixture
def servers(running, kdc):
    """Return the module's ensemble, with all servers serving, and only a fresh initial ticket in the cache."""
    for i in set(running.ids) - set(running.processes):
        running.start(i)
    running.wait_serving()
    wait_until("no earlier request for a ticket can add one to the cache", lambda: not count_threads())
    kdc.kinit()
    return running


@pytest.fixture(autouse=True)
def _test_names(monkeypatch):
    """Resolve every name under ``.test`` to the loopback address, and ``all.test`` to two more without a server."""
    real = socket.getaddrinfo

    def resolve(host, *args, **options):
        name = host.decode() if isinstance(host, bytes) else host or ""
        if name == "all.test":
            return [found for each in (HOST, "127.0.0.2", "127.0.0.3") for found in real(each, *args, **options)]
        return real(HOST if name.endswith(".test") else host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.fixture
def auth_file(tmp_path):
    (tmp_path / "login").write_text("kerberos:zookeeper\n")
    return "--auth-file", tmp_path / "login"


def count_threads():
    """Return the number of the clients' threads that wait for DNS or the KDC."""
    return sum(each.name == "trioquorum DNS" for each in threading.enumerate())


def open_client(hosts, service="zookeeper", **options):
    return Client(hosts, sasl=Kerberos(service), **PATIENT | options)


def list_identities(client):
    return [each.user for each in client.who_am_i() if each.scheme == "sasl"]


def reconnect(client):
    """Break the client's connection, as the network would."""
    client._shared.run(partial(disconnect, client._client.shared_session))


async def disconnect(session):
    changed = anyio.Event()
    with session.listening(lambda _: changed.set()):
        session.dialer.disconnect("the test breaks the connection")
        await changed.wait()


# Logins


@pytest.mark.parametrize("backend", BACKENDS)
def test_async_clients_of_one_connection_log_in_with_their_own_tokens(servers, backend):
    connection, found = connect_tcp(servers.host(1), sasl=Kerberos(), **PATIENT), []

    async def log_in():
        client = await connection.start()
        found.extend(each.user for each in await client.who_am_i() if each.scheme == "sasl")
        await client.close()

    async def main():
        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(log_in)

    anyio.run(main, backend=backend)
    assert found == [CLIENT] * 3


def test_keytab_needs_no_kinit(servers, kdc, monkeypatch):
    call("kdestroy")
    monkeypatch.setenv("KRB5_CLIENT_KTNAME", str(kdc.folder / "client.keytab"))
    with open_client(servers.hosts) as client:
        assert list_identities(client) == [CLIENT]


def test_whole_principal_needs_no_host_name(servers):
    principal = f"zookeeper/zk2.test@{REALM}"
    with open_client(f"{HOST}:{servers.ports[2]}", principal) as client:
        assert list_identities(client) == [CLIENT]

    async def main():
        async with connect(lambda: anyio.connect_tcp(HOST, servers.ports[2]), sasl=Kerberos(principal)) as client:
            return await client.exists("/")

    assert anyio.run(main)


COMMANDS = [
    "get /private",
    "ls /private",
    "stat /private",
    "set /private new",
    "export /private --no-types",
    "members",
    "prompt",
]


def test_commands_log_in(servers, auth_file):
    with open_client(servers.hosts) as client:
        client.create("/private", b"old", acl=[Acl(Perm.ALL, "sasl", CLIENT)])
    for command in COMMANDS:
        code, _, errors = run(*command.split(), "-E", servers.hosts, "--wait", 60, *auth_file)
        assert code == 0, (command, errors)
    code, _, errors = run("get", "/private", "-E", servers.hosts, "--wait", 60)
    assert (code, "kerberos:zookeeper" in errors) == (6, True), errors


def test_takeover_checks_with_the_login(servers, auth_file, tmp_path):
    def check(*options, jaas=True):
        lines = [each.replace(f";{HOST}", f";zk{each[7]}.test") for each in servers.lines]
        lines += ["dataDir=/nowhere", "sessionRequireClientSASLAuth=true"] if jaas else ["dataDir=/nowhere"]
        lines += [f"{JAAS_FILE}={servers.servers[1].folder}/jaas.conf"] if jaas else []
        (tmp_path / "zoo.cfg").write_text("\n".join(lines))
        code, output, errors = run("takeover", tmp_path / "zoo.cfg", *options)
        return code, output + errors

    code, output = check()
    assert (code, "without a sync" in output, "kerberos:zookeeper" in output) == (0, True, True), output
    code, output = check(*auth_file)
    assert (code, "without a sync" in output) == (0, False), output
    code, output = check(*auth_file, jaas=False)
    assert (code, "the servers accept Kerberos logins, unlike this file" in output) == (1, True), output


@pytest.mark.nightly
def test_takeover_names_a_missing_ticket(servers, auth_file, tmp_path):
    lines = [each.replace(f";{HOST}", f";zk{each[7]}.test") for each in servers.lines]
    (tmp_path / "zoo.cfg").write_text("\n".join([*lines, "dataDir=/nowhere"]))
    call("kdestroy")
    code, output, _ = run("takeover", tmp_path / "zoo.cfg", *auth_file)
    assert code == 1
    for i in servers.ids:
        assert re.search(rf"in the way: server {i} .*no Kerberos ticket for zookeeper/zk{i}", output), output


# Missing tickets


def expire_ticket(kdc):
    kdc.kinit("-l", "1s")
    time.sleep(2.1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("no ticket", "No Kerberos credentials available"),
        ("expired ticket", "expired"),
        ("unknown principal", "not found in Kerberos database"),
        ("frozen KDC", "timed out waiting for a Kerberos ticket; check the KDC"),
    ],
)
def test_command_names_why_it_has_no_ticket(servers, kdc, auth_file, fault, cause):
    hosts = f"other.test:{servers.ports[1]}" if fault == "unknown principal" else servers.host(1)
    with ExitStack() as stack:
        if fault == "no ticket":
            call("kdestroy")
        elif fault == "expired ticket":
            expire_ticket(kdc)
        elif fault == "frozen KDC":
            stack.enter_context(kdc.frozen())
        code, _, errors = run("ls", "/", "-E", hosts, "--wait", 1.5, *auth_file)
    assert (code, "trioquorum serve" in errors) == (4, False), errors
    assert cause in errors, f"too slow, or the wrong cause: {errors}"


def test_silent_server_is_not_blamed_on_the_kdc(kdc):
    kdc.kinit()
    with socket.create_server((HOST, 0)) as silent, pytest.raises(ConnectFailed) as caught:
        open_client(f"localhost:{silent.getsockname()[1]}", connect_timeout_ms=1500).start()
    assert "timed out waiting for a response" in str(caught.value), "too slow, or the wrong cause"


def test_expired_ticket_fails_only_the_attempts_until_the_next_kinit(servers, kdc):
    with open_client(servers.hosts) as client, Lock(client, "/renewed") as handle:
        session = client.session
        expire_ticket(kdc)
        assert list_identities(client) == [CLIENT], "an established connection ignores the expiry"
        reconnect(client)
        wait_until("the client names the ticket", lambda: "expired" in client.failure)
        assert client.state is State.CONNECTING
        kdc.kinit()
        assert (list_identities(client), client.session) == ([CLIENT], session)
        assert not handle.lost, "too slow"


@pytest.mark.daily
def test_client_without_a_ticket_does_not_keep_its_session_alive(servers, kdc):
    with (
        open_client(servers.hosts) as observer,
        open_client(servers.hosts, session_timeout_ms=3000, renew=True) as client,
    ):
        client.create("/alive", ephemeral=True)
        observer.sync("/")
        session = client.session
        call("kdestroy")
        reconnect(client)
        wait_until("the session expires", lambda: not observer.exists("/alive"))
        kdc.kinit()
        wait_until("a new session", lambda: client.state is State.CONNECTED and client.session != session)
        assert list_identities(client) == [CLIENT]


@pytest.mark.daily
def test_frozen_kdc_occupies_one_thread_per_host_and_only_delays_the_login(servers, kdc):
    with ExitStack() as stack:
        with kdc.frozen():
            client = stack.enter_context(open_client(servers.hosts, session_timeout_ms=1500, wait=False))
            wait_until("every host has a thread", lambda: count_threads() >= 3)
            time.sleep(1.5)  # Each server is tried again meanwhile.
            assert "check the KDC" in client.failure
            wait_until("only the threads for the tickets are left", lambda: count_threads() == 3, 5)
        wait_until("the client connects", lambda: client.state is State.CONNECTED)


def test_failover_needs_no_kdc(servers, kdc):
    with open_client(servers.hosts) as client, Lock(client, "/failover") as handle:
        dialer, session = client._client.shared_session.dialer, client.session
        wait_until("tickets for all servers", lambda: all(f"zk{i}.test" in call("klist") for i in servers.ids))
        with kdc.frozen():
            servers.kill(killed := int(dialer.server.host[2]))
            client.retry(client.create, "/failed-over")
            assert (list_identities(client), client.session) == ([CLIENT], session)
        assert not handle.lost, "too slow"
        assert dialer.server.host != f"zk{killed}.test"
        assert {each.host for each in dialer.dials} == {f"zk{i}.test" for i in servers.ids}


def test_interrupted_writes_are_recovered(servers, request):
    server = servers.followers()[0]
    with open_client(servers.host(server)) as client:
        client.set_hosts(servers.hosts)
        failed = interrupt_writes(servers, client, server, are_forwarded=True)
    assert failed == (WRITES if "java" in request.node.name else 0)


# Principals and keytabs


class Account:
    """A new principal that requires preauthentication, so that the KDC logs each attempt with a wrong key."""

    def __init__(self, kdc):
        self._kdc, self._user = kdc, f"service-{secrets.token_hex(4)}"
        self.principal = f"{self._user}@{REALM}"
        self.keytab = kdc.add_keytab(self._user, self.principal)
        self.modify("+requires_preauth")

    def modify(self, options):
        call("kadmin.local", "-q", f"modprinc {options} {self.principal}")

    def kinit(self):
        call("kinit", "-kt", self.keytab, self.principal)

    def change_key(self):
        """Change the key only in the KDC, and return a function that corrects the keytab."""
        return partial(self._kdc.add_keytab(f"{self._user}-new", self.principal).replace, self.keytab)

    def count_failures(self):
        return self._kdc.count_logins(self.principal, "PREAUTH_FAILED")

    def count_tickets(self):
        return self._kdc.count_logins(self.principal, "ISSUE")


@pytest.fixture
def account(servers, kdc, monkeypatch, tmp_path):
    """Return an account whose keytab the environment names, beside an empty cache."""
    created = Account(kdc)
    monkeypatch.setenv("KRB5_CLIENT_KTNAME", str(created.keytab))
    monkeypatch.setenv("KRB5CCNAME", f"FILE:{tmp_path}/tickets")
    yield created
    wait_until("no thread uses the environment any more", lambda: not count_threads())


def use_cache(monkeypatch, kind, folder):
    """Select an empty cache that holds one principal (FILE), or a collection of caches (DIR)."""
    monkeypatch.setenv("KRB5CCNAME", f"{kind}:{folder}/{kind}")


def log_in(hosts, service="zookeeper"):
    with open_client(hosts, service) as client:
        return list_identities(client)


def find_keytab():
    return keytab_module.find_keytab(pytest.importorskip("gssapi"))


def pass_refresh_time(cache):
    """Make the library consider the ticket in the file ``cache`` due for renewal, although it is valid for hours."""
    found = re.search(rb"refresh_time.*?(\d{10})", cache.read_bytes(), flags=re.DOTALL)
    with cache.open("r+b") as file:  # in place, because a client may be using the cache
        file.seek(found.start(1))
        file.write(b"1000000000")


def wait_for_renewal(principal, is_done):
    """Keep the renewal for ``principal`` due until ``is_done()``, and wait until no attempt is in flight."""
    schedules = find_keytab()._schedules

    def make_due():
        schedules[principal] = (0.0, schedules[principal][1])

    wait_until("a client tries to renew the ticket", lambda: is_done() or make_due())
    wait_until("the attempt ends", lambda: not find_keytab()._lock.locked())


def test_ticket_of_another_principal_never_replaces_the_keytab(servers, kdc, account):
    kdc.kinit()
    assert log_in(servers.hosts) == log_in(servers.hosts) == [account.principal]
    call("kdestroy")
    assert log_in(servers.hosts) == [account.principal]


@pytest.mark.parametrize("has_foreign_ticket", [False, True])
def test_process_keeps_its_principal_while_the_keytab_is_missing(servers, kdc, account, has_foreign_ticket):
    if has_foreign_ticket:
        kdc.kinit()
    assert log_in(servers.hosts) == [account.principal]
    account.keytab.unlink()
    assert log_in(servers.hosts) == [account.principal]


def test_expired_ticket_of_another_principal_does_not_hide_the_keytab(servers, kdc, account):
    expire_ticket(kdc)
    assert log_in(servers.hosts) == [account.principal]


def test_kinit_selects_the_second_principal_of_a_keytab(servers, kdc, account):
    kdc.add_keytab(account.keytab.stem, second := f"second@{REALM}")
    call("kinit", "-kt", account.keytab, second)
    assert log_in(servers.hosts) == [second]


def test_new_client_follows_a_keytab_that_is_replaced_by_another_accounts(servers, kdc, account, monkeypatch, tmp_path):
    """In a collection, the keytab's ticket is not in the default cache, whose principal therefore never changes."""
    use_cache(monkeypatch, "DIR", tmp_path)
    assert log_in(servers.hosts) == [account.principal]
    (successor := Account(kdc)).keytab.replace(account.keytab)
    call("kdestroy", "-A")
    assert log_in(servers.hosts) == [successor.principal]


def test_library_selects_the_cache_of_the_servers_realm(servers, kdc, account, monkeypatch, tmp_path):
    use_cache(monkeypatch, "DIR", tmp_path)
    account.kinit()
    call("kinit", "-kt", kdc.folder / "trusted.keytab", f"client@{TRUSTED}")
    for _ in range(2):
        assert log_in(servers.host(1), f"zookeeper/zk1.test@{REALM}") == [account.principal]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("fault", ["slow KDC", "refused key"])
def test_new_clients_never_guess_the_default_cache_of_another_realm(
    servers, kdc, account, monkeypatch, tmp_path, fault
):
    use_cache(monkeypatch, "DIR", tmp_path)
    account.kinit()
    call("kinit", "-kt", kdc.folder / "trusted.keytab", f"client@{TRUSTED}")
    if fault == "refused key":
        account.change_key()
        with pytest.raises(keytab_module.KeytabFailed, match="outdated"):
            find_keytab()._renew(account.principal)
    service = f"zookeeper/zk1.test@{REALM}"
    with ExitStack() as stack:
        with kdc.frozen():
            clients = [stack.enter_context(open_client(servers.host(1), service, wait=False)) for _ in range(2)]
            time.sleep(2 * keytab_module.CHOICE_TIMEOUT_S if fault == "slow KDC" else 0)
        assert [list_identities(each) for each in clients] == [[account.principal]] * 2


@pytest.mark.daily
@pytest.mark.parametrize("kind", ["FILE", "DIR"])
def test_new_process_needs_no_kdc_if_any_server_has_a_cached_ticket(servers, kdc, account, monkeypatch, tmp_path, kind):
    use_cache(monkeypatch, kind, tmp_path)
    log_in(servers.host(3))
    monkeypatch.setattr(keytab_module, "_KEYTABS", {})
    monkeypatch.setattr("trioquorum.client.connecting.dns_srv.shuffled", list)
    lock = find_keytab()._lock  # The request for the first server's ticket holds it for as long as the KDC hangs.
    with kdc.frozen(), lock, open_client(servers.hosts, session_timeout_ms=4500) as client:
        assert list_identities(client) == [account.principal]


@pytest.mark.parametrize("has_keytab", [True, False])
@pytest.mark.parametrize("kind", ["FILE", "DIR"])
def test_client_keeps_its_principal_after_a_foreign_kinit(
    servers, kdc, account, monkeypatch, tmp_path, kind, has_keytab
):
    use_cache(monkeypatch, kind, tmp_path)
    if not has_keytab:
        monkeypatch.delenv("KRB5_CLIENT_KTNAME")
        account.kinit()
    with open_client(servers.hosts, renew=True) as client:
        wait_until("tickets for all servers", lambda: all(f"zk{i}.test" in call("klist", "-A") for i in servers.ids))
        kdc.kinit()
        reconnect(client)
        if kind == "FILE" and not has_keytab:
            wait_until("the client names its principal", lambda: account.principal in client.failure)
            account.kinit()
        else:
            assert list_identities(client) == [account.principal]
            assert f"Default principal: {CLIENT}" in call("klist"), "the other principal keeps its cache"
        assert list_identities(client) == [account.principal]


@pytest.mark.daily
def test_command_tries_an_outdated_key_once(servers, account, auth_file):
    correct_keytab = account.change_key()

    def names_the_keytab():
        code, _, errors = run("ls", "/", "-E", servers.hosts, "--wait", 2, *auth_file)
        assert code == 4, errors
        return re.search(f"{account.keytab}.*outdated", errors)

    wait_until("the command names the keytab", names_the_keytab)
    assert account.count_failures() == 1
    correct_keytab()
    assert run("ls", "/", "-E", servers.hosts, "--wait", 60, *auth_file)[0] == 0
    assert account.count_failures() == 1


@pytest.mark.daily
def test_running_clients_renew_their_ticket_and_try_a_replaced_key_once(
    servers, account, monkeypatch, tmp_path, caplog
):
    monkeypatch.setattr(kerberos_module, "FETCH_INTERVAL_S_MAX", 0.5)
    call("kinit", "-l", "1s", "-c", expired := tmp_path / "expired", "-kt", account.keytab, account.principal)
    account.modify("-maxlife 10h")
    with ExitStack() as stack:
        clients = [stack.enter_context(open_client(servers.hosts)) for _ in range(5)]
        renew_at, expires_at = find_keytab()._schedules[account.principal]
        assert round((expires_at - renew_at) / 3600) == 5
        correct_keytab = account.change_key()
        wait_for_renewal(account.principal, lambda: "cannot renew" in caplog.text)
        time.sleep(2.1)  # The short ticket expires, and every client checks the renewal again.
        expired.replace(tmp_path / "tickets")
        for client in clients:
            reconnect(client)
        wait_until("all name the keytab", lambda: all(str(account.keytab) in each.failure for each in clients))
        assert account.count_failures() == 1
        correct_keytab()
        assert [list_identities(each) for each in clients] == [[account.principal]] * 5
    assert account.count_failures() == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_kinit", [False, True])
def test_renewal_replaces_the_systems_ticket_unless_it_is_from_kinit(servers, account, tmp_path, has_kinit):
    """Other programs may need the options of ``kinit``, which a ticket from the keytab lacks."""
    if has_kinit:
        call("kinit", "-f", "-l", "10h", "-kt", account.keytab, account.principal)
    with open_client(servers.host(1)):
        if not has_kinit:
            pass_refresh_time(tmp_path / "tickets")
        wait_for_renewal(account.principal, lambda: account.count_tickets() > 1)
    assert b"1000000000" not in (tmp_path / "tickets").read_bytes()
    assert ("Flags: F" in call("klist", "-f")) == has_kinit


@pytest.mark.sampled(1)
@pytest.mark.parametrize("host", ["zk1.test", "unknown.test"])
@pytest.mark.parametrize("kind", ["FILE", "DIR"])
def test_new_clients_do_not_repeat_a_renewal_that_the_library_hides(
    servers, account, monkeypatch, tmp_path, kind, host
):
    """The ticket is valid for hours, but past the time from which the library renews it with the outdated key."""
    use_cache(monkeypatch, kind, tmp_path)
    log_in(servers.host(2))
    (cache,) = [tmp_path / kind] if kind == "FILE" else (tmp_path / kind).glob("tkt?*")
    pass_refresh_time(cache)
    account.change_key()

    def try_login(_):
        with suppress(ConnectFailed):
            timeout_ms = 60_000 if host == "zk1.test" else 300
            with open_client(f"{host}:{servers.ports[1]}", connect_timeout_ms=timeout_ms) as client:
                return list_identities(client)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(try_login, range(6))) == [[account.principal] if host == "zk1.test" else None] * 6
    wait_until("no request to the KDC is in flight", lambda: not count_threads())
    assert account.count_failures() == 1


def test_refused_key_is_tried_seven_times_in_a_day_and_again_when_the_file_changes(account, monkeypatch):
    account.change_key()
    keytab, minutes = find_keytab(), []

    def try_key(minute):
        monkeypatch.setattr(keytab_module, "elapsed_s", lambda: 60.0 * minute)
        with pytest.raises(keytab_module.KeytabFailed, match=r"outdated.*touch the keytab") as failure:
            keytab.find_credentials(account.principal)
        return datetime.fromisoformat(re.search(r"due at (.*) UTC", str(failure.value))[1]).replace(tzinfo=UTC)

    for minute in (0, 0.9, 1, 4.9, 5, 20, 21, 84, 85, 340, 341, 1364, 1365, 1440):
        try_key(minute)
        minutes += [minute] * (account.count_failures() - len(minutes))
    assert minutes == [0, 1, 5, 21, 85, 341, 1365]
    os.utime(account.keytab)
    start = datetime.now(UTC).replace(microsecond=0)
    first, during_pause, second = map(try_key, (1440, 1440.9, 1441))
    assert first == during_pause
    for due, pause_minutes in ((first, 1), (second, 4)):
        assert start <= due - timedelta(minutes=pause_minutes) <= datetime.now(UTC)
    assert account.count_failures() == 9


@pytest.mark.daily
def test_disabled_account_is_retried_after_seconds(servers, account):
    account.modify("-allow_tix")
    with open_client(servers.hosts, wait=False) as client:
        wait_until("the client names the account", lambda: "account is locked" in client.failure)
        account.modify("+allow_tix")
        assert list_identities(client) == [account.principal]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("missing keytab", r"the keytab \S+keytab has no usable key"),
        ("missing keytab beside a foreign ticket", r"has no usable key.*unset KRB5_CLIENT_KTNAME"),
        ("one name", "different principals"),
    ],
)
def test_client_names_why_its_keytab_gives_no_ticket(servers, kdc, account, fault, cause):
    if fault.startswith("missing keytab"):
        account.keytab.unlink()
    if fault.endswith("foreign ticket"):
        kdc.kinit()
    with open_client(f"all.test:{servers.ports[1]}" if fault == "one name" else servers.hosts, wait=False) as client:
        wait_until("the client names the cause", lambda: re.search(cause, client.failure))


# Rejected tickets


@pytest.fixture
def outdate_keytab(servers, kdc):
    """Return a function that changes a server's key only in the KDC. The server gets a valid keytab after the test."""
    outdated = []

    def outdate(i):
        outdated.append(i)
        kdc.add_keytab("unused", f"zookeeper/zk{i}.test")
        kdc.kinit()

    yield outdate
    for i in outdated:
        kdc.add_keytab(f"zk{i}.test", f"zookeeper/zk{i}.test")


@pytest.mark.daily
def test_client_ends_only_if_every_server_rejects_it(servers, outdate_keytab, auth_file):
    outdate_keytab(1)
    with open_client(servers.hosts) as client:
        for _ in range(8):  # Each rotation through the servers includes a rejection, and these must not add up.
            assert list_identities(client) == [CLIENT]
            reconnect(client)
        outdate_keytab(2)
        reconnect(client)
        assert list_identities(client) == [CLIENT]
        outdate_keytab(3)
        reconnect(client)
        with pytest.raises(AuthFailedError, match=r"3 logins in a row failed.*zookeeper/zk\d.test.*keytab.*clock"):
            client.exists("/")
    code, _, errors = run("ls", "/", "-E", servers.host(1), "--wait", 60, *auth_file)
    assert (code, "keytab" in errors, "password" in errors) == (6, True, False), errors


@pytest.mark.daily
@pytest.mark.parametrize("is_one_name", [False, True])
def test_only_reachable_server_rejects_the_client_and_lets_its_session_expire(servers, outdate_keytab, is_one_name):
    outdate_keytab(1)
    (closed_port,) = free_ports(1)
    hosts = f"all.test:{servers.ports[1]}" if is_one_name else f"{servers.host(1)},zk3.test:{closed_port}"
    service = f"zookeeper/zk2.test@{REALM}" if is_one_name else "zookeeper"  # Server 1 has no key for this one either.
    with (
        open_client(servers.host(3)) as observer,
        open_client(servers.host(2), service, session_timeout_ms=3000, renew=True) as client,
    ):
        client.create("/rejected", ephemeral=True)
        observer.sync("/")
        client.set_hosts(hosts)
        wait_until("the client names the rejection", lambda: "rejected" in client.failure)
        wait_until("the session expires", lambda: not observer.exists("/rejected"))
        assert client.state is State.CONNECTING
        client.set_hosts(servers.host(2))
        wait_until("a new session", lambda: client.state is State.CONNECTED)
        assert list_identities(client) == [CLIENT]


@pytest.fixture
def start_standalone(kdc, tmp_path):
    with ExitStack() as stack:

        def start(kind, name, properties):
            server = create_server(kdc, kind, tmp_path / "server", *free_ports(1), name, properties=properties)
            stack.callback(server.kill)
            server.start()
            server.wait_serving()
            kdc.kinit()
            return server

        yield start


@pytest.mark.parametrize(
    ("kind", "name"),
    sample([(kind, name) for kind in ("ours", "java") for name in (None, "another.test")], long=[("ours", None)]),
)
def test_client_never_continues_without_its_login(start_standalone, kind, name):
    """A server that allows failed logins would serve the client, although it has no SASL or another principal."""
    server = start_standalone(kind, name, {"zookeeper.allowSaslFailedClients": "true"})
    with pytest.raises(AuthFailedError, match="rejected the Kerberos ticket for zookeeper/localhost"):
        open_client(f"localhost:{server.port}").start()


class ClosedDuringLogin(ByteStream):
    """A connection that gets a session, and then ends with ``error`` instead of the reply to the first token."""

    def __init__(self, stream, error):
        self._stream, self._error, self._frames_sent = stream, error, 0

    async def send(self, item):
        self._frames_sent += 1
        await self._stream.send(item)

    async def receive(self, max_bytes=65536):
        if self._frames_sent > 1:
            raise self._error
        return await self._stream.receive(max_bytes)

    async def send_eof(self):
        await self._stream.send_eof()

    async def aclose(self):
        await self._stream.aclose()


@pytest.mark.daily
@pytest.mark.parametrize("error", [anyio.EndOfStream, anyio.BrokenResourceError])
def test_connections_that_are_closed_during_the_login_do_not_keep_the_session_alive(servers, error):
    """ZooKeeper 3.4 rejects a ticket by closing the connection. A restart does that too, but not repeatedly."""
    closes_left, logins = 0, 0

    async def dial():
        nonlocal closes_left, logins
        stream = await anyio.connect_tcp(HOST, servers.ports[1])
        closes_left -= 1
        logins += 1
        return ClosedDuringLogin(stream, error) if closes_left >= 0 else stream

    async def main():
        nonlocal closes_left, logins
        async with connect(dial, sasl=Kerberos(f"zookeeper/zk1.test@{REALM}"), **PATIENT) as client:
            for _ in range(2):
                closes_left = 2
                await disconnect(client.shared_session)
                assert await client.exists("/")
            closes_left, logins = 6, 0
            await disconnect(client.shared_session)
            with pytest.raises(AuthFailedError, match=r"3 logins in a row failed.*closed the connection.*keytab"):
                await client.exists("/")
            assert logins == 3

    anyio.run(main)


@pytest.mark.parametrize("kind", KINDS)
def test_lock_logs_in_and_names_the_missing_ticket_that_costs_the_lock(start_standalone, kind, auth_file):
    server = start_standalone(kind, "localhost", REQUIRED)
    with Wrappers(f"localhost:{server.port}") as wrappers:
        holder = wrappers.start(*auth_file, "--session-timeout", 6, "--", "sh", "-c", "echo started; exec cat")
        assert holder.stdout.readline() == "started\n"
        call("kdestroy")
        server.kill()
        holder.wait(WITHIN_S)
        code, _, errors = finish(holder)
    assert (code, "no Kerberos ticket for zookeeper/localhost" in errors) == (76, True), errors
