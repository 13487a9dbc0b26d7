"""Curator's locks, semaphores and elections are mutually exclusive with ours on the same path.

``CURATOR_JARS`` names a directory with Curator and its dependencies; ``curator/pom.xml`` explains how to fill it.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import trio

from tests.client.recipe_kinds import admitted_beside
from tests.kit.launcher import SMALL_JVM
from trioquorum.client import blocking, connect_tcp
from trioquorum.client.recipes import Election, Lock, ReadWriteLock, Semaphore
from trioquorum.errors import TimedOut
from trioquorum.testing import ZooKeeper

JARS = os.environ.get("CURATOR_JARS")
SOURCE = Path(__file__).parent / "curator/Locks.java"
PATH = "/shared"

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(shutil.which("javac") is None, reason="no JDK (Debian: default-jdk-headless)"),
    pytest.mark.skipif(JARS is None, reason="CURATOR_JARS names no folder with Curator"),
]


@pytest.fixture(scope="module")
def classes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile ``SOURCE`` once for all tests, and return the directory of its classes."""
    directory = tmp_path_factory.mktemp("classes")
    options = [*(f"-J{option}" for option in SMALL_JVM), "-proc:none", "-cp", f"{JARS}/*", "-d", str(directory)]
    subprocess.run(["javac", *options, str(SOURCE)], check=True)
    return directory


class Curator:
    """Curator's lock in a process of its own."""

    def __init__(self, classes: Path, hosts: str, kind: str, log: Path) -> None:
        command = ["java", *SMALL_JVM, "-cp", f"{classes}:{JARS}/*", SOURCE.stem, hosts, PATH, kind]
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, bufsize=1
            )

    async def ask(self, line: str) -> str:
        return await trio.to_thread.run_sync(self._ask, line)

    def _ask(self, line: str) -> str:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{line}\n")
        return self.process.stdout.readline().strip()

    def stop(self) -> None:
        self.process.communicate(timeout=30)


OURS = {
    "lock": lambda client: Lock(client, PATH, names="curator").held,
    "reader": lambda client: ReadWriteLock(client, PATH, names="curator").writing,
    "writer": lambda client: ReadWriteLock(client, PATH, names="curator").reading,
    "lease": lambda client: Semaphore(client, PATH, 1, names="curator").held,
    "leader": lambda client: Election(client, PATH, names="curator").leading,
}


def check_other_kinds(hosts: str, kind: str) -> None:
    """Try all our recipes beside Curator's holder. Its semaphore stores no count, so ours apply their own."""
    expected = {
        "reader": [("reader", "kazoo"), ("reader", "curator")],
        "lease": [("two leases", "curator"), ("three leases", "curator")],
    }
    with blocking.Client(hosts) as client:
        assert admitted_beside(client, PATH) == expected.get(kind, [])


@pytest.mark.parametrize("kind", OURS)
def test_recipes_are_mutually_exclusive_with_curator(tmp_path: Path, classes: Path, kind: str) -> None:
    async def main(hosts: str, curator: Curator) -> None:
        async with connect_tcp(hosts) as client:
            ours = OURS[kind](client)
            assert await curator.ask("acquire 60000") == "true"
            with pytest.raises(TimedOut):
                async with ours(timeout=1):
                    raise AssertionError("held twice")
            await trio.to_thread.run_sync(check_other_kinds, hosts, kind)
            assert await curator.ask("release") == "released"
            async with ours(timeout=20):
                assert await curator.ask("acquire 1000") == "false"
            assert await curator.ask("acquire 20000") == "true"
            assert await curator.ask("release") == "released"

    with ZooKeeper() as zookeeper:
        curator = Curator(classes, zookeeper.hosts, kind, tmp_path / "log")
        try:
            trio.run(main, zookeeper.hosts, curator)
        finally:
            curator.stop()
