"""Startup checks of the server's own keys and certificates, to report problems before others reject them."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Final, NamedTuple

import trio

from trioquorum.config import ServerConfig
from trioquorum.config.security import TlsSettings
from trioquorum.errors import ConfigError
from trioquorum.pipeline.kerberos import acceptor
from trioquorum.server.tls.cipher_suites import unusable_suites
from trioquorum.server.tls.contexts import (
    client_context,
    is_resolvable,
    own_certificate,
    server_context,
    trusted_certificates,
    verify_host_name,
)
from trioquorum.transport import WILDCARD_HOSTS
from trioquorum.wire.certificate import CLIENT_AUTH_OID, SERVER_AUTH_OID, Certificate

EXPIRY_WARNING_S: Final = 14 * 86400
NAMES_CHARS_MAX: Final = 200
DNS_TIMEOUT_S: Final = 3.0
"""Timeout for resolving the host names of one certificate."""

_PURPOSES: Final = {SERVER_AUTH_OID: "serverAuth", CLIENT_AUTH_OID: "clientAuth"}


class Finding(NamedTuple):
    """A problem with a certificate. ``is_warning`` marks one that rejects no connection yet, such as a near expiry."""

    text: str
    is_warning: bool = False


class _CertificateUsage(NamedTuple):
    """The required purposes and host names of one certificate; ``others`` names who verifies it."""

    settings: TlsSettings
    others: str
    purposes: tuple[str, ...]
    hosts: tuple[str, ...] = ()


async def inspect_certificates(config: ServerConfig, now: float) -> list[Finding]:
    """Return the reasons why clients or peers would reject this server's certificates at Unix time ``now``."""
    found = []
    await trio.lowlevel.checkpoint()
    for use in _certificate_usages(config):
        try:
            own = own_certificate(use.settings, use.purposes[0])
        except ConfigError:
            continue  # The file is unusable, or in a format that only OpenSSL reads.
        file = f"{use.settings.key_file}: this server's certificate"
        ends = datetime.fromtimestamp(own.ends, UTC).strftime("%Y-%m-%d %H:%M UTC")
        if own.ends <= now:
            found.append(Finding(f"{file} expired on {ends}, so {use.others} refuse it; renew it"))
        elif own.begins > now:
            found.append(Finding(f"{file} is not valid yet, so {use.others} refuse it; is this machine's clock right?"))
        elif own.ends <= now + EXPIRY_WARNING_S:
            found.append(Finding(f"{file} expires on {ends}; renew it before {use.others} refuse it", is_warning=True))
        if lacking := " and ".join(_PURPOSES[each] for each in use.purposes if not _has_key_for(use.settings, each)):
            found.append(Finding(f"{file} is not for {lacking} (extendedKeyUsage), so {use.others} refuse it"))
        for host in use.hosts:
            if not await _may_match_host(own, host):
                names = (", ".join(filter(None, own.names)) or "nobody")[:NAMES_CHARS_MAX]
                found.append(
                    Finding(
                        f"{file} is for {names} and not for {host}, so {use.others} refuse it; renew it, or switch "
                        "peer_tls.hostname_verification (ssl.quorum.hostnameVerification) off on all of them"
                    )
                )
    for settings in filter(None, (config.tls, config.peer_tls)):
        found += [Finding(text, is_warning=True) for text in unusable_suites(settings)]
    return found + [Finding(text) for text in dict.fromkeys(_ambiguous_cas(config))]


def _has_key_for(settings: TlsSettings, purpose: str) -> bool:
    """Return whether the key file has a certificate for ``purpose``. A key store may have one for each purpose."""
    return own_certificate(settings, purpose).allows_purpose(purpose)


def _ambiguous_cas(config: ServerConfig) -> Iterator[str]:
    """Warn about CAs with the same name and different keys, as during a key rotation, that OpenSSL cannot tell apart.

    Java tries each of them. OpenSSL picks one by the key identifiers, or else the first.
    """
    uses = [config.tls] if config.tls is not None and config.asks_for_certificates else []
    uses += [] if config.peer_tls is None else [config.peer_tls, config.peer_tls.for_callers()]
    for settings in uses:
        try:
            trusted, own = trusted_certificates(settings), own_certificate(settings)
        except ConfigError:
            continue  # ``unusable_files`` reports it.
        by_subject: defaultdict[str, list[Certificate]] = defaultdict(list)
        for each in trusted:
            by_subject[each.subject].append(each)
        for subject, group in by_subject.items():
            # Certificates that are trusted one by one are found by comparison, whatever their names.
            if len({each.public_key for each in group}) < 2 or own in group:
                continue
            if not all(each.has_key_id for each in group) or (own.issuer == subject and not own.has_issuer_key_id):
                yield (
                    f"{settings.trust_file}: has several CAs named {subject}, and without key identifiers only one of "
                    "them is tried; rename the new CA, or issue the CAs with subjectKeyIdentifier and "
                    "their certificates with authorityKeyIdentifier"
                )


def _certificate_usages(config: ServerConfig) -> Iterator[_CertificateUsage]:
    if config.tls is not None:
        yield _CertificateUsage(config.tls, "clients", (SERVER_AUTH_OID,))
    peers, me = config.peer_tls, config.me
    if peers is not None and me is not None:
        purposes = (SERVER_AUTH_OID,) if peers.calls_key_file else (SERVER_AUTH_OID, CLIENT_AUTH_OID)
        hosts = tuple({me.quorum.host, me.election.host} - WILDCARD_HOSTS) if peers.hostname_verification else ()
        yield _CertificateUsage(peers, "other peers", purposes, hosts)
        if peers.calls_key_file:
            yield _CertificateUsage(peers.for_calls(), "other peers", (CLIENT_AUTH_OID,))
    if config.links is not None and config.links.certificate_file:
        yield _CertificateUsage(config.links, "other peers", (SERVER_AUTH_OID, CLIENT_AUTH_OID))


def unusable_files(config: ServerConfig) -> Iterator[str]:
    """Yield the errors in key, trust and keytab files that would prevent the server from starting."""
    tries: list[Callable[[], object]] = []
    if (tls := config.tls) is not None:
        tries.append(lambda: server_context(tls))
    if (peers := config.peer_tls) is not None:
        tries += [lambda: server_context(peers.for_callers()), lambda: client_context(peers.for_calls())]
    if config.auth.kerberos_keytab:
        tries.append(lambda: acceptor(config.auth, config.data_dir))
    reported = set()
    for read in tries:
        try:
            read()
        except ConfigError as error:
            if str(error) not in reported:
                reported.add(str(error))
                yield str(error)


async def _may_match_host(certificate: Certificate, host: str) -> bool:
    """Return false only if host name verification of ``certificate`` for ``host`` would certainly fail."""
    with trio.move_on_after(DNS_TIMEOUT_S):
        return await verify_host_name(certificate, host) or not await is_resolvable(host)
    return True
