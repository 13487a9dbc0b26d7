"""Hypothesis strategies for writes, and two clients that send them to a server."""

from hypothesis import strategies as st
from hypothesis.strategies import SearchStrategy

from tests.tree.kit import OPEN, Connection, Server, at, create, set_acl, set_data
from trioquorum.wire.jute import Record
from trioquorum.wire.records import Acl, IntResponse, MultiHeader, Op
from trioquorum.wire.txn import Txn, decode_txn

PATHS = ["/a", "/b", "/a/a", "/a/b", "/b/a", "/a/a/a", "/a/s-0000000000"]

ACLS = [OPEN, [Acl(31, "world", "anyone"), Acl(1, "ip", "10.0.0.1")], [Acl(31, "ip", "127.0.0.1")]]

Step = tuple[str, int, str, int, int]

paths = st.sampled_from(PATHS)
versions = st.sampled_from([-1, -1, -1, 0, 1])
who = st.integers(0, 1)
creates = st.tuples(st.just("create"), who, paths, st.sampled_from([0, 0, 1, 2, 4]), st.integers(0, 2))
deletes = st.tuples(st.just("delete"), who, paths, versions, st.just(0))
sets = st.tuples(st.just("set"), who, paths, versions, st.integers(0, 2))
acls = st.tuples(st.just("acl"), who, paths, versions, st.integers(0, 2))
closes = st.tuples(st.just("close"), who, st.just(""), st.just(0), st.just(0))
nodes: SearchStrategy[Step] = st.one_of(creates, creates, deletes, sets)


def request(step: Step) -> tuple[int, Record]:
    do, _, path, number, more = step
    if do == "create":
        op = Op.CREATE_CONTAINER if number == 4 else Op.CREATE
        return op, create(path, bytes(more), ACLS[more], number)
    if do == "delete":
        return Op.DELETE, at(path, number)
    if do == "set":
        return Op.SET_DATA, set_data(path, bytes(more), number)
    return Op.SET_ACL, set_acl(path, ACLS[more], number)


class Clients:
    """Two clients, whose sessions are opened again when they were closed; every transaction in ``txns``."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.sessions = iter(range(1, 1000))
        self.txns: list[Txn] = []
        self.waiting: list[Txn] = []
        self.open = [Connection(next(self.sessions)) for _ in range(2)]
        for client in self.open:
            self._connect(client)

    def _connect(self, client: Connection) -> None:
        self.server.tracker.add(client.session, 10_000, 0)
        self._keep(self.server.prepare(client, Op.CREATE_SESSION, IntResponse(10_000)))

    def _keep(self, txn: Txn) -> None:
        self.txns.append(decode_txn(txn.encode()))
        self.waiting.append(txn)

    def prepare(self, step: Step | list[Step]) -> Txn:
        """Return the transaction for a step, without applying it."""
        server = self.server
        if isinstance(step, list):
            parts = [request(one) for one in step]
            body = b"".join(MultiHeader(op, False, -1).encode() + part.encode() for op, part in parts)
            txn = server.prepare(self.open[0], Op.MULTI, body + MultiHeader(-1, True, -1).encode())
        elif step[0] == "close":
            txn = server.prepare(self.open[step[1]], Op.CLOSE_SESSION)
        else:
            txn = server.prepare(self.open[step[1]], *request(step))
        self._keep(txn)
        if txn.header.type == Op.CLOSE_SESSION:
            fresh = Connection(next(self.sessions))
            self.open = [fresh if client.session == txn.header.session else client for client in self.open]
            self._connect(fresh)
        return txn

    def commit(self) -> None:
        for txn in self.waiting:
            self.server.commit(txn)
        self.waiting.clear()
