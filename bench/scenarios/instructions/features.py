"""Count each feature beside its fastest equivalent: ``python -m bench.scenarios.instructions.features NAMES``.

A feature has two sizes. For each, Cachegrind counts the work with the feature, and a reference that does the same job
without it. One line is printed per count: the row, the variant, and the process ids of two readings (``replay.py``).
"""

import gc
import io
import itertools
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from bench.harness import wire
from bench.scenarios.instructions.crowds import run_in_fork
from bench.scenarios.instructions.probes import Driver, encode_turn
from bench.scenarios.instructions.replay import take_reading
from bench.scenarios.production.client import Request
from bench.scenarios.production.crowd import WORK, add_watch, encode_acl
from bench.scenarios.production.workloads import MULTI_READ, create, delete, get, multi, set_data
from trioquorum.server.client_port.connection import Connection
from trioquorum.server.pipeline.audit import Audit
from trioquorum.server.process import log
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Op

FEATURE: Final = "feature"
REFERENCE: Final = "reference"

_WATCHERS: Final = 4000
_WRITES_IN_FLIGHT: Final = 40
_BATCH: Final = 256
_DELETES: Final = 500

Work = Callable[[], list[Connection]]
"""Sends the requests that are counted, and returns the connections that have sent them."""


class Feature(NamedTuple):
    """``prepare(size, is_reference)`` sets up a server, and returns the work that is counted."""

    prepare: Callable[[int, bool], Work]
    sizes: tuple[int, int]
    unit: str
    reference: str


def _send_together(driver: Driver, requests: list[Request]) -> Work:
    """Return the work of processing ``requests``, which one client has sent together."""
    turn = encode_turn(driver.client, requests)

    def work() -> list[Connection]:
        driver.ensemble.process(turn)
        return [driver.ensemble.connections[driver.client]]

    return work


def _create_with_acl(path: str, grantees: list[tuple[str, str]]) -> Request:
    entries = b"".join(encode_acl(*grantee)[4:] for grantee in grantees)
    return wire.CREATE, wire.text(path) + wire.text("") + len(grantees).to_bytes(4) + entries + bytes(4)


def _addresses(count: int) -> list[tuple[str, str]]:
    """Return the grantees of an ACL whose last entry is the only one that matches the client."""
    return [*(("ip", f"10.0.{number}.0/24") for number in range(count - 1)), ("ip", "127.0.0.1")]


def _read_protected(driver: Driver, grantees: list[tuple[str, str]], is_reference: bool) -> Work:
    path = driver.new_path()
    driver.call(driver.client, [create(path) if is_reference else _create_with_acl(path, grantees), *[get(path)] * 16])
    return _send_together(driver, [get(path)] * _BATCH)


def _read_with_addresses(entries: int, is_reference: bool) -> Work:
    return _read_protected(Driver(0), _addresses(entries), is_reference)


def _read_with_identities(identities: int, is_reference: bool) -> Work:
    driver, logins = Driver(0), [f"user-{number}:password" for number in range(identities)]
    driver.call(driver.client, [(Op.AUTH, bytes(4) + wire.text("digest") + wire.text(login)) for login in logins])
    names = [*(f"other-{number}:hash" for number in range(9)), digest_id(logins[-1].encode())]
    return _read_protected(driver, [("digest", name) for name in names], is_reference)


def _create_protected(entries: int, is_reference: bool) -> Work:
    driver, request_for = Driver(0), create if is_reference else partial(_create_with_acl, grantees=_addresses(entries))
    driver.call(driver.client, [request_for(driver.new_path()) for _ in range(16)])
    return _send_together(driver, [request_for(driver.new_path()) for _ in range(_BATCH)])


def _write_audited(writes: int, is_reference: bool) -> Work:
    driver = Driver(0)
    service = driver.ensemble.peers[0].service
    if not is_reference:
        log.configure("info", json=False, stream=io.StringIO())
        service.events.subscribe(log.log_events(1), traces=False)
        service._audit = Audit(service.events, "bench")
    driver.call(driver.client, [set_data(WORK)] * 16)
    return _send_together(driver, [set_data(WORK)] * writes)


def _delete_below_watchers(watchers: int, is_reference: bool) -> Work:
    driver = Driver(watchers)
    paths = [driver.new_path() for _ in range(_DELETES)]
    driver.call(driver.client, [create(path) for path in paths])
    for client in driver.open(watchers):
        driver.call(client, [add_watch(WORK, recursive=True)])
    deletes = [delete(path) for path in paths]
    return _send_together(driver, [multi(deletes)] if is_reference else deletes)


def _multi_reads_beside_events(readers: int, is_reference: bool) -> Work:
    """Keep writes with many watchers in flight until each reader has its reply. The reference has only one reader.

    The writes alternate between two groups of watchers, so that their events cannot be merged.
    """
    driver = Driver(_WATCHERS + readers)
    paths = [driver.new_path(), driver.new_path()]
    driver.call(driver.client, [create(path) for path in paths])
    for client in driver.open(_WATCHERS):
        driver.call(client, [add_watch(paths[client % 2], recursive=True)])
    writes = itertools.cycle(map(set_data, paths))
    ensemble, clients = driver.ensemble, driver.open(1 if is_reference else readers)
    service, writer = ensemble.peers[0].service, ensemble.connections[driver.client]
    service.sliced_apply.on_busy = list  # The loop below runs the slices.
    read, connections = multi([get("/app")], MULTI_READ), [ensemble.connections[client] for client in clients]

    def write() -> None:
        ensemble.process(encode_turn(driver.client, itertools.islice(writes, _WRITES_IN_FLIGHT - len(writer.waiting))))

    def work() -> list[Connection]:
        ensemble.process([entry for client in clients for entry in encode_turn(client, [read])])
        while any(connection.waiting for connection in connections):
            service.sliced_apply.run_slice()
            ensemble.discard_replies()
            write()
        return connections

    write()
    assert service.sliced_apply.busy
    return work


FEATURES: Final = {
    "multi-read": Feature(_multi_reads_beside_events, (5, 50), "readers beside watch events", "one reader"),
    "acl-read": Feature(_read_with_addresses, (10, 100), "ip entries", "an open ACL"),
    "acl-identities": Feature(_read_with_identities, (2, 20), "logins", "an open ACL"),
    "acl-create": Feature(_create_protected, (10, 100), "entries", "an open ACL"),
    "watched-deletes": Feature(_delete_below_watchers, (500, 5000), "watchers", "one multi"),
    "audit": Feature(_write_audited, (8, 256), "pipelined writes", "no audit log"),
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
