"""Three servers with default timeouts, their clients, and the operator's actions that the procedures share."""

import json
import os
import sys
import time
from pathlib import Path

from tests.compatibility.interop.credentials.clients import (
    JOBS,
    SESSION_TIMEOUT_MS,
    Writer,
    connect,
    write_with_kazoo,
    write_with_ours,
)
from tests.kit.command_line import run
from tests.kit.launcher import (
    HOST,
    REPOSITORY,
    WITHIN_S,
    Server,
    ServerGroup,
    checkout_variables,
    four_letter,
    peer_table,
    port_tables,
    serve_command,
    wait_until,
    write_zoo_cfg,
)

IDS = (1, 2, 3)


def install(path, *parts):
    """Atomically replace ``path`` with the concatenated ``parts``, which are files or bytes. Return ``path``."""
    temporary = path.with_suffix(".new")
    temporary.write_bytes(b"".join(part.read_bytes() if isinstance(part, Path) else part for part in parts))
    temporary.chmod(0o600)
    return temporary.replace(path)


class Deployment(ServerGroup[Server]):
    """Servers that each have their own directory and ``peers.toml``.

    A server gets the current ``settings``, ``options`` and ``source`` when it starts. The keys of ``settings`` are
    dotted, and ``$HOME`` in a value stands for the server's directory. ``source`` is a directory with the packages.
    """

    config_name = "peers.toml"

    def __init__(self, directory):
        ports, self.tls_ports, self.quorum_ports, self.election_ports, self.admin_ports = port_tables(IDS, 5)
        self.directory = directory
        self.homes = {i: directory / f"server{i}" for i in IDS}
        for home in self.homes.values():
            home.mkdir()
        super().__init__({i: Server(self.homes[i] / "log", ports[i]) for i in IDS})
        self.settings = {}
        self.options = []
        self.source = REPOSITORY
        self.scheme = "tcp"
        self.has_tls = False
        self.writers = []

    def __exit__(self, *_):
        try:
            for writer in self.writers:
                writer.stop(timeout_s=5)  # After a failure, a writer may be unable to reach any server.
        finally:
            super().__exit__()

    @property
    def addresses(self):
        """The client address of each server."""
        return [f"{HOST}:{port}" for port in (self.tls_ports if self.has_tls else self.ports).values()]

    @property
    def ensemble(self):
        """The operator's value for ``--ensemble``."""
        return self.homes[1] / self.config_name

    def launch(self, i):
        home = self.homes[i]
        text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in self.settings.items() if value is not None)
        for peer in IDS:
            text += peer_table(
                peer,
                quorum=f"{self.scheme}://{HOST}:{self.quorum_ports[peer]}",
                election=f"{self.scheme}://{HOST}:{self.election_ports[peer]}",
                admin=f"{'https' if self.has_tls else 'http'}://{HOST}:{self.admin_ports[peer]}",
                client=f"tcp://{HOST}:{self.ports[peer]}",
                **({"secure_client": f"tls://{HOST}:{self.tls_ports[peer]}"} if self.has_tls else {}),
            )
        config = install(home / self.config_name, text.replace("$HOME", str(home)).encode())
        own = ("--id", i, "--peers", config, "--data-dir", home / "data")
        self._run(i, serve_command(*own, "--log-json", *self.options))

    def _run(self, i, command):
        self.servers[i].launch(command, os.environ | checkout_variables(self.source), cwd=self.source)

    def start(self, login):
        """Start the servers, and then our client and kazoo with ``login``. Return the two writers."""
        for i in IDS:
            self.launch(i)
        self.wait_healthy()
        with self.connect(login) as client:
            client.create(JOBS, b"")
        return self.start_writers(login)

    def distribute(self, name, *parts):
        """Install a file on one server after another, and assert that the ensemble stays healthy if it is running."""
        for home in self.homes.values():
            install(home / name, *parts)
            if self.processes:
                self.wait_healthy()

    def status(self):
        """Return the exit code, output and error output of ``status --strict``."""
        return run("status", "--strict", "--ensemble", self.ensemble)

    def recent_events(self, name):
        """Return the events of one kind that the servers have logged since their last ``restart``."""
        return [event for i in IDS for event in self.events(i, name)]

    def wait_healthy(self):
        """Wait for ``status --strict``, as the manual says, and assert that every running client still writes."""
        outputs = []

        def is_healthy():
            self.check_alive()
            code, *outputs[:] = self.status()
            time.sleep(0.5 if code else 0)  # Leave the CPU to the starting server.
            return code == 0

        try:
            wait_until("status --strict succeeds", is_healthy)
        except AssertionError as error:
            error.add_note("".join(outputs))
            raise
        for writer in self.running_writers():
            writer.check_progress()

    def restart(self, i, *, wait=True):
        assert self.stop(i) == 0
        with self.log(i).with_name("earlier.log").open("a") as earlier:
            earlier.write(self.servers[i].output())
        self.log(i).unlink()
        self.launch(i)
        if wait:
            self.wait_healthy()

    def followers_first(self):
        leader = self.leader()
        return sorted(IDS, key=lambda i: i == leader)

    def roll(self):
        """Do the manual's rolling restart."""
        for i in self.followers_first():
            self.restart(i)

    def connect(self, login):
        return connect(",".join(self.addresses), login)

    def start_writers(self, login, *libraries):
        """Start and return a writer for each of ``libraries``, by default for our client and kazoo."""
        started = []
        for library in libraries or (write_with_ours, write_with_kazoo):
            name = f"{library.__name__}-{len(self.writers)}"
            writer = Writer(name, library(",".join(self.addresses), login, self.directory / name))
            writer.start()
            self.writers.append(writer)
            writer.check_progress()
            started.append(writer)
        return started

    def running_writers(self):
        return [writer for writer in self.writers if not writer.stopping.is_set()]

    def stop_writers(self, writers):
        """Stop ``writers``, and assert that they kept their sessions and locks until now."""
        for writer in writers:
            writer.check_progress()
            writer.stop()
            assert (writer.is_alive(), writer.error) == (False, None)

    def finish(self, login):
        """Restart the leader, stop the clients, and assert that every server has every acknowledged write."""
        assert len(self.running_writers()) >= 2
        self.restart(self.leader())
        self.stop_writers(self.running_writers())
        acknowledged = {path for writer in self.writers for path in writer.acknowledged}
        for address in self.addresses:
            with connect(address, login) as client:
                client.sync(JOBS)
                assert acknowledged <= {f"{JOBS}/{name}" for name in client.get_children(JOBS)}
        if self.has_tls:
            wait_until("no certificate warning is left", lambda: not self.certificate_findings())

    def certificate_findings(self):
        """Return the failures and warnings that the servers report about their TLS files."""
        replies = [four_letter(port, "conf", WITHIN_S) for port in self.ports.values()]
        assert all("serverId=" in reply for reply in replies)
        return [line for reply in replies for line in reply.splitlines() if line.startswith("certificate")]


class ZooCfgDeployment(Deployment):
    """Servers whose ``settings`` are the keys of a ``zoo.cfg``."""

    config_name = "zoo.cfg"

    def launch(self, i):
        home, config = self.homes[i], self.homes[i] / self.config_name
        lines = [f"{key}={value}".replace("$HOME", str(home)) for key, value in self.settings.items()]
        lines += [
            f"server.{n}={HOST}:{self.quorum_ports[n]}:{self.election_ports[n]};{HOST}:{self.ports[n]}" for n in IDS
        ]
        lines += [
            "initLimit=10",
            "syncLimit=5",
            f"admin.serverAddress={HOST}",
            f"admin.serverPort={self.admin_ports[i]}",
        ]
        if self.has_tls:
            lines += [
                f"secureClientPortAddress={HOST}",
                f"secureClientPort={self.tls_ports[i]}",
                "admin.forceHttps=true",
            ]
        config.unlink(missing_ok=True)
        write_zoo_cfg(config, home / "data", lines, i)
        self._run(i, serve_command("--config", config, "--log-json"))


WORKER = """
import contextlib, json, os, signal, sys, threading, time, trioquorum
from trioquorum.errors import ConnectionLoss

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
with trioquorum.cluster(**json.loads(sys.argv[1])) as client:
    while not stopping.is_set():
        with contextlib.suppress(ConnectionLoss):
            client.set("/", b"")
            print(f"worker {os.getpid()} wrote", flush=True)
        time.sleep(0.2)
"""


class EmbeddedDeployment(Deployment):
    """Workers of a service, whose ``settings`` are arguments of ``cluster()``."""

    @property
    def ensemble(self):
        return ",".join(self.addresses)

    def launch(self, i):
        arguments = {"me": self.addresses[i - 1], "members": self.addresses, "data_dir": str(self.homes[i] / "data")}
        arguments |= {"session_timeout_ms": SESSION_TIMEOUT_MS, **self.settings}
        self._run(i, [sys.executable, "-c", WORKER, json.dumps(arguments)])

    def reload(self, i):
        """Start a new worker before its predecessor stops, as gunicorn does on SIGHUP."""
        old = self.servers[i]
        new = self.servers[i] = Server(old.log, old.port)
        try:
            self.launch(i)
            line = f"worker {new.process.pid} wrote"
            wait_until("the new worker writes", lambda: line in new.output())
        finally:
            old.stop()
        self.wait_healthy()
        count = new.output().count(line)
        wait_until("the new worker writes without its predecessor", lambda: new.output().count(line) > count)
