"""Authentication of clients: addauth and SASL (client-protocol §12).

A connection has a list of identities, against which ``tree/acl.py`` checks ACLs. It starts with the client's address
and certificate (``newcomer``), and grows by two kinds of request, which the service passes to ``prove``:

- addauth is one step. A scheme is a function from the client's proof to identities; none waits or does I/O;
- SASL takes several steps, by ``wire/sasl.py`` (DIGEST-MD5) or ``pipeline/kerberos.py``. A connection gets one
  exchange.

Identities belong to the connection, not to the session: they are not replicated, and a client proves them again when it
reconnects. The list is replaced and never changed in place, since requests under way must keep the identities that they
were sent with. If authentication is required, ``guard`` rejects every other request until it has succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from trioquorum.config.security import DIGEST_ALGORITHMS, AuthSettings
from trioquorum.errors import Code, PeerProtocolError, TrioquorumError
from trioquorum.pipeline.connection_state import Client, SaslServer
from trioquorum.pipeline.kerberos import acceptor
from trioquorum.tree.acl import SUPER, AclRules, Identity, digest_id
from trioquorum.wire.client import REQUEST_HEADER, reply
from trioquorum.wire.records import AuthRequest, Op, SaslToken
from trioquorum.wire.sasl import DigestServer, SaslFailed

IDENTITIES_MAX = 100
IDENTITY_BYTES_MAX = 4096
"""Of one connection; each of its writes takes them all along to the leader."""

SASL_FAILURES_MAX: Final = 10
"""Of one connection, where clients may fail and go on; some take the answer for a question, and try for ever."""

REASON_CHARS_MAX: Final = 300

BODY_AT: Final = REQUEST_HEADER.size
PROVING: Final = frozenset({Op.AUTH, Op.SASL})
"""Requests by which a client says who it is."""


class Authentication:
    """The schemes of one server, and what it demands."""

    def __init__(
        self,
        settings: AuthSettings,
        nonce: Callable[[], str],
        super_digest: str = "",
        *,
        x509: bool = False,
        data_dir: Path | None = None,
    ) -> None:
        """``nonce`` gives text that cannot be guessed. With ``x509`` certificates of clients are looked at.

        Kerberos may keep a file in ``data_dir``.
        """
        self.required = settings.required_schemes
        self.schemes: dict[str, Scheme] = {"ip": _nothing_new, "ensemble": _ensemble(settings.ensemble_names)}
        if settings.digest_enabled:
            self.schemes["digest"] = _digest(DIGEST_ALGORITHMS[settings.digest_algorithm], super_digest)
        if x509:
            self.schemes["x509"] = _by_certificate
        self._settings = settings
        self._nonce = nonce
        self._begin_kerberos = acceptor(settings, data_dir) if settings.kerberos_keytab else None

    @property
    def acl_rules(self) -> AclRules:
        """What ACLs may name."""
        schemes = self.schemes.keys() - {"ensemble"} | ({"sasl"} if self._has_sasl else set())
        return AclRules(schemes=frozenset(schemes), any_sasl_user=self._settings.sasl_any_user)

    @property
    def _has_sasl(self) -> bool:
        return bool(self._settings.sasl_users) or self._begin_kerberos is not None

    def newcomer(self, ip: str, subject: str = "") -> list[Identity]:
        """What a client is before it says anything; ``subject`` is its certificate's, if it was verified."""
        known: list[Identity] = [("ip", ip)] if ip else []
        if subject:
            known.append(("x509", subject))
        if self._settings.skip_acl or (subject and subject == self._settings.x509_super_user):
            known.append(SUPER)
        return known

    def admits(self, client: Client) -> bool:
        """Whether the client has proved what this server demands."""
        return not self.required or any(scheme in self.required for scheme, _ in client.auth)

    def prove(self, client: Client, op: int, xid: int, payload: bytes) -> None:
        """A request by which a client says who it is: answered at once, whatever else waits."""
        try:
            if op == Op.AUTH:
                self._addauth(client, xid, payload)
            else:
                self._sasl(client, xid, payload)
        except PeerProtocolError:
            client.send(reply(xid, 0, Code.MARSHALLINGERROR))

    def _addauth(self, client: Client, xid: int, payload: bytes) -> None:
        """A scheme that is not known ends the connection, and so does one that is not convinced.

        So does one identity more than ``IDENTITIES_MAX``, and one of more than ``IDENTITY_BYTES_MAX``.
        """
        request, _ = AuthRequest.decode_from(payload, BODY_AT)
        scheme = self.schemes.get(request.scheme or "")
        try:
            if scheme is None:
                raise AuthRefused
            _add(client, scheme(request.auth, client.auth))
        except AuthRefused as refusal:
            if not refusal.elsewhere:
                client.send(reply(xid, 0, Code.AUTHFAILED))
            client.refuse(f"its proof by {(request.scheme or 'no scheme')[:20]!r} is not accepted")
            return
        client.send(reply(xid, 0, Code.OK))

    def _sasl(self, client: Client, xid: int, payload: bytes) -> None:
        """The next token of an exchange."""
        request, _ = SaslToken.decode_from(payload, BODY_AT)
        answer = None
        try:
            if client.sasl is None:
                client.sasl = self._begin_sasl()
            answer = client.sasl.step(request.token or b"")
            if client.sasl.user:
                self._sasl_user(client, client.sasl.user)
        except (SaslFailed, AuthRefused) as error:
            required = "sasl" in self.required
            if not isinstance(client.sasl, _FailedLogin):
                client.sasl = _FailedLogin(str(error))
            if required or not self._settings.sasl_failures_allowed or client.sasl.times > SASL_FAILURES_MAX:
                code = Code.SESSIONCLOSEDREQUIRESASLAUTH if required else Code.AUTHFAILED
                client.send(reply(xid, 0, code, SaslToken(None).encode()))
                client.refuse(f"its SASL login fails: {str(error)[:REASON_CHARS_MAX]}")
                return
        client.send(reply(xid, 0, Code.OK, SaslToken(answer).encode()))

    def _begin_sasl(self) -> SaslServer:
        """Our side of an exchange.

        Raises:
            SaslFailed: logins are not configured here.
        """
        if self._begin_kerberos is not None:
            return self._begin_kerberos()
        if not self._settings.sasl_users:
            raise SaslFailed("this server has no SASL users; add them, or have the client connect without a login")
        return DigestServer(self._settings.sasl_users, self._nonce())

    def _sasl_user(self, client: Client, user: str) -> None:
        proved = [("sasl", user)]
        if self._settings.sasl_any_user:
            proved.append(("sasl", self._settings.sasl_any_user))
        if user in self._settings.sasl_super_users:
            proved.append(SUPER)
        _add(client, proved)

    def guard(self, take: Callable[[Client, bytes], None], client: Client, payload: bytes) -> None:
        """One frame of an open session, where clients have to prove who they are before anything is answered."""
        if (
            self.admits(client)
            or len(payload) < REQUEST_HEADER.size
            or REQUEST_HEADER.unpack_from(payload)[1] in PROVING
        ):
            take(client, payload)
        else:
            self.refuse(client, payload)

    def refuse(self, client: Client, payload: bytes) -> None:
        """A request of a client that has not proved what is demanded: it gets an error, and the connection ends."""
        xid, _ = REQUEST_HEADER.unpack_from(payload)
        client.send(reply(xid, 0, Code.SESSIONCLOSEDREQUIRESASLAUTH))
        client.refuse("it asks for something and has not proved who it is")


class AuthRefused(TrioquorumError):
    """What a client sent proves nothing: answer AUTHFAILED, or nothing if it is to try another server at once."""

    def __init__(self, *, elsewhere: bool = False) -> None:
        super().__init__("the client proved nothing")
        self.elsewhere = elsewhere


Scheme = Callable[[bytes | None, Sequence[Identity]], Sequence[Identity]]
"""What a client sends with addauth, and who it is already → who it proved to be, or ``AuthRefused``."""


class _FailedLogin:
    """Stands for the exchange of a client that failed and goes on without an identity."""

    def __init__(self, reason: str) -> None:
        self.user = ""
        self.times = 1
        self._reason = reason

    def step(self, token: bytes) -> bytes | None:
        """Raises SaslFailed: there is one exchange for each connection."""
        del token
        self.times += 1
        raise SaslFailed(self._reason)


def _add(client: Client, proved: Sequence[Identity]) -> None:
    fresh = [identity for identity in dict.fromkeys(proved) if identity not in client.auth]
    if not fresh:
        return
    if len(client.auth) >= IDENTITIES_MAX:
        raise AuthRefused
    # A new list: requests under way keep the identities they were sent with.
    client.auth = [*client.auth, *fresh]


def _nothing_new(proof: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
    """Where a client comes from is known without its help."""
    del proof, known
    return ()


def _digest(algorithm: str, super_digest: str) -> Scheme:
    """Name and password are an identity, wherever they come from; that of ``super_digest`` may do everything."""

    def prove(proof: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
        if proof is None:
            raise AuthRefused
        identity = ("digest", digest_id(proof, algorithm))
        if identity not in known and len(proof) > IDENTITY_BYTES_MAX:
            raise AuthRefused
        return [SUPER, identity] if identity[1] == super_digest else [identity]

    return prove


def _by_certificate(proof: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
    """The handshake has shown the certificate, or there is none."""
    del proof
    if not any(scheme == "x509" for scheme, _ in known):
        raise AuthRefused
    return ()


def _ensemble(names: frozenset[str]) -> Scheme:
    """No identity: a client says which ensemble it expects, and must not be let into another one."""

    def prove(proof: bytes | None, known: Sequence[Identity]) -> Sequence[Identity]:
        del known
        if proof and names and proof.decode("utf-8", "replace") not in names:
            raise AuthRefused(elsewhere=True)
        return ()

    return prove
