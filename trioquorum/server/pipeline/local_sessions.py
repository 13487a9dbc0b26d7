"""Local sessions: a peer grants, renews and expires them without the leader."""

from __future__ import annotations

from typing import Protocol

from trioquorum.errors import Code, PeerProtocolError
from trioquorum.events import Events, LocalSessionChanged
from trioquorum.server.pipeline.connection_state import ClientState, reject_queued_requests
from trioquorum.server.pipeline.options import ServiceOptions
from trioquorum.server.pipeline.throttling import HeldClients
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.prep import WriteRequest
from trioquorum.tree.sessions import LOCAL_SESSION, SessionTracker
from trioquorum.wire.client import REQUEST_HEADER, iter_multi_ops, reply
from trioquorum.wire.records import CreateFlag, CreateRequest, Op

CLOSE_LOCAL_SESSION = (1 << 32) + 1
"""Pseudo-opcode of the queued closeSession of a local session. It is outside the range that clients can send."""

EPHEMERAL = frozenset({CreateFlag.EPHEMERAL, CreateFlag.EPHEMERAL_SEQUENTIAL})


class LocalSessionHost(Protocol):
    """The part of ``Service`` that ``LocalSessions`` uses. ``clients`` and ``connecting`` are keyed by session id."""

    tree: DataTree
    options: ServiceOptions
    events: Events
    clients: dict[int, ClientState]
    connecting: dict[int, ClientState]
    held: HeldClients

    def request(self, client: ClientState, payload: bytes) -> None:
        """Process a request as for a global session."""

    def answer_locally(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Answer a request after all earlier requests of its session."""

    def submit(self, request: WriteRequest) -> None:
        """Send a write to the leader."""

    def closed(self, client: ClientState) -> None:
        """Release the state of a closed connection."""


class LocalSessions:
    """Sessions known only to this peer, if enabled (ZooKeeper's ``LocalSessionTracker``; client-protocol §17.9, §19).

    They are cheap because no transaction creates, renews or closes them. They can do everything except own ephemerals.
    They end with the role that granted them, and no other peer accepts them. If upgrading is enabled, creating an
    ephemeral makes the session global. All requests pass through ``submit_request``.
    """

    def __init__(self, service: LocalSessionHost, *, upgrading: bool) -> None:
        self._service = service
        self._upgrading = upgrading
        self._tracker = SessionTracker(service.options.tick_time_ms)
        self._tracker.start_ticks(self._now_ms())

    def __contains__(self, session: int) -> bool:
        return session in self._tracker

    def __len__(self) -> int:
        return len(self._tracker)

    def deadlines(self) -> dict[int, list[int]]:
        """Return the session ids by expiry deadline, for ``dump``."""
        return self._tracker.deadlines()

    def _now_ms(self) -> int:
        return int(self._service.options.clock() * 1000)

    def open(self, client: ClientState) -> None:
        """Start tracking a client's new local session."""
        self._tracker.add(client.session, client.timeout_ms, self._now_ms())
        self._emit(client.session, "began")

    def renew(self, client: ClientState) -> bool:
        """Renew the session of a reconnecting client. Return false unless it is a live local session."""
        return self._tracker.touch(client.session, self._now_ms(), client.timeout_ms)

    def touch(self, sessions: dict[int, int]) -> None:
        """Renew the local sessions in ``sessions`` (id → timeout in ms), and remove them from that dict."""
        now_ms = self._now_ms()
        for session in [session for session in sessions if session in self._tracker]:
            self._tracker.touch(session, now_ms, sessions.pop(session))

    def expire(self) -> None:
        """Expire every session whose timeout has passed. Called once per tick."""
        service = self._service
        self.touch(service.held.unread_sessions())
        for session in self._tracker.expired_excluding_pauses(self._now_ms()):
            self._tracker.remove(session)
            self._emit(session, "expired")
            client = service.clients.get(session) or service.connecting.get(session)
            if client is not None:
                client.close()
                service.closed(client)

    def submit_request(self, client: ClientState, payload: bytes) -> None:
        """Process one request, handling closeSession and the upgrade of a local session first."""
        if client.owner is LOCAL_SESSION and len(payload) >= REQUEST_HEADER.size:
            xid, op = REQUEST_HEADER.unpack_from(payload)
            if op == Op.CLOSE_SESSION:
                client.received += 1
                client.last_op, client.last_xid = op, xid
                self._service.answer_locally(client, CLOSE_LOCAL_SESSION, xid, payload)
                return
            if self._upgrading and _is_ephemeral_create(op, payload):
                self._upgrade(client)
        self._service.request(client, payload)

    def end(self, client: ClientState, xid: int) -> None:
        """Close a local session once its closeSession reaches the head of the queue."""
        self._tracker.remove(client.session)
        self._emit(client.session, "closed")
        client.send(reply(xid, self._service.tree.last_zxid, Code.OK))
        reject_queued_requests(client, self._service.tree.last_zxid)
        client.close()
        self._service.closed(client)

    def _emit(self, session: int, what: str) -> None:
        self._service.events.emit(LocalSessionChanged(session=session, what=what))

    def _upgrade(self, client: ClientState) -> None:
        """Upgrade a local session to a global one, ahead of the request that needs it."""
        service = self._service
        self._tracker.remove(client.session)
        client.owner = service.options.server_id
        body = client.timeout_ms.to_bytes(4, "big")
        service.submit(WriteRequest(client.session, 0, Op.CREATE_SESSION, body, client.auth, client.owner))
        self._emit(client.session, "upgraded")


def _is_ephemeral_create(op: int, payload: bytes) -> bool:
    """Return whether a request is well formed and would create an ephemeral znode."""
    at = REQUEST_HEADER.size
    try:
        if op in (Op.CREATE, Op.CREATE2):
            return CreateRequest.decode_from(payload, at)[0].flags in EPHEMERAL
        if op == Op.MULTI:
            flags = [part.flags for part in iter_multi_ops(payload, at) if part.op != Op.CREATE_TTL]
            return not EPHEMERAL.isdisjoint(flags)
    except PeerProtocolError:
        return False
    return False
