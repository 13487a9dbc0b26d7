"""Chooses the number of pytest-xdist workers from the cores and the memory that this process may use."""

import re
from contextlib import suppress
from pathlib import Path

from trioquorum.server.process.memory import CGROUP_ROOT, PROC_CGROUP, cgroup_limits

WORKERS_MAX = 8
"""Each worker collects all tests, so more workers gain little."""

WORKERS_PER_CORE = 2
"""Many tests wait in real time, so one worker does not keep a core busy."""

WORKER_BYTES = 700 << 20
"""A worker needs about 400 MB. The rest is for the servers that it starts, and for the controlling process."""


def count_workers(cores, memory_bytes):
    """Return the number of workers, at least one. ``memory_bytes`` is None if it is unknown."""
    by_memory = WORKERS_MAX if memory_bytes is None else memory_bytes // WORKER_BYTES
    return max(1, min(WORKERS_MAX, WORKERS_PER_CORE * cores, by_memory))


def read_usable_memory(meminfo=Path("/proc/meminfo"), membership=PROC_CGROUP, root=CGROUP_ROOT):
    """Return the machine's available bytes, capped by the container's limit; None if the system reports neither."""
    limits = list(cgroup_limits(membership, root))
    with suppress(OSError):
        if available := re.search(rb"^MemAvailable:\s+(\d+) kB", meminfo.read_bytes(), re.MULTILINE):
            limits.append(int(available[1]) << 10)
    return min(limits, default=None)
