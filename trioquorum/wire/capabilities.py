"""The optional parts of the quorum protocol that a learner announces to its master. ZooKeeper has none of them."""

from enum import IntFlag, unique
from struct import Struct
from typing import Final

from trioquorum.wire.quorum import LEARNER_INFO_BYTES

_INT: Final = Struct(">i")
_CAPABILITIES_AT: Final = LEARNER_INFO_BYTES + 4


@unique
class Capability(IntFlag):
    """The flags in a FOLLOWERINFO or OBSERVERINFO. The values are sent on the wire, so they never change."""

    EARLY_COMMIT = 1
    """The follower learns the leader's last logged zxid from LOGGED, and counts that and its own log as ACKs."""
    KEEP_CONNECTIONS = 2
    """The learner accepts MOVED, HEARD and CONFIRMED, and makes a reconnected client wait for its barrier."""
    CONFIRM_PROMISE = 4
    """The follower answers a PING between its ACKEPOCH and the history."""
    CLOCK = 8
    """The follower accepts CLOCK, and replies with its own."""
    SNAPSHOT_CHECKSUM = 16
    """The learner verifies a checksum at the end of a SNAP."""


def append_capabilities(body: bytes, capabilities: Capability) -> bytes:
    """Append the sender's capabilities to a learner info that already ends with the frame size limit."""
    return body + _INT.pack(capabilities)


def decode_capabilities(body: bytes | None) -> Capability:
    """Return the capabilities of a learner info, without those that this release does not know."""
    if body is None or len(body) < _CAPABILITIES_AT + _INT.size:
        return Capability(0)
    # ``IntFlag`` caches every value that it is given, so a peer's unknown bits must not reach it.
    return Capability(_INT.unpack_from(body, _CAPABILITIES_AT)[0] & sum(Capability))
