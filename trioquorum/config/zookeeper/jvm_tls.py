"""Refuses JVM options that restrict TLS in ZooKeeper, since they cannot restrict OpenSSL.

Whether Java applies such an option depends on the versions of ZooKeeper and the JDK, and on the port, so it is not
translated. An option is accepted only if it is known to restrict nothing, or if a key of ``zoo.cfg`` overrides it.
"""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from trioquorum.config.security import TlsSettings
from trioquorum.config.server import ServerConfig
from trioquorum.config.text_file import read_commented_text
from trioquorum.config.zookeeper.properties import Entry, read_properties
from trioquorum.config.zookeeper.shell import UNKNOWN
from trioquorum.errors import ConfigError

_SECURITY_FILE: Final = "java.security.properties"
_RESTRICTING_PROPERTY: Final = re.compile(r"(jdk\.tls|jdk\.certpath|jdk\.disabled|ocsp)\..*|include")
"""Security properties that can restrict TLS."""

_HARMLESS_OPTION: Final = re.compile(
    r"(rejectClientInitiatedRenegotiation|acknowledgeCloseNotify|trustNameService|\w+\.enableStatusRequestExtension)=.*"
    r"|ephemeralDHKeySize=(legacy|matched|1024|2048)"
    r"|(disabledAlgorithms|legacyAlgorithms|keyLimits)=.*"  # Java reads these only from its security properties.
)
"""``jdk.tls.`` options that demand nothing beyond what this server does anyway."""


def reject_tls_restrictions(options: Iterable[Entry], found: Mapping[str, Entry], config: ServerConfig) -> None:
    """Check the JVM's ``options`` against the TLS settings of ``config``, which was built from the entries ``found``.

    Raises:
        ConfigError: an option may reject connections in ZooKeeper that this server would accept.
    """
    for option in {each.key: each for each in options if each.value}.values():
        for prefix, settings in (("ssl.", config.tls), ("ssl.quorum.", config.peer_tls)):
            if settings is not None and (remedy := _remedy(option, found, prefix, settings)):
                raise ConfigError(f"{option.where}: -D{option.key} may restrict TLS, but only in Java; {remedy}")


def _remedy(option: Entry, found: Mapping[str, Entry], prefix: str, settings: TlsSettings) -> str | None:
    """Return the change that makes ``option`` acceptable on one kind of port, or ``None`` if it needs none."""
    if option.key == _SECURITY_FILE:
        return _security_file_remedy(option, prefix)
    if not option.key.startswith("jdk.tls."):
        return None
    name = option.key.removeprefix("jdk.tls.")
    if name in ("client.protocols", "server.protocols"):
        # Offering TLS 1.3 in addition is no loss of protection.
        allowed = {each.strip('" ') for each in option.value.split(",")}
        is_covered = "TLSv1.2" in allowed or ("TLSv1.3" in allowed and "TLSv1.2" not in settings.protocols)
        key = f"{prefix}enabledProtocols"
        return None if is_covered or key in found else f"list the TLS versions in {key}"
    if name in ("client.cipherSuites", "server.cipherSuites"):
        return None if settings.cipher_suites else f"list the cipher suites in {prefix}ciphersuites"
    if _HARMLESS_OPTION.fullmatch(f"{name}={option.value}"):
        return None
    return f"remove it, and restrict TLS with {prefix}enabledProtocols and {prefix}ciphersuites, or in openssl.cnf"


def _security_file_remedy(option: Entry, prefix: str) -> str | None:
    """Inspect the file of security properties, which often only tunes Java's DNS cache.

    Raises:
        ConfigError: the file is unreadable.
    """
    location = option.value.removeprefix("=")
    if location.startswith("file:"):
        location = unquote(urlsplit(location).path)
    if UNKNOWN in location or "${" in location or not Path(location).is_absolute():
        return "give the absolute path of its file, or remove it"
    for entry in read_properties(read_commented_text(Path(location)), location):
        if entry.value and _RESTRICTING_PROPERTY.fullmatch(entry.key):
            return (
                f"replace {entry.key} in {entry.where} with {prefix}enabledProtocols and {prefix}ciphersuites, or with "
                "settings in openssl.cnf"
            )
    return None
