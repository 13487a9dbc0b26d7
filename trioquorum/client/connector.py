"""``connect`` and ``connect_tcp``: open a session on Trio or asyncio, and close it at the end of the block.

A client can also follow the ensemble's own list of members, so that it outlives the servers that it was given.
"""

import secrets
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from types import TracebackType
from typing import Final

import anyio

from trioquorum.client.chroot import Chroot
from trioquorum.client.client import CONFIG_NODE as CONFIG_NODE, Client
from trioquorum.client.core import State
from trioquorum.client.servers import (
    Server,
    in_any_order,
    listed,
    parse_chroot,
    parse_hosts as parse_hosts,
    split_hosts,
)
from trioquorum.client.session import Dial, Observer, Session
from trioquorum.client.tasks import beside
from trioquorum.errors import ConfigError, RequestFailed
from trioquorum.wire.sasl import DigestClient

FIRST_CHECK_S: Final = 1.0
"""Who is connected for less needs no other servers, and asks nothing."""


async def follow_members(session: Session) -> None:
    """Ask the members that the ensemble lists, and those that the client was given only after them.

    Some lists are of no use: their addresses are those of a network that the client is not in. So the server that the
    client is connected to must be among them.
    """
    client = Client(session)
    await anyio.sleep(FIRST_CHECK_S)
    while True:
        changed = anyio.Event()
        try:
            config, _ = await client.retry(client.get_config, partial(_set, changed))
        except RequestFailed:
            return  # There is no such list, it may not be read, or the session is over.
        ask_members(session, listed(config))
        await changed.wait()


def _set(changed: anyio.Event, _: object) -> None:
    changed.set()


def ask_members(session: Session, members: list[tuple[str, int]]) -> None:
    """Let the session ask these members, if that is of use."""
    present = session.server
    if not isinstance(present, Server) or present.tls is not None:
        return  # The list has no ports for TLS.
    if (present.host, present.port) in members or session.remote in members:
        found = [Server(host, port) for host, port in members]
        wanted: list[Dial] = [*in_any_order(found), *(each for each in session.given if each not in found)]
        if set(wanted) != set(session.dials):
            session.set_dials(wanted)


SESSION_TIMEOUT_MS = 10_000
CONNECT_TIMEOUT_MS = 10_000


class Connection(AbstractAsyncContextManager[Client]):
    """A client to be: ``async with`` opens it for a block.

    Where there can be no block, as in fixtures and notebooks, ``client = await connection.start()`` does it, and
    ``await client.close()`` in the end. On asyncio that may be in another task; on Trio it must be the same one.
    """

    def __init__(
        self, session: Callable[[], Session], chroot: Chroot, connect_timeout_ms: int, *, follow: bool
    ) -> None:
        self._session = session
        self._chroot = chroot
        self._timeout_s = connect_timeout_ms / 1000
        self._follow = follow

    async def __aenter__(self) -> Client:
        self._block = self._opened(alone=False)
        return (await self._block.__aenter__())[1]

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self._block.__aexit__(kind, error, trace)

    async def start(self) -> Client:
        """Open the client until its ``close`` is called.

        Raises:
            ConnectFailed: there is no session in time.
        """
        block = self._opened(alone=True)
        session, client = await block.__aenter__()
        session.stop = partial(block.__aexit__, None, None, None)
        return client

    @asynccontextmanager
    async def _opened(self, *, alone: bool) -> AsyncIterator[tuple[Session, Client]]:
        session = self._session()
        async with beside(session.run, session.leave, session.on_cancelled, alone=alone):
            await session.wait_connected(self._timeout_s)
            if self._follow:
                session.go_on(partial(follow_members, session))
            yield session, Client(session, self._chroot)


def connect(
    *dials: Dial,
    session_timeout_ms: int = SESSION_TIMEOUT_MS,
    request_timeout_ms: int | None = None,
    connect_timeout_ms: int = CONNECT_TIMEOUT_MS,
    on_state: Callable[[State], object] | None = None,
    observer: Observer | None = None,
    read_only: bool = False,
    sasl: tuple[str, str] | None = None,
    chroot: str = "",
    renew: bool | None = False,
) -> Connection:
    """A client with a session, which is closed when the block ends.

    Servers are tried in the order given, round and round, whenever there is no connection; the session is kept. Every
    call waits at most ``request_timeout_ms`` (None: the granted session timeout) for a connection, and as long again
    for its reply. ``on_state`` is called with each new state, synchronously; what it or a watcher raises ends the
    block. ``observer`` sees all that goes over the wire, for histories that are checked later (``trioquorum.testing``).
    With ``read_only`` a server that has lost its ensemble will do as long as no other is found: it shows old data and
    refuses writes with NOTREADONLY, in a session that ends with the connection; one that there was before waits.
    ``sasl`` is a name and its password: every server must be given proof of them by SASL DIGEST-MD5, and prove that it
    knows them; refusal ends the session with AUTHFAILED. ``chroot`` is the node that the client calls ``/``; it need
    not be there yet.

    When the session expires, every later call raises SESSIONEXPIRED. With ``renew`` the client begins another one
    instead: ``on_state`` gets EXPIRED and then CONNECTED, calls go on, and so do identities and the watches of
    ``add_watch``. What the old session held is gone: recipes raise SESSIONEXPIRED, and who has created ephemeral nodes
    has to do so again. With ``None`` a client that has created such nodes itself is not renewed.

    Raises:
        ConnectFailed: no session within ``connect_timeout_ms``.
    """
    if not dials:
        raise ConfigError("no server to connect to; give at least one")
    login = None if sasl is None else partial(_login, *sasl)
    session = partial(
        Session,
        dials,
        session_timeout_ms,
        request_timeout_ms,
        on_state,
        observer,
        read_only=read_only,
        login=login,
        renew=renew,
    )
    return Connection(session, parse_chroot(chroot), connect_timeout_ms, follow=isinstance(dials[0], Server))


def connect_tcp(
    hosts: str,
    *,
    session_timeout_ms: int = SESSION_TIMEOUT_MS,
    request_timeout_ms: int | None = None,
    connect_timeout_ms: int = CONNECT_TIMEOUT_MS,
    on_state: Callable[[State], object] | None = None,
    read_only: bool = False,
    sasl: tuple[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    renew: bool | None = None,
) -> Connection:
    """``connect`` to ``host:port,host:port/chroot``, with ``tls`` by TLS.

    A session that expires is renewed, unless the program has created ephemeral nodes itself: then it has to know, so
    its calls raise SESSIONEXPIRED. ``renew=True`` is for those that create them again when ``on_state`` is called; with
    ``False`` an expired session is always the end.

    The port is 2181 if left out, IPv6 addresses are in brackets, and the chroot is one for all. The client begins with
    any of the servers. When the members of the ensemble change, it asks those that there are then, if the ensemble
    lists them at the addresses that the client uses; ``Client.set_hosts`` names others.

    Raises:
        ConfigError: not such a list.
    """
    servers, chroot = split_hosts(hosts)
    return connect(
        *in_any_order(Server(host, port, tls) for host, port in servers),
        session_timeout_ms=session_timeout_ms,
        request_timeout_ms=request_timeout_ms,
        connect_timeout_ms=connect_timeout_ms,
        on_state=on_state,
        read_only=read_only,
        sasl=sasl,
        chroot=chroot.path,
        renew=renew,
    )


def _login(user: str, password: str) -> DigestClient:
    return DigestClient(user, password, secrets.token_hex(16))
