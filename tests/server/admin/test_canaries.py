"""No output contains a secret: every secret is a unique canary, and all output is searched for it and its hashes.

Secret settings, admin routes, feed requests, four-letter words and commands are discovered, so new ones are covered.
"""

import base64
import hashlib
import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from typing import get_args

import msgspec
import pytest
import trio
import typer
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl
from trio_websocket import ConnectionClosed, wrap_client_stream
from typer.testing import CliRunner

from tests.kit.certificates import Authority, encrypted
from tests.kit.launcher import four_letter, free_ports, mode, wait_until
from tests.server.admin.scene import Scene
from trioquorum import cli
from trioquorum.config import FOUR_LETTER_WORDS, load_peers_toml
from trioquorum.config.peers_toml import Tables
from trioquorum.config.secret import Secret, secret_fields
from trioquorum.config.security import LinkSettings
from trioquorum.config.zookeeper.zoo_cfg import ZOOKEEPER_KEYS, load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.server.admin import feed
from trioquorum.server.admin.commands import ALIASES
from trioquorum.server.admin.settings import AdminSettings
from trioquorum.server.past.known_clients import KnownClients
from trioquorum.tree.acl import digest_id

TABLES = {
    field.name: next(iter(get_args(field.type)), field.type)  # without "| None"
    for field in msgspec.structs.fields(Tables)
}
SECRET_SETTINGS = [(table, name) for table, kind in TABLES.items() for name in secret_fields(kind)]
NOT_SECRET = re.compile(r".*_file|digest_algorithm|sasl_super_users")
"""Settings that sound like secrets and are not."""

USERS = ("root", "owner", "viewer", "intruder")
"""The super user; the user in the ACL of /app; a user who may only read it; and one whose password is wrong."""

DATA_FILE = re.compile(r".*/(log|snapshot)\.[0-9a-f]+")
READS_DATA = re.compile(r"/commands/snap(shot)?|trioquorum (log|snapshot) .*|trioquorum .* --data-dir .*")
"""Outputs that copy the stored data, for callers who may have all of it. They contain the hashes in ACLs."""

OWN_SERVERS = {"serve", "ensemble", "run", "simulate"}
"""Commands that start servers of their own. Those of this test are ``serve``; the others take no secrets."""
UNTIL_INTERRUPTED = {"watch", "follow"}


def canary(name):
    return f"canary{hashlib.sha256(name.encode()).hexdigest()[:20]}"


def forms_of(name):
    """Return the canary of ``name``, and its encodings and hashes with and without the user name."""
    found = set()
    for text in (canary(name).encode(), f"{name}:{canary(name)}".encode()):
        for data in (text, *(hashlib.new(each, text).digest() for each in ("md5", "sha1", "sha256"))):
            found |= {data, data.hex().encode(), base64.b64encode(data)[:24]}
    return found


NAMES = [*(f"{table}.{name}" for table, name in SECRET_SETTINGS), *USERS, "admin token", "link token"]
FORMS = {name: forms_of(name) for name in NAMES}


def leaks(outputs):
    """Return the (output, secret) pairs in ``outputs``, a mapping from a label to bytes."""
    found = set()
    for label, data in outputs.items():
        may_have_acls = DATA_FILE.fullmatch(label) or READS_DATA.fullmatch(label)
        data = data.replace(acl_hash(), b"") if may_have_acls else data
        found |= {(label, name) for name, forms in FORMS.items() if any(form in data for form in forms)}
    return sorted(found)


def acl_hash():
    return digest_id(f"owner:{canary('owner')}".encode()).partition(":")[2].encode()


# Configurations in which every secret is a canary


def tables_with_canaries(directory):
    ca = Authority(directory)
    tables = {
        "tls": {"trust_file": str(ca.file), "client_auth": "want"},
        "peer_tls": {"trust_file": str(ca.file)},
        "peer_sasl": {"user": "peer"},
    }
    for table, name in SECRET_SETTINGS:
        value, values = canary(f"{table}.{name}"), tables.setdefault(table, {})
        values[name] = {"user": value} if name.endswith(("users", "passwords")) else value
        if name.endswith("key_password"):
            key = ca.issue(f"{table}-{name}.pem", "127.0.0.1")
            values[name.replace("password", "file")] = str(encrypted(key, value))
    tables["peer_sasl"]["users"]["peer"] = tables["peer_sasl"]["password"]
    tables["ensemble"]["super_digest"] = digest_id(f"root:{canary('root')}".encode())
    return tables


def write_peers_toml(directory, ports):
    """Write the file of two peers, with quorum links over TLS and SASL, and election links over WebSocket."""

    def toml(value):
        if isinstance(value, dict):
            return f"{{ {', '.join(f'{name} = {toml(each)}' for name, each in value.items())} }}"
        return json.dumps(value)

    tables = tables_with_canaries(directory)
    tables["ensemble"] |= {"audit_enabled": True, "history_hours": 1}
    lines = [f"{table} = {toml(values)}" for table, values in tables.items()]
    for number, (client, admin, quorum, election, secure) in enumerate((ports[:5], ports[5:]), 1):
        lines += ["[[peer]]", f"id = {number}", f'client = "tcp://127.0.0.1:{client}"']
        lines += [f'admin = "http://127.0.0.1:{admin}"', f'secure_client = "tls://127.0.0.1:{secure}"']
        lines += [f'quorum = "tcp://127.0.0.1:{quorum}"', f'election = "ws://127.0.0.1:{election}"']
    (directory / "peers.toml").write_text("\n".join(lines))
    return directory / "peers.toml"


def write_zoo_cfg(directory, ports):
    """Write the same settings in ZooKeeper's files. Each key is also set in java.env, which causes a warning."""
    tables = tables_with_canaries(directory)
    keys = {
        ZOOKEEPER_KEYS[name if table == "ensemble" else f"{table}.{name}"]: value
        for table, values in tables.items()
        for name, value in values.items()
        if "sasl" not in table + name
    }

    def second(name):
        return f'trioquorum_second_user="{canary(name)}"'

    module, peers = "a.DigestLoginModule required", tables["peer_sasl"]["users"]
    (directory / "jaas.conf").write_text(
        f'Server {{ {module} user_user="${{password}}" {second("auth.sasl_second_passwords")}; }};\n'
        f'QuorumServer {{ {module} user_user="{peers["user"]}" user_peer="{peers["peer"]}" '
        f"{second('peer_sasl.second_passwords')}; }};\n"
        f'QuorumLearner {{ {module} username="peer" password="{peers["peer"]}"; }};\n'
    )
    options = [f"-Dzookeeper.{key}={value}-old" for key, value in keys.items()]
    options += [f"-Dpassword={canary('auth.sasl_users')}", f"-Djava.security.auth.login.config={directory}/jaas.conf"]
    (directory / "java.env").write_text(f'JVMFLAGS="{" ".join(options)}"')
    lines = [f"{key}={value}" for key, value in keys.items()]
    lines += [f"vault.password={canary('tls.key_password')}{suffix}" for suffix in "12"]
    lines += [f"dataDir={directory}/data1", "initLimit=10", "syncLimit=5", "sslQuorum=true", "standaloneEnabled=false"]
    lines += ["quorum.auth.enableSasl=true", f"server.1=127.0.0.1:{ports[2]}:{ports[3]};127.0.0.1:{ports[0]}"]
    (directory / "zoo.cfg").write_text("\n".join(lines))
    return directory / "zoo.cfg"


@pytest.mark.completeness
def test_every_setting_that_sounds_like_a_secret_is_one():
    for kind in (*TABLES.values(), AdminSettings, LinkSettings):
        for field in msgspec.structs.fields(kind):
            if re.search("passw|secret|token|digest|users", field.name) and field.type not in (bool, int, float):
                assert (field.name in secret_fields(kind)) != bool(NOT_SECRET.fullmatch(field.name)), field.name


@pytest.mark.parametrize("format_", ["peers.toml", "zoo.cfg"])
def test_configuration_does_not_print_or_serialize_its_secrets(tmp_path, format_):
    if format_ == "zoo.cfg":
        config, warnings = load_zoo_cfg(write_zoo_cfg(tmp_path, range(1, 11)), my_id=1)
    else:
        config, warnings = load_peers_toml(write_peers_toml(tmp_path, range(1, 11)), 1), []
    links = LinkSettings(key_file="", trust_file="", token=canary("link token"))
    tokens = AdminSettings(host="", port=0, token=canary("admin token")), links
    checked = CliRunner().invoke(cli.app, ["check", str(tmp_path / format_), "--id", "1", "--all"])
    assert "(secret)" in checked.output
    text = f"{config} {msgspec.structs.asdict(config)} {config.peer_tls.for_calls()} {tokens} {warnings}"
    assert leaks({"repr": text.encode(), "check": checked.output_bytes}) == []
    for table, name in SECRET_SETTINGS:
        value = getattr(config if table == "ensemble" else getattr(config, table), name)
        with pytest.raises(TypeError):
            msgspec.json.encode(value)


def test_secrets_are_passed_and_read_as_plain_strings(tmp_path):
    config = load_peers_toml(write_peers_toml(tmp_path, range(1, 11)), 1)
    config = msgspec.structs.replace(config, super_digest="root:hash", auth=TABLES["auth"](sasl_users={"a": "b"}))
    assert (config.super_digest.split(":"), config.auth.sasl_users) == (["root", "hash"], {"a": "b"})
    password = config.auth.sasl_users["a"]
    assert (type(password), f"a:{password}", str(password), password.encode()) == (Secret, "a:b", "b", b"b")
    assert "root:hash" not in repr(config)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("write", [write_peers_toml, write_zoo_cfg])
def test_errors_in_damaged_files_do_not_quote_secrets(tmp_path, write):
    path, errors = write(tmp_path, range(1, 11)), {}
    for file in [path] if write is write_peers_toml else [path, tmp_path / "jaas.conf", tmp_path / "java.env"]:
        text = file.read_text()
        for found in re.finditer(r"canary\w{20}", text):
            for damaged in (f'"{found[0]}', f"{found[0]}\\u", f"{found[0]}$(x)"):
                file.write_text(text[: found.start()] + damaged + text[found.end() :])
                try:
                    result = load_zoo_cfg(path, my_id=1) if write is write_zoo_cfg else load_peers_toml(path, 1)
                except ConfigError as error:
                    result = error
                errors[f"{file.name} {found.start()} {len(damaged)}"] = repr(result).encode()
        file.write_text(text)
    assert leaks(errors) == []


def test_hashes_that_earlier_versions_stored_are_not_shown(tmp_path):
    line = {"wall_ms": 1, "fact": {"session": 1, "address": "a", "identities": ["digest:root:aGFzaA==", "sasl:a"]}}
    (tmp_path / "clients.jsonl").write_text(f"{json.dumps(line)}\n")
    assert KnownClients(tmp_path / "clients.jsonl").known("0x1")["identities"] == ["digest:root:x", "sasl:a"]


# A running ensemble


class Deployment:
    """Two peers with every secret set. ``outputs`` collects all that they and the command line produce."""

    def __init__(self, directory, stack):
        self.directory, self.outputs, ports = directory, {}, free_ports(10)
        self.client_ports, self.admin_port = (ports[0], ports[5]), ports[1]
        self.peers = write_peers_toml(directory, ports)
        self.zoo_cfg = write_zoo_cfg(self._subdirectory("zookeeper"), ports)
        self.secret_files = self._subdirectory("secrets")
        for name in ("admin token", "link token"):
            (self.secret_files / name).write_text(canary(name))
        (self.secret_files / "login").write_text(
            f"digest:viewer:{canary('viewer')}\nsasl:user:{canary('auth.sasl_users')}"
        )
        self.results = self._subdirectory("results")
        for number, log_format in ((1, []), (2, ["--log-json"])):
            command = ["serve", "--peers", self.peers, "--id", number, "--data-dir", self.results / f"data{number}"]
            command += ["--admin-token-file", self.secret_files / "admin token", "--log-level", "trace", *log_format]
            command += ["--link-token-file", self.secret_files / "link token"]
            stack.callback(self._interrupt, self._start(command, f"peer{number}.log"))
        wait_until("both peers serve", lambda: all(map(mode, self.client_ports)), 90)
        self.clients = {name: self._connect(name, stack) for name in ("owner", "root", "viewer")}

    def _subdirectory(self, name):
        (self.directory / name).mkdir()
        return self.directory / name

    def _start(self, arguments, log):
        with (self.results / log).open("wb") as file:
            command = [sys.executable, "-u", "-m", "trioquorum", *map(str, arguments)]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def _interrupt(self, process):
        process.send_signal(signal.SIGINT)
        try:
            process.wait(30)
        finally:
            process.kill()

    def _connect(self, user, stack):
        login = [("digest", f"{user}:{canary(user)}")]
        client = KazooClient(f"127.0.0.1:{self.client_ports[0]}", timeout=30, auth_data=login)
        client.start(30)
        stack.callback(client.close)
        stack.callback(client.stop)
        return client

    def write(self):
        acl = [make_digest_acl("owner", canary("owner"), all=True), make_acl("world", "anyone", read=True)]
        self.clients["owner"].create("/app", b"1", acl=acl)
        self.clients["owner"].set_acls("/app", acl[::-1])
        self.clients["root"].create("/app/child", b"2", acl=acl, ephemeral=True)
        for client in self.clients.values():
            client.get("/app", watch=lambda _: None)
        (self.directory / "wrong").write_text(f"sasl:user:{canary('intruder')}")
        self.invoke(["ls", "--peers", self.peers, "--auth-file", self.directory / "wrong", "--wait", "2"])

    def ask_words(self):
        for port in self.client_ports:
            self.outputs |= {
                f"{word} {port}": four_letter(port, word, 10).encode() for word in FOUR_LETTER_WORDS - {"stmk"}
            }

    def request(self, method, path, login=""):
        connection = HTTPConnection("127.0.0.1", self.admin_port, timeout=60)
        headers = {"Authorization": f"Bearer {canary('admin token')}{login}"}
        takes_none = method == "POST" or path.startswith("/commands/snap")
        query = "" if takes_none else "?path=/app&below=1&at=0s&traceMask=0"
        query = {"/commands/history": "?path=/app&below=1", "/commands/tree": "?path=/app&at=0s"}.get(path, query)
        connection.request(method, path + query, headers=headers)
        response = connection.getresponse()
        body = response.read()
        connection.close()
        self.outputs[path] = self.outputs.get(path, b"") + str(response.headers).encode() + body
        return body

    def request_all(self, port):
        names = [*json.loads(self.request("GET", "/commands"))["commands"], *ALIASES]
        for login in ("", f", digest viewer:{canary('viewer')}", f", wrong intruder:{canary('intruder')}"):
            for path in {"/", *port._open_paths, *port._paths, *(f"/commands/{name}" for name in names)}:
                self.request("GET", path, login)
            for path in {*port._post_handlers, *port._uploads} - {
                "/commands/handover"
            }:  # The command line does that one.
                self.request("POST", path, login)

    async def query_websocket(self, path, subprotocol):
        asks = [kind(on=True) if kind is feed.AskTrace else kind() for kind in get_args(feed.AnyRequest)]
        query = {"path": "/app", "below": True, "at": "0s", "logins": [f"viewer:{canary('viewer')}"]}
        conversations = {
            "/feed": [[feed.encode(ask) for ask in asks]],
            "/subtree": [[json.dumps({"do": "export", "path": "/app", "logins": query["logins"]}).encode()]],
            "/history": [[json.dumps(query | {"want": want}).encode()] for want in ("changes", "tree")],
        }
        self.outputs[path] = b""
        for messages in conversations.get(path, [[b"malformed"]]):
            protocols = [subprotocol, f"token.{canary('admin token')}"]
            async with await trio.open_tcp_stream("127.0.0.1", self.admin_port) as stream, trio.open_nursery() as tasks:
                ws = await wrap_client_stream(tasks, stream, "127.0.0.1", path, subprotocols=protocols)
                with suppress(ConnectionClosed), trio.move_on_after(30) as scope:
                    for message in messages:
                        await ws.send_message(message)
                    tasks.start_soon(self._keep_writing)
                    while True:
                        self.outputs[path] += await ws.get_message()
                        if path != "/feed" or b"committed" in self.outputs[path]:
                            scope.deadline = min(scope.deadline, trio.current_time() + 2)
                tasks.cancel_scope.cancel()

    async def _keep_writing(self):
        """Write repeatedly, because the first write may commit before the feed has turned its trace on."""
        while True:
            await trio.to_thread.run_sync(self.clients["root"].set, "/app", b"traced")
            await trio.sleep(1)

    def invoke(self, arguments):
        result = CliRunner().invoke(cli.app, list(map(str, arguments)), input="acl /app\n" * 2)
        assert "Usage:" not in result.output, f"teach this test the arguments of {arguments}: {result.output}"
        self.outputs[" ".join(["trioquorum", *map(str, arguments)])] = (
            result.output_bytes + repr(result.exception).encode()
        )

    def run_command(self, name, command):
        """Run a command with every credential that it takes, in each of its output formats."""
        data = self.results / "data1"
        files = sorted(data.glob(f"version-2/{name[0]}.*"))[-1:]
        by_name = {"path": "/app", "user": "a", "files": self.zoo_cfg, "folder": self.results / "backup", "at": "0s"}
        by_name |= {"file": self.peers, "source": self.results / "backup", "data_dirs": self.results / "restored"}
        by_name |= dict.fromkeys(("paths", "first", "second"), *files) | {"data_dir": data, "to": "0x1"}
        given = {"--ensemble": self.peers, "--auth-file": self.secret_files / "login"}
        given |= {f"--{each}-token-file": self.secret_files / f"{each} token" for each in ("admin", "link")}
        arguments, options = [*name], {each.opts[0] for each in command.params}
        for each in command.params:
            if each.param_type_name == "argument" and (each.required or each.name == "path"):
                arguments.append(by_name.get(each.name, "/app"))
            elif each.required or each.opts[0] in given:
                arguments += [each.opts[0], given.get(each.opts[0]) or by_name.get(each.name, "1")]
        if name == ("lock",):  # It needs its own process. The output shows the environment that a command gets.
            assert self._start(["lock", "/locked", *arguments[3:], "--", "env"], "lock.out").wait(120) == 0
            return
        if name[0] in UNTIL_INTERRUPTED:
            process = self._start(arguments, f"{name[0]}.out")
            wait_until("it prints", lambda: self.clients["root"].set("/app", b"3") and self._has_output(name[0]), 60)
            self._interrupt(process)
            return
        for extra in ([], ["--json"], ["--json", "--at", "0s"]):
            if options >= set(extra) - {"0s"}:
                self.invoke(arguments + extra)

    def _has_output(self, name):
        return (self.results / f"{name}.out").stat().st_size > 0


def commands(group, name=()):
    """Yield the name and definition of every command, at any depth."""
    context = typer.Context(group)
    for each in group.list_commands(context):
        command = group.get_command(context, each)
        yield from commands(command, (*name, each)) if hasattr(command, "list_commands") else [((*name, each), command)]


@pytest.mark.long
@pytest.mark.realtime
@pytest.mark.timeout(600)
def test_no_output_of_a_running_ensemble_contains_a_secret(tmp_path):
    async def admin_port():
        async with trio.open_nursery() as nursery:
            return Scene(tmp_path, nursery).admin.port

    port = trio.run(admin_port)
    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        deployment.write()
        deployment.ask_words()
        deployment.request_all(port)
        for path, endpoint in port._endpoints.items():
            trio.run(deployment.query_websocket, path, endpoint.subprotocol)
        found = sorted(commands(typer.main.get_command(cli.app)), key=lambda each: each[0] == ("handover",))
        for name, command in found:
            if name[0] not in OWN_SERVERS:
                deployment.run_command(name, command)
    outputs = deployment.outputs
    outputs |= {str(file): file.read_bytes() for file in deployment.results.rglob("*") if file.is_file()}
    assert leaks(outputs) == []

    # The outputs that could leak are really there, and the search finds what is in them.
    for label, expected in [
        ("/commands/history", b"digest:owner:x"),
        ("/commands/top", b"digest:root:x"),
        ("/commands/system_properties", b"tick_time_ms"),
        ("/history", b"digest:owner:x"),
        ("/feed", b"committed"),
        ("trioquorum history .* --json", b"digest:root:x"),
        ("trioquorum takeover .*", b"trioquorum"),
        (".*/peer1.log", b"operation=setAcl"),
        (".*/clients.jsonl", b"digest:root:x"),
        (".*/backup/.*json", b"zxid"),
    ]:
        assert any(expected in data for name, data in outputs.items() if re.fullmatch(label, name)), label
    stored = b"".join(data for name, data in outputs.items() if DATA_FILE.fullmatch(name))
    assert leaks({"stored": stored}) == [("stored", "owner")]
