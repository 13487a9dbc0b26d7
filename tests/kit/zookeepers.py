"""Three voters of one implementation, for comparing a client's transcripts between trioquorum and ZooKeeper."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Self

from tests.kit.launcher import Kind, Zookeeper, ZookeeperGroup, port_tables
from tests.kit.processes import Served


class ThreeZookeepers(ZookeeperGroup, Served):
    """A context manager that starts three voters, with server 3 as the leader. ``names`` has their ports by name."""

    def __init__(
        self, kind: Kind, folder: Path, lines: Iterable[str] = (), *, properties: Mapping[str, str] | None = None
    ) -> None:
        ids = (1, 2, 3)
        client, quorum, election = port_tables(ids, 3)
        tables = {"client": client, "quorum": quorum, "election": election}
        self.names = {f"{what}{i}": table[i] for what, table in tables.items() for i in ids}
        self.lines = [f"server.{i}=127.0.0.1:{quorum[i]}:{election[i]};127.0.0.1:{client[i]}" for i in ids]
        common = ["tickTime=2000", "initLimit=10", "syncLimit=5", *lines, *self.lines]
        super().__init__(
            {i: Zookeeper(kind, folder / f"{kind}{i}", client[i], common, my_id=i, properties=properties) for i in ids}
        )

    def __enter__(self) -> Self:
        try:
            self.start(2, 3).wait_serving(3)
            self.start(1).wait_serving()
        except BaseException:
            self.__exit__()
            raise
        return self
