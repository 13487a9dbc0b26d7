"""Hand-built histories of transactions and calls, for the tests of the history checkers."""

from typing import Any

import pytest

from trioquorum.client import OPEN_ACL, State
from trioquorum.errors import Code
from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.checkers import check_history, trees
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.simulator.history import Call, ClientHistory, EventReceived, SessionRecord, StateChange
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    CreateRequest,
    DataResponse,
    EventType,
    Op,
    PathResponse,
    PathWatchRequest,
    SetDataRequest,
    Stat,
    StatResponse,
)
from trioquorum.wire.txn import CloseSessionTxn, CreateSessionTxn, CreateTxn, ErrorTxn, SetDataTxn, Txn, TxnHeader

ACL = list(OPEN_ACL)

TIMEOUT_MS = 10_000

A, B = 0xA, 0xB

CHANGED, DELETED = EventType.NODE_DATA_CHANGED, EventType.NODE_DELETED

CREATED, CHILDREN = EventType.NODE_CREATED, EventType.NODE_CHILDREN_CHANGED


class Story:
    """A hand-built history of transactions and calls. A transaction's number is both its zxid and its time in ms."""

    def __init__(self) -> None:
        self.txns: list[tuple[int, Txn]] = []
        self.now = 0.0
        self.history = ClientHistory(clock=lambda: self.now)
        self.records: dict[int, SessionRecord] = {}
        self._xids: dict[int, int] = {}

    # Transactions

    def txn(self, session: int, xid: int, kind: Op, record: Record, time_ms: int | None = None) -> int:
        zxid = len(self.txns) + 1
        header = TxnHeader(session, xid, zxid, zxid if time_ms is None else time_ms, kind)
        self.txns.append((zxid, Txn(header, record)))
        return zxid

    def opens(self, session: int) -> SessionRecord:
        record = self.records[session] = self.history.session(f"client-{session:x}")
        record.session, record.timeout_ms = session, TIMEOUT_MS
        self.txn(session, 0, Op.CREATE_SESSION, CreateSessionTxn(TIMEOUT_MS))
        return record

    def closes(self, session: int, *, xid: int = 0, paths: list[str] | None = None, time_ms: int | None = None) -> int:
        return self.txn(session, xid, Op.CLOSE_SESSION, CloseSessionTxn(paths), time_ms)

    def turns(self, session: int, state: State) -> None:
        position, now = self.history.step()
        self.records[session].seen.append(StateChange(state, position, now))

    # Calls

    def begins(self, session: int, op: Op, request: Record | None, *, watched: bool = False) -> Call:
        xid = self._xids[session] = self._xids.get(session, 0) + 1
        position, now = self.history.step()
        body = b"" if request is None else request.encode()
        record = self.records[session]
        call = Call(record.client, session, xid, op, body, watched, position, now)
        record.calls.append(call)
        return call

    def ends(self, call: Call, zxid: int | None, result: Any = None, error: Code | None = None) -> Call:
        call.ended, call.ended_at = self.history.step()
        call.zxid, call.result, call.error = zxid, result, error
        self.records[call.session].seen.append(call)
        return call

    def creates(self, session: int, path: str, data: bytes = b"", *, ephemeral: bool = False, count: int = 1) -> Call:
        call = self.begins(session, Op.CREATE, CreateRequest(path, data, ACL, int(ephemeral)))
        zxid = self.txn(session, call.xid, Op.CREATE, CreateTxn(path, data, ACL, ephemeral, count))
        return self.ends(call, zxid, PathResponse(path))

    def sets(self, session: int, path: str, data: bytes, version: int, expected: int = -1) -> Call:
        call = self.begins(session, Op.SET_DATA, SetDataRequest(path, data, expected))
        zxid = self.txn(session, call.xid, Op.SET_DATA, SetDataTxn(path, data, version))
        return self.ends(call, zxid, StatResponse(self.stat(path)))

    def notify(self, session: int, kind: EventType, path: str, zxid: int) -> None:
        position, now = self.history.step()
        self.records[session].seen.append(EventReceived(kind, path, zxid, position, now))

    def gets(self, session: int, path: str, zxid: int, data: bytes, stat: Stat, *, watched: bool = False) -> Call:
        call = self.begins(session, Op.GET_DATA, PathWatchRequest(path, watched), watched=watched)
        return self.ends(call, zxid, DataResponse(data, stat))

    def fails(self, session: int, op: Op, request: Record, code: Code) -> Call:
        call = self.begins(session, op, request)
        return self.ends(call, self.txn(session, call.xid, Op.ERROR, ErrorTxn(code)), error=code)

    def stat(self, path: str) -> Stat:
        """Return the stat of ``path`` in the tree that the transactions produce."""
        return Stat.decode(self.tree().nodes[path].stat)

    def tree(self) -> DataTree:
        tree = DataTree()
        for _, txn in self.txns:
            apply_txn(tree, txn)
        return tree

    def truth(self) -> CommittedHistory:
        return CommittedHistory(self.txns, self.tree())

    def check(self) -> None:
        truth = self.truth()
        check_history(self.history, truth)
        trees.check_matches_model(truth)


def two_sessions() -> Story:
    story = Story()
    story.opens(A)
    story.opens(B)
    return story


def refused(story: Story, *facts: str) -> None:
    with pytest.raises(InvariantViolation) as violation:
        story.check()
    for fact in facts:
        assert fact in str(violation.value)


def reconnects(story: Story) -> None:
    story.turns(B, State.CONNECTING)
    story.turns(B, State.CONNECTED)
