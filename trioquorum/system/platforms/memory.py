"""Measuring and limiting the memory of a process, which only Linux supports."""

import ctypes
import mmap
import sys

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


def _read_statm(pid: int | str = "self") -> list[bytes]:
    """Return the page counts of a process. Servers read them every second, so the file is opened without a buffer."""
    with open(f"/proc/{pid}/statm", "rb", buffering=0) as file:  # noqa: PTH123  (a Path would double the cost)
        return file.read().split()


def resident_bytes() -> int | None:
    """Return the resident set size of this process; ``None`` where there is no ``/proc``."""
    try:
        return int(_read_statm()[1]) * mmap.PAGESIZE
    except OSError:
        return None


def private_bytes(pid: int) -> int | None:
    """Return the resident memory of a process without its shared pages; ``None`` if it cannot be read."""
    try:
        pages = _read_statm(pid)
    except OSError:
        return None
    return (int(pages[1]) - int(pages[2])) * mmap.PAGESIZE


def limit_data_bytes(more_bytes: int) -> None:
    """Make allocations fail once this process has grown by ``more_bytes``. Only Linux enforces this."""
    if sys.platform == "linux":
        used = int(_read_statm()[5]) * mmap.PAGESIZE
        soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
        if soft == resource.RLIM_INFINITY or used + more_bytes < soft:
            resource.setrlimit(resource.RLIMIT_DATA, (used + more_bytes, hard))


def memory_rlimits() -> list[tuple[str, int, int]]:
    """Return the name, current usage and limit of each finite memory rlimit; empty where there is no ``/proc``."""
    if sys.platform != "linux":
        return []
    kinds = (("RLIMIT_AS", resource.RLIMIT_AS, 0), ("RLIMIT_DATA", resource.RLIMIT_DATA, 5))
    limits = [(name, field, resource.getrlimit(kind)[0]) for name, kind, field in kinds]
    try:
        return [
            (name, int(_read_statm()[field]) * mmap.PAGESIZE, limit)
            for name, field, limit in limits
            if limit != resource.RLIM_INFINITY
        ]
    except OSError:
        return []
