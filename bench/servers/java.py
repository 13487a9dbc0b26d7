"""Apache ZooKeeper from Debian's ``zookeeper`` package, or from the jars in the directory ``ZOOKEEPER_JARS``."""

import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

from bench.servers.base import HOST, ZooKeepers
from tests.kit.launcher import SERVER, java_command, java_missing, package_version, write_zoo_cfg

POM: Final = Path(__file__).with_name("pom.xml")
_KEEP_COMPILER_THREADS: Final = "-XX:-UseDynamicNumberOfCompilerThreads"  # The CPU time of an ended thread is unknown.


def why_missing() -> str | None:
    """Return a one-line reason why ZooKeeper cannot be compared, or None if it can."""
    missing = java_missing()
    return missing and f"{missing}: the comparison is skipped"


def download_published_release(folder: Path) -> Path:
    """Replace ``folder`` with the jars of the ZooKeeper release that the published figures compare with, and return it.

    Raises:
        OSError: Maven is not installed.
        CalledProcessError: the download failed.
    """
    shutil.rmtree(folder, ignore_errors=True)
    goal = ["dependency:copy-dependencies", f"-DoutputDirectory={folder}"]
    subprocess.run(["mvn", "--quiet", "--batch-mode", "-f", str(POM), *goal], check=True)
    return folder


@cache
def versions() -> dict[str, str]:
    """Versions of the virtual machine and of ZooKeeper."""
    java = subprocess.run(["java", "-version"], capture_output=True, text=True, check=True)
    return {"java": java.stderr.splitlines()[1].strip(), "zookeeper": package_version() or "unknown"}


class JavaZooKeeper(ZooKeepers):
    """ZooKeeper with its defaults, except for free ports and for allowing ``mntr``, which reports the flush count."""

    name = "java"
    is_jvm = True
    heap_mb = 1000
    """The limit of the heap. The default is that of ZooKeeper's own start script."""

    def write_files(self) -> None:
        for i, ports in self.peers.items():
            folder = self.peer_folder(i)
            lines = [
                "tickTime=2000",
                "initLimit=10",
                "syncLimit=5",
                f"clientPort={ports.client}",
                f"clientPortAddress={HOST}",
                f"admin.serverPort={ports.admin}",
                "4lw.commands.whitelist=srvr,mntr",
            ]
            if self.many_clients:
                lines.append("maxClientCnxns=0")
            if len(self.peers) > 1:
                for j, other in self.peers.items():
                    lines.append(f"server.{j}={HOST}:{self.quorum_port(j, seen_by=i)}:{other.election}")
            write_zoo_cfg(folder / "zoo.cfg", folder / "data", lines, i if len(self.peers) > 1 else None)

    def snapshot_every(self, txns: int) -> None:
        for i in self.peers:
            with (self.peer_folder(i) / "zoo.cfg").open("a") as file:
                file.write(f"snapCount={txns}\n")

    def command(self, i: int) -> list[str]:
        folder = self.peer_folder(i)
        options = [f"-Xmx{self.heap_mb}m", _KEEP_COMPILER_THREADS]
        return [*java_command(folder, SERVER, jvm=options), str(folder / "zoo.cfg")]

    def client_command(self) -> list[str]:
        """Return the command that runs zkCli against the first peer."""
        main = "org.apache.zookeeper.ZooKeeperMain"
        return [*java_command(self.peer_folder(1), main, jvm=()), "-server", f"{HOST}:{self.peers[1].client}"]

    def data_folders(self, i: int) -> list[Path]:
        return [self.peer_folder(i) / "data" / "version-2"]
