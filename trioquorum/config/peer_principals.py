"""The rules for the Kerberos principals of peers, which a server applies and ``takeover`` predicts.

Every user of a realm can get a ticket for a server, so a valid ticket does not show that its owner is a member.
Principals are compared as they are written, without DNS or ``auth_to_local``.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from trioquorum.config.keytabs import find_peer_kerberos
from trioquorum.config.server import ServerConfig
from trioquorum.transport import WILDCARD_HOSTS


class Principal(NamedTuple):
    """The parts of ``NAME/HOST@REALM``. The host and the realm may be empty."""

    name: str
    host: str
    realm: str

    @classmethod
    def parse(cls, text: str, default_realm: str = "") -> Principal:
        """Split ``text`` into its parts, and use ``default_realm`` if it names no realm."""
        components, _, realm = text.partition("@")
        name, _, host = components.partition("/")
        return cls(name, host, realm or default_realm)

    def __str__(self) -> str:
        return self.name + (self.host and f"/{self.host}") + (self.realm and f"@{self.realm}")

    def expand_host(self, host: str) -> Principal:
        """Return this principal with ``host`` in place of the placeholder ``_HOST``."""
        return self._replace(host=host.lower()) if self.host == "_HOST" else self

    def list_admitted(self, hosts: Collection[str]) -> set[str]:
        """Return the principals that a server with this learner principal admits, if its members run on ``hosts``."""
        return {str(self), *(str(self._replace(host=host)) for host in hosts if self.host)}


def describe_wrong_service(config: ServerConfig) -> Iterator[str]:
    """Yield a message if servers with the same settings would request tickets for a principal that this one lacks."""
    settings, me = find_peer_kerberos(config), config.me
    if settings is None or not settings.proves or me is None or me.quorum.host in WILDCARD_HOSTS:
        return
    realm = Principal.parse(settings.learner_principal).realm
    target = Principal.parse(settings.service, realm).expand_host(me.quorum.host)
    own = Principal.parse(settings.server_principal, target.realm)
    if Principal.parse(str(target), own.realm) != own:
        yield (
            f"trioquorum servers would request tickets for {target}, but this server accepts only those for {own}; "
            "correct quorum.auth.kerberos.servicePrincipal, or list each server by the host in its principal"
        )
