"""Count every probe beside each crowd, under Cachegrind: ``python -m bench.scenarios.instructions.crowds SELECTION``.

The crowds are none, each part alone, each pair of parts, and all parts. With the selection ``whole``, they are only the
first and the last. Building a crowd takes far longer than the probes, so each is built in a fork of a smaller one.

One line is printed for each crowd and probe: their names, and the process ids of two readings (``replay.py``).
"""

import gc
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from bench.scenarios.instructions.probes import Driver, prepare_turns
from bench.scenarios.instructions.replay import take_reading
from bench.scenarios.production.crowd import KINDS, SIZE

EMPTY: Final = "empty"
WHOLE: Final = "whole"
PAIRS: Final = "pairs"

_POOL_BYTES: Final = 16 << 10
_SPARE_POOLS: Final = 64
_POOLED_LENGTHS: Final = range(15, 480, 16)
"""One length of ``bytes`` for each size of block from 48 to 512 bytes, which CPython takes from pools."""


def _reserve_pools() -> list[bytes]:
    """Return objects that keep nearly empty pools of each block size in use.

    A server whose pools happen to be full takes and returns a whole pool for each temporary object. That adds up to 3 %
    to a request, and depends on the layout of the heap instead of the crowd.
    """
    kept = []
    for length in _POOLED_LENGTHS:
        per_pool = _POOL_BYTES // sys.getsizeof(bytes(length))
        kept += [bytes(length) for _ in range(_SPARE_POOLS * per_pool)][:: per_pool // 2]
    return kept


def _count_probes(driver: Driver, crowd: str) -> None:
    _reserved = _reserve_pools()
    for name, turn in prepare_turns(driver):
        before = take_reading()
        driver.ensemble.process(turn)
        print(crowd, name, before, take_reading(), sep="\t", flush=True)


def _count_with(driver: Driver, parts: list[str], later: list[str], selection: str) -> None:
    """Add the last of ``parts`` to the crowd. Count that crowd, and its extensions by ``later`` parts."""
    if parts:
        driver.add_crowd(KINDS[parts[-1]])
    if len(parts) == len(KINDS):
        _count_probes(driver, WHOLE)
    elif not parts or (selection == PAIRS and len(parts) <= 2):
        run_in_fork(partial(_count_probes, driver, " + ".join(parts) or EMPTY))
    for at, part in enumerate(later):
        leads_to_whole = len(parts) + len(later) - at == len(KINDS)
        if leads_to_whole or (selection == PAIRS and len(parts) < 2):
            run_in_fork(partial(_count_with, driver, [*parts, part], later[at + 1 :], selection))


def run_in_fork(work: Callable[[], None]) -> None:
    """Run ``work`` in a child process, and exit if it fails."""
    if os.fork() == 0:
        work()
        os._exit(0)
    if os.wait()[1]:
        sys.exit(1)


if __name__ == "__main__":
    gc.disable()
    _count_with(Driver(SIZE), [], list(KINDS), sys.argv[1])
