"""Mixed ensembles of Apache ZooKeeper and trioquorum servers, in which any server can switch implementation."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from tests.kit.launcher import WITHIN_S, Kind, Zookeeper, ZookeeperGroup, package_version, port_tables, wait_until
from tests.kit.processes import Served, tree_of

TIMES = ("tickTime=500", "initLimit=20", "syncLimit=10", "4lw.commands.whitelist=*", "admin.enableServer=false")


class MixedEnsemble(ZookeeperGroup, Served):
    """``kinds`` are the implementations of servers 1, 2, 3…; each keeps its id, ports and directory when it switches.

    Each server has its own address for peers. A ``joining`` server is listed only in its own configuration.
    """

    def __init__(
        self,
        folder: Path,
        kinds: Mapping[int, Kind],
        lines: Iterable[str] = (),
        *,
        observers: Iterable[int] = (),
        joining: Iterable[int] = (),
        own_lines: Mapping[int, Iterable[str]] | None = None,
        properties: Mapping[str, str] | None = None,
    ) -> None:
        self.folder = folder
        self.kinds = dict(kinds)
        self._observing = set(observers)
        self.ports, self.quorum_ports, self.election_ports = port_tables(self.kinds, 3)
        self.server_lines = {
            i: f"server.{i}=127.0.0.{i}:{self.quorum_ports[i]}:{self.election_ports[i]}"
            f":{'observer' if i in self._observing else 'participant'};127.0.0.1:{self.ports[i]}"
            for i in self.kinds
        }
        self._joining = set(joining)
        self._properties = properties
        self._lines = [*TIMES, *lines]
        self._own_lines = {i: list(own) for i, own in (own_lines or {}).items()}
        super().__init__({i: self._server(i) for i in self.kinds})

    def _server(self, i: int) -> Zookeeper:
        listed = self._listed(i)
        if self.kinds[i] == "java" and (package_version() or "").startswith("3.4."):  # It knows no client addresses.
            listed = [line.partition(";")[0] for line in listed]
            listed += ["peerType=observer"] if i in self._observing else []
        lines = [*self._lines, *self._own_lines.get(i, ()), *listed]
        return Zookeeper(
            self.kinds[i], self.folder / f"server{i}", self.ports[i], lines, my_id=i, properties=self._properties
        )

    def _listed(self, i: int) -> list[str]:
        return [line for sid, line in self.server_lines.items() if sid == i or sid not in self._joining]

    def become(self, i: int, kind: Kind, *, empty: bool = False) -> None:
        """Restart server ``i`` as implementation ``kind``, keeping its data unless ``empty`` is set."""
        self.servers[i].stop()
        if empty:
            self.servers[i].wipe()
        self.kinds[i] = kind
        self.servers[i] = self._server(i)
        self.servers[i].start()

    def restart(self, i: int, lines: Iterable[str]) -> None:
        """Restart server ``i`` with other ``lines`` in its ``zoo.cfg``."""
        self.servers[i].stop()
        (self.folder / f"server{i}/zoo.cfg").unlink()
        self._lines = [*TIMES, *lines]
        self.servers[i] = self._server(i)
        self.servers[i].start()

    def leader(self, timeout_s: float = WITHIN_S) -> int:
        """Wait for the one serving leader and return its id. It may be a process that a script has started."""
        found = wait_until("a leader", lambda: [i for i in self.ids if self.mode(i) == "leader"], timeout_s)
        assert len(found) == 1, found
        return found[0]

    def trees(self) -> list[dict[str, tuple[bytes, tuple[Any, ...]]]]:
        """Return the tree of each running server."""
        trees = []
        for i in self.processes:
            client = self.client(i)
            client.sync("/")
            trees.append(tree_of(client))
            client.stop()
            client.close()
        return trees
