"""Warns when a reloaded trust file has lost an entry that established connections would need to reconnect.

The new file is valid in itself, so only a comparison with its predecessor shows the loss. All findings are warnings,
because the other end may already have a new certificate for its next connection.
"""

from collections.abc import Iterable, Iterator

from trioquorum.server.tls import chains
from trioquorum.server.tls.chains import Bundle
from trioquorum.server.tls.findings import Finding, Severity
from trioquorum.wire.certificate import Certificate, Issuer


class PeerTrustHistory:
    """Remembers the keys that one end of the peer links has trusted."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()

    def compare(self, trust: Bundle) -> Iterator[Finding]:
        """Warn if all keys were replaced at once, until one of them returns or the server restarts."""
        keys = _public_keys(trust.certificates)
        if keys and self._keys and keys.isdisjoint(self._keys):
            yield Finding(
                f"{trust.file}: contains none of its previous CAs, so peers whose certificates need those cannot "
                "reconnect; add the previous CAs again or, if every peer has a new certificate, do a rolling restart",
                Severity.WARNING,
            )
        elif keys:
            self._keys = keys


class ClientTrustHistory:
    """Remembers the trusted keys that can have verified the connected clients of each CA."""

    def __init__(self) -> None:
        self._previous = Bundle("", b"")
        self._anchors: dict[Issuer, set[bytes]] = {}

    def compare(self, trust: Bundle, issuers: Iterable[Issuer], now: float, *, crl: bool) -> Iterator[Finding]:
        """Warn about each of the connected clients' ``issuers`` that has lost its CA or a revocation list."""
        self._anchors = {each: self._anchors.get(each) or self._find_anchors(each, trust) for each in issuers}
        self._previous, keys = trust, _public_keys(trust.certificates)
        for issuer, anchors in self._anchors.items():
            if anchors and anchors.isdisjoint(keys):
                lost = "the CA"
            elif crl and not all(each.ends for each in chains.issuer_dependencies(issuer, trust, now, crl=True)):
                lost = "a revocation list"
            else:
                continue
            yield Finding(
                f"{trust.file}: no longer contains {lost} for connected clients with certificates from {issuer.name}, "
                "so they may be unable to reconnect; add it again, unless all of them have new certificates",
                Severity.WARNING,
            )

    def _find_anchors(self, issuer: Issuer, trust: Bundle) -> set[bytes]:
        # A client that is new since the last comparison may have connected before the reload.
        versions = self._previous.find_versions(issuer) + trust.find_versions(issuer)
        # An intermediate CA that only the clients present may belong to any root.
        return _public_keys(versions or self._previous.certificates + trust.certificates)


def _public_keys(certificates: Iterable[Certificate]) -> set[bytes]:
    return {each.public_key for each in certificates}
