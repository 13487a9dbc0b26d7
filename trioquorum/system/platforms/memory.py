"""Measuring and limiting the memory of a process, which only Linux supports."""

import ctypes
import mmap
import sys
from pathlib import Path

from trioquorum.system.platforms import LINUX

if sys.platform != "win32":
    import resource


def can_measure_memory() -> bool:
    """Return whether this system reports memory usage, so that a missing measurement is a failure."""
    return LINUX


def release_free_memory() -> None:
    """Return the free pages of the C heap to the system, if the C library can (glibc)."""
    if LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def resident_bytes() -> int | None:
    """Return the resident set size of this process; ``None`` where there is no ``/proc``."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None


def private_bytes(pid: int) -> int | None:
    """Return the resident memory of a process without its shared pages; ``None`` if it cannot be read."""
    try:
        pages = Path(f"/proc/{pid}/statm").read_bytes().split()
    except OSError:
        return None
    return (int(pages[1]) - int(pages[2])) * mmap.PAGESIZE


def limit_data_bytes(more_bytes: int) -> None:
    """Make allocations fail once this process has grown by ``more_bytes``. Only Linux enforces this."""
    if sys.platform == "linux":
        used = int(Path("/proc/self/statm").read_bytes().split()[5]) * mmap.PAGESIZE
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        if soft == resource.RLIM_INFINITY or used + more_bytes < soft:
            resource.setrlimit(resource.RLIMIT_DATA, (used + more_bytes, hard))


def memory_rlimits() -> list[tuple[str, int, int]]:
    """Return the name, current usage and limit of each finite memory rlimit; empty where there is no ``/proc``."""
    if sys.platform != "linux":
        return []
    try:
        pages = Path("/proc/self/statm").read_bytes().split()
    except OSError:
        return []
    kinds = (("RLIMIT_AS", resource.RLIMIT_AS, pages[0]), ("RLIMIT_DATA", resource.RLIMIT_DATA, pages[5]))
    found = [(name, int(used) * mmap.PAGESIZE, resource.getrlimit(kind)[0]) for name, kind, used in kinds]
    return [each for each in found if each[2] != resource.RLIM_INFINITY]
