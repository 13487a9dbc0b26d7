"""The service that owns client connections between two roles (``zab/parking.py``; quorum-protocol §29).

It accepts no requests. Transactions that are applied meanwhile fire watches and answer writes as usual, but they may
still be undone, so the connections are muted: that output waits in their outboxes, and is discarded if they close.
"""

from collections import Counter
from typing import Final

from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.service import READY_REPLY_OP, Service
from trioquorum.tree.apply import Applied
from trioquorum.tree.prep import WriteRequest
from trioquorum.wire.records import WRITES, Op
from trioquorum.wire.txn import Txn
from trioquorum.zab.parking import Reason, check_connection, has_time_to_wait

_SENT_TO_LEADER: Final = WRITES | {int(Op.SYNC)}


def find_obstacle(service: Service, client: ClientState) -> Reason | None:
    """Return why a connection of ``service`` cannot pass to another service, or ``None`` if it can."""
    if client.closing:
        return Reason.DISCONNECTED
    # A lock holder has sent no renewal if it has just acquired its lock, or if its own writes keep extending its lease.
    may_hold_lock = client.renews_lease or client.session in service.tree.ephemerals
    if not has_time_to_wait(client.timeout_ms, service.options.tick_time_ms, may_hold_lock=may_hold_lock):
        return Reason.SHORT_SESSION
    is_overtaken, has_unfinished_reply = False, client.slicing
    if client.started:
        overtaken = service.overtaken.get(client)
        is_overtaken = any(entry[2] is overtaken for entry in client.waiting)
        # A read at the head of the queue waits for a transaction that is being applied in slices.
        has_unfinished_reply |= client.waiting[0][0] not in _SENT_TO_LEADER
        has_unfinished_reply |= any(entry[0] == READY_REPLY_OP for entry in client.waiting)
    return check_connection(
        was_local=client.was_local,
        is_unsettled=client.unsettled,
        other_moves=client.other_moves,
        has_logged_timeout=service.tree.sessions.get(client.session) == client.timeout_ms,
        is_overtaken=is_overtaken,
        has_unfinished_reply=has_unfinished_reply,
    )


def adopt(service: Service, client: ClientState, previous: Service) -> None:
    """Pass a connection from ``previous`` to ``service``. It is neither read nor written until ``resume``."""
    service.clients[client.session] = previous.clients.pop(client.session)
    previous.forget_client(client)
    client.held = client.muted = True
    unstarted = [client.waiting.pop()[2] for _ in range(client.throttled)]
    client.throttled = 0
    client.change_service(service, unstarted[::-1])
    for _, xid, payload, _ in client.waiting:
        service.in_flight.requests += xid > 0
        service.in_flight.count_bytes(payload, 1)


def resume(service: Service, client: ClientState) -> None:
    """Send an adopted connection's outbox, and submit its unanswered writes and syncs again.

    They were counted and audited when they arrived, so they bypass ``request``.
    """
    if client.closing or client.other_moves:
        client.close()
        return
    service.read_clock()
    for op, xid, payload, _ in list(client.waiting):
        if op in WRITES:
            service.submit(WriteRequest(client.session, xid, op, payload[8:], client.auth, client.owner))
        elif op == Op.SYNC:
            service.submit_sync(client, xid, payload)
    client.muted = False
    if client.outbox:
        client.driver.output_ready(client)
    is_idle = not client.waiting and not client.inbox_bytes
    client.release()
    if is_idle:
        service.discard_activity(client)  # Its client may have died together with the leader.


class ParkedService(Service):
    """Answers the writes of parked connections as their transactions are applied. ``reasons`` counts closed ones."""

    def __init__(self, ended: Service) -> None:
        super().__init__(ended.db, ended.options, ended._ids, ended.stats, ended.events)
        self.reasons: Counter[Reason] = Counter()
        self.syncs_wait = True
        self._audit = None  # Nothing is known to be committed yet.
        self._answered: list[Txn] = []  # at most the writes that were in flight

    def on_applied(self, txn: Txn, applied: Applied) -> None:
        """Answer the write at the head of a parked queue. Any other transaction of its session closes a connection."""
        header = txn.header
        client = self.clients.get(header.session)
        if client is None:
            return
        is_awaited = bool(client.waiting) and client.waiting[0][0] in WRITES and client.waiting[0][1] == header.cxid
        if is_awaited and header.zxid > client.reconnect_zxid and header.type != Op.CLOSE_SESSION:
            self.now = self.options.clock()
            self._answered.append(txn)
            self.applied(txn, applied)
            if not client.closing:
                return
        self.give_up(client, Reason.OTHER_TRANSACTION)
        client.drop()
        self.flush()

    def give_up(self, client: ClientState, reason: Reason) -> None:
        """Remove a connection that is about to be closed, unless it was removed before."""
        if self.clients.get(client.session) is client:
            del self.clients[client.session]
            self.reasons[reason] += 1
            if self.options.audit is not None:
                self.options.audit.abandon_writes(client.session)

    def audit_answered_writes(self) -> None:
        """Log the writes that were answered here, once they are known to be committed."""
        if self.options.audit is not None:
            for txn in self._answered:
                self.options.audit.log_outcome(txn)

    def closed(self, client: ClientState) -> None:
        """Release the state of a closed connection."""
        self.give_up(client, Reason.DISCONNECTED)
        super().closed(client)

    def flush(self) -> None:
        """Let the drivers finish closing connections."""
        for send in self.outputs:
            send()
