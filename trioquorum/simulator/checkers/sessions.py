"""Checks of sessions and their resources: leaks, premature expiry, container and TTL deletion, and ephemerals.

An idle server must have released everything that it held for clients and learners. A leak would fill its memory, count
against a limit or block other clients, long after any simulated run has ended.
"""

import math
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from typing import Any, Final

import trio

from trioquorum.client import Client, State
from trioquorum.errors import Code
from trioquorum.invariants import invariant
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.server.storage.memory_disk import Files
from trioquorum.server.storage.snapshot_files import LOG, sorted_by_zxid
from trioquorum.simulator.checkers.requests import Committed
from trioquorum.simulator.committed_history import CommittedHistory, SessionLifetime
from trioquorum.simulator.history import Call, ClientHistory, EventReceived, SessionRecord, StateChange
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.tree.acl import OPEN_ACL_ID
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.node import data_length
from trioquorum.wire.records import Op
from trioquorum.wire.txn import DeleteTxn

UNCOUNTED_BYTES: Final = 1000
"""Tolerance for ``data_bytes``, which does not track rewrites of the quota stats nodes."""


def check_no_leaks(peer: int, db: Database) -> None:
    """Check a serving peer for leaks after all clients have closed their sessions.

    Raises:
        InvariantViolation: some state was not released.
    """
    role, service = _role_and_service(db)
    if role is None:
        return  # It is not a member, and is LOOKING.
    found = dict([*_tree_counts(db.tree), *_service_counts(service), *_role_counts(service, role)])
    found["log"] = len(db.log)
    left = {name: what for name, what in found.items() if what}
    invariant(not left, "an idle server has released all client and learner state", peer=peer, **left)


def check_client_gave_up(client: Client, peer: int) -> None:
    """Check that a client has given up its locks by the time that the leader ``peer`` expires its session.

    A client in read-only mode already knows that its session may be lost (client-protocol §19).

    Raises:
        InvariantViolation: the client still considers the session valid.
    """
    session, now = client._session, trio.current_time()
    core = session.core
    if core.session == client.session and core.state in (State.CONNECTED, State.CONNECTING):
        sure_until = session.lease.expires_at
        rule = "a client gives up its session before it expires"
        invariant(sure_until <= now, rule, peer=peer, session=core.session, sure_until=sure_until, ended_at=now)


def check_renewal(record: SessionRecord, renewal: Call, leader: int, db: Database) -> None:
    """Check that the newest leader keeps a session for a full timeout after a confirmed renewal was sent.

    This holds under all faults, also if an earlier leader has confirmed the renewal.

    Raises:
        InvariantViolation: the session may expire while its client relies on the lease.
    """
    _, service = _role_and_service(db)
    if not hasattr(service, "tracker") or any(call.op is Op.CLOSE_SESSION for call in record.calls):
        return
    tracked = service.tracker._sessions.get(renewal.session)
    deadline = trio.current_time() if tracked is None else tracked.deadline_ms / 1000
    invariant(
        deadline >= renewal.began_at + record.timeout_ms / 1000,
        "a confirmed renewal restarts the session timeout at the newest leader",
        leader=leader,
        session=renewal.session,
        sent_at=renewal.began_at,
        timeout_ms=record.timeout_ms,
        deadline=deadline,
    )


def check_log(peer: int, files: Files) -> None:
    """Check that the log of a gracefully stopped peer ends with its last transaction.

    Raises:
        InvariantViolation: preallocated space is left.
    """
    logs = sorted_by_zxid(files, LOG)
    if logs:
        data = bytes(files[logs[-1][1]])
        reserved = len(data) - parse_records(data, len(HEADER), whole=True).at
        invariant(not reserved, "a graceful stop trims the preallocated log", peer=peer, reserved=reserved)


def local_sessions(db: Database) -> int:
    """Return the number of local sessions on this peer."""
    _, service = _role_and_service(db)
    return 0 if service is None or service.local is None else len(service.local)


def find_connection(db: Database, session: int) -> ClientState | None:
    """Return the connection of a session at a serving peer, if it has one."""
    _, service = _role_and_service(db)
    return None if service is None else service.clients.get(session)


def _role_and_service(db: Database) -> tuple[Any, Any]:
    """Find the peer's role and service through the log's flush callback, which belongs to one of them."""
    role = getattr(db.log.on_flushed, "__self__", None)
    return role, getattr(role, "service", role)


def _tree_counts(tree: DataTree) -> Iterator[tuple[str, object]]:
    tables = (tree.watches.data, tree.watches.child)
    yield "watches", [len(table.by_path) + table.watchers() + abs(table.count) for table in tables if table.by_path]
    yield "recursive_watches", [table._recursive for table in tables if table._recursive]
    uses = Counter(node.acl for node in tree.nodes.values() if node.acl != OPEN_ACL_ID)
    yield "acls", {acl: count for acl, count in tree.acls._refcounts.items() if uses[acl] != count}
    size = sum(len(path) + data_length(node) for path, node in tree.nodes.items())
    yield "data_bytes", tree.data_bytes - size if abs(tree.data_bytes - size) > UNCOUNTED_BYTES else 0


def _service_counts(service: Any) -> Iterator[tuple[str, object]]:
    held = service.held
    yield "clients", len(service.clients) + len(service.connecting)
    yield "requests", (service.in_flight.requests or 0) + service.in_flight.queued
    yield "reconnects", len(service.barriers._waiting) + len(service.overtaken)
    yield "request_bytes", service.in_flight.size_bytes
    yield "clients_held_back", len(held._held) + len(held._idle) + sum(it.slicing for it in held._unread)
    yield "local_sessions", 0 if service.local is None else len(service.local)
    yield "long_work", service.sliced_apply.busy or service.slow_answers.busy


def _role_counts(service: Any, role: Any) -> Iterator[tuple[str, object]]:
    """Yield the counts of the state that only a leader, or only a learner, holds."""
    if hasattr(service, "machine"):
        pending = service._prep.checks.pending
        yield "changes", len(pending._changes) + len(pending._steps) + len(pending._ephemerals)
        yield "proposals", len(service.machine.outstanding) + service.machine.pending_syncs
        yield "tracked_sessions", sorted(service.tracker._sessions.keys() ^ service.tree.sessions.keys())
        if role is not service:  # A standalone server has no learners.
            sync = role._learner_sync
            yield "learners_being_synchronised", sync._snapshot_syncs.in_progress + sync._diff_syncs.in_progress
    else:
        yield "questions_to_the_leader", len(service._syncs) + len(service._validating) + len(service._forward)
        if service.feed is not None:
            feed = service.feed
            yield "observers_fed", len(feed._owners) + len(feed._syncing) + len(feed._retained._packets)


# A client that reconnects in time still has its session, whatever the servers did meanwhile.
#
# A connected client sends heartbeats often enough. So unless it was partitioned from the ensemble, or peers from each
# other, its session survives for a while after its connection breaks, not counting pauses of the leader
# (guarantees.md, Sessions).

SURVIVAL_SHARE: Final = 1 / 3
"""Minimum survival as a fraction of the timeout. Clients ping at this interval, and detect silence after twice as long.
"""

Span = tuple[float, float]
"""A time interval, in seconds on Trio's clock."""


def check_sessions_survive(
    history: ClientHistory, *, quiet: Sequence[Span], still: Sequence[Span] = (), local: Container[int] = ()
) -> None:
    """Check that no session expired too soon after its connection broke.

    ``quiet`` lists the intervals in which all heartbeats could arrive, and ``still`` the pauses of the leader. The
    sessions in ``local`` may end at any reconnect, because only one server knows them (guarantees.md, Sessions).

    Raises:
        InvariantViolation: a session expired too early.
    """
    for record in history.sessions:
        lost_at = 0.0
        for it in record.seen:
            if isinstance(it, StateChange):
                if it.state is State.EXPIRED and record.session not in local:
                    _check_end(history, record, lost_at, it.at, quiet, still)
                lost_at = it.at


def _check_end(
    history: ClientHistory,
    record: SessionRecord,
    lost_at: float,
    told_at: float,
    quiet: Sequence[Span],
    still: Sequence[Span],
) -> None:
    timeout_s = record.timeout_ms / 1000
    # An isolated client notices the loss of its connection only later.
    lost_at = history.reachable_until(record.client, lost_at - timeout_s, lost_at)
    heard = any(begin <= max(lost_at - timeout_s, 0.0) and told_at <= end for begin, end in quiet)
    if not heard:
        return  # A fault may have kept its heartbeats from the leader (guarantees.md, Sessions).
    silent_s = told_at - lost_at - sum(max(min(told_at, end) - max(lost_at, begin), 0.0) for begin, end in still)
    invariant(
        silent_s >= SURVIVAL_SHARE * timeout_s,
        "a session survives a timely reconnect",
        client=record.client,
        session=record.session,
        timeout_s=timeout_s,
        connected_until=round(lost_at, 3),
        told_at=round(told_at, 3),
    )


# Container and TTL nodes: the leader deletes only those that qualify (client-protocol §14).


def check_sweeps(truth: CommittedHistory, *, clock_slack_ms: int, unused_ms: float = math.inf) -> None:
    """Check every automatic deletion. Containers that never had a child qualify after ``unused_ms``.

    Raises:
        InvariantViolation: a node was deleted that did not qualify yet.
    """
    if not any(txn.header.type == Op.DELETE_CONTAINER for _, txn in truth.txns):
        return
    for txn, model in truth.replay():
        if txn.header.type != Op.DELETE_CONTAINER or not isinstance(txn.record, DeleteTxn):
            continue
        node = model.nodes[txn.record.path]
        idle_ms = txn.header.time_ms - node.mtime
        may_go = node.ttl_ms is not None and (
            node.made > 0 or idle_ms + clock_slack_ms >= unused_ms
            if node.ttl_ms == 0
            else idle_ms + clock_slack_ms >= node.ttl_ms
        )
        invariant(
            may_go,
            "only empty containers and expired TTL nodes are swept",
            path=txn.record.path,
            zxid=txn.header.zxid,
            ttl_ms=node.ttl_ms,
            idle_ms=idle_ms,
            children_ever=node.made,
        )


# Sessions end once, never too early, and their ephemerals are deleted with them.

CLOCK_SLACK_MS: Final = 20
"""Allowed skew between the leaders' wall clocks when no clock has jumped."""


def check(
    history: ClientHistory,
    truth: CommittedHistory,
    *,
    clock_slack_ms: int = CLOCK_SLACK_MS,
    throttled: bool = False,
) -> None:
    """Check the lifetime of every session against what its client saw, and that all remaining ephemerals have one.

    ``throttled`` means that simulated servers ran with ``request_max``. A write of the leader's own client renews its
    session when it arrives, but gets its time when it leaves the throttle. A history does not say which server received
    a write, so every timeout then counts from when the client sent its last write.

    Raises:
        InvariantViolation: a session expired too early or was reported expired while alive, a closeSession was ignored,
            or an ephemeral has no session.
    """
    sent_ms = _send_times_ms(history, truth) if throttled else {}
    for lifetime in truth.lifetimes.values():
        last_ms = min(lifetime.last_ms, sent_ms.get(lifetime.last_zxid, lifetime.last_ms))
        _check_expiry(lifetime, last_ms, clock_slack_ms)
    for record in history.sessions:
        if record.session and not is_local(
            record, truth
        ):  # A local session has no transactions (client-protocol §17.9).
            told = truth.lifetimes.get(record.session)
            invariant(told is not None, "a session that was granted exists", session=record.session)
            assert told is not None
            _check_client_view(record.seen, told)
    for session, paths in truth.model.ephemerals.items():
        lives = session in truth.model.sessions
        invariant(lives, "ephemerals are deleted with their session", session=session, paths=[*paths][:3])


def is_local(record: SessionRecord, truth: CommittedHistory) -> bool:
    """Return whether a session began as a local one, and its client received no reply after an upgrade."""
    lifetime = truth.lifetimes.get(record.session)
    return truth.local and (lifetime is None or all((call.zxid or 0) < lifetime.created for call in record.calls))


def _send_times_ms(history: ClientHistory, truth: CommittedHistory) -> dict[int, int]:
    """Map the zxid of each client's write to the simulated wall-clock time at which it was sent."""
    committed = Committed(history, truth)
    return {
        txn.header.zxid: WALL_CLOCK_START_MS + int(call.began_at * 1000)
        for call in history.all_calls()
        if (txn := committed.of(call)) is not None
    }


def _check_expiry(lifetime: SessionLifetime, last_ms: int, slack_ms: int) -> None:
    if lifetime.closed is not None and lifetime.expired:
        silent_ms = lifetime.closed_ms - last_ms
        invariant(
            silent_ms + slack_ms >= lifetime.timeout_ms,
            "a session does not expire before its timeout",
            session=lifetime.session,
            timeout_ms=lifetime.timeout_ms,
            last_write_ms=last_ms,
            expired_ms=lifetime.closed_ms,
        )


def _check_client_view(seen: list[Call | EventReceived | StateChange], lifetime: SessionLifetime) -> None:
    for it in seen:
        if isinstance(it, StateChange):
            if it.state is State.EXPIRED:
                invariant(
                    lifetime.closed is not None,
                    "only sessions that ended are called expired",
                    session=lifetime.session,
                    told_at=it.at,
                    created=lifetime.created,
                )
        elif isinstance(it, Call) and not it.read_only:
            if it.error is Code.SESSIONEXPIRED and it.zxid is not None:
                invariant(
                    lifetime.closed is not None,
                    "only sessions that ended are refused",
                    session=lifetime.session,
                    xid=it.xid,
                    zxid=it.zxid,
                )
            if it.op == Op.CLOSE_SESSION and it.succeeded:
                invariant(
                    lifetime.closed == it.zxid,
                    "closeSession ends the session",
                    session=lifetime.session,
                    told=it.zxid,
                    closed=lifetime.closed,
                )
            elif it.zxid is not None and lifetime.closed is not None and it.error is not Code.SESSIONEXPIRED:
                invariant(
                    it.zxid < lifetime.closed,
                    "no request is served after its session has ended",
                    session=lifetime.session,
                    xid=it.xid,
                    zxid=it.zxid,
                    closed=lifetime.closed,
                )
