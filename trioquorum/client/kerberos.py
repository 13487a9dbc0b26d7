"""Logs a client in with Kerberos: SASL with the GSSAPI mechanism (RFC 4752). Imported only for ``sasl=Kerberos()``.

A server renews a session as soon as its client connects, before any login. A client that cannot log in must therefore
stop connecting, or it would keep its locks for ever without being able to use or release them:

- Only the first token of an exchange needs the ticket cache, DNS and the KDC. The client creates it before it connects,
  so a client without a ticket never renews its session. The remaining steps do no I/O, and run in ``Core``.
- One server may reject every ticket, because of its clock or its keytab. So a rejection fails only the attempt, but as
  many rejections in a row as there are servers end the client.
- ZooKeeper 3.4 rejects a ticket by closing the connection without a reply, so that counts as a rejection too. A
  server that restarts does the same, so it ends the client only after at least ``CLOSED_LOGINS_MIN`` failures in a row.

The library blocks while the KDC hangs, and cannot be cancelled. It runs in at most one daemon thread per host, whose
result a later attempt takes. A connected client also keeps a ticket for every server in the system's cache, so that a
failover needs no KDC.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from importlib import import_module
from typing import Any, Final

import anyio

from trioquorum.client.connect_failures import AttemptFailed, Cause, ConnectFailure
from trioquorum.client.dns_srv import SrvName
from trioquorum.client.login import Login
from trioquorum.client.resolver import Lookup
from trioquorum.client.servers import Server
from trioquorum.errors import ConfigError
from trioquorum.wire.sasl import NO_SECURITY_LAYER, SaslClient, SaslFailed

FIRST_FETCH_S: Final = 1.0  # so that a short-lived client gets a ticket only for the server that it uses
FETCH_INTERVAL_S_MAX: Final = 60.0
CLOSED_LOGINS_MIN: Final = 3

_REJECTION_ADVICE: Final = "check that its keytab is current and its clock is right; its log has the reason"


class KerberosLogin(Login):
    """The Kerberos login of one client. Clients cannot share one, because a server rejects a repeated token."""

    needs_host_names = True
    timeout_failure = ConnectFailure(Cause.NO_TICKET, "timed out waiting for a Kerberos ticket; check the KDC and DNS")

    def __init__(self, gssapi: Any, service: str) -> None:
        self._create_exchange = partial(GssClient, gssapi, service)
        self._lookups: dict[str, Lookup[GssClient]] = {}  # by host
        self._exchange: GssClient | None = None
        self._rejections = 0  # since the last successful login
        self._server_count = 1

    async def prepare(self, dial: object, server_count: int) -> None:
        """Create the first token for ``dial``, or raise ``AttemptFailed``."""
        self._exchange, self._server_count = None, server_count
        if not isinstance(dial, SrvName):  # It names no server yet, and fails without connecting.
            self._exchange = await self._find_lookup(dial).result()

    def list_tasks(self, list_dials: Callable[[], Iterable[object]]) -> list[Callable[[], Awaitable[None]]]:
        """Return the task that keeps a ticket for every server in the system's cache."""
        return [partial(self._fetch_tickets, list_dials)]

    async def _fetch_tickets(self, list_dials: Callable[[], Iterable[object]]) -> None:
        interval_s = FIRST_FETCH_S  # It grows gradually, because the member list may soon add servers.
        while True:
            await anyio.sleep(interval_s)
            for dial in list_dials():
                if not isinstance(dial, SrvName):
                    self._find_lookup(dial).start(keep_result=False)
            interval_s = min(2 * interval_s, FETCH_INTERVAL_S_MAX)

    def _find_lookup(self, dial: object) -> "Lookup[GssClient]":
        host = dial.host if isinstance(dial, Server) else ""
        if host not in self._lookups:
            self._lookups[host] = Lookup(partial(self._create_exchange, host))
        return self._lookups[host]

    def begin(self) -> SaslClient:
        """Return the exchange that ``prepare`` has created."""
        assert self._exchange is not None
        return self._exchange

    def on_accepted(self) -> None:
        """Start counting rejections from zero again."""
        self._rejections = 0

    def on_rejected(self) -> str:
        """Raise ``AttemptFailed`` while another server may accept the login, and otherwise return the reason to end."""
        return self._count_rejection("rejected the Kerberos ticket", self._server_count)

    def on_closed(self) -> str:
        """Count a login that the server has ended without a reply as a rejection, as ``on_rejected`` does."""
        limit = max(self._server_count, CLOSED_LOGINS_MIN)
        return self._count_rejection("closed the connection after it received the Kerberos ticket", limit)

    def _count_rejection(self, reaction: str, limit: int) -> str:
        assert self._exchange is not None
        self._rejections += 1
        reason = f"the server {reaction} for {self._exchange.target}; {_REJECTION_ADVICE}"
        if self._rejections < limit:
            raise AttemptFailed(Cause.TICKET_REJECTED, reason)
        return reason if self._rejections == 1 else f"{self._rejections} logins in a row failed; in the last, {reason}"


def create_login_factory(service: str, dials: Iterable[object]) -> Callable[[], Login]:
    """Return a function that creates the login of one client.

    Raises:
        ConfigError: the extra is not installed, or a server's principal cannot be derived from ``service``.
    """
    if not _is_principal(service) and not all(isinstance(each, Server | SrvName) for each in dials):
        raise ConfigError(f"these dials have no host names; pass a whole principal, like Kerberos('{service}/HOST')")
    try:
        return partial(KerberosLogin, import_module("gssapi"), service)
    except ImportError as error:
        raise ConfigError(f"a Kerberos login needs trioquorum[kerberos]; install it ({error})") from None


class GssClient:
    """The client side of one exchange. The constructor blocks, and raises ``AttemptFailed`` if it gets no ticket.

    A server that allows failed logins acknowledges the last token even if it cannot map the authenticated principal to
    a user name. No client can detect that, and the connection then has no SASL identity.
    """

    def __init__(self, gssapi: Any, service: str, host: str) -> None:
        self.done = self._has_chosen_layer = False
        self.target = service if _is_principal(service) else f"{service}/{host}"
        self._library_error = gssapi.exceptions.GSSError
        flags = [gssapi.RequirementFlag.mutual_authentication, gssapi.RequirementFlag.integrity]
        try:
            if _is_principal(service):
                name = gssapi.Name(service, gssapi.NameType.kerberos_principal)
            else:
                name = gssapi.Name(f"{service}@{host}", gssapi.NameType.hostbased_service)
            context = gssapi.SecurityContext(name=name, mech=gssapi.MechType.kerberos, flags=flags, usage="initiate")
            context.__DEFER_STEP_ERRORS__ = False  # Otherwise a failure is returned as one more token.
            self._first_token: bytes = context.step()
        except self._library_error as error:
            reason = str(error).rpartition(f"Minor ({error.min_code}): ")[2] if error.min_code else str(error)
            text = f"no Kerberos ticket for {self.target}: {reason}; check klist, the KDC and the server's name"
            raise AttemptFailed(Cause.NO_TICKET, text) from None
        self._context = context

    def step(self, challenge: bytes | None) -> bytes:
        """Process a server token (None to start) and return the response. Nothing is left to send once ``done`` is set.

        Raises:
            SaslFailed: the server failed to authenticate, or requires a security layer.
        """
        if challenge is None:
            return self._first_token
        if self._has_chosen_layer:
            self.done = True
            return b""
        if not challenge:  # A server that allows failed logins, or has no SASL, rejects a token this way.
            raise SaslFailed("the server sent no token")
        try:
            if not self._context.complete:
                return self._context.step(challenge) or b""
            if not int.from_bytes(self._context.unwrap(challenge).message[:1]) & NO_SECURITY_LAYER[0]:
                raise SaslFailed("the server requires a SASL security layer")
            self._has_chosen_layer = True
            return bytes(self._context.wrap(NO_SECURITY_LAYER, False).message)
        except self._library_error as error:
            raise SaslFailed(f"the server failed to authenticate: {error}") from None


def _is_principal(service: str) -> bool:
    return "/" in service or "@" in service
