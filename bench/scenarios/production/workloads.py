"""Steady workloads. Each function creates its znodes below ``root`` and starts its clients; it documents its unit."""

import itertools
from collections.abc import Callable, Iterable
from struct import pack
from typing import Final

from bench.harness import wire
from bench.scenarios.production.client import Load, Request, Script

SYNC: Final = 9
CHECK: Final = 13
GET_CHILDREN2: Final = 12
MULTI: Final = 14
MULTI_READ: Final = 22
EPHEMERAL_SEQUENTIAL: Final = 3
SEQUENTIAL: Final = 2
VALUE: Final = bytes(100)
CLIENTS: Final = 24
HERD_WATCHERS: Final = 300
HERD_CHILDREN: Final = 5000


def gets(load: Load, root: str) -> None:
    """One getData."""
    load.prepare([create(root, VALUE)])
    for session in load.open(CLIENTS):
        session.play(_repeat(load, [get(root)]))


def sets(load: Load, root: str) -> None:
    """One setData."""
    load.prepare(create(path) for path in (root, *(f"{root}/{n}" for n in range(CLIENTS))))
    for n, session in enumerate(load.open(CLIENTS)):
        session.play(_repeat(load, [set_data(f"{root}/{n}")]))


def insert(load: Load, root: str) -> None:
    """An insert like ClickHouse's: a sequential create, a multi of 8 that commits the part, and a multi of 4."""
    tables = [f"{root}/table-{n:032}" for n in range(CLIENTS)]
    leaves = ("", "/blocks", "/log", "/numbers", "/parts", "/replica")
    load.prepare([create(root), *(create(table + leaf) for table in tables for leaf in leaves)])

    def script(table: str) -> Script:
        for n in itertools.count():
            number = _path((yield create(f"{table}/numbers/block-", flags=EPHEMERAL_SEQUENTIAL)))
            block, part, entry = f"{table}/blocks/{n:040}", f"{table}/parts/all_{n}_{n}_0", f"{table}/log/log-{n:010}"
            commit = [check(table), check(f"{table}/replica"), create(f"{table}/log/log-", bytes(250), SEQUENTIAL)]
            commit += [delete(number), create(block, bytes(20)), create(part, bytes(70))]
            succeeded((yield multi([*commit, set_data(f"{table}/replica"), set_data(f"{table}/log")])))
            succeeded((yield multi([check(f"{table}/replica"), delete(block), delete(part), delete(entry)])))
            load.done += 1

    for table, session in zip(tables, load.open(CLIENTS), strict=True):
        session.play(script(table))


def multi_20(load: Load, root: str) -> None:
    """A multi of 20: alternately 10 creates and 10 sets, and 10 deletes and 10 checks."""
    owned = [[f"{root}/{n}-{k}" for k in range(10)] for n in range(CLIENTS)]
    load.prepare(map(create, [root, *itertools.chain(*owned)]))
    for paths, session in zip(owned, load.open(CLIENTS), strict=True):
        add = multi(op for path in paths for op in (create(f"{path}-new", VALUE), set_data(path)))
        remove = multi(op for path in paths for op in (delete(f"{path}-new"), check(path)))
        session.play(_repeat(load, [add, remove], succeeded))


def multi_read_50(load: Load, root: str) -> None:
    """A multiRead of 50 getData, out of 10,000 znodes."""
    batches = [[f"{root}/topic-{n}-{k}" for k in range(50)] for n in range(200)]
    load.prepare([create(root), *(multi(create(path, VALUE) for path in paths) for paths in batches)])
    requests = [multi(map(get, paths), MULTI_READ) for paths in batches]
    for n, session in enumerate(load.open(CLIENTS)):
        session.play(_repeat(load, requests[8 * n :] + requests[: 8 * n], succeeded))


def locks(load: Load, root: str) -> None:
    """One attempt at a contended lock: create an ephemeral sequential znode, list its siblings, delete it."""
    load.prepare(create(path) for path in (root, *(f"{root}/{n}" for n in range(CLIENTS // 4))))

    def script(lock: str) -> Script:
        while True:
            ticket = _path((yield create(f"{lock}/lock-", flags=EPHEMERAL_SEQUENTIAL)))
            yield children(lock)
            yield delete(ticket)
            load.done += 1

    for n, session in enumerate(load.open(CLIENTS)):
        session.play(script(f"{root}/{n // 4}"))


def herd(load: Load, root: str) -> None:
    """One event and one list: 300 watchers list 5,000 children again, which change as soon as all have done so."""
    names = [f"{root}/member-{n:010}" for n in range(HERD_CHILDREN)]
    writer = load.prepare(
        [create(root), *(multi(map(create, names[at : at + 500])) for at in range(0, len(names), 500))]
    )
    changes = itertools.cycle([create(f"{root}/new"), delete(f"{root}/new")])
    listed = itertools.count(1)

    def on_list(reply: bytes) -> None:
        if int.from_bytes(reply[:4]) < HERD_CHILDREN:
            raise wire.ServerRefused("a child list is incomplete")
        load.done += 1
        if next(listed) % HERD_WATCHERS == 0:
            writer.send(next(changes))

    for session in load.open(HERD_WATCHERS):
        session.on_event = lambda session=session: session.send(children(root, watch=True), on_list)
        session.on_event()


STEADY: Final[dict[str, Callable[[Load, str], None]]] = {
    "get": gets,
    "set": sets,
    "insert": insert,
    "multi-20": multi_20,
    "multi-read-50": multi_read_50,
    "locks": locks,
    "herd": herd,
}


def _repeat(load: Load, requests: list[Request], verify: Callable[[bytes], object] = len) -> Script:
    for request in itertools.cycle(requests):
        verify((yield request))
        load.done += 1


def _path(reply: bytes) -> str:
    return reply[4:].decode()


def succeeded(reply: bytes) -> None:
    """Check a multi's reply: its header reports success even if it failed, but then its first result is an error."""
    if int.from_bytes(reply[:4], signed=True) == -1:
        raise wire.ServerRefused("a multi failed")


# Requests


def create(path: str, data: bytes = b"", flags: int = 0) -> Request:
    return wire.CREATE, wire.create_body(path, data)[:-4] + flags.to_bytes(4)


def delete(path: str) -> Request:
    return wire.DELETE, wire.delete_body(path)


def check(path: str) -> Request:
    return CHECK, wire.delete_body(path)


def get(path: str, *, watch: bool = False) -> Request:
    return wire.GET_DATA, wire.get_body(path, watch=watch)


def set_data(path: str) -> Request:
    return wire.SET_DATA, wire.set_body(path, VALUE)


def sync(path: str) -> Request:
    return SYNC, wire.text(path)


def children(path: str, *, watch: bool = False) -> Request:
    return GET_CHILDREN2, wire.get_body(path, watch=watch)


def multi(requests: Iterable[Request], op: int = MULTI) -> Request:
    parts = [pack(">i?i", kind, False, -1) + body for kind, body in requests]
    return op, b"".join(parts) + pack(">i?i", -1, True, -1)
