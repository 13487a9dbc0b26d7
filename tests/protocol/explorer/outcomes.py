"""A model of one session's pipelined writes, whose connections break (client-protocol §22).

It drives the client's ``settle``, the server's ``find_outcomes`` and ``RecentResults``, and the leader's retraction.

The writes of a broken connection stay in transit, and may reach the leader at any later time, in their order. Only a
retraction stops them, which is as weak as beside a ZooKeeper server. The server that answers a query may have loaded a
snapshot at any zxid, and may have memory for any number of results. Its retraction may be unconfirmed, and it may then
lag behind by any number of writes. A caller may cancel its call while that is held.

The properties are that no write is executed twice, that the writes are executed in the order of their calls, and that
each call returns its own result.

Replication is a single log here. Reads, leader changes, fuzzy trees and local sessions are left to the simulator.
"""

from dataclasses import dataclass
from itertools import product
from types import SimpleNamespace
from typing import NamedTuple

from tests.protocol.explorer.search import Model, require
from trioquorum.client.settling import Failure, HeldCall, Step, settle
from trioquorum.server.pipeline.outcomes import find_outcomes
from trioquorum.server.storage.results import RESULT_BYTES, RecentResults
from trioquorum.tree.apply import Applied
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.sessions import SessionTracker
from trioquorum.wire.outcomes import TRACKED_XID_MIN, OutcomeQuery
from trioquorum.wire.records import Op
from trioquorum.wire.txn import TxnHeader

SESSION = 1
EXECUTED_TWICE = "a write was executed twice"
OUT_OF_ORDER = "a write was executed after a later one"
WRONG_RESULT = "a call returned a result that is not its own"


class Write(NamedTuple):
    """One copy of a call's request. Calls are numbered in their order."""

    call: int
    xid: int


class State(NamedTuple):
    """``links`` has the writes in transit on each connection. A write's zxid is its position in ``log``."""

    unanswered: tuple[Write, ...]
    links: tuple[tuple[Write, ...], ...]
    next_xid: int
    log: tuple[Write, ...] = ()
    last_zxid: int = 0
    retraction_xid: int = 0
    is_holding: bool = False
    cancelled: frozenset[int] = frozenset()


@dataclass(frozen=True)
class OutcomesModel(Model):
    """A client sends ``writes`` at once, and uses at most this many ``connections``."""

    writes: int = 3
    connections: int = 3

    def initial(self):
        writes = tuple(Write(call, TRACKED_XID_MIN + call) for call in range(self.writes))
        return State(writes, (writes,), TRACKED_XID_MIN + self.writes)

    def actions(self, state):
        yield from (("deliver", at) for at, link in enumerate(state.links) if link)
        if not state.unanswered:
            return
        if len(state.links) < self.connections:
            yield ("reconnect",)
        if state.is_holding:
            yield from (("cancel", write.call) for write in state.unanswered)
            zxids = range(len(state.log) + 1)
            yield from (("ask", *choice) for choice in product(zxids, range(self.writes + 2)))
            yield from (("ask-unconfirmed", applied) for applied in zxids if applied >= state.last_zxid)
        elif state.unanswered[0] in state.log:
            yield ("reply",)

    def step(self, state, action):
        match action:
            case ("deliver", at):
                return _deliver(state, at)
            case ("reconnect",):
                return state._replace(links=(*state.links, ()), is_holding=True)
            case ("cancel", call):
                return state._replace(cancelled=state.cancelled | {call})
            case ("reply",):
                zxid = state.log.index(state.unanswered[0]) + 1
                return state._replace(unanswered=state.unanswered[1:], last_zxid=zxid)
            case ("ask", loaded_zxid, results_max):
                retracted = state._replace(retraction_xid=state.next_xid, next_xid=state.next_xid + 1)
                return _settle(retracted, _ask(state, len(state.log), loaded_zxid, results_max, is_retracted=True))
            case ("ask-unconfirmed", applied_zxid):
                return _settle(state, _ask(state, applied_zxid, 0, self.writes + 1, is_retracted=False))

    def check(self, state):
        calls = [write.call for write in state.log]
        require(len(set(calls)) == len(calls), EXECUTED_TWICE)
        require(calls == sorted(calls), OUT_OF_ORDER)

    def describe(self, state):
        executed, unanswered = ([write.call for write in writes] for writes in (state.log, state.unanswered))
        return f"executed {executed}, {'held' if state.is_holding else 'unanswered'} {unanswered}"


def _deliver(state, at):
    """Let the leader execute or refuse the next write of a connection."""
    write, *rest = state.links[at]
    tracker = SessionTracker(2000)
    tracker.add(SESSION, 10_000, 0)
    tracker.retract_before(SESSION, state.retraction_xid)
    log = state.log if tracker.is_retracted(SESSION, write.xid) else (*state.log, write)
    return state._replace(links=(*state.links[:at], tuple(rest), *state.links[at + 1 :]), log=log)


def _ask(state, applied_zxid, loaded_zxid, results_max, *, is_retracted):
    """Return the outcomes of the held writes from a server in this condition."""
    tree = DataTree()
    tree.sessions[SESSION], tree.last_zxid = 10_000, loaded_zxid
    results = RecentResults(tree, results_max * RESULT_BYTES)
    for zxid, write in enumerate(state.log[loaded_zxid:applied_zxid], loaded_zxid + 1):
        results.add(TxnHeader(SESSION, write.xid, zxid, 0, Op.DELETE), Applied(0, Op.DELETE), is_exact=True)
    client = SimpleNamespace(session=SESSION, auth=(), has_retracted=is_retracted)
    query = OutcomeQuery(state.last_zxid, [write.xid for write in state.unanswered])
    return find_outcomes(query, client, tree, results, False, lambda *_: (0, b""))


def _settle(state, outcomes):
    """Let the client return, resend or fail each held call."""
    obstacles = [Failure.ABANDONED if write.call in state.cancelled else None for write in state.unanswered]
    calls = [HeldCall(True, outcome.verdict, obstacle) for outcome, obstacle in zip(outcomes, obstacles, strict=True)]
    resent = []
    for write, outcome, decision in zip(state.unanswered, outcomes, settle(calls), strict=True):
        if decision is Step.RETURN:
            require(state.log[outcome.zxid - 1 : outcome.zxid] == (write,), WRONG_RESULT)
        elif isinstance(decision, Step):
            resent.append(Write(write.call, state.next_xid + len(resent)))
    return state._replace(
        unanswered=tuple(resent),
        links=(*state.links[:-1], tuple(resent)),
        next_xid=state.next_xid + len(resent),
        last_zxid=max(state.last_zxid, *(outcome.zxid for outcome in outcomes)),
        is_holding=False,
        cancelled=frozenset(),
    )
