"""Moves a large server's memory onto transparent huge pages: with a large tree, TLB misses dominate request time.

Linux does this only on request when ``THP_SETTING`` is set to ``madvise``, the default on most systems.
"""

import ctypes
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import trio

from trioquorum.system.platforms.memory import resident_bytes
from trioquorum.system.polling.timers import sleep_aligned

THP_SETTING: Final = Path("/sys/kernel/mm/transparent_hugepage/enabled")
POLL_S: Final = 5.0
RESIDENT_BYTES_MIN: Final = 256 << 20
"""Resident size at which collapsing starts; at half this size it had no measurable benefit."""

GROWTH_FACTOR: Final = 1.25
"""New allocations use small pages, so memory is collapsed again after the process has grown by this factor."""

PAGE_BYTES: Final = 2 << 20
RESIDENT_FRACTION_MIN: Final = 0.9
"""Minimum resident fraction of a region; collapsing a sparser one would increase memory use."""

_MADV_COLLAPSE: Final = 25


async def collapse_memory() -> None:
    """Collapse memory into huge pages as the process grows; returns immediately if huge pages are unavailable."""
    due = RESIDENT_BYTES_MIN
    try:
        while "[never]" not in THP_SETTING.read_text():
            await sleep_aligned(POLL_S)
            resident = resident_bytes() or 0
            if resident >= due:
                due = int(resident * GROWTH_FACTOR)
                await trio.to_thread.run_sync(collapse)
    except OSError:  # not Linux, or a container that hides these files
        pass
    await trio.lowlevel.checkpoint()


def collapse() -> None:
    """Collapse the heap into huge pages. Takes a second or two per gigabyte and blocks other threads for milliseconds.

    It has no effect on kernels before 6.1, or if no huge pages are free.
    """
    advise = ctypes.CDLL(None).madvise
    for start, size in _dense_regions():
        advise(ctypes.c_void_p(start), ctypes.c_size_t(size), _MADV_COLLAPSE)


def _dense_regions() -> Iterator[tuple[int, int]]:
    """Yield the address and size of each anonymous, writable and densely populated memory region."""
    start = size = 0
    for line in Path("/proc/self/smaps").read_text().splitlines():
        words = line.split()
        if not words[0].endswith(":"):
            first, _, last = words[0].partition("-")
            start, size = int(first, 16), int(last, 16) - int(first, 16)
            if words[1] != "rw-p" or words[5:] not in ([], ["[heap]"]):
                size = 0
        elif words[0] == "Rss:" and size >= PAGE_BYTES and int(words[1]) << 10 >= RESIDENT_FRACTION_MIN * size:
            yield start, size
