"""A second password at every verifier: the accepted logins, the log, and the settings that prevent startup."""

import re
from contextlib import suppress
from enum import Enum
from itertools import product

import pytest
import trio
from kazoo.client import KazooClient
from trio_websocket import ConnectionClosed

import trioquorum
from tests.kit.command_line import run
from tests.kit.launcher import WITHIN_S, free_ports, peer_table, wait_until
from tests.server.admin.secured import create_in_session, login_protocols, secured_server
from trioquorum.client import RequestFailed, connect_tcp
from trioquorum.config import load_peers_toml
from trioquorum.config.security import AuthSettings
from trioquorum.errors import Code, ConfigError
from trioquorum.events import PAUSE_S, Events, SecondPasswordUsed
from trioquorum.server.admin.signature import SASL_HEADER, sign
from trioquorum.server.pipeline.second_passwords import LINES_MAX, LINES_PER_HOST_MAX, SecondPasswordLog
from trioquorum.tools.takeover import admission, checks
from trioquorum.wire.sasl import match_password

pytestmark = pytest.mark.realtime

FIRST, SECOND, BOBS = "first-value", "sécond-value", "bobs-value"
AUTH = AuthSettings(
    required_schemes=frozenset(("sasl",)), sasl_users={"app": FIRST, "bob": BOBS}, sasl_second_passwords={"app": SECOND}
)
LOGINS = list(product(("app", "bob", "unknown"), (FIRST, SECOND, BOBS, "")))
VALID_LOGINS = [("app", FIRST), ("app", SECOND), ("bob", BOBS)]
TARGET = "/commands/clients?x=1"


async def by_client_port(server, user, password):
    try:
        async with connect_tcp(server.hosts, sasl=(user, password)) as client:
            return bool(await client.exists("/"))
    except RequestFailed as error:
        if error.code not in (Code.AUTHFAILED, Code.SESSIONCLOSEDREQUIRESASLAUTH):
            raise
    return False


async def by_admin_login(server, user, password):
    status, _ = await server.request(TARGET, {"Authorization": f"sasl {user}:{password}"})
    return status != 401


async def by_admin_signature(server, user, password):
    status, _ = await server.request(TARGET, {SASL_HEADER: sign(user, password, TARGET)})
    return status != 401


async def by_web_page(server, user, password):
    async with server.websocket("/client", "trioquorum.client", *login_protocols(f"sasl {user}:{password}")) as link:
        with suppress(ConnectionClosed):
            return await create_in_session(link, "/page") == Code.OK
    return False


@pytest.mark.slow
@pytest.mark.parametrize("log_in", [by_client_port, by_admin_login, by_admin_signature, by_web_page])
async def test_either_password_admits_only_its_user_and_the_second_is_logged(tmp_path, log_in):
    async with secured_server(tmp_path, auth=AUTH) as server:
        assert await by_client_port(server, "app", FIRST)
        for login in LOGINS:
            server.events.clear()
            assert await log_in(server, *login) == (login in VALID_LOGINS), login
            logged = [each for each in server.events if isinstance(each, SecondPasswordUsed)]
            assert [each.user for each in logged] == (["app"] if login == ("app", SECOND) else [])
            assert all(re.search(r"127\.0\.0\.1:\d+$", each.address) for each in logged)


@pytest.mark.parametrize(("users", "second"), [({"app": FIRST}, ""), ({}, ""), ({}, SECOND)])
def test_invalid_second_password_admits_nobody_even_if_the_settings_were_not_checked(users, second):
    assert match_password("app", users, {"app": second}, lambda candidate: candidate == second) is None


@pytest.mark.slow
def test_backup_logs_in_as_a_peer_with_either_password(tmp_path, caplog):
    ports = zip(("quorum", "election", "client"), free_ports(3), strict=True)
    peer = peer_table(1, **{kind: f"tcp://127.0.0.1:{port}" for kind, port in ports})

    def write(name, password):
        accepted = f'users = {{app = "{FIRST}"}}\nsecond_passwords = {{app = "{SECOND}"}}'
        (tmp_path / name).write_text(f'{peer}[peer_sasl]\n{accepted}\nuser = "app"\npassword = "{password}"\n', "utf-8")
        return tmp_path / name

    with trioquorum.Server(load_peers_toml(write("server.toml", FIRST), 1, tmp_path / "data")):
        for number, password in enumerate((FIRST, "", BOBS, SECOND)):
            is_valid = password in (FIRST, SECOND)
            options = ["--peers", write("backup.toml", password), "--patience", WITHIN_S if is_valid else 0]
            code, _, errors = run("backup", tmp_path / f"backup{number}", *options)
            assert (code == 0) == is_valid, errors
        wait_until("the login is logged", lambda: "second_password_used" in caplog.text)
    assert caplog.text.count("second_password_used user='app' address='tcp://127.0.0.1:") == 1


@pytest.mark.slow
def test_cluster_logs_the_address_of_a_relayed_client_at_the_default_log_level(tmp_path, caplog):
    me = f"127.0.0.1:{free_ports(1)[0]}"
    with trioquorum.cluster(me, [me], tmp_path, secret=FIRST, second_secret=BOBS) as own:
        own.retry(own.sync)
        client = KazooClient(me, sasl_options={"mechanism": "DIGEST-MD5", "username": "cluster", "password": BOBS})
        client.start(WITHIN_S)
        try:
            client.create("/relayed")
            _, port = client._connection._socket.getsockname()
            wait_until("the login is logged", lambda: "second_password_used" in caplog.text)
        finally:
            client.stop()
            client.close()
    assert f"second_password_used user='cluster' address='127.0.0.1:{port}'" in caplog.text


# The rate of the log


@pytest.mark.parametrize("form", ["10.0.0.{}:{}", "[fd00::{}]:{}", "tcp://10.0.0.{}:{}"])
async def test_a_busy_host_does_not_hide_another_with_the_same_user(form, autojump_clock):
    logged = []
    log = SecondPasswordLog(Events(logged.append))
    for port in range(1000):
        log.record("app", form.format(1, port))
    log.record("app", form.format(2, 7))
    log.record("bob", form.format(1, 7))
    assert logged[LINES_PER_HOST_MAX:] == [
        SecondPasswordUsed("app", form.format(2, 7), suppressed=1000 - LINES_PER_HOST_MAX),
        SecondPasswordUsed("bob", form.format(1, 7)),
    ]


async def test_many_hosts_are_logged_at_a_bounded_rate(autojump_clock):
    logged = []
    log = SecondPasswordLog(Events(logged.append))
    for minute in (1, 2):
        for host in range(2000):
            log.record("app", f"host-{host}:1")
        assert len(logged) == minute * LINES_MAX
        await trio.sleep(PAUSE_S)


# Configuration files

MODULE = "DigestLoginModule required"
SECTIONS = {"clients": "Server", "peers": "QuorumServer"}


def write_toml(folder, callers, first, second, user="app"):
    table = {
        "clients": "[auth]\nsasl_users = {}\nsasl_second_passwords = {}\n",
        "peers": '[peer_sasl]\nuser = "app"\npassword = "x"\nusers = {}\nsecond_passwords = {}\n',
    }[callers].format(f'{{app = "{first}"}}', "{}" if second is None else f'{{{user} = "{second}"}}')
    peer = peer_table(1, quorum="tcp://127.0.0.1:2888", election="tcp://127.0.0.1:3888")
    (folder / "peers.toml").write_text(table + peer, "utf-8")
    return folder / "peers.toml"


def write_jaas(folder, callers, first, second, user="app"):
    option = "" if second is None else f'trioquorum_second_{user}="{second}"'
    return write_sections(folder, {SECTIONS[callers]: f'{MODULE} user_app="{first}" {option}'})


def write_sections(folder, sections):
    defaults = {"QuorumServer": f'{MODULE} user_app="x"', "QuorumLearner": f'{MODULE} username="app" password="x"'}
    text = "".join(f"{name} {{ {module}; }};\n" for name, module in (defaults | sections).items())
    (folder / "jaas.conf").write_text(text, "utf-8")
    lines = [f"dataDir={folder.as_posix()}/data", "initLimit=10", "syncLimit=5", "quorum.auth.enableSasl=true"]
    lines += [f"java.security.auth.login.config={folder.as_posix()}/jaas.conf"]
    lines += [f"server.{i}=127.0.0.1:288{i}:388{i};218{i}" for i in (1, 2, 3)]
    (folder / "zoo.cfg").write_text("\n".join(lines))
    return folder / "zoo.cfg"


def check(file, *options):
    """Return the exit code and the output of ``trioquorum check``, which must not show a password."""
    code, output, errors = run("check", file, "--id", 1, *options)
    assert "-value" not in output + errors
    return code, output + errors


@pytest.mark.parametrize(
    ("write", "callers", "second"), list(product((write_toml, write_jaas), SECTIONS, (SECOND, None)))
)
def test_check_mentions_a_second_password(tmp_path, write, callers, second):
    for options in ([], ["--json"]):
        code, output = check(write(tmp_path, callers, FIRST, second), *options)
        assert code == 0, output
        assert ("a second password is accepted for app" in output) == (second is not None)


@pytest.mark.parametrize(("write", "callers"), list(product((write_toml, write_jaas), SECTIONS)))
@pytest.mark.parametrize(("first", "second", "user"), [(FIRST, "", "app"), ("", SECOND, "app"), (FIRST, SECOND, "bob")])
def test_empty_or_missing_value_is_refused(tmp_path, write, callers, first, second, user):
    code, output = check(write(tmp_path, callers, first, second, user))
    assert code == 2
    assert re.search(f"'{user}' (is empty|has a second password, but no first one)", output)


@pytest.mark.parametrize(
    ("section", "module"),
    [
        ("Server", 'Krb5LoginModule required keyTab="k" principal="p"'),
        ("QuorumLearner", f'{MODULE} username="app" password="x"'),
    ],
)
def test_second_password_in_a_section_that_verifies_none_is_refused(tmp_path, section, module):
    code, output = check(write_sections(tmp_path, {section: f'{module} trioquorum_second_app="{SECOND}"'}))
    assert code == 2
    assert "a second password has no effect" in output


MEMBER = Enum("Secrets", {"KEY": FIRST}, type=str).KEY


@pytest.mark.parametrize(
    ("secret", "second"),
    [(MEMBER, None), (FIRST, MEMBER), (FIRST, ""), (FIRST, b"bytes"), (None, SECOND), ("", SECOND)],
)
def test_cluster_refuses_an_empty_missing_or_mistyped_secret(tmp_path, secret, second):
    with pytest.raises(ConfigError, match="secret"):
        trioquorum.cluster("a:1", ["a:1"], tmp_path, secret=secret, second_secret=second)


def test_cluster_masks_both_secrets():
    assert "-value" not in repr(vars(trioquorum.cluster("a:1", ["a:1"], "data", secret=FIRST, second_secret=SECOND)))


@pytest.mark.parametrize("password", [FIRST, SECOND, BOBS, ""])
async def test_takeover_accepts_a_login_with_either_password(tmp_path, password):
    file = await checks.read_file(write_jaas(tmp_path, "clients", FIRST, SECOND))
    problems = list(admission.changed_behaviour(admission.Behaviour(sasl_login=("app", password)), file.config))
    assert bool(problems) == (password not in (FIRST, SECOND))


@pytest.mark.parametrize(
    ("callers", "second", "to"), list(product(SECTIONS, (SECOND, None), ("trioquorum", "ZooKeeper")))
)
async def test_takeover_does_not_return_to_zookeeper_during_a_change(tmp_path, callers, second, to):
    file = await checks.read_file(write_jaas(tmp_path, callers, FIRST, second))
    is_refused = any("ignores second passwords" in each for each in checks.incompatibilities([], [file], to))
    assert is_refused == (second is not None and to == "ZooKeeper")
