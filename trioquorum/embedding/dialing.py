"""Chooses the server for each connection of an instance's own client, so that its session outlives the local peer.

The local peer is preferred, because it answers reads without a network hop. If it is absent, has stalled, or has left
the session without a reply for half its timeout, the attempts alternate between another member and the local peer.

After a refusal, the session dials again to ask for the reason. That probe goes to the server that has refused. If it
took a turn of the alternation, every attempt would get the same server.
"""

import math
import secrets
from contextlib import suppress
from functools import cache

import anyio
from anyio.abc import ByteStream

from trioquorum.client.connecting.servers import Server
from trioquorum.client.session import Session
from trioquorum.embedding.addresses import parse_member
from trioquorum.embedding.host import InstanceHost
from trioquorum.transport import LOOPBACK


class MemberDialer:
    """The ``Dial`` of ``session``, which must be set before the first call. It runs in the client's event loop."""

    session: Session

    def __init__(self, host: InstanceHost, *, may_leave_host: bool) -> None:
        self._host = host
        self._may_leave_host = may_leave_host
        self._server = cache(Server)  # Each keeps its addresses and its DNS lookup across attempts.
        self._rotation = secrets.randbelow(1 << 16)
        self._first_dial_at = math.inf
        self._local_attempt: anyio.CancelScope | None = None  # of the previous connection, if that was local
        self._chosen: dict[anyio.CancelScope, Server] = {}  # only for the latest attempt

    async def __call__(self) -> ByteStream:
        """Connect to the local peer, the gateway or another member."""
        if (probed := self._chosen.get(self.session.dialer.attempt)) is not None:
            return await probed()
        session, previous, ports = self.session, self._local_attempt, self._host.prepare_dial()
        now, routes = session.clock.now(), self._host.routes if self._may_leave_host else ()
        self._first_dial_at = min(self._first_dial_at, now)
        is_overdue = now > max(session.last_acked_sent_at, self._first_dial_at) + session.core.timeout_ms / 2000
        if not (routes and previous is not None and (previous.cancel_called or is_overdue)):
            self._local_attempt = session.dialer.attempt
            for port in ports:
                with suppress(OSError):
                    return await self._connect(Server(LOOPBACK, port))
        if not routes:
            return await self._connect(Server(LOOPBACK, self._host.port()))
        self._local_attempt, self._rotation = None, self._rotation + 1
        server = self._get_server(routes[self._rotation % len(routes)])
        if not session.core.session:
            server.require_lookup()
        return await self._connect(server)

    def list_remote_servers(self) -> list[Server]:
        """Return the other members to which the session may have to move."""
        status = self._host.status()
        members = status.members if self._may_leave_host else ()
        return [self._get_server(each.address) for each in members if each.voter and each.address != status.me]

    def _get_server(self, address: str) -> Server:
        member = parse_member(address)
        return self._server(member.host, member.port)

    async def _connect(self, server: Server) -> ByteStream:
        self._chosen = {self.session.dialer.attempt: server}
        return await server()
