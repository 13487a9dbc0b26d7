"""Apache ZooKeeper from Debian's ``zookeeper`` package, or another release.

``ZOOKEEPER_JARS`` names a directory with its jars and dependencies; ``BENCH_JAVA_CLASSPATH`` is a whole class path.
"""

import os
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

from bench.servers import HOST, ZooKeepers

_JARS: Final = Path("/usr/share/java")
_OTHER_JARS: Final = "ZOOKEEPER_JARS"
_CLASS_PATH: Final = "BENCH_JAVA_CLASSPATH"
_MAIN: Final = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
_NETTY: Final = "netty-*[a-z].jar"  # for TLS; the links without a version
_LOGGING: Final = ("slf4j-log4j12.jar", "log4j-1.2.jar")
_HEAP: Final = "-Xmx1000m"  # what upstream's own start script passes
_LOG4J: Final = """\
log4j.rootLogger=INFO, OUT
log4j.appender.OUT=org.apache.log4j.ConsoleAppender
log4j.appender.OUT.layout=org.apache.log4j.PatternLayout
log4j.appender.OUT.layout.ConversionPattern=%d{ISO8601} %-5p [%t] %c{1}: %m%n
"""


def why_missing() -> str | None:
    """Return a one-line reason why ZooKeeper cannot be compared, or None if it can."""
    if shutil.which("java") is None:
        return "no java on PATH: the comparison is skipped (Debian: apt-get install zookeeper)"
    if _CLASS_PATH not in os.environ and not _named(_jars()):
        return f"no zookeeper jar in {_jars()}: the comparison is skipped (Debian: apt-get install zookeeper)"
    return None


def _jars() -> Path:
    return Path(os.environ.get(_OTHER_JARS) or _JARS)


def _named(folder: Path) -> list[Path]:
    """Return the main ZooKeeper jars in ``folder`` whose names contain a version."""
    return sorted(folder.glob("zookeeper-[0-9]*.jar"))


@cache
def versions() -> dict[str, str]:
    """Versions of the virtual machine and of ZooKeeper."""
    java = subprocess.run(["java", "-version"], capture_output=True, text=True, check=True)
    if _CLASS_PATH in os.environ:
        zookeeper = f"from {_CLASS_PATH}"
    else:
        zookeeper = _named(_jars())[-1].stem.removeprefix("zookeeper-")
    return {"java": java.stderr.splitlines()[1].strip(), "zookeeper": zookeeper}


def _class_path(folder: Path) -> str:
    """Return the class path: the directory of the log4j configuration, then the jars."""
    given = os.environ.get(_CLASS_PATH)
    if given is None and _OTHER_JARS in os.environ:
        given = f"{_jars()}/*"
    if given is not None:
        return f"{folder}:{given}"
    jars = [_JARS / "zookeeper.jar", *(_JARS / jar for jar in _LOGGING), *sorted(_JARS.glob(_NETTY))]
    return ":".join(str(it) for it in (folder, *jars) if it.exists())


class JavaZooKeeper(ZooKeepers):
    """ZooKeeper with its defaults, except for free ports and for allowing ``mntr``, which reports the flush count."""

    name = "java"

    def write_files(self) -> None:
        for i, ports in self.peers.items():
            folder = self.peer_folder(i)
            (folder / "data").mkdir()
            lines = [
                "tickTime=2000",
                "initLimit=10",
                "syncLimit=5",
                f"dataDir={folder / 'data'}",
                f"clientPort={ports.client}",
                f"clientPortAddress={HOST}",
                f"admin.serverPort={ports.admin}",
                "4lw.commands.whitelist=srvr,mntr",
            ]
            if self.many_clients:
                lines.append("maxClientCnxns=0")
            if len(self.peers) > 1:
                lines += [f"server.{j}={HOST}:{other.quorum}:{other.election}" for j, other in self.peers.items()]
                (folder / "data" / "myid").write_text(f"{i}\n")
            (folder / "zoo.cfg").write_text("\n".join(lines) + "\n")
            (folder / "log4j.properties").write_text(_LOG4J)

    def snapshot_every(self, txns: int) -> None:
        for i in self.peers:
            with (self.peer_folder(i) / "zoo.cfg").open("a") as file:
                file.write(f"snapCount={txns}\n")

    def command(self, i: int) -> list[str]:
        folder = self.peer_folder(i)
        return ["java", _HEAP, "-cp", _class_path(folder), _MAIN, str(folder / "zoo.cfg")]

    def client_command(self) -> list[str]:
        """Return the command that runs zkCli against the first peer."""
        main = "org.apache.zookeeper.ZooKeeperMain"
        return ["java", "-cp", _class_path(self.peer_folder(1)), main, "-server", f"{HOST}:{self.peers[1].client}"]

    def data_folders(self, i: int) -> list[Path]:
        return [self.peer_folder(i) / "data" / "version-2"]
