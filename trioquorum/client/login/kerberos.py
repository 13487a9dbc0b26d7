"""Logs a client in with Kerberos: SASL with the GSSAPI mechanism (RFC 4752). Imported only for ``sasl=Kerberos()``.

A server renews a session as soon as its client connects, before any login. A client that cannot log in must therefore
stop connecting, or it would keep its locks for ever without being able to use or release them:

- Only the first token of an exchange needs the ticket cache, DNS and the KDC. The client creates it before it connects,
  so a client without a ticket never renews its session. The remaining steps do no I/O, and run in ``Core``.
- One server may reject every ticket, because of its clock or its keytab. So the client ends only when every server has
  rejected it. A rejecting server gets no handshake until the session has had time to expire. That pause is common to
  all servers, so that they cannot renew the session in turns. A load balancer with one address counts as one server.
- ZooKeeper 3.4 rejects a ticket by closing the connection without a reply. A server that restarts does the same, so it
  takes ``CLOSED_LOGINS_MIN`` closed logins at one server to make a rejection.

A client keeps the principal of its first accepted login, whatever happens to the cache, because the ACLs of its znodes
may admit no other. After a fork, the child's copy of a blocking client starts with a first login again.

The library blocks while the KDC hangs, and cannot be cancelled. It runs in at most one daemon thread per host, whose
result a later attempt takes. A connected client also keeps a ticket for every server in the system's cache, so that a
failover needs no KDC.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from typing import Any, Final

import anyio

from trioquorum.client.connect_failures import AttemptFailed, Cause, ConnectFailure
from trioquorum.client.connecting.dns_srv import SrvName
from trioquorum.client.connecting.resolver import Lookup, wait_done
from trioquorum.client.connecting.servers import Server
from trioquorum.client.login import Login
from trioquorum.client.login.keytab import UNKNOWN_SERVER, KeytabFailed, acquire, describe_error, find_code, find_keytab
from trioquorum.errors import ConfigError
from trioquorum.wire.sasl import NO_SECURITY_LAYER, SaslClient, SaslFailed

FIRST_FETCH_S: Final = 1.0  # so that a short-lived client gets a ticket only for the server that it uses
FETCH_INTERVAL_S_MAX: Final = 60.0
CLOSED_LOGINS_MIN: Final = 3
REJECTION_PAUSE_TIMEOUTS: Final = 2  # session timeouts after the last failed login

_TICKET_ADVICE: Final = "check klist, the KDC and the server's name"
_REJECTION_ADVICE: Final = "check that its keytab is current and its clock is right; its log has the reason"


class KerberosLogin(Login):
    """The Kerberos login of one client. Clients cannot share one, because a server rejects a repeated token."""

    needs_host_names = True
    timeout_failure = ConnectFailure(Cause.NO_TICKET, "timed out waiting for a Kerberos ticket; check the KDC and DNS")

    def __init__(self, gssapi: Any, service: str, ensemble: str = "") -> None:
        self._gssapi, self._service, self._ensemble = gssapi, service, ensemble
        self._principal = ""  # of the first accepted login
        self._lookups: dict[str, Lookup[GssClient]] = {}  # by host
        self._exchange: GssClient | None = None
        self._dials: Sequence[object] = ()
        self._server: object = None  # the current dial, or its address if one name stands for all servers
        self._failed_servers: list[object] = []  # once for a closed login, ``CLOSED_LOGINS_MIN`` times for a rejection
        self._failures, self._failed_at, self._advice = 0, 0.0, _REJECTION_ADVICE

    async def prepare(self, dial: object) -> None:
        """Create the first token for ``dial``, or raise ``AttemptFailed``."""
        self._exchange = None
        if not isinstance(dial, SrvName):  # It names no server yet, and fails without connecting.
            self._exchange = await self._find_lookup(dial).result()

    def on_reached(self, dial: object, address: object, dials: Sequence[object], timeout_ms: int) -> None:
        """Raise ``AttemptFailed`` if this server has rejected the login, and the session may not have expired since."""
        self._dials, self._server = dials, address if _is_split(dial) else dial
        self._advice = self._advise(dial, _REJECTION_ADVICE)
        if anyio.current_time() >= self._failed_at + REJECTION_PAUSE_TIMEOUTS * timeout_ms / 1000:
            self._failed_servers.clear()
        if self._has_rejected(self._server):
            raise AttemptFailed(Cause.TICKET_REJECTED, self._describe_failure("rejected the Kerberos ticket"))

    def list_tasks(self, list_dials: Callable[[], Iterable[object]]) -> list[Callable[[], Awaitable[None]]]:
        """Return the task that renews a keytab's ticket, and keeps a ticket for every server in the cache."""
        return [partial(self._fetch_tickets, list_dials)]

    async def _fetch_tickets(self, list_dials: Callable[[], Iterable[object]]) -> None:
        interval_s = FIRST_FETCH_S  # It grows gradually, because the member list may soon add servers.
        await self._renew_if_due()  # A process may have only short-lived clients.
        while True:
            await anyio.sleep(interval_s)
            await self._renew_if_due()
            for dial in list_dials():
                if not isinstance(dial, SrvName):
                    self._find_lookup(dial).start(keep_result=False)
            interval_s = min(2 * interval_s, FETCH_INTERVAL_S_MAX)

    async def _renew_if_due(self) -> None:
        if (keytab := find_keytab(self._gssapi)) and keytab.is_renewal_due(self._principal):
            with anyio.move_on_after(FIRST_FETCH_S):  # Wait, because a renewal discards the tickets for the servers.
                await wait_done(Lookup(partial(keytab.renew_early, self._principal)).start())

    def _find_lookup(self, dial: object) -> "Lookup[GssClient]":
        host = dial.host if isinstance(dial, Server) else ""
        if host not in self._lookups:
            self._lookups[host] = Lookup(partial(self._create_exchange, dial, host))
        return self._lookups[host]

    def _create_exchange(self, dial: object, host: str) -> "GssClient":
        """Get a ticket for ``host``, or raise ``AttemptFailed``. Blocks."""
        gssapi, principal, keytab = self._gssapi, self._principal, find_keytab(self._gssapi)
        start = partial(GssClient, gssapi, self._service, host)
        try:
            if keytab is None:
                return start(acquire(gssapi, principal).creds if principal else None)
            # Without mutual authentication, the library reveals its choice before any server has answered.
            principal = principal or keytab.choose_principal(self._ensemble, lambda: start(mutual=False).principal)
            return start(keytab.find_credentials(principal))
        except KeytabFailed as error:
            reason = str(error)
        except gssapi.exceptions.GSSError as error:
            advice = self._advise(dial, _TICKET_ADVICE) if find_code(error) == UNKNOWN_SERVER else _TICKET_ADVICE
            reason = f"{describe_error(error)}; {advice}"
        raise AttemptFailed(Cause.NO_TICKET, f"no Kerberos ticket for {_name_target(self._service, host)}: {reason}")

    def _advise(self, dial: object, usual: str) -> str:
        addresses = dial.addresses if isinstance(dial, Server) and _is_split(dial) else None
        if addresses is None or addresses.count_servers() == 1 or _is_principal(self._service):
            return usual
        return f"if the servers behind this name have different principals, list their own names; otherwise {usual}"

    def begin(self) -> SaslClient:
        """Return the exchange that ``prepare`` has created."""
        assert self._exchange is not None
        return self._exchange

    def on_accepted(self) -> None:
        """Forget the failed logins, and keep the principal of the first accepted login."""
        assert self._exchange is not None
        self._failed_servers, self._failures = [], 0
        if not self._principal:  # An unused token may be for another principal.
            self._principal, self._lookups = self._exchange.principal, {}

    def on_rejected(self) -> str:
        """Raise ``AttemptFailed`` while another server may accept the login, and otherwise return the reason to end."""
        return self._count_failure("rejected the Kerberos ticket", CLOSED_LOGINS_MIN)

    def on_closed(self) -> str:
        """Count a login that the server has ended without a reply towards a rejection, as ``on_rejected`` does."""
        return self._count_failure("closed the connection after it received the Kerberos ticket", 1)

    def _count_failure(self, reaction: str, weight: int) -> str:
        self._failed_servers += [self._server] * weight
        self._failures, self._failed_at = self._failures + 1, anyio.current_time()
        reason = self._describe_failure(reaction)
        addresses = {each for each in self._failed_servers if isinstance(each, tuple) and self._has_rejected(each)}
        named = [dial for dial in self._dials if not _is_split(dial)]
        if len(addresses) + len(named) < len(self._dials) or not all(map(self._has_rejected, named)):
            raise AttemptFailed(Cause.TICKET_REJECTED, reason)
        return reason if self._failures == 1 else f"{self._failures} logins in a row failed; in the last, {reason}"

    def _has_rejected(self, server: object) -> bool:
        return self._failed_servers.count(server) >= CLOSED_LOGINS_MIN

    def _describe_failure(self, reaction: str) -> str:
        assert self._exchange is not None
        return f"the server {reaction} for {self._exchange.target}; {self._advice}"


def create_login_factory(service: str, dials: Sequence[object]) -> Callable[[], Login]:
    """Return a function that creates the login of one client.

    Raises:
        ConfigError: the extra is not installed, or a server's principal cannot be derived from ``service``.
    """
    if not _is_principal(service) and not all(isinstance(each, Server | SrvName) for each in dials):
        raise ConfigError(f"these dials have no host names; pass a whole principal, like Kerberos('{service}/HOST')")
    hosts = sorted(each.host for each in dials if isinstance(each, Server))
    names = [each.name for each in dials if isinstance(each, SrvName)]
    try:
        return partial(KerberosLogin, import_module("gssapi"), service, " ".join([service, *hosts, *names]))
    except ImportError as error:
        raise ConfigError(f"a Kerberos login needs trioquorum[kerberos]; install it ({error})") from None


class GssClient:
    """The client side of one exchange. The constructor blocks, and raises ``GSSError`` if it gets no ticket.

    A server that allows failed logins acknowledges the last token even if it cannot map the authenticated principal to
    a user name. No client can detect that, and the connection then has no SASL identity.
    """

    def __init__(self, gssapi: Any, service: str, host: str, credentials: Any = None, *, mutual: bool = True) -> None:
        self.done = self._has_chosen_layer = False
        self.target = _name_target(service, host)
        self._library_error = gssapi.exceptions.GSSError
        flags = [gssapi.RequirementFlag.integrity, *([gssapi.RequirementFlag.mutual_authentication] if mutual else [])]
        if _is_principal(service):
            name = gssapi.Name(service, gssapi.NameType.kerberos_principal)
        else:
            name = gssapi.Name(f"{service}@{host}", gssapi.NameType.hostbased_service)
        mech = gssapi.MechType.kerberos
        self._context = gssapi.SecurityContext(name=name, creds=credentials, mech=mech, flags=flags, usage="initiate")
        self._context.__DEFER_STEP_ERRORS__ = False  # Otherwise a failure is returned as one more token.
        self._first_token: bytes = self._context.step()
        self.principal = "" if mutual else str(self._context.initiator_name)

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
            self._has_chosen_layer, self.principal = True, str(self._context.initiator_name)
            return bytes(self._context.wrap(NO_SECURITY_LAYER, False).message)
        except self._library_error as error:
            raise SaslFailed(f"the server failed to authenticate: {error}") from None


def _is_split(dial: object) -> bool:
    """Return whether ``dial`` is one of several for the same name, which may all reach the same server."""
    return isinstance(dial, Server) and dial.turn is not None


def _name_target(service: str, host: str) -> str:
    return service if _is_principal(service) else f"{service}/{host}"


def _is_principal(service: str) -> bool:
    return "/" in service or "@" in service
