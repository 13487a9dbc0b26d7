"""The rule that decides whether a server's quorum, election and observer ports are protected.

Any peer gets all znodes, and may write as any user, so an open peer port defeats every login and ACL.
``judge_peer_port`` is the only home of the rule, for every kind of configuration and every transport. A port counts as
protected only on positive evidence:

- it authenticates peers with a credential that no client has;
- the whole ensemble is on loopback, or in one process;
- or the operator declares with ``trust_peer_network`` that the network admits only the servers.

Every other port is open. An open port prevents the start if clients log in, and otherwise gives a warning.

A rolling restart that adds authentication must admit unauthenticated peers for a while. In a ``peers.toml`` the
operator says so with an explicit key, so the server starts and warns. In a ``zoo.cfg`` that state is the default of
``quorum.auth.enableSasl``, so it needs the declaration.

This module does no I/O. ``server/peer/links/security.py`` supplies the two facts that need it.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from trioquorum.config.checks import PASSWORD_PLACEHOLDER, peer_addresses
from trioquorum.config.security import PeerTlsSettings
from trioquorum.config.server import ServerConfig
from trioquorum.system.net.ip_addresses import is_loopback
from trioquorum.transport import Address

DECLARATION_KEY: Final = "trioquorum.trust_peer_network"

_CERTIFICATES: Final = '[peer_tls] with client_auth = "need"'
_WITH_TOKEN: Final = "start the server with --link-token-file"
_REMEDIES: Final = {
    "tcp": f"use {_CERTIFICATES} or [peer_sasl] (sslQuorum, quorum.auth.*)",
    "wss": f"use {_CERTIFICATES}, or {_WITH_TOKEN} or --link-authority",
    "ws": f"use wss:// with [peer_tls], or {_WITH_TOKEN}",
    "tcp+ws": f"use tcp:// or wss:// with [peer_tls], or use [peer_sasl] and {_WITH_TOKEN}",
    **dict.fromkeys(("tcp+quorum", "tcp+election"), "pass a secret to cluster()"),
}
_PLUG_IN_REMEDY: Final = (
    "use [peer_sasl] with a transport whose links expose their bytes, or use tcp:// or wss://; if the transport itself "
    "admits only the servers, use trust_peer_network = true without [peer_tls] and [peer_sasl]"
)
_FINISH_ROLLING_STEPS: Final = (
    "finish the rolling restarts, until peer_sasl.required (quorum.auth.serverRequireSasl) is on, or "
    "peer_tls.port_unification (portUnification) is off"
)
_TRUSTED_NETWORK_ADVICE: Final = (
    "If a firewall, VPN or service mesh admits only the servers to the peer ports, set trust_peer_network = true in "
    "[ensemble] instead."
)
_ZOO_CFG_ADVICE: Final = (
    f"If a firewall, VPN or service mesh admits only the servers to the peer ports, add {DECLARATION_KEY}=true to the "
    "zoo.cfg of every server, or to ZOO_CFG_EXTRA; ZooKeeper ignores that line. Otherwise protect the ports with "
    "sslQuorum, a CA that signs no client certificates, and no portUnification; or with quorum.auth.enableSasl, "
    "quorum.auth.learnerRequireSasl and quorum.auth.serverRequireSasl. A running ensemble needs the rolling restarts "
    "in ops/docs/security.md, and that line until the last of them."
)
_UNUSED_CERTIFICATES_ADVICE: Final = (
    " If ssl.trustStore.location is unused, because no server has a TLS port, set ssl.clientAuth=none instead."
)
_PEER_SASL_ADVICE: Final = f"""Add this table to the file on every server, with one random password in both places:

[peer_sasl]
user = "peer"
password = "{PASSWORD_PLACEHOLDER}"
users = {{peer = "{PASSWORD_PLACEHOLDER}"}}

A running ensemble needs three rolling restarts, with these extra lines in the table:
(1) proves = false and required = false;
(2) required = false;
(3) none, which closes the ports.
"""


class Admission(Enum):
    """The hosts that a port accepts as peers, if they can reach it."""

    SERVERS = auto()
    CLIENTS = auto()
    """Every holder of a client certificate, because one CA signs for both clients and peers."""
    ANYBODY_DURING_ROLLOUT = auto()
    """Authentication is configured, but a rolling step makes it optional."""
    ANYBODY = auto()


class Verdict(NamedTuple):
    """The protection of one peer port.

    ``refusal`` is the reason why the server must not listen there, or empty. ``remedy`` says how to close the port.
    """

    admits: Admission
    is_open: bool
    refusal: str
    remedy: str


def judge_peer_port(config: ServerConfig, address: Address, *, carries_sasl: bool, shares_ca: bool) -> Verdict:
    """Decide whether the peer ``address`` of a server with ``config`` is protected, and whether it may be served.

    ``carries_sasl``: the links of the address's plug-in transport are known to expose their bytes, as SASL needs.
    ``shares_ca``: a CA of ``inbound_tls`` is also trusted for client certificates, or is above such a CA.
    """
    admits, remedy = _find_admission(config, address.scheme, carries_sasl=carries_sasl, shares_ca=shares_ca)
    is_open = admits is not Admission.SERVERS and not config.trust_peer_network and not is_local(config, address)
    tables = " and ".join(f"[{name}]" for name in ("peer_tls", "peer_sasl") if getattr(config, name) is not None)
    refusal = ""
    if tables and admits is Admission.ANYBODY:
        refusal = f"{address} would accept an unauthenticated peer despite {tables}; {remedy}"
    elif config.peer_tls is not None and is_plug_in(address.scheme):
        refusal = (
            f"[peer_tls] cannot encrypt the links of {address}; use tcp:// or wss://, or remove [peer_tls] if the "
            "transport encrypts them itself"
        )
    elif is_open and has_users(config):
        refusal = _describe_way_around_logins(config, address, admits, remedy)
    return Verdict(admits, is_open, refusal, remedy)


def has_users(config: ServerConfig) -> bool:
    """Return whether ``config`` verifies the logins or the certificates of clients."""
    return _has_logins(config) or config.asks_for_certificates


def _has_logins(config: ServerConfig) -> bool:
    return bool(config.auth.sasl_users or config.auth.kerberos_keytab)


def is_local(config: ServerConfig, address: Address) -> bool:
    """Return whether no other machine can reach the peer ``address``.

    If any member is on another machine, a port on loopback must have a proxy in front of it, and is not local.
    """
    if address.scheme == "memory":
        return True
    addresses = [address, *(each for spec in config.peers for each in peer_addresses(spec))]
    return not config.quorum_listen_on_all_ips and all(is_loopback(it.host) for each in addresses for it in each.places)


def inbound_tls(config: ServerConfig, scheme: str) -> PeerTlsSettings | None:
    """Return the TLS settings that apply to inbound links of ``scheme``, if any."""
    return {"tcp": config.peer_tls, "wss": config.links or config.peer_tls}.get(scheme)


def is_plug_in(scheme: str) -> bool:
    """Return whether ``scheme`` is unknown here, so that only a link can show whether it carries SASL."""
    return scheme not in _REMEDIES


def _find_admission(config: ServerConfig, scheme: str, *, carries_sasl: bool, shares_ca: bool) -> tuple[Admission, str]:
    """Return the hosts that a port of ``scheme`` accepts as peers, and the way to restrict them to the servers."""
    has_token = config.links is not None and bool(config.links.token)
    # A tcp+ws port is only as closed as the weaker of its two protocols.
    applies_sasl = {"ws": False, "wss": False, "tcp+ws": has_token}.get(scheme, carries_sasl or not is_plug_in(scheme))
    sasl = config.peer_sasl if applies_sasl else None
    tls = inbound_tls(config, scheme)
    has_certificates = tls is not None and tls.client_auth == "need"
    needs_certificate = tls is not None and has_certificates and not (scheme == "tcp" and tls.port_unification)
    needs_secret = has_token if scheme in ("ws", "wss") else sasl is not None and sasl.required
    if needs_secret or (needs_certificate and not shares_ca):
        return Admission.SERVERS, ""
    if needs_certificate:
        return Admission.CLIENTS, "give the servers a CA of their own" if sasl is None else _FINISH_ROLLING_STEPS
    if has_certificates or sasl is not None:
        return Admission.ANYBODY_DURING_ROLLOUT, _FINISH_ROLLING_STEPS
    return Admission.ANYBODY, _REMEDIES.get(scheme, _PLUG_IN_REMEDY)


def _describe_way_around_logins(config: ServerConfig, address: Address, admits: Admission, remedy: str) -> str:
    """Return the refusal of an open port on a server with users, or an empty string for an explicit rolling step."""
    has_logins = _has_logins(config)
    if admits is Admission.CLIENTS:
        problem = (
            "clients and peers share a CA, or the clients' CA is below that of the peers, so a client could copy all "
            f"znodes from {address}."
        )
    elif has_logins:
        problem = f"clients log in, but any machine could copy all znodes from {address} without a login."
    else:
        problem = f"client certificates are verified, but any machine could copy all znodes from {address} without one."
    if config.membership_source is not None and not config.membership_source.is_toml:
        return f"{problem} {_ZOO_CFG_ADVICE}{'' if has_logins else _UNUSED_CERTIFICATES_ADVICE}"
    if remedy == _FINISH_ROLLING_STEPS:
        return ""
    if admits is Admission.CLIENTS:
        password = _PEER_SASL_ADVICE if address.scheme == "tcp" else "Start the server with --link-token-file. "
        advice = f"Give the servers a CA of their own. Or keep the CA, and require a password too. {password}"
    else:
        advice = _PEER_SASL_ADVICE if address.scheme == "tcp" else f"To prevent that, {remedy}. "
    return f"{problem} {advice}{_TRUSTED_NETWORK_ADVICE}"
