"""Password changes on real processes: with crashes, an observer, WebSocket links, ZooKeeper peers and gunicorn."""

import json
import os
import signal
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from tests.kit import launcher
from tests.kit.certificates import Authority
from tests.kit.command_line import run
from tests.kit.mixed import MixedEnsemble
from trioquorum.client import RequestFailed
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.nightly, pytest.mark.timeout(290)]

STEPS = [("old", None), ("old", "new"), ("new", "old"), ("new", None)]
OBSERVER = 4


class PasswordEnsemble(launcher.ServerGroup):
    """Three voters and an observer, each with its own ``peers.toml``. Clients and peers have the same password."""

    def __init__(self, folder, scheme):
        ids = (1, 2, 3, OBSERVER)
        client, quorum, election = launcher.port_tables(ids, 3)
        super().__init__({i: launcher.Server(folder / f"{i}.log", client[i]) for i in ids})
        self.folder, self.link_options = folder, []
        self.hosts = ",".join(f"127.0.0.1:{port}" for port in client.values())
        self._peers = "".join(
            launcher.peer_table(
                i,
                client=f"tcp://127.0.0.1:{client[i]}",
                quorum=f"{scheme}://127.0.0.1:{quorum[i]}",
                election=f"{scheme}://127.0.0.1:{election[i]}",
                role="observer" if i == OBSERVER else "participant",
            )
            for i in ids
        )
        if scheme != "tcp":
            (folder / "token").write_text("a token that does not change")
            self.link_options += ["--link-token-file", folder / "token"]
        if scheme == "wss":
            ca = Authority(folder)
            self.link_options += ["--link-certificate", ca.issue("peer.pem", "127.0.0.1"), "--link-authority", ca.file]

    def configure(self, name, first, second):
        users, seconds = f'{{app = "{first}"}}', f'{{app = "{second}"}}' if second else "{}"
        (self.folder / f"{name}.toml").write_text(
            f'[auth]\nrequired_schemes = ["sasl"]\nsasl_users = {users}\nsasl_second_passwords = {seconds}\n'
            f'[peer_sasl]\nuser = "app"\npassword = "{first}"\nusers = {users}\nsecond_passwords = {seconds}\n'
            + self._peers
        )

    def crash_and_restart(self, *ids):
        for i in ids:
            self.servers[i].kill()
        for i in ids:
            files = ["--peers", self.folder / f"{i}.toml", "--data-dir", self.folder / f"data{i}"]
            self.servers[i].launch(launcher.serve_command("--id", i, *files, *self.link_options))
        self.wait_serving()

    def accepts_backup(self, password):
        name = f"backup-{password}"
        self.configure(name, password, None)
        options = ["--peers", self.folder / f"{name}.toml", "--patience", 10, *self.link_options]
        return run("backup", self.folder / name, *options)[0] == 0


@pytest.mark.parametrize(("scheme", "step"), [("tcp", 1), ("tcp", 2), ("tcp", 3), ("tcp+ws", 2), ("wss", 2)])
def test_leader_and_then_all_servers_crash_during_a_step(tmp_path, scheme, step):
    before, after = STEPS[step - 1], STEPS[step]
    with PasswordEnsemble(tmp_path, scheme) as ensemble:
        for i in ensemble.ids:
            ensemble.configure(i, *before)
        ensemble.crash_and_restart(*ensemble.ids)
        with Client(ensemble.hosts, sasl=("app", before[0]), session_timeout_ms=40_000) as client:
            written = {client.create("/owned", ephemeral=True)}
            for i in ensemble.ids:
                ensemble.configure(i, *after)
                ensemble.crash_and_restart(*(ensemble.ids if i == 2 else [i]))
                if i == 1:
                    ensemble.crash_and_restart(ensemble.leader())
                written.add(client.retry(lambda: client.create("/written", sequence=True)))
            assert written <= {f"/{name}" for name in client.retry(client.get_children, "/")}
        for password in ("old", "new"):
            assert ensemble.accepts_backup(password) == (password in after)


@pytest.mark.skipif(launcher.java_missing() is not None, reason=str(launcher.java_missing()))
def test_zookeeper_peer_logs_in_with_a_second_password_but_accepts_none(tmp_path):
    jaas, module = tmp_path / "jaas.conf", "org.apache.zookeeper.server.auth.DigestLoginModule required"
    lines = [
        "fips-mode=false",
        *(f"quorum.auth.{key}Sasl=true" for key in ("enable", "learnerRequire", "serverRequire")),
    ]

    def configure(first, second):
        jaas.write_text(
            f'QuorumServer {{ {module} user_peer="{first}" trioquorum_second_peer="{second}"; }};\n'
            f'QuorumLearner {{ {module} username="peer" password="{first}"; }};\n'
        )

    properties = {"java.security.auth.login.config": str(jaas)}
    with MixedEnsemble(tmp_path, {1: "ours", 2: "ours", 3: "java"}, lines, properties=properties) as ensemble:
        configure("new", "old")
        ensemble.start(1, 2).wait_serving()
        configure("old", "new")
        assert ensemble.start(3).wait_serving()[3] == "follower"
        launcher.wait_until("the login is logged", lambda: "second_password_used" in ensemble.servers[2].output())
        ensemble.kill(2)
        ensemble.kill(1)
        configure("new", "old")
        ensemble.start(1)
        refusal = "does not accept the password"
        launcher.wait_until("ZooKeeper refuses the peer", lambda: refusal in ensemble.servers[1].output())


APPLICATION = """
import atexit, json, os, pathlib, trioquorum

me, members, first, second = json.loads(pathlib.Path("settings.json").read_text())
cluster = trioquorum.cluster(me, members, "data", secret=first, second_secret=second, session_timeout_ms=6000)
client = cluster.__enter__()
atexit.register(cluster.close)

def app(environ, start_response):
    client.retry(client.set, "/", b"")
    start_response("200 OK", [])
    return [json.dumps([os.getpid(), first, second]).encode()]
"""
WORKERS = 2


def wait_for_workers(server, step):
    """Wait until every worker with the secrets of ``step`` has written, and all earlier workers have exited."""
    writers = set()

    def is_reloaded():
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", server.port, timeout=30)) as link:
            link.request("GET", "/")
            response = link.getresponse()
            assert response.status == 200, server.output()
            pid, *secrets = json.loads(response.read())
            if tuple(secrets) == step:
                writers.add(pid)
        master = server.process.pid
        running = Path(f"/proc/{master}/task/{master}/children").read_text().split()
        return len(writers) == WORKERS and writers == set(map(int, running))

    launcher.wait_until(f"the workers have reloaded, see {server.log}", is_reloaded)


def test_graceful_reloads_of_gunicorn(tmp_path):
    members = [f"127.0.0.1:{port}" for port in launcher.free_ports(3)]
    servers = [launcher.Server(tmp_path / str(port) / "log", port) for port in launcher.free_ports(3)]
    with ExitStack() as stack:
        for me, server in zip(members, servers, strict=True):
            folder = server.log.parent
            folder.mkdir()
            (folder / "web.py").write_text(APPLICATION)
            (folder / "settings.json").write_text(json.dumps([me, members, "old", None]))
            options = ["--workers", str(WORKERS), "--bind", f"127.0.0.1:{server.port}"]
            environment = os.environ | {"HOME": str(folder)}  # gunicorn creates its control socket there.
            server.launch([sys.executable, "-m", "gunicorn", "web:app", *options], environment, folder)
            stack.callback(server.stop)
        for server in servers:
            wait_for_workers(server, ("old", None))
        for step in STEPS[1:]:
            for me, server in zip(members, servers, strict=True):
                (server.log.parent / "settings.json").write_text(json.dumps([me, members, *step]))
                server.signal(signal.SIGHUP)
                wait_for_workers(server, step)
        for me in members:
            with pytest.raises(RequestFailed, match=r"(?i)auth"), Client(me, sasl=("cluster", "old")) as old:
                old.exists("/")
