"""Measures this process's memory against the limits that the system sets: its cgroup's, and its rlimits."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.portable import memory_rlimits, resident_bytes

PROC_CGROUP: Final = Path("/proc/self/cgroup")
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_UNLIMITED_BYTES: Final = 1 << 60  # cgroup v1 writes "no limit" as a number above this


class MemoryUsage(msgspec.Struct, frozen=True):
    """The bytes in use and the limit that applies to them (0: none). ``source`` names that limit for the operator."""

    used_bytes: int
    limit_bytes: int = 0
    source: str = ""


def measure_memory(configured_bytes: int | None) -> MemoryUsage:
    """Return the usage under the limit with the least headroom. A configured limit replaces those of the system."""
    resident = resident_bytes() or 0
    if configured_bytes is not None:
        return MemoryUsage(resident, configured_bytes, "memory_bytes_max")
    found = [MemoryUsage(resident, limit, "the cgroup") for limit in cgroup_limits()]
    found += [MemoryUsage(used, limit, name) for name, used, limit in memory_rlimits()]
    return min(found, key=lambda it: it.limit_bytes - it.used_bytes, default=MemoryUsage(resident))


def cgroup_limits(membership: Path = PROC_CGROUP, root: Path = CGROUP_ROOT) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its ancestors, in version 1 or 2."""
    for line in _read(membership).splitlines():
        _, controllers, group = line.split(":", 2)
        if not controllers:
            mount, name = root, "memory.max"
        elif "memory" in controllers.split(","):
            mount, name = root / controllers, "memory.limit_in_bytes"
        else:
            continue
        # A container may see the host's path of its group, but has that group mounted at the root.
        relative = Path(group.lstrip("/"))
        for directory in (relative, *relative.parents):
            text = _read(mount / directory / name).strip()
            if text.isdigit() and int(text) < _UNLIMITED_BYTES:
                yield int(text)


def _read(path: Path) -> str:
    """Return a file's text, or nothing on a system that does not have it."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
