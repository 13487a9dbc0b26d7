"""Measures this process's memory against the limits that the system sets: its cgroup's, and its rlimits."""

import errno
from collections.abc import Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.system.platforms.memory import can_measure_memory, memory_rlimits, private_bytes, resident_bytes

PROC_CGROUP: Final = Path("/proc/self/cgroup")
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_UNLIMITED_BYTES: Final = 1 << 60  # cgroup v1 writes "no limit" as a number above this


class MemoryUsage(msgspec.Struct, frozen=True):
    """The bytes in use and the limit that applies to them (0: none). ``source`` names that limit for the operator."""

    used_bytes: int
    limit_bytes: int = 0
    source: str = ""

    @property
    def is_shared(self) -> bool:
        """Whether child processes count towards the limit. An rlimit applies to each process separately."""
        return bool(self.limit_bytes) and not self.source.startswith("RLIMIT")


def measure_memory(configured_bytes: int | None, children: Iterable[int] = ()) -> MemoryUsage | None:
    """Return the usage under the limit with the least headroom. A configured limit replaces those of the system.

    ``children`` are the ids of processes that share the limit. Returns ``None`` if the measurement fails, as it does
    without a free file descriptor. Only Linux is measured; other systems report no usage and no limit.
    """
    if not can_measure_memory():
        return MemoryUsage(0)
    resident = resident_bytes()
    if resident is None:
        return None
    resident += sum(private_bytes(pid) or 0 for pid in children)  # A child may just have exited.
    if configured_bytes is not None:
        return MemoryUsage(resident, configured_bytes, "memory_bytes_max")
    try:
        found = [MemoryUsage(resident, limit, "the cgroup") for limit in cgroup_limits()]
    except OSError:
        return None
    found += [MemoryUsage(used, limit, name) for name, used, limit in memory_rlimits()]
    return min(found, key=lambda it: it.limit_bytes - it.used_bytes, default=MemoryUsage(resident))


def cgroup_limits(membership: Path = PROC_CGROUP, root: Path = CGROUP_ROOT) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its ancestors, in version 1 or 2."""
    for path in _limit_files(_read(membership), root):
        text = _read(path).strip()
        if text.isdigit() and int(text) < _UNLIMITED_BYTES:
            yield int(text)


@lru_cache(maxsize=1)
def _limit_files(membership: str, root: Path) -> list[Path]:
    """Return the files that may hold a limit. Cached, because building the paths costs more than reading them."""
    files = []
    for line in membership.splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, names = root, ["memory.max", "memory.high"]  # Above memory.high, the kernel stalls the process.
        elif "memory" in controllers.split(","):
            mount, names = root / controllers, ["memory.limit_in_bytes"]
        else:
            continue
        # A container may see the host's path of its group, but has that group mounted at the root.
        relative = Path(group.lstrip("/"))
        files += [mount / directory / name for directory in (relative, *relative.parents) for name in names]
    return files


def _read(path: Path) -> str:
    """Return a file's text, or nothing on a system that does not provide it.

    Raises:
        OSError: the file may exist, but cannot be read now.
    """
    try:
        with path.open("rb", buffering=0) as file:  # Setting up a text file would cost more than reading it.
            return file.read().decode(errors="replace")
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.EPERM):
            return ""
        raise
