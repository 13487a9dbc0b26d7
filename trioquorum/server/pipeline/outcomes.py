"""Decides what a server may tell a client about the writes of its broken connection (client-protocol §22). Pure.

The client sends a write again after the verdict NEVER_EXECUTED, so a wrong one applies that write twice. It needs two
proofs. The leader has confirmed a retraction on this connection, so this server has applied every earlier write of the
session that will ever be applied. And the session's results have no gap where the write could be.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from trioquorum.errors import RequestFailed
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.storage.results import RecentResults
from trioquorum.tree.apply import Applied
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.paths import parent_of
from trioquorum.tree.reads import Auth, node_to_read
from trioquorum.wire.outcomes import TRACKED_XID_MIN, Outcome, OutcomeQuery, Verdict
from trioquorum.wire.records import Op


class Evidence(NamedTuple):
    """The facts that a server has about the latest writes of one session."""

    has_zookeeper_peer: bool
    """True if the ensemble has a ZooKeeper server, which may forward a closed connection's write after a reconnect."""
    is_retracted: bool
    """True if the leader has confirmed a retraction on the connection of the query."""
    executed: Mapping[int, bool]
    """For each xid with a result after the query's zxid, whether the client may read that result."""
    horizon: int
    """The zxid after which the results have no gap."""
    loaded_zxid: int
    """The zxid up to which results are missing because the server has loaded a snapshot."""


def judge(xids: Sequence[int], after_zxid: int, evidence: Evidence) -> list[Verdict]:
    """Return the verdicts on the writes ``xids``, which were sent in that order, and follow ``after_zxid``."""
    if evidence.has_zookeeper_peer or any(xid < TRACKED_XID_MIN for xid in xids):
        return [Verdict.UNSUPPORTED] * len(xids)
    if not evidence.is_retracted:
        return [Verdict.NOT_RETRACTED] * len(xids)
    if after_zxid >= evidence.horizon:
        if_missing = Verdict.NEVER_EXECUTED
    else:
        if_missing = Verdict.RELOADED if evidence.horizon <= evidence.loaded_zxid else Verdict.EVICTED
    verdicts = []
    for xid in xids:
        if xid in evidence.executed:
            verdicts.append(Verdict.EXECUTED if evidence.executed[xid] else Verdict.UNREADABLE)
            if_missing = Verdict.NEVER_EXECUTED  # A later write would follow this one, and so the horizon.
        else:
            verdicts.append(if_missing)
    return verdicts


def find_outcomes(
    query: OutcomeQuery,
    client: ClientState,
    tree: DataTree,
    results: RecentResults,
    has_zookeeper_peer: bool,
    encode_reply: Callable[[int, Applied, None], tuple[int, bytes]],
) -> list[Outcome]:
    """Return the outcomes that answer a client's query. ``encode_reply`` returns a result's error code and body."""
    xids, kept = query.xids, results.find(client.session)
    pairs = zip(kept.headers, kept.results, strict=True)
    found = {header.cxid: (header, result) for header, result in pairs if header.zxid > query.after_zxid}
    executed = {xid: is_readable(tree, client.auth, found[xid][1]) for xid in xids if xid in found}
    evidence = Evidence(has_zookeeper_peer, client.has_retracted, executed, kept.horizon, results.loaded_zxid)
    outcomes = []
    for xid, verdict in zip(xids, judge(xids, query.after_zxid, evidence), strict=True):
        if verdict is Verdict.EXECUTED:
            header, result = found[xid]
            outcomes.append(Outcome(verdict, header.zxid, *encode_reply(header.type, result, None)))
        else:
            outcomes.append(Outcome(verdict))
    return outcomes


def is_readable(tree: DataTree, auth: Auth, result: Applied) -> bool:
    """Return whether ``auth`` may read every Stat and new name in a result. Anybody can resume a session, and ask."""
    if result.parts is not None:
        return all(is_readable(tree, auth, part) for part in result.parts)
    if result.path is None or result.type in (Op.DELETE, Op.CHECK):
        return True
    paths = [result.path] if result.record is not None or result.header is not None else []
    if result.type not in (Op.SET_DATA, Op.SET_ACL, Op.RECONFIG):
        paths.append(parent_of(result.path))
    try:
        for path in paths:
            node_to_read(tree, _nearest_existing(tree, path), auth)
    except RequestFailed:
        return False
    return True


def _nearest_existing(tree: DataTree, path: str) -> str:
    while path not in tree.nodes:
        path = parent_of(path)
    return path
