"""TLS handshakes that report the reason for a failure to both ends.

The remote end gets the TLS alert, without which it would see only a network error. For the local log, OpenSSL errors
are translated into messages that say which end is at fault.
"""

import ssl
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Final, Protocol

import trio

from trioquorum.errors import LinkClosed, PeerProtocolError
from trioquorum.system.net.tls_session import TlsSession

ALERT_LINGER_S: Final = 0.5
"""Time for the remote end to read the alert. Closing with unread data resets the connection and discards the alert."""


class HandshakeStream(Protocol):
    """The byte stream under a handshake. Both methods raise ``LinkClosed`` once the connection has ended."""

    async def read(self, bytes_max: int) -> bytes:
        """Read at least one byte, and at most ``bytes_max``."""

    async def write(self, data: bytes) -> None:
        """Write all of ``data``."""


class HandshakeFailed(PeerProtocolError):
    """A TLS handshake failed. ``refused`` is true if either end rejected the other, false for a network failure."""

    def __init__(self, reason: str, *, refused: bool = False) -> None:
        super().__init__(reason)
        self.refused = refused


async def tls_handshake(
    stream: HandshakeStream,
    session: TlsSession,
    *,
    initiates: bool = False,
    step: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
) -> None:
    """Run the handshake of ``session`` over ``stream``. Each CPU-intensive step runs inside a ``step()`` block.

    Raises:
        HandshakeFailed: either end rejected the other, or the connection ended.
    """
    try:
        data = b"" if initiates else await stream.read(session.piece_bytes)
        while True:
            async with step():
                complete = session.continue_handshake(data)
            if output := session.take_output():
                await stream.write(output)
            if complete:
                return
            data = await stream.read(session.piece_bytes)
    except LinkClosed:
        raise HandshakeFailed(_OTHER_REASONS["UNEXPECTED_EOF_WHILE_READING"]) from None
    except ssl.SSLError as error:
        failure = HandshakeFailed(describe_tls_error(error), refused=is_refusal(error))
    if alert := session.take_output():
        with trio.move_on_after(ALERT_LINGER_S), suppress(LinkClosed):
            await stream.write(alert)
            while True:
                await stream.read(session.piece_bytes)
    raise failure


def is_refusal(error: ssl.SSLError) -> bool:
    """Return whether a TLS error is a rejection by either end, as opposed to a protocol or network failure."""
    return isinstance(error, ssl.SSLCertVerificationError) or _alert(error) is not None


def describe_tls_error(error: ssl.SSLError) -> str:
    """Describe a TLS error. In the result, "it" refers to the remote end."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = _HINTS.get(error.verify_code, "")
        return f"its certificate is refused: {error.verify_message}{hint}"
    if alert := _alert(error):
        return f"it refuses this server's certificate{_ALERTS[alert]}" if alert in _ALERTS else f"it sends {alert}"
    reason = str(getattr(error, "reason", None) or error)
    return _OTHER_REASONS.get(reason, reason)


def _alert(error: ssl.SSLError) -> str | None:
    """Return the name of the TLS alert received from the remote end, if any."""
    _, found, name = (getattr(error, "reason", None) or "").partition("ALERT_")
    return name if found else None


_UNTRUSTED_HINT: Final = "; if it is one of yours, add it or its CA to the trust store"
_HINTS: Final = {
    3: "; add its CA's revocation list to this server's trust file",  # X509_V_ERR_UNABLE_TO_GET_CRL
    8: "; correct the revocation lists in this server's trust file",  # X509_V_ERR_CRL_SIGNATURE_FAILURE
    9: "; renew it there, or synchronize the clocks",  # X509_V_ERR_CERT_NOT_YET_VALID
    10: "; renew it there, or its CA if that has expired",  # X509_V_ERR_CERT_HAS_EXPIRED
    12: "; replace it in this server's trust file",  # X509_V_ERR_CRL_HAS_EXPIRED
    18: _UNTRUSTED_HINT,  # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT
    19: _UNTRUSTED_HINT,  # X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN
    20: _UNTRUSTED_HINT,  # X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
    21: _UNTRUSTED_HINT,  # X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE
    26: "; its extendedKeyUsage is for the other end of a connection",  # X509_V_ERR_INVALID_PURPOSE
}
"""Remediation hints by OpenSSL verification error code."""

_ALERTS: Final = {
    "BAD_CERTIFICATE": "; see its log",
    "CERTIFICATE_EXPIRED": ", which has expired; renew it here, unless its CA or a revocation list has expired",
    "CERTIFICATE_REQUIRED": ", because a certificate is required and none was sent",
    "CERTIFICATE_REVOKED": ", which was revoked",
    "CERTIFICATE_UNKNOWN": "; see its log",
    "UNKNOWN_CA": ", whose CA it does not trust, or has no revocation list for",
    "UNSUPPORTED_CERTIFICATE": ", whose extendedKeyUsage is for the other end of a connection",
}

_OTHER_REASONS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate, but one is required",
    "UNEXPECTED_EOF_WHILE_READING": "it closed the connection without a TLS alert; see its log",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "HTTP_REQUEST": "it speaks HTTP, not TLS",
}
