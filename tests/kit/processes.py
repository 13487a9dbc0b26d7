"""Ensembles of real ``trioquorum serve`` processes on loopback, for tests with real clients and real kills."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from kazoo.client import KazooClient
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.retry import KazooRetry

from tests.kit.launcher import MODULE, WITHIN_S, Server, ServerGroup, peer_table, port_tables, serve_command

READS_IN_FLIGHT = 200


class Served:
    """Base class for peers that clients can connect to; ``ports`` maps their ids to client ports."""

    ports: dict[int, int]

    @property
    def hosts(self) -> str:
        """Connection string of all peers."""
        return ",".join(f"127.0.0.1:{port}" for port in self.ports.values())

    def host(self, i: int) -> str:
        """Connection string of one peer."""
        return f"127.0.0.1:{self.ports[i]}"

    def client(self, i: int | None = None, *, timeout_s: float = 10.0, **more: Any) -> KazooClient:
        """A started kazoo client of one peer, or of all."""
        client = KazooClient(
            hosts=self.hosts if i is None else self.host(i),
            timeout=timeout_s,
            handler=SequentialThreadingHandler(),
            connection_retry=KazooRetry(max_tries=-1, delay=0.02, backoff=1.5, max_delay=0.5),
            **more,
        )
        client.start(timeout=WITHIN_S)
        return client


class Ensemble(ServerGroup[Server], Served):
    """Voters 1..n, then observers, each a process with a data directory and a log of JSON events.

    ``scheme`` is the transport between the peers.
    """

    def __init__(
        self,
        folder: Path,
        peers: int = 3,
        *,
        observers: int = 0,
        observer_masters: bool = False,
        tick_time_ms: int = 200,
        extra: str = "",
        scheme: str = "tcp",
    ) -> None:
        self.folder = folder
        ids = range(1, peers + observers + 1)
        ports, self.quorum_ports, self.election_ports, master_ports = port_tables(ids, 4)
        super().__init__({i: Server(folder / f"peer{i}.log", ports[i]) for i in ids})
        text = f"[ensemble]\ntick_time_ms = {tick_time_ms}\n{extra}\n"
        for i in ids:
            text += peer_table(
                i,
                quorum=f"{scheme}://127.0.0.1:{self.quorum_ports[i]}",
                election=f"{scheme}://127.0.0.1:{self.election_ports[i]}",
                client=f"tcp://127.0.0.1:{ports[i]}",
                role="participant" if i <= peers else "observer",
            )
            if observer_masters and i <= peers:
                text += f'observer_master = "{scheme}://127.0.0.1:{master_ports[i]}"\n'
        self.config = folder / "peers.toml"
        self.config.write_text(text)

    def start(self, *ids: int, options: Sequence[str] = ()) -> Self:
        """Start peers (all by default), with more ``options`` of serve."""
        if self.is_partial_first_start(ids) and "founding_wait_ms" not in (text := self.config.read_text()):
            self.config.write_text(text.replace("[ensemble]\n", "[ensemble]\nfounding_wait_ms = 0\n"))
        for i in ids or self.ids:
            own = ("--id", i, "--peers", self.config, "--data-dir", self.data_dir(i), "--log-json")
            self.servers[i].launch(serve_command(*own, *options, program=self.program(i)))
        return self

    def program(self, i: int) -> list[str]:
        """Return the Python arguments that run ``trioquorum`` for peer ``i``."""
        del i
        return [*MODULE]

    def data_dir(self, i: int) -> Path:
        return self.folder / f"peer{i}"


def tree_of(client: KazooClient, root: str = "/") -> dict[str, tuple[bytes, tuple[Any, ...]]]:
    """Every znode below ``root`` with data and stat, ``/zookeeper`` left out.

    The reads are pipelined, because a round trip for each znode takes milliseconds on a busy machine.
    """
    found: dict[str, tuple[bytes, tuple[Any, ...]]] = {}
    todo = [root]
    while todo:
        paths, todo = todo[:READS_IN_FLIGHT], todo[READS_IN_FLIGHT:]
        reads = {path: client.get_async(path) for path in paths if path != "/zookeeper"}
        for path, read in reads.items():
            data, stat = read.get()
            found[path] = (data, tuple(stat))
            if stat.numChildren:
                todo += [f"{path.rstrip('/')}/{child}" for child in client.get_children(path)]
    return found
