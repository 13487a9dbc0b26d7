"""Client authentication: addauth and SASL (client-protocol §12; ZooKeeper's ``AuthenticationProvider`` classes).

A connection has a list of identities, against which ``tree/acl.py`` checks ACLs. The list starts with the client's
address and certificate, and grows through two kinds of request, which the service passes to ``prove``:

- addauth takes one step. A scheme is a function from credentials to identities, and never blocks or does I/O;
- SASL takes several steps, in ``wire/sasl.py`` (DIGEST-MD5) or ``pipeline/kerberos.py``. A connection gets one
  exchange.

Identities belong to the connection, not the session: they are not replicated, and a client authenticates again when it
reconnects. The list is replaced, never mutated, because requests in flight must keep the identities they were sent
with. If authentication is required, ``guard`` rejects every other request until it has succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from trioquorum.config.security import DIGEST_ALGORITHMS, AuthSettings
from trioquorum.errors import Code, PeerProtocolError, TrioquorumError
from trioquorum.events import Events
from trioquorum.server.pipeline.connection_state import ClientState, SaslServer
from trioquorum.server.pipeline.kerberos import acceptor
from trioquorum.server.pipeline.second_passwords import SecondPasswordLog
from trioquorum.tree.acl import SUPER, AclRules, Identity, digest_id
from trioquorum.wire.client import REQUEST_HEADER, reply
from trioquorum.wire.records import AuthRequest, Op, SaslToken
from trioquorum.wire.sasl import DigestServer, SaslFailed

IDENTITIES_MAX = 100
IDENTITY_BYTES_MAX = 4096
"""Limits on the identities of one connection, all of which are forwarded to the leader with each write."""

SASL_FAILURES_MAX: Final = 10
"""The maximum SASL failures per connection if failures are allowed: some clients mistake the reply for a challenge and
retry forever.
"""

REASON_CHARS_MAX: Final = 300

BODY_OFFSET: Final = REQUEST_HEADER.size
AUTH_OPS: Final = frozenset({Op.AUTH, Op.SASL})
"""The opcodes of authentication requests."""


class Authentication:
    """The authentication schemes of one server, and its policy on mandatory authentication."""

    def __init__(
        self,
        settings: AuthSettings,
        nonce: Callable[[], str],
        super_digest: str = "",
        *,
        x509: bool = False,
        data_dir: Path | None = None,
        events: Events | None = None,
    ) -> None:
        """``nonce`` returns an unpredictable string. ``x509`` enables identities from client certificates.

        Kerberos may keep its replay cache in ``data_dir``. Logins with a second password are reported to ``events``.
        """
        self.required = settings.required_schemes
        self.schemes: dict[str, Scheme] = {"ip": _ip_scheme, "ensemble": _ensemble_scheme(settings.ensemble_names)}
        if settings.digest_enabled:
            self.schemes["digest"] = _digest(DIGEST_ALGORITHMS[settings.digest_algorithm], super_digest)
        if x509:
            self.schemes["x509"] = _x509_scheme
        self._settings = settings
        self._nonce = nonce
        self._second_password_log = SecondPasswordLog(events)
        self._begin_kerberos = acceptor(settings, data_dir) if settings.kerberos_keytab else None

    @property
    def acl_rules(self) -> AclRules:
        """The schemes that are valid in ACLs on this server."""
        schemes = self.schemes.keys() - {"ensemble"} | ({"sasl"} if self._has_sasl else set())
        return AclRules(schemes=frozenset(schemes), any_sasl_user=self._settings.sasl_any_user)

    @property
    def _has_sasl(self) -> bool:
        return bool(self._settings.sasl_users) or self._begin_kerberos is not None

    def initial_identities(self, ip: str, subject: str = "") -> list[Identity]:
        """Return the identities of a new connection, before any addauth. ``subject`` is that of its verified
        certificate.
        """
        known: list[Identity] = [("ip", ip)] if ip else []
        if subject:
            known.append(("x509", subject))
        if self._settings.skip_acl or (subject and subject == self._settings.x509_super_user):
            known.append(SUPER)
        return known

    def admits(self, client: ClientState) -> bool:
        """Return whether the client has authenticated with a required scheme, or none is required."""
        return not self.required or any(scheme in self.required for scheme, _ in client.auth)

    def prove(self, client: ClientState, op: int, xid: int, payload: bytes) -> None:
        """Handle an addauth or SASL request. The reply is sent immediately, ahead of any queued requests."""
        try:
            if op == Op.AUTH:
                self._addauth(client, xid, payload)
            else:
                self._sasl(client, xid, payload)
        except PeerProtocolError:
            client.send(reply(xid, 0, Code.MARSHALLINGERROR))

    def _addauth(self, client: ClientState, xid: int, payload: bytes) -> None:
        """Handle an addauth request.

        The connection is closed for an unknown scheme, for invalid credentials, and if ``IDENTITIES_MAX`` or
        ``IDENTITY_BYTES_MAX`` is exceeded.
        """
        request, _ = AuthRequest.decode_from(payload, BODY_OFFSET)
        scheme = self.schemes.get(request.scheme or "")
        try:
            if scheme is None:
                raise AuthRefused
            _add(client, scheme(request.auth, client.auth))
        except AuthRefused as refusal:
            if not refusal.elsewhere:
                client.send(reply(xid, 0, Code.AUTHFAILED))
            client.refuse(f"authentication with {(request.scheme or 'no scheme')[:20]!r} failed")
            return
        client.send(reply(xid, 0, Code.OK))

    def _sasl(self, client: ClientState, xid: int, payload: bytes) -> None:
        """Handle the next token of a SASL exchange."""
        request, _ = SaslToken.decode_from(payload, BODY_OFFSET)
        answer = None
        try:
            if client.sasl is None:
                client.sasl = self._begin_sasl()
            answer = client.sasl.step(request.token or b"")
            if client.sasl.user:
                _add(client, self.sasl_identities(client.sasl.user))
                if isinstance(client.sasl, DigestServer) and client.sasl.used_second:
                    self._second_password_log.record(client.sasl.user, client.address)
        except (SaslFailed, AuthRefused) as error:
            required = "sasl" in self.required
            if not isinstance(client.sasl, _FailedLogin):
                client.sasl = _FailedLogin(str(error))
            if required or not self._settings.sasl_failures_allowed or client.sasl.times > SASL_FAILURES_MAX:
                code = Code.SESSIONCLOSEDREQUIRESASLAUTH if required else Code.AUTHFAILED
                client.send(reply(xid, 0, code, SaslToken(None).encode()))
                client.refuse(f"SASL authentication failed: {str(error)[:REASON_CHARS_MAX]}")
                return
        client.send(reply(xid, 0, Code.OK, SaslToken(answer).encode()))
        if client.sasl.user or isinstance(client.sasl, _FailedLogin):
            client.end_login()

    def _begin_sasl(self) -> SaslServer:
        """Create the server side of a SASL exchange.

        Raises:
            SaslFailed: SASL is not configured.
        """
        if self._begin_kerberos is not None:
            return self._begin_kerberos()
        if not self._settings.sasl_users:
            raise SaslFailed("this server has no SASL users; add them, or have the client connect without a login")
        return DigestServer(self._settings.sasl_users, self._nonce(), second=self._settings.sasl_second_passwords)

    def sasl_identities(self, user: str) -> list[Identity]:
        """Return the identities of a SASL user who has authenticated."""
        proved = [("sasl", user)]
        if self._settings.sasl_any_user:
            proved.append(("sasl", self._settings.sasl_any_user))
        if user in self._settings.sasl_super_users:
            proved.append(SUPER)
        return proved

    def guard(self, take: Callable[[ClientState, bytes], None], client: ClientState, payload: bytes) -> None:
        """Pass a request to ``take`` if the client is authenticated or is authenticating; otherwise reject it."""
        if (
            self.admits(client)
            or len(payload) < REQUEST_HEADER.size
            or REQUEST_HEADER.unpack_from(payload)[1] in AUTH_OPS
        ):
            take(client, payload)
        else:
            self.refuse(client, payload)

    def refuse(self, client: ClientState, payload: bytes) -> None:
        """Reject a request of an unauthenticated client, and close its connection."""
        xid, _ = REQUEST_HEADER.unpack_from(payload)
        client.send(reply(xid, 0, Code.SESSIONCLOSEDREQUIRESASLAUTH))
        client.refuse("request sent before the required authentication")


class AuthRefused(TrioquorumError):
    """Authentication failed. The client gets AUTHFAILED or, with ``elsewhere``, no reply, so that it tries another
    server.
    """

    def __init__(self, *, elsewhere: bool = False) -> None:
        super().__init__("authentication failed")
        self.elsewhere = elsewhere


Scheme = Callable[[bytes | None, Sequence[Identity]], Sequence[Identity]]
"""An addauth scheme: (credentials, current identities) → new identities. Raises ``AuthRefused``."""


class _FailedLogin:
    """Replaces the SASL exchange of a client that failed to authenticate and stays connected."""

    def __init__(self, reason: str) -> None:
        self.user = ""
        self.times = 1
        self._reason = reason

    def step(self, token: bytes) -> bytes | None:
        """Always raise ``SaslFailed``: a connection gets only one exchange."""
        del token
        self.times += 1
        raise SaslFailed(self._reason)


def _add(client: ClientState, proved: Sequence[Identity]) -> None:
    fresh = [identity for identity in dict.fromkeys(proved) if identity not in client.auth]
    if not fresh:
        return
    if len(client.auth) >= IDENTITIES_MAX:
        raise AuthRefused
    # A new list: requests in flight keep the identities they were sent with.
    client.auth = [*client.auth, *fresh]


def _ip_scheme(credentials: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
    """The ``ip`` scheme: adds nothing, because the connection already has its address as an identity."""
    del credentials, known
    return ()


def _digest(algorithm: str, super_digest: str) -> Scheme:
    """Return the ``digest`` scheme. Any ``user:password`` is an identity; the one matching ``super_digest`` is the
    super user.
    """

    def prove(credentials: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
        if credentials is None:
            raise AuthRefused
        identity = ("digest", digest_id(credentials, algorithm))
        if identity not in known and len(credentials) > IDENTITY_BYTES_MAX:
            raise AuthRefused
        return [SUPER, identity] if identity[1] == super_digest else [identity]

    return prove


def _x509_scheme(credentials: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
    """The ``x509`` scheme: succeeds only if the client presented a certificate in the TLS handshake."""
    del credentials
    if not any(scheme == "x509" for scheme, _ in known):
        raise AuthRefused
    return ()


def _ensemble_scheme(names: frozenset[str]) -> Scheme:
    """Return the ``ensemble`` scheme, which adds no identity and rejects clients that expect a different ensemble."""

    def prove(credentials: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
        del known
        if credentials and names and credentials.decode("utf-8", "replace") not in names:
            raise AuthRefused(elsewhere=True)
        return ()

    return prove
