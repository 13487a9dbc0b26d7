"""Start, query and kill the benchmarked server processes on loopback."""

import os
import shutil
import socket
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self

from bench import generate
from bench.generate import Job, Outcome
from bench.workload import Workload
from trioquorum.tools.local.ensemble import free_ports

HOST: Final = "127.0.0.1"
SERVING_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.02
_WORD_TIMEOUT_S: Final = 5.0


class Ports:
    def __init__(self, client: int, quorum: int, election: int, admin: int) -> None:
        self.client, self.quorum, self.election, self.admin = client, quorum, election, admin


class Servers(ABC):
    """A context manager for a standalone server, or an ensemble of peers 1 to ``count``; it kills them on exit.

    ``many_clients`` lifts the limit on connections from one address, and ``transport`` is used for peer links. All
    other settings are the defaults.
    """

    name = ""
    transports: tuple[str, ...] = ("tcp",)
    """The transports that these servers support for peer links."""
    heats_up = True
    """Whether these servers get faster after a warm-up."""
    note = ""
    """How these servers differ from ZooKeeper under the same load; empty if they do not."""

    def __init__(self, folder: Path, count: int, *, many_clients: bool = False, transport: str = "tcp") -> None:
        self.folder = folder
        self.many_clients = many_clients
        self.transport = transport
        self.peers = {i + 1: ports for i, ports in enumerate(ports_of(count))}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        folder.mkdir(parents=True)
        for i in self.peers:
            self.peer_folder(i).mkdir()

    @classmethod
    def why_not(cls, workload: Workload) -> str | None:
        """Return why these servers cannot run ``workload``, or None if they can."""
        del workload
        return None

    @abstractmethod
    def command(self, i: int) -> list[str]:
        """Return the command that starts peer ``i``."""

    @abstractmethod
    def mode(self, i: int) -> str | None:
        """Return the mode of peer ``i`` (``leader``, ``follower`` or ``standalone``), or None if it is not serving."""

    @abstractmethod
    def fsyncs(self, i: int) -> int:
        """Return a peer's cumulative number of log flushes, or 0 if it does not report one."""

    def environment(self) -> dict[str, str]:
        """Return the servers' environment, which allows bytecode caching as for an installed program."""
        return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for i in list(self.processes):
            self.kill(i)

    def peer_folder(self, i: int) -> Path:
        """Return a peer's working directory, which holds its data and configuration."""
        return self.folder / f"peer{i}"

    def start(self) -> float:
        """Start all peers, and return the ``time.perf_counter`` from just before the first."""
        commands = {i: self.command(i) for i in self.peers}
        began = time.perf_counter()
        for i, command in commands.items():
            self._spawn(i, command)
        return began

    def start_peer(self, i: int) -> float:
        """Start one peer, and return the ``time.perf_counter`` from just before."""
        command = self.command(i)
        began = time.perf_counter()
        self._spawn(i, command)
        return began

    def _spawn(self, i: int, command: Sequence[str]) -> None:
        with (self.folder / f"peer{i}.log").open("ab") as log:
            self.processes[i] = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.peer_folder(i),
                env=self.environment(),
            )

    def kill(self, i: int) -> None:
        """Send SIGKILL to peer ``i`` and wait for it to exit."""
        process = self.processes.pop(i)
        process.kill()
        process.wait()

    def modes(self) -> dict[int, str | None]:
        """Return the mode of each running peer, or None for one that is not serving."""
        return {i: self.mode(i) for i in self.processes}

    def wait_serving(self) -> dict[int, str]:
        """Wait until every running peer serves, and return their modes.

        Raises:
            RuntimeError: a peer exited, or the wait timed out.
        """
        deadline = time.monotonic() + SERVING_TIMEOUT_S
        while time.monotonic() < deadline:
            self.check_alive()
            found = {i: what for i, what in self.modes().items() if what is not None}
            if len(found) == len(self.processes):
                return found
            time.sleep(_POLL_S)
        raise RuntimeError(f"{self.name}: not all peers serve after {SERVING_TIMEOUT_S:.0f} s: {self.modes()}")

    def check_alive(self) -> None:
        """Check that every started process is still running.

        Raises:
            RuntimeError: a process exited; the message has the tail of its log.
        """
        for i, process in self.processes.items():
            if process.poll() is not None:
                log = (self.folder / f"peer{i}.log").read_text(errors="replace")
                raise RuntimeError(f"{self.name} peer {i} ended with {process.returncode}: {log[-2000:]}")

    def pids(self) -> dict[int, int]:
        return {i: process.pid for i, process in self.processes.items()}

    def make_ready(self, workload: Workload) -> None:
        """Prepare the servers for a load; the default does nothing."""
        del workload

    def load(self, job: Job, on_line: generate.OnLine) -> Outcome:
        """Run a job on these servers; see ``generate.load``."""
        return generate.load(job, on_line)


class ZooKeepers(Servers):
    """Servers that speak ZooKeeper's protocol, four-letter words included."""

    def __init__(self, folder: Path, count: int, *, many_clients: bool = False, transport: str = "tcp") -> None:
        super().__init__(folder, count, many_clients=many_clients, transport=transport)
        self.write_files()

    @abstractmethod
    def write_files(self) -> None:
        """Write the configuration files that the servers read at startup."""

    @abstractmethod
    def snapshot_every(self, txns: int) -> None:
        """Set snapCount to ``txns`` for peers that are started from now on."""

    @abstractmethod
    def data_folders(self, i: int) -> list[Path]:
        """Return the directories with the data of peer ``i``, excluding its id and configuration."""

    def mode(self, i: int) -> str | None:
        return mode(self.peers[i].client)

    def fsyncs(self, i: int) -> int:
        return fsyncs(self.peers[i].client)

    def wipe(self, i: int) -> None:
        """Delete all data of a stopped peer."""
        for folder in self.data_folders(i):
            shutil.rmtree(folder)


class Trioquorum(ZooKeepers):
    """This server, run by the interpreter that runs the benchmark, from ``checkout``."""

    name = "trioquorum"
    transports = ("tcp", "ws")
    checkout: Path = Path(__file__).parent.parent
    module: tuple[str, ...] = ("-m", "trioquorum")
    """The interpreter arguments that precede the ``trioquorum`` command line."""

    def write_files(self) -> None:
        lines = ["[limits]", *(["connections_per_ip_max = 0"] if self.many_clients else []), ""]
        scheme = self.transport
        lines += [
            f'[[peer]]\nid = {i}\nclient = "tcp://{HOST}:{p.client}"\n'
            f'quorum = "{scheme}://{HOST}:{p.quorum}"\nelection = "{scheme}://{HOST}:{p.election}"\n'
            for i, p in self.peers.items()
        ]
        (self.folder / "peers.toml").write_text("\n".join(lines))
        alone = {
            "clientPort": self.peers[1].client,
            "clientPortAddress": HOST,
            "dataDir": self.peer_folder(1) / "data",
            "maxClientCnxns": 0,
        }
        (self.folder / "zoo.cfg").write_text("".join(f"{name}={value}\n" for name, value in alone.items()))

    def snapshot_every(self, txns: int) -> None:
        with (self.folder / "zoo.cfg").open("a") as file:
            file.write(f"snapCount={txns}\n")
        peers = self.folder / "peers.toml"
        peers.write_text(peers.read_text().replace("[limits]\n", f"[limits]\nsnap_count = {txns}\n", 1))

    def environment(self) -> dict[str, str]:
        return super().environment() | {"PYTHONPATH": f"{self.checkout}{os.pathsep}{self.checkout / 'transports'}"}

    def command(self, i: int) -> list[str]:
        serve = [sys.executable, *self.module, "serve"]
        if len(self.peers) == 1 and self.many_clients:
            return [*serve, "--config", str(self.folder / "zoo.cfg")]
        serve += ["--data-dir", str(self.peer_folder(i) / "data")]
        if len(self.peers) == 1:
            return [*serve, "--client", f"tcp://{HOST}:{self.peers[i].client}"]
        return [*serve, "--id", str(i), "--peers", str(self.folder / "peers.toml")]

    def data_folders(self, i: int) -> list[Path]:
        return [self.peer_folder(i) / "data"]


def trioquorum_of(name: str, checkout: Path) -> type[Trioquorum]:
    """Return a ``Trioquorum`` subclass that runs another checkout."""
    return type(name, (Trioquorum,), {"name": name, "checkout": checkout})


def ports_of(count: int) -> list[Ports]:
    """Return currently free ports for ``count`` peers."""
    found = free_ports(4 * count)
    return [Ports(*found[at : at + 4]) for at in range(0, len(found), 4)]


def ask(port: int, word: str) -> str:
    """Send a four-letter command and return the response, which is empty if the connection fails."""
    answer = b""
    try:
        with socket.create_connection((HOST, port), _WORD_TIMEOUT_S) as sock:
            sock.sendall(word.encode())
            while chunk := sock.recv(65536):
                answer += chunk
    except OSError:
        return ""
    return answer.decode(errors="replace")


def mode(port: int) -> str | None:
    """Return the mode from ``srvr`` (``leader``, ``follower`` or ``standalone``), or None if it is not serving."""
    for line in ask(port, "srvr").splitlines():
        if line.startswith("Mode: "):
            return line[6:].strip()
    return None


def fsyncs(port: int) -> int:
    """Return the cumulative number of log flushes from ``mntr``, or 0 if it is not reported."""
    for line in ask(port, "mntr").splitlines():
        name, _, value = line.partition("\t")
        if name == "zk_cnt_fsynctime":
            return int(float(value))
    return 0


def followers_first(modes: dict[int, str]) -> Sequence[int]:
    """Peers in the order in which connections are spread over them: a single connection goes to a follower."""
    return sorted(modes, key=lambda i: (modes[i] == "leader", i))
