"""Every command that takes a connect string works with one host name for all servers."""

import itertools
import json
import socket
import sys
from contextlib import ExitStack, contextmanager
from functools import cache
from signal import SIGINT

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from tests.cli.hosts_file import create_resolver
from tests.kit.certificates import Authority
from tests.kit.launcher import Server, ServerGroup, checkout_variables, free_ports, peer_table, wait_until
from tests.kit.samples import sample
from tests.kit.schedule_states import IDLE_SCHEDULE
from trioquorum.cli import app
from trioquorum.client import blocking
from trioquorum.tools.monitor import status as monitor

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform == "darwin", reason="127.0.0.11 is not a loopback address there"),
]

NAME = "all.test"
IPS = {peer: f"127.0.0.1{peer}" for peer in (1, 2, 3)}
OWN_NAMES = {f"zk{peer}.test": [ip] for peer, ip in IPS.items()}
COMMANDS = [
    name for name, command in get_command(app).commands.items() if any("-E" in each.opts for each in command.params)
]
CALLS = {
    "acl": (["/node"], "world"),
    "backup": (["{tmp}/backup"], ""),
    "copy": (["/node/child", "/copy", "--dry-run"], "would create"),
    "create": (["/node/new-", "--sequence"], "/node/new-"),
    "delete": (["/node/child"], ""),
    "deploy": (["{tmp}", "/deployed"], "Deploying"),
    "diff": (["/node", "/node"], ""),
    "explain": ([], "leader"),
    "export": (["/node"], "/node"),
    "follow": (["/node"], "/node"),
    "get": (["/node"], "value"),
    "handover": ([], ""),
    "history": (["/node"], "create"),
    "import": (["{tmp}/export.json"], ""),
    "lock": (["/lock", "--", sys.executable, "-c", "print('has' + ' run')"], "has run"),
    "locks": (["/node"], "no lock"),
    "ls": (["/"], "node"),
    "members": ([], "participant"),
    "move": (["/node/child", "/moved", "--dry-run"], "would delete"),
    "prompt": ([], "value"),
    "queue": (["/jobs"], "0 waiting"),
    "quota": (["/node"], ""),
    "schedules": (["/jobs"], "every 60 s"),
    "sessions": ([], ""),
    "set": (["/node", "value"], ""),
    "stat": (["/node"], "zxid"),
    "status": ([], "leader"),
    "tasks": ([], "peer"),
    "top": (["--json"], ""),
    "tree": (["/node"], "child"),
    "undo": (["/node", "--at", "0s ago"], ""),
    "watch": ([], "leader"),
}
"""The arguments of each command, and a text that it must print."""
RUN_UNTIL_INTERRUPTED = ("follow", "watch")
REPORT_EVERY_MEMBER = ("explain", "sessions", "tasks", "top")
DEGRADED = 3


def build_command(arguments, **resolver):
    return [sys.executable, "-u", "-m", "tests.cli.hosts_file", json.dumps(resolver), *map(str, arguments)]


class NamedEnsemble(ServerGroup):
    """Three servers that use the same ports on different addresses.

    With TLS, commands can also resolve the servers' own names, which their HTTPS admin ports need. Without TLS they
    cannot, as outside a Kubernetes cluster.
    """

    def __init__(self, folder, security):
        quorum, election, self.port, self.secure_port, admin = free_ports(5)
        super().__init__({peer: Server(folder / f"{peer}.log", self.port) for peer in IPS})
        self.has_tls, self.ca, self.token = security == "tls", Authority(folder), folder / "token"
        self.token.write_text("a-long-random-token-for-this-test\n")
        members = "".join(
            peer_table(
                peer,
                quorum=f"tcp://{ip}:{quorum}",
                election=f"tcp://{ip}:{election}",
                client=f"tcp://zk{peer}.test:{self.port}",
                secure_client=f"tls://zk{peer}.test:{self.secure_port}",
                admin=f"{'https' if self.has_tls else 'http'}://zk{peer}.test:{admin}",
            )
            for peer, ip in IPS.items()
        )
        for peer, server in self.servers.items():
            key, config = self.ca.issue(f"{peer}.pem", NAME, f"zk{peer}.test"), folder / f"{peer}.toml"
            config.write_text(f"[tls]\nkey_file = '{key}'\nclient_auth = 'none'\n{members}")
            options = ["--peers", config, "--data-dir", folder / str(peer), "--admin-token-file", self.token]
            server.launch(build_command(["serve", "--id", peer, *options], hosts=OWN_NAMES))

    def mode(self, i):
        try:
            with socket.create_connection((IPS[i], self.port), 1) as connection:
                connection.sendall(b"srvr")
                return connection.makefile().read().partition("Mode: ")[2].partition("\n")[0] or None
        except OSError:
            return None

    def list_options(self, command):
        if command == "backup":  # It has no TLS options.
            return ["-E", f"tls://{NAME}:{self.secure_port}" if self.has_tls else f"{NAME}:{self.port}"]
        tls = ["-E", f"{NAME}:{self.secure_port}", "--tls-authority", self.ca.file]
        return ["--admin-token-file", self.token, *(tls if self.has_tls else ["-E", f"{NAME}:{self.port}"])]

    @contextmanager
    def disturb(self, fault, monkeypatch):
        """Let DNS rotate its answers, or freeze the follower at the first address. Yield the resolver's arguments."""
        self.wait_serving()
        first = self.followers()[0]
        hosts = {NAME: sorted(IPS.values(), key=lambda ip: ip != IPS[first]), **(OWN_NAMES if self.has_tls else {})}
        resolver = {"hosts": hosts, "rotates": fault == "rotating"}
        monkeypatch.setattr(socket, "getaddrinfo", create_resolver(**resolver))
        monkeypatch.setattr(
            "secrets.SystemRandom.shuffle", lambda _, items: items.sort(key=lambda it: it != IPS[first])
        )
        if fault == "frozen":
            self.pause(first)
        try:
            yield resolver
        finally:
            self.resume(first)


@pytest.fixture(scope="module")
def start_ensemble(tmp_path_factory):
    @cache
    def start(security):
        ensemble = stack.enter_context(NamedEnsemble(tmp_path_factory.mktemp("named"), security))
        ensemble.wait_serving()
        with blocking.Client(f"{IPS[ensemble.leader()]}:{ensemble.port}", connect_timeout_ms=60_000) as client:
            client.create("/node", b"value")
            client.create("/jobs/schedule", IDLE_SCHEDULE.encode(), parents=True)
        return ensemble

    with ExitStack() as stack:
        yield start


@pytest.fixture
def ensemble(request, start_ensemble):
    return start_ensemble(request.param)


def run(*arguments, stdin=None):
    return CliRunner().invoke(app, list(map(str, arguments)), input=stdin)


@pytest.mark.completeness
def test_every_command_has_a_call():
    assert sorted(CALLS) == sorted(COMMANDS)


CASES = itertools.product(["plain", "tls"], ["rotating", "frozen"], COMMANDS)
IN_CI = [
    *(("tls", "rotating", each) for each in COMMANDS if each not in RUN_UNTIL_INTERRUPTED),
    ("tls", "frozen", "handover"),
    ("plain", "frozen", "sessions"),
]


@pytest.mark.sampled(10)
@pytest.mark.parametrize(("ensemble", "fault", "command"), sample(CASES, long=IN_CI), indirect=["ensemble"])
def test_command_works_with_one_name(ensemble, fault, command, monkeypatch, tmp_path):
    ensemble.wait_serving()
    leader = f"{IPS[ensemble.leader()]}:{ensemble.port}"
    run("create", "/node/child", "-E", leader)
    run("create", "/jobs/entries", "--parents", "-E", leader)
    assert run("export", "/node", tmp_path / "export.json", "-E", leader).exit_code == 0
    own, expected = CALLS[command]
    arguments = [command, *ensemble.list_options(command), *(each.replace("{tmp}", str(tmp_path)) for each in own)]
    with ensemble.disturb(fault, monkeypatch) as resolver:
        if command in (*RUN_UNTIL_INTERRUPTED, "lock"):
            process = Server(tmp_path / "output", 0)
            terminal = {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "200"} if command == "watch" else {}
            process.launch(build_command(arguments, **resolver), checkout_variables() | terminal)

            def has_printed():
                if command == "follow":
                    run("set", "/node", "value", "-E", leader)
                return expected in process.output() or process.process.poll() is not None

            try:
                wait_until("the command prints its output", has_printed)
                assert expected in process.output()
                process.signal(SIGINT)
            finally:
                process.stop()
        else:
            result = run(*arguments, stdin="get /node\n")
            is_degraded = fault == "frozen" and command in REPORT_EVERY_MEMBER
            assert (result.exit_code, expected in result.stdout) == (DEGRADED * is_degraded, True), result.output


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("fault", ["rotating", "frozen"])
@pytest.mark.parametrize("ensemble", ["plain", "tls"], indirect=True)
def test_status_has_one_row_for_each_server(ensemble, fault, monkeypatch):
    with ensemble.disturb(fault, monkeypatch):
        status = json.loads(run("status", "--json", *ensemble.list_options("status")).stdout)
        roles = [(peer, ensemble.mode(peer) or "unreachable") for peer in IPS]
    assert (status["quorum"], [(peer["id"], peer["role"]) for peer in status["peers"]]) == (True, roles)


@pytest.mark.long
@pytest.mark.parametrize("ensemble", ["tls"], indirect=True)
def test_status_has_one_row_for_each_server_behind_a_load_balancer(ensemble, monkeypatch):
    """At every address of the name, ``conf`` reaches the same server, while the other words reach different ones."""
    send = monitor.four_letter_word

    async def balance(host, port, word, **options):
        return await send(IPS[1] if word == "conf" and host in IPS.values() else host, port, word, **options)

    monkeypatch.setattr(monitor, "four_letter_word", balance)
    with ensemble.disturb("rotating", monkeypatch):
        status = json.loads(run("status", "--json", *ensemble.list_options("status")).stdout)
        assert [(peer["id"], peer["role"]) for peer in status["peers"]] == [(peer, ensemble.mode(peer)) for peer in IPS]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "tried"), [("{0}", [1, 2, 3]), ("{0},127.0.0.14:{1}", [1])], ids=["only", "listed"])
def test_error_names_only_the_addresses_that_were_tried(monkeypatch, hosts, tried):
    """The first address accepts connections and is silent, so a listed name never gets to its other addresses."""
    monkeypatch.setattr(socket, "getaddrinfo", create_resolver({NAME: list(IPS.values())}))
    with socket.create_server((IPS[1], 0)) as frozen:
        port = frozen.getsockname()[1]
        output = run("status", "--json", "-E", hosts.format(f"{NAME}:{port}", port)).stdout
    assert [peer for peer, ip in IPS.items() if ip in output] == tried
