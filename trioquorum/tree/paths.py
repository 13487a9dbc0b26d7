"""Path validation (client-protocol §13), and sets of paths that scale to millions of entries.

A path is a string that starts with ``/``; the root is ``/``.
"""

from collections.abc import Container, Iterable, Iterator
from heapq import merge
from typing import Final

from trioquorum.wire.jute import Text
from trioquorum.wire.paths import ILLEGAL_IN_PATH

ROOT: Final = "/"
SYSTEM: Final = "/zookeeper"
QUOTA: Final = "/zookeeper/quota"
CONFIG: Final = "/zookeeper/config"
SPECIAL: Final = frozenset({ROOT, SYSTEM, QUOTA, CONFIG})
"""Paths that no client may delete."""


def validate_path(path: Text) -> bool:
    """Whether a node may have this path: absolute, no empty, ``.`` or ``..`` component, no forbidden character."""
    if not path or path[0] != "/":
        return False
    if path.isascii() and path.isprintable() and not ("//" in path or "/." in path or path[-1] == "/"):
        return True  # Fast path for nearly all paths, much cheaper than the regular expression below.
    return path == ROOT or ILLEGAL_IN_PATH.search(path) is None


def is_well_formed(path: Text) -> bool:
    """The check that every write makes before it looks at the tree (§8.2): the path has a ``/`` and no NUL."""
    return path is not None and "/" in path and "\0" not in path


def parent_of(path: str) -> str:
    """Return the parent path; ``/`` for the root's children and for the root itself."""
    return path[: path.rfind("/")] or ROOT


def sequence_suffix(cversion: int) -> str:
    """Format the suffix of a sequential node: the parent's stored cversion, zero-padded to ten characters (§14)."""
    return str(cversion).zfill(10)


MISSES_CHARS_MAX: Final = 256 << 10
"""The total length of the paths that an ``AncestorSearch`` remembers."""


class AncestorSearch:
    """Tests whether a path is in the subtree of one of ``roots``, such as the paths with a quota or a recursive watch.

    Walking up to the root for every write would make all writes pay for one quota or watch anywhere. Writes repeat
    their parents, so the paths that are outside all subtrees are remembered. The owner of ``roots`` must call ``reset``
    after adding one.
    """

    __slots__ = ("_chars", "_roots", "misses")

    def __init__(self, roots: Container[str]) -> None:
        self._roots = roots
        self.misses: set[str] = set()
        """Paths that are known to be outside all subtrees. Testing this first saves the call of ``covers``."""
        self._chars = 0

    def covers(self, path: str) -> bool:
        """Return whether ``path`` or one of its ancestors is a root."""
        ancestor = path
        while ancestor not in self._roots:
            if ancestor == ROOT:
                self._remember(path)
                return False
            ancestor = parent_of(ancestor)
        return True

    def _remember(self, path: str) -> None:
        if self._chars + len(path) > MISSES_CHARS_MAX:
            self.reset()
        self.misses.add(path)
        self._chars += len(path)

    def reset(self) -> None:
        """Forget the results of earlier searches."""
        self.misses.clear()
        self._chars = 0


# Large sets of paths are sharded, so that iterating or emptying one can yield between shards.

UNSHARDED_PATHS_MAX: Final = 4096
"""A plain set is used up to this size: copying, sorting or freeing this many paths takes a millisecond or two."""

_SHARDS: Final = 512


class ShardedPathSet:
    """A set of paths, sharded by hash."""

    __slots__ = ("_count", "_shards")

    def __init__(self, paths: Iterable[str]) -> None:
        self._count = 0
        self._shards: list[set[str]] = [set() for _ in range(_SHARDS)]
        for path in paths:
            self.add(path)

    def __len__(self) -> int:
        return self._count

    def add(self, path: str) -> None:
        """Add a path, which must not be in the set."""
        self._shards[hash(path) % _SHARDS].add(path)
        self._count += 1

    def discard(self, path: str) -> None:
        """Remove a path, which must be in the set."""
        self._shards[hash(path) % _SHARDS].remove(path)
        self._count -= 1

    def pop(self) -> str:
        """Remove and return any path of a non-empty set. ``add`` and ``discard`` must not be called afterwards."""
        parts = self._shards
        while not parts[-1]:
            parts.pop()
        self._count -= 1
        return parts[-1].pop()

    def walk(self) -> Iterator[str]:
        """Yield every path that stays in the set during the iteration."""
        for part in self._shards:
            yield from sorted(part)


PathSet = set[str] | ShardedPathSet


def sorted_in_slices(paths: Iterable[str]) -> Iterator[str | None]:
    """Yield the paths in sorted order, with a ``None`` after every millisecond or two of sorting."""
    rest = list(paths)
    parts: list[list[str]] = []
    while len(rest) > UNSHARDED_PATHS_MAX:
        parts.append(sorted(rest[-UNSHARDED_PATHS_MAX:]))
        del rest[-UNSHARDED_PATHS_MAX:]
        yield None
    yield from merge(*parts, sorted(rest)) if parts else sorted(rest)


def add_path(paths: PathSet, path: str) -> PathSet:
    """Add a new path to ``paths`` and return the set to use from now on, which is sharded once it is large."""
    paths.add(path)
    return ShardedPathSet(paths) if isinstance(paths, set) and len(paths) > UNSHARDED_PATHS_MAX else paths


def iter_paths(paths: PathSet) -> Iterator[str]:
    """Iterate over a set that may change concurrently; the paths are sorted as long as the set is small."""
    return iter(sorted(paths)) if isinstance(paths, set) else paths.walk()
