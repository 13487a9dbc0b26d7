"""Count each feature beside its fastest equivalent: ``python -m bench.scenarios.instructions.features NAMES``.

A feature has two sizes. For each, Cachegrind counts the work with the feature, and a reference that does the same job
without it. One line is printed per count: the row, the variant, and the process ids of two readings (``replay.py``).
"""

import gc
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from bench.scenarios.instructions.crowds import run_in_fork
from bench.scenarios.instructions.probes import Driver, encode_turn
from bench.scenarios.instructions.replay import take_reading
from bench.scenarios.production.crowd import WORK, add_watch
from bench.scenarios.production.workloads import MULTI_READ, get, multi, set_data
from trioquorum.server.connection import Connection

FEATURE: Final = "feature"
REFERENCE: Final = "reference"

_WATCHERS: Final = 4000
_WRITES_IN_FLIGHT: Final = 40

Work = Callable[[], list[Connection]]
"""Sends the requests that are counted, and returns the connections that have sent them."""


class Feature(NamedTuple):
    """``prepare(size, is_reference)`` sets up a server, and returns the work that is counted."""

    prepare: Callable[[int, bool], Work]
    sizes: tuple[int, int]
    unit: str
    reference: str


def _watch_work(driver: Driver, watchers: int) -> None:
    for client in driver.open(watchers):
        driver.call(client, [add_watch(WORK, recursive=True)])


def _multi_reads_beside_events(readers: int, is_reference: bool) -> Work:
    """Keep writes with many watchers in flight until each reader has its reply. The reference has only one reader."""
    driver = Driver(_WATCHERS + readers)
    _watch_work(driver, _WATCHERS)
    ensemble, clients = driver.ensemble, driver.open(1 if is_reference else readers)
    service, writer = ensemble.peers[0].service, ensemble.connections[driver.client]
    service.sliced_apply.on_busy = list  # The loop below runs the slices.
    read, connections = multi([get("/app")], MULTI_READ), [ensemble.connections[client] for client in clients]

    def write() -> None:
        ensemble.process(encode_turn(driver.client, [set_data(WORK)] * (_WRITES_IN_FLIGHT - len(writer.waiting))))

    def work() -> list[Connection]:
        ensemble.process([entry for client in clients for entry in encode_turn(client, [read])])
        while any(connection.waiting for connection in connections):
            service.sliced_apply.run_slice()
            ensemble.discard_replies()
            write()
        return connections

    write()
    return work


FEATURES: Final = {
    "multi-read": Feature(_multi_reads_beside_events, (5, 50), "readers beside watch events", "one reader"),
}


def _count(name: str, size: int, variant: str) -> None:
    feature = FEATURES[name]
    work = feature.prepare(size, variant == REFERENCE)
    before = take_reading()
    work()
    print(f"{name}, {size} {feature.unit}", variant, before, take_reading(), sep="\t", flush=True)


def main(names: list[str]) -> None:
    """Count each size and variant of the named features in a process of its own."""
    gc.disable()
    for name in names:
        for size in FEATURES[name].sizes:
            for variant in (FEATURE, REFERENCE):
                run_in_fork(partial(_count, name, size, variant))


if __name__ == "__main__":
    main(sys.argv[1].split(","))
