"""Emits ``ClientKnown`` in the order of a session's writes, so that ``history`` credits each write to its identities.

A login takes effect as it arrives, but the writes in flight keep the identities with which they were sent. Its event
therefore waits until the last of those writes is applied, even if the connection closes meanwhile. If the role ends
first, the event is lost, so a write may lack an identity but never gains one.
"""

from typing import NamedTuple

from trioquorum.events import ClientKnown, Events
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.tree.acl import identity_names
from trioquorum.wire.records import WRITES, Op
from trioquorum.wire.txn import TxnHeader


class DeferredLogin(NamedTuple):
    """The ``event`` of a login that has overtaken the write ``xid`` on the connection ``client``."""

    client: ClientState
    xid: int
    event: ClientKnown


class LoginReporter:
    """Reports the address and identities of each connection of one service."""

    def __init__(self, events: Events) -> None:
        self.deferred: dict[int, list[DeferredLogin]] = {}
        """The waiting events by session, oldest first. A connection has at most ``IDENTITIES_MAX``."""
        self.reconnect_zxid = -1
        """While an event is emitted, its connection's reconnect zxid. Writes up to it are an earlier connection's."""
        self._events = events

    def report(self, client: ClientState) -> None:
        """Report a new connection or a login. Later events refer to the client only by its session id."""
        event = ClientKnown(client.session, client.address, tuple(identity_names(client.auth)))
        writes = [xid for op, xid, _, _ in list(client.waiting)[: client.started] if op in WRITES]
        if writes:
            self.deferred.setdefault(client.session, []).append(DeferredLogin(client, writes[-1], event))
        else:
            self._emit(client, event)

    def on_applied(self, header: TxnHeader, current: ClientState | None) -> None:
        """Emit the events that have waited for a transaction. ``current`` is its session's present connection."""
        remaining = []
        for login in self.deferred.pop(header.session, ()):
            is_superseded = (
                current is not None and current is not login.client and header.zxid >= current.reconnect_zxid
            )
            if is_superseded or header.type == Op.CLOSE_SESSION:
                continue  # No write of that connection can follow.
            if header.cxid == login.xid and header.zxid > login.client.reconnect_zxid:
                self._emit(login.client, login.event)
            else:
                remaining.append(login)
        if remaining:
            self.deferred[header.session] = remaining

    def _emit(self, client: ClientState, event: ClientKnown) -> None:
        self.reconnect_zxid = client.reconnect_zxid
        self._events.emit(event)
