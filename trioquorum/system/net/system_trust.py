"""The TLS context of a connection for which no CA is configured."""

import ssl


def create_system_context() -> ssl.SSLContext:
    """Return a client context that trusts the system's CAs, or those in ``$SSL_CERT_FILE``.

    It omits the strict checks of Python's default context, which refuse CAs that Java and our servers accept.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
