"""Describes a refused certificate for the reports of the commands that query several servers.

Such a server is running and may have a quorum, so a report must name the certificate instead of those two causes.
"""

import ssl
from typing import Final

from trioquorum.client.connect_failures import CERTIFICATE_ADVICE, Cause, find_certificate_cause

_SERVER_REFUSED: Final = "its certificate is refused"
_CLIENT_REFUSED: Final = "it refuses our certificate"


def describe_ssl_error(error: BaseException) -> str:
    """Return OpenSSL's reason for ``error``, without the source location that Python adds."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message.rstrip(".")
    return str(getattr(error, "reason", None) or error).lower().replace("_", " ")


def describe_certificate_refusal(error: BaseException) -> str:
    """Return which certificate was refused and what to check, or an empty string if ``error`` is of another kind."""
    if (cause := find_certificate_cause(error)) is None:
        return ""
    refusal = _CLIENT_REFUSED if cause is Cause.CLIENT_UNTRUSTED else _SERVER_REFUSED
    return f"{refusal}: {describe_ssl_error(error)}; {CERTIFICATE_ADVICE[cause]}"


def is_certificate_refusal(problem: str) -> bool:
    """Return whether a ``problem`` of a report contains a result of ``describe_certificate_refusal``."""
    return _SERVER_REFUSED in problem or _CLIENT_REFUSED in problem
