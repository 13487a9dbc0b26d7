"""Classifies why a client has no connection, so that nobody has to search the text of a message.

That text depends on the versions of Python and OpenSSL, and contains names that the user has chosen.
"""

import ssl
from enum import Enum, auto
from typing import Final, TypeVar

import anyio
import msgspec

from trioquorum.errors import LinkClosed, first_cause, name_cause

E = TypeVar("E", bound=BaseException)

_NAME_MISMATCHES: Final = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
_CERTIFICATE_ALERTS: Final = ("CERTIFICATE", "UNKNOWN_CA", "ACCESS_DENIED", "DECRYPT_ERROR", "HANDSHAKE_FAILURE")
_ATTRIBUTE: Final = "_connect_cause"


class Cause(Enum):
    """The kind of failure of a connection to one server."""

    UNREACHABLE = auto()  # The server is silent or its name does not resolve, or an established connection has ended.
    PORT_CLOSED = auto()
    BAD_RESPONSE = auto()  # to the session handshake
    NO_SESSION = auto()  # A plain port has closed the connection during the session handshake.
    NO_SESSION_OVER_TLS = auto()
    NO_LEADER = auto()  # The server has explained why its ensemble cannot establish a leader.
    TLS_FAILED = auto()  # for another reason than a certificate, as at a plain port
    SERVER_UNTRUSTED = auto()
    SERVER_MISNAMED = auto()  # Its certificate is trusted, but is for another address.
    CLIENT_UNTRUSTED = auto()
    NO_TICKET = auto()
    TICKET_REJECTED = auto()
    OLDER_DATA = auto()

    @property
    def is_about_credentials(self) -> bool:
        """True if a certificate or a ticket prevents the connection, so the server may be running and have a quorum."""
        return self in CERTIFICATE_ADVICE or self in (Cause.NO_TICKET, Cause.TICKET_REJECTED)

    @property
    def rank(self) -> int:
        """How much a failure of this kind says about the ensemble. An unreachable server says the least."""
        if self in (Cause.UNREACHABLE, Cause.PORT_CLOSED):
            return 0
        return 3 if self is Cause.OLDER_DATA else 2 if self.is_about_credentials else 1


CERTIFICATE_ADVICE: Final = {
    Cause.SERVER_UNTRUSTED: "check --tls-authority",
    Cause.SERVER_MISNAMED: "connect to an address that the certificate contains",
    Cause.CLIENT_UNTRUSTED: "check --tls-certificate",
}
"""The next step for the user of a command, after each kind of refused certificate."""


class ConnectFailure(msgspec.Struct, frozen=True):
    """The kind and the description of a failed connection."""

    cause: Cause
    text: str

    def describe_for_command(self) -> str:
        """Return the description, followed by the option to check if a certificate was refused."""
        return f"{self.text} ({advice})" if (advice := CERTIFICATE_ADVICE.get(self.cause)) else self.text


TIMED_OUT: Final = ConnectFailure(Cause.UNREACHABLE, "timed out waiting for a response")


class AttemptFailed(LinkClosed):
    """A connection attempt cannot continue, for a ``failure`` that is already classified."""

    def __init__(self, cause: Cause, text: str) -> None:
        super().__init__(text)
        self.failure = ConnectFailure(cause, text)


def classify_error(error: BaseException, default: Cause = Cause.UNREACHABLE) -> ConnectFailure:
    """Return the failure that a link's ``error`` stands for. Its kind is ``default`` unless the error determines it."""
    if isinstance(error, AttemptFailed):
        return error.failure
    if isinstance(error, anyio.EndOfStream):
        return ConnectFailure(default, "the server closed the connection")
    origin = first_cause(error.__cause__ or error)  # anyio's own error has no detail
    if isinstance(origin, ConnectionRefusedError):
        return ConnectFailure(Cause.PORT_CLOSED, name_cause(origin))
    cause = find_certificate_cause(origin) or (Cause.TLS_FAILED if isinstance(error, ssl.SSLError) else default)
    return ConnectFailure(cause, name_cause(origin))


def find_certificate_cause(error: BaseException) -> Cause | None:
    """Return the kind of refusal if ``error`` says that either end has refused the other's certificate."""
    if isinstance(error, ssl.SSLCertVerificationError):
        is_misnamed = getattr(error, "verify_code", None) in _NAME_MISMATCHES
        return Cause.SERVER_MISNAMED if is_misnamed else Cause.SERVER_UNTRUSTED
    if not isinstance(error, ssl.SSLError):
        return None
    alert = (getattr(error, "reason", None) or "").partition("_ALERT_")[2]  # as in TLSV1_ALERT_UNKNOWN_CA
    return Cause.CLIENT_UNTRUSTED if any(name in alert for name in _CERTIFICATE_ALERTS) else None


def attach_cause(error: E, cause: Cause) -> E:
    """Record ``cause`` on a public exception, whose type and message stay what programs expect, and return it."""
    setattr(error, _ATTRIBUTE, cause)
    return error


def find_cause(error: BaseException) -> Cause | None:
    """Return the kind of failure that ``attach_cause`` has recorded on ``error``, if any."""
    return getattr(error, _ATTRIBUTE, None)
