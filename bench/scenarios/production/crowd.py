"""The crowd: sessions, watches and znodes that a real server holds, and that have nothing to do with a request.

A workload writes below ``WORK`` and may read below ``READ_ONLY``. The crowd watches their ancestors in every way that
these requests do not trigger. A recursive watch on an ancestor is triggered by every write, so only ``READ_ONLY`` has
them. All other znodes of the crowd are below ``/app/crowd``.

The crowd is defined by requests, so that the same one is built in ZooKeeper, in real servers and in the instruction
counts. ``size`` is its number of sessions, and the other numbers are proportional to it.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from bench.harness import wire
from bench.scenarios.production.client import Request
from bench.scenarios.production.workloads import children, create, get, multi

SIZE: Final = 5000
WORK: Final = "/app/work"
READ_ONLY: Final = "/app/read-only"

EPHEMERAL: Final = 1
_CONTAINER: Final = 4
_PERSISTENT_WITH_TTL: Final = 5
_TTL_MS: Final = 24 * 3600 * 1000
_HOME: Final = "/app/crowd"
_QUOTAS: Final = f"/zookeeper/quota{_HOME}"
_SETTINGS_PER_SESSION: Final = 11
_EXPIRING_PER_SESSION: Final = 20
_SESSIONS_PER_QUOTA: Final = 5
_OPERATIONS_PER_MULTI: Final = 250


class Kind(NamedTuple):
    """A part of the crowd. One client sends ``prepare(size)``, and then each session sends ``join(number, size)``."""

    prepare: Callable[[int], Iterable[Request]] = lambda size: ()
    join: Callable[[int, int], list[Request]] | None = None


def create_top() -> list[Request]:
    """Return the requests that precede all parts of the crowd."""
    return [create(path) for path in ("/app", WORK, READ_ONLY, _HOME, f"{_HOME}/members")]


def _create_expiring(size: int) -> Iterator[Request]:
    """Create TTL znodes and containers, none of which expires during a run."""
    for number in range(size * _EXPIRING_PER_SESSION // 2):
        parent = f"{_HOME}/expiring-{number // 500}"
        if number % 500 == 0:
            yield create(parent)
        yield create_with_ttl(f"{parent}/ttl-{number}")
        yield create_container(f"{parent}/container-{number}")


def _create_settings(size: int) -> Iterator[Request]:
    yield create(f"{_HOME}/settings")
    yield from (create(f"{_HOME}/settings/{number}") for number in range(size))


def _watch_once(number: int, size: int) -> list[Request]:
    settings = [f"{_HOME}/settings/{(number + offset) % size}" for offset in range(_SETTINGS_PER_SESSION)]
    data_watches = [get(path, watch=True) for path in ("/", "/app", WORK, *settings)]
    return [*data_watches, children("/", watch=True), children("/app", watch=True)]


def _watch_persistently(number: int, size: int) -> list[Request]:
    del size
    return [add_watch("/app"), add_watch(f"{_HOME}/inbox-{number}")]


def _watch_recursively(number: int, size: int) -> list[Request]:
    del size
    return [add_watch(READ_ONLY, recursive=True), add_watch(f"{_HOME}/cache-{number}", recursive=True)]


def _create_member(number: int, size: int) -> list[Request]:
    del size
    return [create(f"{_HOME}/members/{number}", flags=EPHEMERAL)]


def _create_private(size: int) -> Iterator[Request]:
    yield create(f"{_HOME}/private")
    for number in range(size):
        acl = encode_acl("digest", f"user-{number}:hash")
        yield wire.CREATE, wire.text(f"{_HOME}/private/{number}") + wire.text("") + acl + bytes(4)


def _create_quotas(size: int) -> Iterator[Request]:
    yield from map(create, ("/zookeeper/quota/app", _QUOTAS))
    for number in range(size // _SESSIONS_PER_QUOTA):
        yield from map(create, (f"{_HOME}/tenant-{number}", f"{_QUOTAS}/tenant-{number}"))
        yield create(f"{_QUOTAS}/tenant-{number}/zookeeper_limits", b"count=1000,bytes=-1")
        yield create(f"{_QUOTAS}/tenant-{number}/zookeeper_stats", b"count=0,bytes=0")


def _in_multis(requests_for: Callable[[int], Iterator[Request]]) -> Callable[[int], Iterator[Request]]:
    def multis(size: int) -> Iterator[Request]:
        requests = requests_for(size)
        while batch := list(itertools.islice(requests, _OPERATIONS_PER_MULTI)):
            yield multi(batch)

    return multis


KINDS: Final = {
    "TTL and container znodes": Kind(_in_multis(_create_expiring)),
    "ordinary watches": Kind(_in_multis(_create_settings), _watch_once),
    "ephemerals": Kind(join=_create_member),
    "persistent watches": Kind(join=_watch_persistently),
    "recursive watches": Kind(join=_watch_recursively),
    "ACLs": Kind(_in_multis(_create_private)),
    "quotas": Kind(_create_quotas),
}
"""The parts of the crowd, beginning with those that take longest to build. Together, each session has 20 watches."""


# Requests


def add_watch(path: str, *, recursive: bool = False) -> Request:
    return wire.ADD_WATCH, wire.text(path) + int(recursive).to_bytes(4)


def create_container(path: str) -> Request:
    return wire.CREATE_CONTAINER, create(path, flags=_CONTAINER)[1]


def create_with_ttl(path: str) -> Request:
    return wire.CREATE_TTL, create(path, flags=_PERSISTENT_WITH_TTL)[1] + _TTL_MS.to_bytes(8)


def encode_acl(scheme: str, identity: str) -> bytes:
    """Encode an ACL that grants all permissions to one identity."""
    return (1).to_bytes(4) + (31).to_bytes(4) + wire.text(scheme) + wire.text(identity)
