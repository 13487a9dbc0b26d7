"""Describes a refused certificate for the reports of the commands that query several servers.

Such a server is running and may have a quorum, so a report must name the certificate instead of those two causes.
"""

import ssl

from trioquorum.client.connect_failures import CERTIFICATE_ADVICE, Cause, find_certificate_cause


def describe_ssl_error(error: BaseException) -> str:
    """Return OpenSSL's reason for ``error``, without the source location that Python adds."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message.rstrip(".")
    return str(getattr(error, "reason", None) or error).lower().replace("_", " ")


def describe_certificate_refusal(error: BaseException) -> str:
    """Return which certificate was refused and what to check, or an empty string if ``error`` is of another kind."""
    if (cause := find_certificate_cause(error)) is None:
        return ""
    refusal = "it refuses our certificate" if cause is Cause.CLIENT_UNTRUSTED else "its certificate is refused"
    return f"{refusal}: {describe_ssl_error(error)}; {CERTIFICATE_ADVICE[cause]}"
