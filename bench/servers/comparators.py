"""The servers that trioquorum can be compared with, if they are installed."""

from collections.abc import Callable, Collection
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.harness import machine
from bench.servers import etcd, floor, java, syncobj
from bench.servers.base import Servers


class Name(StrEnum):
    """A comparator's name on the command line."""

    JAVA = "java"
    ETCD = "etcd"
    PYSYNCOBJ = "pysyncobj"
    FLOOR = "floor"


class Comparator(NamedTuple):
    """A server to compare with. ``why_missing`` returns a one-line reason if it is not installed."""

    kind: type[Servers]
    why_missing: Callable[[], str | None]
    versions: Callable[[], dict[str, str]]


COMPARATORS: Final = {
    Name.JAVA: Comparator(java.JavaZooKeeper, java.why_missing, java.versions),
    Name.ETCD: Comparator(etcd.Etcd, etcd.why_missing, etcd.versions),
    Name.PYSYNCOBJ: Comparator(syncobj.PySyncObj, syncobj.why_missing, syncobj.versions),
    Name.FLOOR: Comparator(floor.Floor, floor.why_missing, floor.versions),
}


def describe(folder: Path, names: Collection[str]) -> dict[str, Any]:
    """Return ``machine.description``, with the versions of the comparators among ``names``."""
    found = machine.description(folder)
    for comparator in COMPARATORS.values():
        if comparator.kind.name in names:
            found |= comparator.versions()
    return found
