"""TLS handshakes that report the reason for a failure to both ends.

Trio closes the connection without sending the TLS alert, so the remote end sees only a network error. This module sends
the alert, and translates OpenSSL errors into messages that say which end is at fault.
"""

import ssl
from typing import Any, Final, TypeVar, cast

import trio

ALERT_S: Final = 0.5
"""Time for the remote end to read the alert. Closing with unread data resets the connection and discards the alert."""

T = TypeVar("T", bound=trio.abc.Stream)


async def tls_handshake(
    transport: T, context: ssl.SSLContext, *, server_side: bool, https_compatible: bool = False
) -> "trio.SSLStream[T]":
    """Run the TLS handshake over ``transport`` and return the stream. The options are those of ``trio.SSLStream``.

    Raises:
        trio.BrokenResourceError: the handshake failed; ``reason_of`` describes the cause.
    """
    kept = _Outgoing(context)
    stream = trio.SSLStream(
        transport, cast("ssl.SSLContext", kept), server_side=server_side, https_compatible=https_compatible
    )
    try:
        await stream.do_handshake()
    except trio.BrokenResourceError as error:
        failure = error
    else:
        return stream
    if alert := kept.data.read():
        with trio.move_on_after(ALERT_S):
            await _send_alert(transport, alert)
    raise failure


class _Outgoing:
    """An ``SSLContext`` proxy for ``trio.SSLStream`` that captures the outgoing BIO, which holds the unsent alert."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.data = ssl.MemoryBIO()
        self._context = context

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> ssl.SSLObject:
        self.data = outgoing
        return self._context.wrap_bio(incoming, outgoing, **options)


async def _send_alert(transport: trio.abc.Stream, alert: bytes) -> None:
    try:
        await transport.send_all(alert)
        if isinstance(transport, trio.abc.HalfCloseableStream):
            await transport.send_eof()
        while await transport.receive_some():
            pass
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        await trio.lowlevel.checkpoint()


def is_refusal(error: BaseException) -> bool:
    """Return whether a stream error is a TLS rejection by either end, as opposed to a network failure."""
    cause = error.__cause__
    return isinstance(cause, ssl.SSLCertVerificationError) or _alert(cause) is not None


def reason_of(error: BaseException) -> str:
    """Describe the cause of a TLS stream error. In the result, "it" refers to the remote end."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        hint = _HINTS.get(cause.verify_code, "")
        return f"its certificate is refused: {cause.verify_message}{hint}"
    if alert := _alert(cause):
        return f"it refuses this server's certificate{_ALERTS[alert]}" if alert in _ALERTS else f"it sends {alert}"
    reason = str(getattr(cause, "reason", None) or cause or error)
    return _OTHERS.get(reason, reason or "the connection is broken")


def _alert(cause: BaseException | None) -> str | None:
    """Return the name of the TLS alert received from the remote end, if any."""
    _, found, name = (getattr(cause, "reason", None) or "").partition("ALERT_")
    return name if found else None


_UNTRUSTED_HINT: Final = "; if it is one of yours, add it or its CA to the trust store"
_HINTS: Final = {
    9: "; renew it there, or synchronize the clocks",  # X509_V_ERR_CERT_NOT_YET_VALID
    10: "; renew it there",  # X509_V_ERR_CERT_HAS_EXPIRED
    12: "; append a newer one to tls.trust_file",  # X509_V_ERR_CRL_HAS_EXPIRED
    18: _UNTRUSTED_HINT,  # X509_V_ERR_DEPTH_ZERO_SELF_SIGNED_CERT
    19: _UNTRUSTED_HINT,  # X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN
    20: _UNTRUSTED_HINT,  # X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY
    21: _UNTRUSTED_HINT,  # X509_V_ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE
    26: "; its extendedKeyUsage is for the other end of a connection",  # X509_V_ERR_INVALID_PURPOSE
}
"""Remediation hints by OpenSSL verification error code."""

_ALERTS: Final = {
    "BAD_CERTIFICATE": "; its log says why",
    "CERTIFICATE_EXPIRED": ", which has expired; renew it here",
    "CERTIFICATE_REQUIRED": ", because a certificate is required and none was sent",
    "CERTIFICATE_REVOKED": ", which was revoked",
    "CERTIFICATE_UNKNOWN": "; its log says why",
    "UNKNOWN_CA": ", whose CA it does not trust",
    "UNSUPPORTED_CERTIFICATE": ", whose extendedKeyUsage is for the other end of a connection",
}

_OTHERS: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate, but one is required",
    "UNEXPECTED_EOF_WHILE_READING": "it closed the connection without a TLS alert; its log may say why",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "HTTP_REQUEST": "it speaks HTTP, not TLS",
}
