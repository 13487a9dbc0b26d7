"""Recognizes a refused certificate in the description of a failed connection.

Such a server is running and may have a quorum, so a message must name the certificate instead of those two causes.
"""

import re
from typing import Final

# Each pattern matches OpenSSL's wording, and that of the commands' own messages.
_SERVER_CERTIFICATE: Final = re.compile(r"certificate verify failed|its certificate is refused")
_CLIENT_CERTIFICATE: Final = re.compile(
    r"alert (\w+ )?(certificate|unknown ca|access denied|decrypt error|handshake failure)|it refuses our certificate"
)


def certificate_advice(reason: str) -> str:
    """Return the advice for a command's user if ``reason`` is a refused certificate, or an empty string."""
    if _SERVER_CERTIFICATE.search(reason):
        is_for_another_address = "certificate is not valid for" in reason
        return (
            "connect to an address that the certificate contains" if is_for_another_address else "check --tls-authority"
        )
    return "check --tls-certificate" if _CLIENT_CERTIFICATE.search(reason) else ""


def is_certificate_refusal(reason: str) -> bool:
    """Return whether ``reason`` says that either end has refused the other's certificate."""
    return bool(certificate_advice(reason))


def add_certificate_advice(reason: str) -> str:
    """Return ``reason``, followed by its ``certificate_advice`` if there is any."""
    return f"{reason} ({advice})" if (advice := certificate_advice(reason)) else reason
