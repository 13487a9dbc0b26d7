"""Finds the Kerberos settings and the keytabs in a server's configuration."""

from trioquorum.config.security import PeerKerberosSettings
from trioquorum.config.server import ServerConfig


def find_peer_kerberos(config: ServerConfig) -> PeerKerberosSettings | None:
    """Return the settings for Kerberos between servers, or ``None`` if the servers do not use it."""
    return config.peer_sasl if isinstance(config.peer_sasl, PeerKerberosSettings) else None


def list_keytabs(config: ServerConfig) -> list[str]:
    """Return the keytabs for clients and for peers."""
    settings = find_peer_kerberos(config)
    for_peers = [] if settings is None else [settings.server_keytab, settings.learner_keytab]
    return sorted({config.auth.kerberos_keytab, *for_peers} - {""})
