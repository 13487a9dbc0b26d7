"""Finds out which clients each live server admits, and compares that with the files and with the other servers.

A protection can be lost in two ways. The old server may have got it from its command line, so that the files lack it.
Or the new server may be started without an option that ``takeover`` was given. Both show in how a server treats a
client without credentials, so every server is probed before and after its replacement. The protections that such a
client cannot observe are listed in ``UNCHECKED_OPTIONS``, and the operator is told so.

The probes only read. They send no password, and a certificate only to a server that accepts no connection without one.
"""

import math
import ssl
from collections.abc import Collection, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Final

import msgspec
import trio

from trioquorum.client import Client
from trioquorum.config import ServerConfig
from trioquorum.errors import Code, RequestFailed, TrioquorumError, leaves
from trioquorum.tools.monitor.status import query_four_letter_word
from trioquorum.transport import Address
from trioquorum.wire.sasl import match_password

PROBE_TIMEOUT_S: Final = 10.0

UNCHECKED_OPTIONS: Final = (
    *("superUser*", "*AuthenticationProvider.*", "authProvider.*", "enforce.auth.schemes", "skipACL", "fips-mode"),
    *("ensembleAuthName", "sasl.*", "kerberos.*", "security.auth_to_local", "java.security.*"),
    *("ssl.*", "client.*", "jdk.tls.*", "admin.*", "4lw.commands.whitelist", "audit.enable"),
    *("enforceQuota", "maxCnxns", "maxClientCnxns", "*throttle*", "*.autocreate"),
    *("quorum.auth.*", "sslQuorum*", "portUnification", "clientPort*", "letAnySaslUserDoX"),
)
"""Patterns for the protective settings whose loss the probes do not always notice.

ZooKeeper reads some of them only from ``zoo.cfg``, but ``--set`` can override any of them on a trioquorum server.
"""

UNCHECKED: Final = (
    "these protections cannot be checked if an old or a new server sets or overrides them on its command line: "
    f"{', '.join(UNCHECKED_OPTIONS)}; "
    "copy all -D options into the java.env beside each zoo.cfg, which trioquorum reads"
)


class Behaviour(msgspec.Struct, frozen=True, kw_only=True):
    """How a server treats a client without a login; ``None`` where that is unknown.

    ``requires_certificate`` is ``None`` on a plain port. If it is true, the other results are those of a client with
    the operator's certificate. ``sasl_login`` is the user name and password that the server accepted, if one was given.
    ``accepts_kerberos`` is true if it accepted the operator's Kerberos ticket.
    """

    requires_certificate: bool | None = None
    requires_login: bool | None = None
    ignores_acls: bool | None = None
    sasl_login: tuple[str, str] | None = None
    accepts_kerberos: bool = False

    @property
    def protections(self) -> dict[str, bool | None]:
        """Whether the server has each protection, by a description of what it does without that protection."""
        checks_acls = None if self.ignores_acls is None else not self.ignores_acls
        return {
            "admits clients without a certificate": self.requires_certificate,
            "admits clients without a login": self.requires_login,
            "ignores ACLs": checks_acls,
        }


async def probe_certificate_requirement(address: Address, tls: ssl.SSLContext | None) -> bool | None:
    """Return whether the TLS port at ``address`` requires a client certificate, or ``None`` if it does not respond.

    A server may reject a client by closing the connection, as if it had stopped. So a failure counts as a rejection
    only if the server then responds to ``tls``, which has the operator's certificate.
    """
    with trio.move_on_after(PROBE_TIMEOUT_S):
        if await query_four_letter_word(address, "srvr", math.inf):
            return False
        if tls is not None and await query_four_letter_word(address, "srvr", math.inf, tls):
            return True
    return None


async def probe_anonymously(session: AbstractAsyncContextManager[Client], private_path: str) -> Behaviour:
    """Find out whether ``session``, which has no login, is served, and whether it may read ``private_path``."""
    found = Behaviour()
    try:
        with trio.move_on_after(PROBE_TIMEOUT_S):
            async with session as client:
                await client.exists("/zookeeper")
                found = Behaviour(requires_login=False)
                if private_path:
                    await client.get_children(private_path)
                    found = Behaviour(requires_login=False, ignores_acls=True)
    except* TrioquorumError as group:
        codes = {error.code for error in leaves(group) if isinstance(error, RequestFailed)}
        if Code.SESSIONCLOSEDREQUIRESASLAUTH in codes:
            found = Behaviour(requires_login=True)
        elif Code.NOAUTH in codes:
            found = Behaviour(requires_login=False, ignores_acls=False)
    return found


def predict_behaviour(config: ServerConfig, live: Behaviour) -> Behaviour:
    """Return what the probes that found ``live`` would find on a server with ``config``."""
    auth, has_certificate = config.auth, bool(live.requires_certificate)
    schemes = {"ip", "x509"} if has_certificate else {"ip"}
    may_be_superuser = has_certificate and bool(auth.x509_super_user)
    tls = None if live.requires_certificate is None else config.tls
    return Behaviour(
        requires_certificate=None if tls is None else tls.client_auth == "need",
        requires_login=bool(auth.required_schemes) and schemes.isdisjoint(auth.required_schemes),
        ignores_acls=auth.skip_acl or (None if may_be_superuser else False),
    )


def changed_behaviour(live: Behaviour, config: ServerConfig) -> Iterator[str]:
    """Yield each way in which a server with ``config`` would admit other clients than the live one does."""
    new = predict_behaviour(config, live)
    if {live.requires_certificate, new.requires_certificate} == {True, False}:
        verb = "require" if live.requires_certificate else "do not require"
        yield f"the servers {verb} a client certificate, unlike this file; correct ssl.clientAuth"
    if live.requires_login and not new.requires_login:
        yield "the servers require a login, but this file does not; set sessionRequireClientSASLAuth or enforce.auth.*"
    if live.requires_login is False and new.requires_login:
        yield "the servers admit clients without a login, which this file would lock out"
    if {live.ignores_acls, new.ignores_acls} == {True, False}:
        remedy = "correct skipACL"
        if live.ignores_acls and live.requires_certificate:
            remedy = f"set X509AuthenticationProvider.superUser if your certificate is a superuser's, or else {remedy}"
        yield f"the servers {'ignore' if live.ignores_acls else 'check'} ACLs, unlike this file; {remedy}"
    if live.accepts_kerberos and not config.auth.kerberos_keytab:
        yield "the servers accept Kerberos logins, unlike this file; check java.security.auth.login.config"
    if live.sasl_login is not None:
        user, password = live.sasl_login
        first, second = config.auth.sasl_users, config.auth.sasl_second_passwords
        if match_password(user, first, second, lambda candidate: candidate == password) is None:
            yield f"the SASL user {user} could not log in; check java.security.auth.login.config"


def unfinished_password_change(config: ServerConfig) -> Iterator[str]:
    """Yield a reason not to return to ZooKeeper if ``config`` has a second password."""
    if config.auth.sasl_second_passwords or (config.peer_sasl is not None and config.peer_sasl.second_passwords):
        yield (
            "ZooKeeper ignores second passwords, and would refuse the clients and peers that use one; finish the "
            "password change, and remove trioquorum_second_NAME from the JAAS file"
        )


def lost_protections(live: Behaviour, models: Collection[Behaviour]) -> list[str]:
    """Describe each protection that all of ``models`` are known to have, and that ``live`` is known to lack."""
    return [
        description
        for description, is_present in live.protections.items()
        if is_present is False and models and all(each.protections[description] for each in models)
    ]
