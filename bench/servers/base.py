"""The configuration of the benchmarked servers on loopback. ``tests/kit/launcher.py`` runs their processes."""

import os
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.harness import generate, machine
from bench.harness.generate import Job, Outcome
from bench.harness.relay import Relay
from bench.harness.workload import Workload
from tests.kit import launcher
from tests.kit.certificates import Authority
from tests.kit.launcher import (
    HOST as HOST,
    MODULE,
    Server,
    ServerGroup,
    checkout_variables,
    four_letter,
    peer_table,
    serve_command,
    write_zoo_cfg,
)

SERVING_TIMEOUT_S: Final = 60.0
_WORD_TIMEOUT_S: Final = 5.0


class Ports:
    """The ports of one peer. If there is a relay, ``relayed`` leads to ``quorum`` with a delay."""

    def __init__(self, client: int, quorum: int, election: int, admin: int, relayed: int) -> None:
        self.client, self.quorum, self.election, self.admin, self.relayed = client, quorum, election, admin, relayed


class Servers(ServerGroup[Server], ABC):
    """A context manager for a standalone server, or an ensemble of peers 1 to ``count``; it kills them on exit.

    ``many_clients`` lifts the limit on connections from one address, and trioquorum uses ``transport`` for its
    peer links. With a ``round_trip_ms``, the peers replicate through a relay that adds this delay. All other settings
    are the defaults.
    """

    name = ""
    is_jvm = False
    """Whether these servers run on a JVM, to which the rule in ``harness/warm_up.py`` applies."""
    note = ""
    """How these servers differ from ZooKeeper under the same load; empty if they do not."""

    def __init__(
        self,
        folder: Path,
        count: int,
        *,
        many_clients: bool = False,
        transport: str = "tcp",
        round_trip_ms: float = 0.0,
    ) -> None:
        self.folder = folder
        self.many_clients = many_clients
        self.transport = transport
        self.peers = {i + 1: ports for i, ports in enumerate(ports_of(count))}
        super().__init__({i: Server(folder / f"peer{i}.log", ports.client) for i, ports in self.peers.items()})
        folder.mkdir(parents=True)
        for i in self.peers:
            self.peer_folder(i).mkdir()
        routes = {ports.relayed: ports.quorum for ports in self.peers.values()}
        self.relay = Relay(routes, round(500 * round_trip_ms)) if round_trip_ms else None

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        if self.relay is not None:
            self.relay.close()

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

    def peer_folder(self, i: int) -> Path:
        """Return a peer's working directory, which holds its data and configuration."""
        return self.folder / f"peer{i}"

    def quorum_port(self, i: int, *, seen_by: int) -> int:
        """Return the quorum port of peer ``i`` for the configuration of the peer ``seen_by``."""
        return self.peers[i].quorum if self.relay is None or i == seen_by else self.peers[i].relayed

    def start(self, *ids: int) -> float:
        """Start the given peers (default: all), and return the ``time.perf_counter`` from just before the first."""
        commands = {i: self.command(i) for i in ids or self.ids}
        began = time.perf_counter()
        for i, command in commands.items():
            self.servers[i].launch(command, self.environment(), self.peer_folder(i))
        return began

    def pids(self) -> dict[int, int]:
        return {i: process.pid for i, process in self.processes.items()}

    def jvm_pids(self) -> list[int]:
        """Return the process ids of the running peers if they are JVMs, and otherwise none."""
        return list(self.pids().values()) if self.is_jvm else []

    def make_ready(self, workload: Workload) -> None:
        """Prepare the servers for a load; the default does nothing."""
        del workload

    def load(self, job: Job, on_line: generate.OnLine) -> Outcome:
        """Run a job on these servers; see ``generate.load``."""
        return generate.load(job, on_line)


class ZooKeepers(Servers):
    """Servers that speak ZooKeeper's protocol, four-letter words included."""

    def __init__(
        self,
        folder: Path,
        count: int,
        *,
        many_clients: bool = False,
        transport: str = "tcp",
        round_trip_ms: float = 0.0,
    ) -> None:
        super().__init__(folder, count, many_clients=many_clients, transport=transport, round_trip_ms=round_trip_ms)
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
    checkout: Path = launcher.REPOSITORY
    module: tuple[str, ...] = MODULE
    """The interpreter arguments that precede the ``trioquorum`` command line."""

    def peers_file(self, i: int) -> Path:
        """Return the path of the ``peers.toml`` of peer ``i``."""
        return self.peer_folder(i) / "peers.toml"

    def _write_certificates(self) -> list[str]:
        """Issue one certificate for all peers, and return the lines of ``peers.toml`` that use it."""
        authority = Authority(self.folder)
        return ["[peer_tls]", f"key_file = '{authority.issue('peer.pem', HOST)}'", f"trust_file = '{authority.file}'"]

    def write_files(self) -> None:
        tls = self._write_certificates() if self.transport in ("tls", "wss") else []
        scheme = "tcp" if self.transport == "tls" else self.transport
        for reader in self.peers:
            lines = [*tls, "[limits]", *(["connections_per_ip_max = 0"] if self.many_clients else []), ""]
            for i, ports in self.peers.items():
                links = (self.quorum_port(i, seen_by=reader), ports.election)
                quorum, election = (f"{scheme}://{HOST}:{port}" for port in links)
                lines.append(peer_table(i, client=f"tcp://{HOST}:{ports.client}", quorum=quorum, election=election))
            self.peers_file(reader).write_text("\n".join(lines))
        alone = [f"clientPort={self.peers[1].client}", f"clientPortAddress={HOST}", "maxClientCnxns=0"]
        write_zoo_cfg(self.folder / "zoo.cfg", self.peer_folder(1) / "data", alone)

    def snapshot_every(self, txns: int) -> None:
        with (self.folder / "zoo.cfg").open("a") as file:
            file.write(f"snapCount={txns}\n")
        for file in map(self.peers_file, self.peers):
            file.write_text(file.read_text().replace("[limits]\n", f"[limits]\nsnap_count = {txns}\n", 1))

    def environment(self) -> dict[str, str]:
        return super().environment() | checkout_variables(self.checkout)

    def command(self, i: int) -> list[str]:
        serve = serve_command(program=self.module)
        if len(self.peers) == 1 and self.many_clients:
            return [*serve, "--config", str(self.folder / "zoo.cfg")]
        serve += ["--data-dir", str(self.peer_folder(i) / "data")]
        if len(self.peers) == 1:
            return [*serve, "--client", f"tcp://{HOST}:{self.peers[i].client}"]
        return [*serve, "--id", str(i), "--peers", str(self.peers_file(i))]

    def data_folders(self, i: int) -> list[Path]:
        return [self.peer_folder(i) / "data"]


def trioquorum_of(name: str, checkout: Path) -> type[Trioquorum]:
    """Return a ``Trioquorum`` subclass that runs another checkout."""
    return type(name, (Trioquorum,), {"name": name, "checkout": checkout})


def ports_of(count: int) -> list[Ports]:
    """Return currently free ports for ``count`` peers."""
    return [Ports(*machine.reserve_ports(5)) for _ in range(count)]


def mode(port: int) -> str | None:
    """Return the mode from ``srvr`` (``leader``, ``follower`` or ``standalone``), or None if it is not serving."""
    return launcher.mode(port, _WORD_TIMEOUT_S)


def fsyncs(port: int) -> int:
    """Return the cumulative number of log flushes from ``mntr``, or 0 if it is not reported."""
    for line in four_letter(port, "mntr", _WORD_TIMEOUT_S).splitlines():
        name, _, value = line.partition("\t")
        if name == "zk_cnt_fsynctime":
            return int(float(value))
    return 0


def followers_first(modes: dict[int, str]) -> Sequence[int]:
    """Peers in the order in which connections are spread over them: a single connection goes to a follower."""
    return sorted(modes, key=lambda i: (modes[i] == "leader", i))
