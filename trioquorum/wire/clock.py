"""The CLOCK packet, by which a leader and a follower compare their times (quorum-protocol §7.5)."""

from struct import Struct
from typing import Final, NamedTuple

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.quorum import PacketType, QuorumPacket

UNKNOWN: Final = -(1 << 63)

_BODY: Final = Struct(">qq")


class ClockReading(NamedTuple):
    """The sender's ``time_ms``, at the moment ``sent_ms`` on its monotonic clock.

    ``earliest_ms`` is a lower bound for that moment on the receiver's monotonic clock, or ``UNKNOWN``.
    """

    time_ms: int
    sent_ms: int
    earliest_ms: int


def encode_clock(reading: ClockReading) -> QuorumPacket:
    """Return the CLOCK packet that carries ``reading``."""
    return QuorumPacket(PacketType.CLOCK, reading.time_ms, _BODY.pack(reading.sent_ms, reading.earliest_ms))


def decode_clock(packet: QuorumPacket) -> ClockReading:
    """Decode a CLOCK packet. Later releases may append fields.

    Raises:
        PeerProtocolError: the body is too short.
    """
    body = packet.data or b""
    if len(body) < _BODY.size:
        raise PeerProtocolError(f"the body of CLOCK has {len(body)} bytes instead of {_BODY.size}")
    return ClockReading(packet.zxid, *_BODY.unpack_from(body))
