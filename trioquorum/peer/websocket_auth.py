"""Authentication between peers at ``ws://`` and ``wss://`` addresses, by shared token or by certificates.

Configured by the ``--link-...`` options. Peers at ``tcp://`` addresses use ``peer/tls.py`` and ``peer/sasl.py``.
"""

import ssl
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from trioquorum.config.secret import SecretStr, wrap_secrets
from trioquorum.config.server import PeerSpec
from trioquorum.errors import ConfigError
from trioquorum.transport import ENTRY_POINT_GROUP, Transports

SCHEMES: Final = ("ws", "wss")
_TLS_SCHEMES: Final = ("wss",)
_TOKEN_SCHEMES: Final = ("wss", "ws", "tcp+ws")
TCP_OR_WS_SCHEME: Final = "tcp+ws"
"""The scheme that accepts both TCP and WebSocket. Its WebSocket side wraps the ``ws`` transport and its token."""


class LinkSecurity(msgspec.Struct, frozen=True, kw_only=True):
    """Credentials for WebSocket links between peers. ``token`` is a shared secret; empty disables it.

    ``certificate`` and ``key`` are this peer's PEM files, and may be the same file. With ``authority``, a CA file, only
    peers with a certificate signed by it are accepted. Without it, outbound connections are verified against the
    system's CAs, and inbound connections need no certificate.
    """

    token: SecretStr = ""
    certificate: Path | None = None
    key: Path | None = None
    authority: Path | None = None

    def __post_init__(self) -> None:
        wrap_secrets(self)


def configure_transports(security: LinkSecurity) -> Transports:
    """Return the installed transports, with the WebSocket ones configured from ``security``.

    Raises:
        ConfigError: a file is unusable, or the options contradict each other.
    """
    if security == LinkSecurity():
        return Transports()
    if security.key is not None and security.certificate is None:
        raise ConfigError(f"{security.key}: a key needs its certificate; specify both")
    from importlib.metadata import entry_points

    server_tls, client_tls = _server_tls(security), _client_tls(security)
    found = {point.name: point for point in entry_points(group=ENTRY_POINT_GROUP) if point.name in SCHEMES}
    given: dict[str, Any] = {
        name: point.load()(token=security.token, server_tls=server_tls, client_tls=client_tls)
        for name, point in found.items()
    }
    either = next(iter(entry_points(group=ENTRY_POINT_GROUP, name=TCP_OR_WS_SCHEME)), None)
    if either is not None and "ws" in given:
        given[TCP_OR_WS_SCHEME] = either.load()(given["ws"])
    return Transports(**given)


def security_warnings(security: LinkSecurity, peers: Iterable[PeerSpec]) -> Iterator[str]:
    """Yield a warning for each way in which ``security`` leaves links between ``peers`` unprotected.

    Raises:
        ConfigError: options are given, but none of them has any effect.
    """
    used = {address.scheme for spec in peers for address in (spec.quorum, spec.election)}
    given = {
        "--link-token-file": (security.token, _TOKEN_SCHEMES),
        "--link-authority": (security.authority, _TLS_SCHEMES),
        "--link-certificate": (security.certificate, _TLS_SCHEMES),
    }
    given = {option: (value, schemes) for option, (value, schemes) in given.items() if value}
    idle = [option for option, (_, schemes) in given.items() if used.isdisjoint(schemes)]
    if not given:
        return
    if idle:
        here = ", ".join(f"{scheme}://" for scheme in sorted(used)) or "none, as this server is standalone"
        line = f"no effect of {', '.join(idle)}: the addresses of the peers are {here}; write wss:// there"
        if len(idle) == len(given):
            raise ConfigError(f"{line}, or remove the options")
        yield line
    if "wss" in used and not (security.authority or security.token):
        yield (
            "any connection to the peer ports is accepted as a peer, with full access to the data: a certificate "
            "alone authenticates no peer; add --link-authority or --link-token-file"
        )
    if TCP_OR_WS_SCHEME in used and security.token:
        yield (
            "--link-token-file guards the WebSocket side of tcp+ws:// alone: any TCP caller at such a port is "
            "accepted as a peer, with full access to the data; write ws:// where all can use it"
        )
    if "tcp" in used:
        yield (
            "some peers are at tcp://, which no option protects: any caller at their ports is accepted as a peer, with "
            "full access to the data"
        )


def _server_tls(security: LinkSecurity) -> ssl.SSLContext | None:
    if security.certificate is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _load_certificate(context, security)
    if security.authority is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        _load_ca(context, security.authority)
    return context


def _client_tls(security: LinkSecurity) -> ssl.SSLContext:
    # Not create_default_context: since Python 3.13 it rejects CAs that Java and our servers accept.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if security.authority is None:
        context.load_default_certs()
    else:
        _load_ca(context, security.authority)
    if security.certificate is not None:
        _load_certificate(context, security)
    return context


def _load_certificate(context: ssl.SSLContext, security: LinkSecurity) -> None:
    assert security.certificate is not None
    try:
        context.load_cert_chain(security.certificate, security.key)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{security.certificate}: certificate or key cannot be used: {error}") from None


def _load_ca(context: ssl.SSLContext, file: Path) -> None:
    try:
        context.load_verify_locations(file)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA need not be a root, as with [peer_tls]
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{file}: cannot load CA certificates: {error}") from None
