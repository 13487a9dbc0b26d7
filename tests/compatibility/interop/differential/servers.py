"""The ``zoo.cfg`` from which both Apache ZooKeeper and trioquorum are started."""

import base64
import hashlib
from pathlib import Path
from typing import Final

from tests.kit.launcher import Kind, Zookeeper, ZookeeperGroup, port_tables

SUPER: Final = b"super:secret"
SESSION_TIMEOUT_MS: Final = 3_600_000
"""Longer than any test: an abandoned session would expire at a different zxid on each side."""

_SUPER_DIGEST: Final = "super:" + base64.b64encode(hashlib.sha1(SUPER).digest()).decode()

# Flushing would only cost time here, and the sweep would come at moments of its own.
_ZOO_CFG: Final = f"""\
tickTime=2000
initLimit=60
syncLimit=60
maxSessionTimeout={SESSION_TIMEOUT_MS}
maxClientCnxns=0
forceSync=no
4lw.commands.whitelist=*
reconfigEnabled=true
extendedTypesEnabled=true
enforceQuota=true
DigestAuthenticationProvider.superDigest={_SUPER_DIGEST}
"""
_PROPERTIES: Final = {"znode.container.checkIntervalMs": "86400000"}


class Servers(ZookeeperGroup):
    """One standalone server, or voters 1 to ``count``."""

    def __init__(self, kind: Kind, folder: Path, count: int) -> None:
        ids = range(1, count + 1)
        client, quorum, election = port_tables(ids, 3)
        members = {i: f"server.{i}=127.0.0.1:{quorum[i]}:{election[i]}" for i in ids if count > 1}
        lines = [*_ZOO_CFG.splitlines(), *members.values()]
        super().__init__(
            {
                i: Zookeeper(
                    kind, folder / f"peer{i}", client[i], lines, my_id=i if members else None, properties=_PROPERTIES
                )
                for i in ids
            }
        )

    def leader_last(self) -> list[int]:
        """Wait until all serve. Return the client ports with the leader's last, because it validates the most."""
        modes = self.wait_serving()
        return [self.ports[i] for i in sorted(modes, key=lambda i: modes[i] == "leader")]
