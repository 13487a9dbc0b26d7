"""The system's certificate authorities, for a connection for which no CA is configured."""

import os
import ssl
from contextlib import suppress
from typing import Final

SYSTEM_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora, RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/ssl/cert.pem",  # macOS, BSD
)


def load_system_cas(context: ssl.SSLContext) -> None:
    """Make ``context`` trust the system's CAs, or instead those in ``$SSL_CERT_FILE`` and ``$SSL_CERT_DIR``.

    A Python with its own OpenSSL, such as conda-forge's, reads only a store in its own prefix. So the distribution's
    bundle, to which an administrator adds private CAs, is loaded as well.
    """
    context.load_default_certs()
    if os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR"):
        return
    for bundle in SYSTEM_BUNDLES:
        with suppress(OSError):  # Without the bundle fewer CAs are trusted, and the handshake reports that.
            context.load_verify_locations(bundle)
            return


def create_system_context() -> ssl.SSLContext:
    """Return a client context that trusts the CAs of ``load_system_cas``.

    It omits the strict checks of Python's default context, which refuse CAs that Java and our servers accept.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    load_system_cas(context)
    return context
