"""The result of a check of TLS files: a message, its severity, and the assumption on which it rests."""

from enum import Enum, auto
from typing import Final, NamedTuple

NAMES_CHARS_MAX: Final = 200
"""Maximum length of a list of names in a message."""


class Severity(Enum):
    """The effect of a problem, as far as the files alone show it."""

    FAILURE = auto()
    """The next handshake fails."""
    WARNING = auto()
    """No handshake is known to fail yet."""
    HIDDEN = auto()
    """The problem is not reported, because the files suggest that its assumption does not apply."""


class Assumption(Enum):
    """A property of other machines that a server cannot verify."""

    CLIENTS_USE_CERTIFICATES = auto()
    PEERS_USE_TLS = auto()
    PEERS_TRUST_SAME_CAS = auto()
    PEERS_VERIFY_ALIKE = auto()
    PEERS_RESOLVE_ALIKE = auto()
    PRESENTED_CA_IS_NEEDED = auto()


class Doubt(NamedTuple):
    """An assumption about one file, host or CA. It identifies a finding across inspections."""

    assumption: Assumption
    subject: str = ""


class Finding(NamedTuple):
    """A problem with a certificate, CA or revocation list.

    A finding with a ``doubt`` breaks handshakes only if its assumption is true. A running server judges it by its
    history: it is a failure if an earlier inspection passed the same check, and otherwise at most a warning.
    """

    text: str
    severity: Severity = Severity.FAILURE
    doubt: Doubt | None = None
