"""Paths: which are valid (client-protocol §13), and sets of them that can grow very large.

A path is text that starts with ``/``; the root is ``/``.
"""

import re
from collections.abc import Iterable, Iterator
from heapq import merge
from typing import Final

from trioquorum.wire.jute import Text

ROOT: Final = "/"
SYSTEM: Final = "/zookeeper"
QUOTA: Final = "/zookeeper/quota"
CONFIG: Final = "/zookeeper/config"
SPECIAL = frozenset({ROOT, SYSTEM, QUOTA, CONFIG})
"""Paths that no client may delete."""

_ILLEGAL = re.compile(
    r"//|/$|/\.\.?(?:/|$)|[\0-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff\U00010000-\U0010ffff]",
)


def validate_path(path: Text) -> bool:
    """Whether a node may have this path: absolute, no empty, ``.`` or ``..`` component, no forbidden character."""
    if path is None or not path.startswith("/"):
        return False
    if path.isascii() and path.isprintable() and not ("//" in path or "/." in path or path.endswith("/")):
        return True  # Nearly every path, for a fraction of what the search below costs.
    return path == ROOT or _ILLEGAL.search(path) is None


def roughly_valid(path: Text) -> bool:
    """What every write checks before it looks at the tree (§8.2): there is a ``/`` and no NUL."""
    return path is not None and "/" in path and "\0" not in path


def parent_of(path: str) -> str:
    """The path in front of the last ``/``; ``/`` for the root's children and for the root itself."""
    return path[: path.rfind("/")] or ROOT


def sequence_suffix(cversion: int) -> str:
    """What a sequential create appends: the parent's stored cversion, ten digits wide, a sign in front (§14)."""
    return f"{cversion:010d}" if cversion >= 0 else f"-{-cversion:09d}"


# Sets of paths that may become very large: in parts, so that walking or emptying one can pause between them.

FEW_MAX: Final = 4096
"""This many paths are copied, sorted or given up in a millisecond or two: a plain set is enough for them."""

_PARTS: Final = 512


class ManyPaths:
    """A set of paths, by their hashes in parts."""

    __slots__ = ("_count", "_parts")

    def __init__(self, paths: Iterable[str]) -> None:
        self._count = 0
        self._parts: list[set[str]] = [set() for _ in range(_PARTS)]
        for path in paths:
            self.add(path)

    def __len__(self) -> int:
        return self._count

    def add(self, path: str) -> None:
        """Add a path that is not there."""
        self._parts[hash(path) % _PARTS].add(path)
        self._count += 1

    def discard(self, path: str) -> None:
        """Remove a path that is there."""
        self._parts[hash(path) % _PARTS].remove(path)
        self._count -= 1

    def pop(self) -> str:
        """Remove some path, of which there must be one; nothing may be added or discarded afterwards."""
        parts = self._parts
        while not parts[-1]:
            parts.pop()
        self._count -= 1
        return parts[-1].pop()

    def walk(self) -> Iterator[str]:
        """Every path that stays there meanwhile."""
        for part in self._parts:
            yield from sorted(part)


PathSet = set[str] | ManyPaths


def sorted_slowly(paths: Iterable[str]) -> Iterator[str | None]:
    """Every path in order, and ``None`` wherever a millisecond or two went by without one."""
    rest = list(paths)
    parts: list[list[str]] = []
    while len(rest) > FEW_MAX:
        parts.append(sorted(rest[-FEW_MAX:]))
        del rest[-FEW_MAX:]
        yield None
    yield from merge(*parts, sorted(rest)) if parts else sorted(rest)


def with_path(paths: PathSet, path: str) -> PathSet:
    """``paths`` with one that is not there; the set to go on with."""
    paths.add(path)
    return ManyPaths(paths) if isinstance(paths, set) and len(paths) > FEW_MAX else paths


def walked(paths: PathSet) -> Iterator[str]:
    """Every path that stays there, in order as long as there are few, while others come and go."""
    return iter(sorted(paths)) if isinstance(paths, set) else paths.walk()
