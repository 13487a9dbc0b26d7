"""Moves a large server's memory onto huge pages: with a large tree, most of a request's time is address translation.

Linux does it only on request where ``SWITCH`` says ``madvise``, as it does on most systems.
"""

import ctypes
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import trio

SWITCH: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")
POLL_S: Final = 5.0
RESIDENT_BYTES_MIN: Final = 256 << 20
"""With half of that nothing was gained."""

GROWN: Final = 1.25
"""Memory that is allocated later has small pages again; it is collapsed when the process has grown by this factor."""

PAGE_BYTES: Final = 2 << 20
FULL: Final = 0.9
"""A region with more holes would take up more memory than before."""

_MADV_COLLAPSE: Final = 25


async def collapse_memory() -> None:
    """A task of every server; ends at once where the operator or the system has no huge pages to give."""
    due = RESIDENT_BYTES_MIN
    try:
        while "[never]" not in SWITCH.read_text():
            await trio.sleep(POLL_S)
            resident = resident_bytes()
            if resident >= due:
                due = int(resident * GROWN)
                await trio.to_thread.run_sync(collapse)
    except OSError:  # another system, or a container that shows less of it
        pass
    await trio.lowlevel.checkpoint()


def resident_bytes() -> int:
    """What this process takes of the memory."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def collapse() -> None:
    """Put the objects of this process on huge pages: a second or two for a gigabyte, others wait for milliseconds.

    Kernels before 6.1 refuse, and so does one that finds no room: then all stays as it is.
    """
    advise = ctypes.CDLL(None).madvise
    for start, size in _full_regions():
        advise(ctypes.c_void_p(start), ctypes.c_size_t(size), _MADV_COLLAPSE)


def _full_regions() -> Iterator[tuple[int, int]]:
    """Address and size of the memory that holds objects: written, of no file, and with few holes."""
    start = size = 0
    for line in Path("/proc/self/smaps").read_text().splitlines():
        words = line.split()
        if not words[0].endswith(":"):
            first, _, last = words[0].partition("-")
            start, size = int(first, 16), int(last, 16) - int(first, 16)
            if words[1] != "rw-p" or words[5:] not in ([], ["[heap]"]):
                size = 0
        elif words[0] == "Rss:" and size >= PAGE_BYTES and int(words[1]) << 10 >= FULL * size:
            yield start, size
