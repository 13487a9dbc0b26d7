"""Security settings and their checks: ``[auth]``, ``[tls]``, ``[peer_tls]`` and ``[peer_sasl]`` (config §4)."""

from typing import Final, Literal

import msgspec

from trioquorum.errors import ConfigError

DIGEST_ALGORITHMS: Final = {
    "MD5": "md5",
    "SHA1": "sha1",
    "SHA-1": "sha1",
    "SHA-224": "sha224",
    "SHA-256": "sha256",
    "SHA-384": "sha384",
    "SHA-512": "sha512",
    "SHA3-256": "sha3_256",
    "SHA3-384": "sha3_384",
    "SHA3-512": "sha3_512",
}
"""Java's names → hashlib's."""


class AuthSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What clients can prove to be, and whether they have to (client-protocol §12)."""

    required_schemes: frozenset[str] = frozenset()
    """Clients must prove an identity of one of these schemes before anything else is answered."""

    skip_acl: bool = False
    """Ignore all ACLs: every client has all permissions."""

    digest_enabled: bool = True
    """Clients may prove a name and password by ``addauth digest``."""

    digest_algorithm: str = "SHA1"
    """How passwords in ACLs are hashed."""

    ensemble_names: frozenset[str] = frozenset()
    """Names of this ensemble; a client that expects another one is disconnected."""

    x509_super_user: str = ""
    """The subject of the super user's certificate, such as ``CN=admin,O=Acme``."""

    sasl_users: dict[str, str] = {}
    """Names and passwords for SASL DIGEST-MD5, ``name = "password"``."""

    kerberos_keytab: str = ""
    """A file with the server's key; clients then prove who they are by Kerberos. Needs ``trioquorum[kerberos]``."""

    kerberos_principal: str = ""
    """Who the server is to Kerberos, such as ``zookeeper/host.example.org@EXAMPLE.ORG``."""

    kerberos_without_host: bool = False
    """In ACLs, clients' names are without the part after ``/``."""

    kerberos_without_realm: bool = False
    """In ACLs, clients' names are without the part after ``@``."""

    sasl_super_users: frozenset[str] = frozenset()
    """SASL users that are super users, with all permissions."""

    sasl_any_user: str = ""
    """An ACL for this name counts for every SASL user."""

    sasl_failures_allowed: bool = False
    """A client whose SASL login fails continues without an identity."""


class TlsSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How clients are spoken to in secret: what a port for TLS needs.

    Files are PEM, or key stores of Java (PKCS12, JKS; these need ``trioquorum[keystores]``).
    """

    key_file: str
    """The server's private key, its certificate, and intermediate certificates."""

    key_password: str = ""
    """The password of the key."""

    key_password_file: str = ""
    """A file with the password of the key; it overrides ``key_password``."""

    trust_file: str = ""
    """Certificates of the authorities that sign clients' certificates, and with ``crl`` their revocation lists."""

    trust_password: str = ""
    """The password of ``trust_file``, if that is a key store."""

    trust_password_file: str = ""
    """A file with the password of ``trust_file``; it overrides ``trust_password``."""

    client_auth: Literal["none", "want", "need"] = "need"
    """Whether clients need a certificate, may have one, or are not asked."""

    client_hostname_verification: bool = False
    """A client's certificate must name the address that it comes from."""

    protocols: frozenset[Literal["TLSv1.2", "TLSv1.3"]] = frozenset(("TLSv1.2", "TLSv1.3"))
    """The versions of TLS that are spoken."""

    cipher_suites: tuple[str, ...] = ()
    """By their standard names; empty leaves the choice to OpenSSL."""

    crl: bool = False
    """Refuse certificates that are in the revocation lists of ``trust_file``."""

    reload: bool = True
    """Read the files again when they change, for the next connection."""

    port_unification: bool = False
    """The plain client port accepts TLS too."""

    detection_timeout_ms: int = 5000
    """On such a port, a client that sends nothing for this time is treated as one without TLS."""


class PeerTlsSettings(TlsSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How peers speak TLS to each other at ``tcp://`` addresses. Both ends of a link show their certificate."""

    key_file: str
    """This peer's private key, its certificate, and intermediate certificates. ``calls_key_file`` may replace it for
    connections to other peers.
    """

    calls_key_file: str = ""
    """The same for connections to other peers, if certificates are valid for one end only (``clientAuth``)."""

    calls_key_password: str = ""
    """The password of ``calls_key_file``."""

    calls_key_password_file: str = ""
    """A file with the password of ``calls_key_file``; it overrides ``calls_key_password``."""

    trust_file: str
    """Certificates of the authorities that sign peers' certificates, and with ``crl`` their revocation lists."""

    callers_trust_file: str = ""
    """The authorities for peers that connect to this one, if they are different ones."""

    callers_trust_password: str = ""
    """The password of ``callers_trust_file``, if that is a key store."""

    callers_trust_password_file: str = ""
    """A file with the password of ``callers_trust_file``; it overrides ``callers_trust_password``."""

    dials: bool = True
    """Use TLS to connect to other peers."""

    port_unification: bool = False
    """Also accept connections of peers without TLS."""

    hostname_verification: bool = True
    """Certificates must name the address of their peer."""

    client_hostname_verification: bool = True
    """Also those of peers that call."""

    def for_calls(self) -> TlsSettings:
        """What counts when this peer calls another one."""
        if not self.calls_key_file:
            return self
        return msgspec.structs.replace(
            self,
            key_file=self.calls_key_file,
            key_password=self.calls_key_password,
            key_password_file=self.calls_key_password_file,
        )

    def for_callers(self) -> TlsSettings:
        """What counts when another peer calls."""
        if not self.callers_trust_file:
            return self
        return msgspec.structs.replace(
            self,
            trust_file=self.callers_trust_file,
            trust_password=self.callers_trust_password,
            trust_password_file=self.callers_trust_password_file,
        )


class PeerSaslSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How peers prove who they are by SASL DIGEST-MD5, at ``tcp://`` addresses."""

    users: dict[str, str]
    """Names and passwords of all peers, ``name = "password"``."""

    user: str
    """This peer's own name."""

    password: str
    """This peer's own password."""

    proves: bool = True
    """Prove who we are when we call another peer."""

    required: bool = True
    """A peer that calls this one has to prove who it is; needs ``proves``."""


def check_peer_sasl(settings: PeerSaslSettings | None, source: str) -> None:
    """Refuse settings under which no two peers could speak.

    Raises:
        ConfigError: what is wrong, and what to do.
    """
    if settings is not None and settings.required and not settings.proves:
        raise ConfigError(f"{source}: peer_sasl.required needs peer_sasl.proves, since the others ask for it too")


def check_tls(settings: TlsSettings | None, source: str, *, wanted: bool) -> None:
    """Refuse settings that contradict themselves; with ``wanted`` there is a port for TLS.

    Raises:
        ConfigError: what is wrong, and what to do.
    """
    if settings is None:
        if wanted:
            raise ConfigError(f"{source}: a client port for TLS needs a key; name its file in tls.key_file")
        return
    if settings.client_auth != "none" and not settings.trust_file:
        raise ConfigError(
            f"{source}: certificates of clients need an authority to verify them; name the authorities' file in "
            f"tls.trust_file, or set tls.client_auth to none"
        )
    if not settings.protocols or settings.detection_timeout_ms < 1:
        raise ConfigError(f"{source}: tls.protocols must name one, and tls.detection_timeout_ms be at least 1")


def check_auth(settings: AuthSettings, source: str, *, certificates: bool = False) -> None:
    """Refuse settings that contradict themselves; ``source`` starts the message.

    With ``certificates`` those of clients are looked at.

    Raises:
        ConfigError: what is wrong, and what to do.
    """
    if bool(settings.kerberos_keytab) != bool(settings.kerberos_principal):
        raise ConfigError(f"{source}: kerberos_keytab and kerberos_principal go together; give both")
    if settings.kerberos_keytab and settings.sasl_users:
        raise ConfigError(f"{source}: clients log in by Kerberos or as one of sasl_users; drop one of them")
    if settings.digest_algorithm not in DIGEST_ALGORITHMS:
        names = ", ".join(DIGEST_ALGORITHMS)
        raise ConfigError(f"{source}: auth.digest_algorithm is {settings.digest_algorithm!r}; use one of {names}")
    offered = {
        "ip": True,
        "digest": settings.digest_enabled,
        "sasl": bool(settings.sasl_users or settings.kerberos_keytab),
        "x509": certificates,
    }
    for scheme in sorted(settings.required_schemes):
        if not offered.get(scheme):
            raise ConfigError(
                f"{source}: clients must prove an identity of the scheme {scheme!r}, which is not offered here; "
                f"remove it from auth.required_schemes, or configure it"
            )
