"""A mixed ensemble of trioquorum and Apache ZooKeeper servers, which get the same faults."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final

from tests.compatibility.interop.namespaces.network import CLIENT_PORT, Network
from tests.compatibility.interop.namespaces.peers import TICK_TIME_MS, Peers
from tests.kit.launcher import SERVER, java_command, write_zoo_cfg

PROPERTIES: Final = {"zookeeper.snapCount": "1000", "zookeeper.commitLogCount": "100", "zookeeper.preAllocSize": "8"}

_ROUND: Final = re.compile(r"New election\. My id = +\d+, proposed zxid ?= ?(0x[0-9a-f]+)")
_LEADS: Final = re.compile(r"starting up and setting last processed zxid: 0x([0-9a-f]+)")


class MixedPeers(Peers):
    """Peers of which those in ``java`` run ZooKeeper. The peer with the small disk never does."""

    def __init__(self, folder: Path, network: Network, ids: list[int], java: Collection[int]) -> None:
        super().__init__(folder, network, ids)
        assert self.small not in java
        self._java = java
        lines = [f"tickTime={TICK_TIME_MS}", "initLimit=10", "syncLimit=5", "maxClientCnxns=0"]
        lines += ["admin.enableServer=false", "4lw.commands.whitelist=*"]
        lines += [f"server.{i}={network.address(i)}:2888:3888;{CLIENT_PORT}" for i in ids]
        for i in java:
            (folder / f"java{i}").mkdir()
            write_zoo_cfg(folder / f"java{i}/zoo.cfg", self._data_dir(i), lines, i)

    def _program(self, i: int) -> list[str]:
        if i not in self._java:
            return super()._program(i)
        own = self._folder / f"java{i}"
        return [*java_command(own, SERVER, PROPERTIES), str(own / "zoo.cfg")]

    def events(self, i: int, *names: str) -> Iterator[dict[str, Any]]:
        """Yield a peer's events. For a ZooKeeper server, only leadership events are available, parsed from its log."""
        if i not in self._java:
            yield from super().events(i, *names)
            return
        with self.log(i).open(errors="replace") as lines:
            for line in lines:
                if "round_started" in names and (found := _ROUND.search(line)):
                    yield {"event": "round_started", "zxid": found[1]}
                elif "established" in names and (found := _LEADS.search(line)):
                    yield {"event": "established", "role": "leader", "leader": i, "epoch": int(found[1], 16) >> 32}
