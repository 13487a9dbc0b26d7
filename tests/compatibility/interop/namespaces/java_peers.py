"""A mixed ensemble of trioquorum and Apache ZooKeeper servers, which get the same faults."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Final

from tests.compatibility.interop.namespaces.network import CLIENT_PORT, Network
from tests.compatibility.interop.namespaces.peers import TICK_TIME_MS, Peers
from tests.kit.zookeepers import SERVER, java_command

PROPERTIES: Final = {"zookeeper.snapCount": "1000", "zookeeper.commitLogCount": "100", "zookeeper.preAllocSize": "8"}

_ROUND: Final = re.compile(r"New election\. My id = +\d+, proposed zxid ?= ?(0x[0-9a-f]+)")
_LEADS: Final = re.compile(r"starting up and setting last processed zxid: 0x([0-9a-f]+)")


class MixedPeers(Peers):
    """Peers of which those in ``java`` run ZooKeeper. The peer with the small disk never does."""

    def __init__(self, folder: Path, network: Network, ids: list[int], java: Collection[int]) -> None:
        super().__init__(folder, network, ids)
        assert self.small not in java
        self._java = java
        members = "".join(f"server.{i}={network.address(i)}:2888:3888;{CLIENT_PORT}\n" for i in ids)
        for i in java:
            data, own = self._data_dir(i), folder / f"java{i}"
            for made in (data, own):
                made.mkdir()
            (data / "myid").write_text(f"{i}\n")
            (own / "zoo.cfg").write_text(
                f"dataDir={data}\ntickTime={TICK_TIME_MS}\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\n"
                f"admin.enableServer=false\n4lw.commands.whitelist=*\n{members}"
            )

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
