"""A batch of each type of request, for comparing its cost on an empty server and on a crowded one.

Each function in ``PROBES`` prepares what its requests need, and returns the turn that is counted. Reconfiguration and
SASL are missing, because the in-process peers have neither.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from bench.harness import wire
from bench.scenarios.instructions.peers import Ensemble
from bench.scenarios.production import crowd
from bench.scenarios.production.client import Request
from bench.scenarios.production.crowd import READ_ONLY, WORK
from bench.scenarios.production.workloads import MULTI, MULTI_READ, VALUE, check, create, delete, get, multi, succeeded
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.wire.records import Op

BATCH: Final = 32
CONNECTIONS: Final = 16 * BATCH
"""The number of connections that running all probes twice takes, at most."""

_SESSION_TIMEOUT_MS: Final = 30_000
_REPLY_BYTES_MAX: Final = 1 << 20
_READ: Final = f"{READ_ONLY}/parent"
_ANY_VERSION: Final = (-1).to_bytes(4, signed=True)
_DATA_WATCH: Final = (2).to_bytes(4)

Turn = list[tuple[int, bytes]]


class Driver:
    """A standalone server, and the clients of the probes and of the crowd. ``client`` is the session of the probes."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.ensemble = Ensemble(1, size + CONNECTIONS, extended_types=True)
        self._unused = iter(range(size + CONNECTIONS))
        self._names = itertools.count()
        self._members: list[int] = []
        [self.client] = self.open(1)
        self.call(self.client, [*crowd.create_top(), *map(create, (_READ, f"{_READ}/a", f"{_READ}/b", f"{WORK}/new"))])

    def add_crowd(self, kind: crowd.Kind) -> None:
        """Add a part of the crowd. All parts that have sessions share them."""
        for request in kind.prepare(self.size):
            self.call(self.client, [request])
        if kind.join is not None:
            self._members = self._members or self.open(self.size)
            for number, member in enumerate(self._members):
                self.call(member, kind.join(number, self.size))

    def connect(self, sessions: Iterable[wire.Session]) -> Turn:
        """Return the turn in which a new connection opens or resumes each of ``sessions``."""
        return [(next(self._unused), wire.connect_frame(session, _SESSION_TIMEOUT_MS)) for session in sessions]

    def open(self, count: int) -> list[int]:
        """Open ``count`` sessions, and return the numbers of their connections."""
        turn = self.connect([wire.Session()] * count)
        self.ensemble.process(turn)
        self.take_replies(turn)
        return [number for number, _ in turn]

    def call(self, client: int, requests: list[Request]) -> None:
        """Send ``requests``, which must succeed."""
        turn = encode_turn(client, requests)
        self.ensemble.process(turn)
        for (op, _), reply in zip(requests, self.take_replies(turn), strict=True):
            if op == MULTI:
                succeeded(reply[wire.REPLY_HEADER_BYTES :])

    def take_replies(self, turn: Turn) -> list[bytes]:
        """Remove the replies to ``turn`` from the outboxes, and return them.

        Raises:
            ServerRefused: a request failed or was not answered, or another client got an event.
        """
        replies, size = [], 0
        for number, sent in turn:
            connection = self.ensemble.connections[number]
            frames = FrameSplitter(_REPLY_BYTES_MAX).feed(b"".join(connection.outbox))
            if len(frames) != len(FrameSplitter(_REPLY_BYTES_MAX).feed(sent)):
                raise wire.ServerRefused("the number of replies differs from the number of requests")
            if connection.last_op == Op.CREATE_SESSION:
                wire.connected(frames[0])
            elif errors := {wire.REPLY.unpack_from(wire.frame(frame))[-1] for frame in frames} - {0}:
                raise wire.ServerRefused(f"requests failed with the error codes {errors}")
            replies += frames
            size += connection.outbox_bytes
        if self.ensemble.discard_replies() != size:
            raise wire.ServerRefused("a request triggered a watch of the crowd")
        return replies

    def new_path(self) -> str:
        """Return a path that has not been used."""
        return f"{WORK}/new/{next(self._names):06}"


def encode_turn(client: int, requests: Iterable[Request]) -> Turn:
    return [(client, b"".join(wire.request(xid, *request) for xid, request in enumerate(requests, 1)))]


def _repeat(op: int, body: bytes, driver: Driver) -> Turn:
    return encode_turn(driver.client, [(op, body)] * BATCH)


def _each_path(
    request_for: Callable[[str], Request], driver: Driver, before: Iterable[Callable[[str], Request]] = (create,)
) -> Turn:
    """Return a request for each of a batch of new paths, after sending the requests in ``before`` for it."""
    paths = [driver.new_path() for _ in range(BATCH)]
    for prepare in before:
        driver.call(driver.client, [prepare(path) for path in paths])
    return encode_turn(driver.client, map(request_for, paths))


def _with_path(op: int, rest: bytes) -> Callable[[str], Request]:
    return lambda path: (op, wire.text(path) + rest)


def _set_watches(op: int, lists: int, path: str) -> Request:
    """Return a request that sets a data watch on ``path``, followed by ``lists`` more lists than setWatches has."""
    return op, wire.set_watches_body(1 << 62, path) + bytes(4 * lists)


def _mixed_multi(repetitions: int, path: str) -> Request:
    set_data = _with_path(Op.SET_DATA, wire.frame(VALUE) + _ANY_VERSION)
    return multi([create(path), set_data(path), check(path), delete(path)] * repetitions)


def _create_sessions(driver: Driver) -> Turn:
    return driver.connect([wire.Session()] * BATCH)


def _reconnect(driver: Driver) -> Turn:
    turn = _create_sessions(driver)
    driver.ensemble.process(turn)
    return driver.connect(map(wire.connected, driver.take_replies(turn)))


def _close_sessions(ephemerals: int, driver: Driver) -> Turn:
    clients = driver.open(BATCH)
    for client in clients if ephemerals else ():
        driver.call(client, [create(driver.new_path(), flags=crowd.EPHEMERAL) for _ in range(ephemerals)])
    return [entry for client in clients for entry in encode_turn(client, [(Op.CLOSE_SESSION, b"")])]


def _new(request_for: Callable[[str], Request]) -> Callable[[Driver], Turn]:
    return partial(_each_path, request_for, before=())


_watch = partial(get, watch=True)

PROBES: Final[dict[str, Callable[[Driver], Turn]]] = {
    "ping": partial(_repeat, Op.PING, b""),
    "exists": partial(_repeat, Op.EXISTS, wire.get_body(_READ)),
    "getData": partial(_repeat, *get(_READ)),
    "getChildren": partial(_repeat, Op.GET_CHILDREN, wire.get_body(_READ)),
    "getChildren2": partial(_repeat, Op.GET_CHILDREN2, wire.get_body(_READ)),
    "getACL": partial(_repeat, Op.GET_ACL, wire.text(_READ)),
    "getAllChildrenNumber": partial(_repeat, Op.GET_ALL_CHILDREN_NUMBER, wire.text(_READ)),
    "getEphemerals": partial(_repeat, Op.GET_EPHEMERALS, wire.text("/")),
    "multiRead": partial(_repeat, *multi([get(f"{_READ}/a"), get(f"{_READ}/b")], MULTI_READ)),
    "sync": partial(_repeat, Op.SYNC, wire.text("/")),
    "whoAmI": partial(_repeat, Op.WHO_AM_I, b""),
    "auth": partial(_repeat, Op.AUTH, bytes(4) + wire.text("digest") + wire.text("user:password")),
    "create": _new(create),
    "create2": _new(lambda path: (Op.CREATE2, create(path)[1])),
    "create, ephemeral": _new(partial(create, flags=crowd.EPHEMERAL)),
    "createContainer": _new(crowd.create_container),
    "createTTL": _new(crowd.create_with_ttl),
    "setData": partial(_each_path, _with_path(Op.SET_DATA, wire.frame(VALUE) + _ANY_VERSION)),
    "setACL": partial(_each_path, _with_path(Op.SET_ACL, crowd.encode_acl("ip", "127.0.0.1") + _ANY_VERSION)),
    "delete": partial(_each_path, delete),
    "multi of 4": _new(partial(_mixed_multi, 1)),
    "multi of 20": _new(partial(_mixed_multi, 5)),
    "createSession": _create_sessions,
    "reconnect": _reconnect,
    "closeSession": partial(_close_sessions, 0),
    "closeSession, 5 ephemerals": partial(_close_sessions, 5),
    # These come last, so that the empty server has no watches during the others.
    "getData, watch": partial(_each_path, _watch),
    "setWatches": partial(_each_path, partial(_set_watches, Op.SET_WATCHES, 0)),
    "setWatches2": partial(_each_path, partial(_set_watches, Op.SET_WATCHES2, 2)),
    "addWatch": _new(crowd.add_watch),
    "addWatch, recursive": _new(partial(crowd.add_watch, recursive=True)),
    "checkWatches": partial(_each_path, _with_path(Op.CHECK_WATCHES, _DATA_WATCH), before=(create, _watch)),
    "removeWatches": partial(_each_path, _with_path(Op.REMOVE_WATCHES, _DATA_WATCH), before=(create, _watch)),
}


def prepare_turns(driver: Driver) -> Iterator[tuple[str, Turn]]:
    """Yield the name and turn of each probe, after a warm-up. The caller must process the turn before the next one."""
    for name, probe in PROBES.items():
        # Some requests pay for periodic work: emptying the caches of nodes, or computing a digest. The size of the
        # crowd would decide which ones, so this work is kept out of the counted turn.
        service = driver.ensemble.peers[0].service
        service.tree.nodes._read_cache.clear()
        driver.ensemble.process(warm_up := probe(driver))
        driver.take_replies(warm_up)
        turn = probe(driver)
        service.tree.nodes._pack_dirty()
        service._digests._txns_without_digest = 0
        service.db.digests.exact = False  # Otherwise every 128th transaction records the digest.
        yield name, turn
        driver.take_replies(turn)
