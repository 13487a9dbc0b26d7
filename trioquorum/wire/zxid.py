"""Transaction ids: the leader's epoch in the upper 32 bits, a counter in the lower ones (``ZxidUtils``).

Counter 0 is not a transaction: it marks the start of an epoch.
"""

from typing import Final

COUNTER_MAX: Final = 0xFFFFFFFF
_EPOCH_SHIFT: Final = 32

EPOCH_MAX: Final = 0x7FFFFFFE
"""Epochs stay below 2^31 so that zxids are never negative; this leaves one more epoch to increment to."""


def zxid_epoch(zxid: int) -> int:
    """Return the epoch part of a zxid."""
    return zxid >> _EPOCH_SHIFT


def zxid_counter(zxid: int) -> int:
    """Return the counter part of a zxid; 0 marks the start of an epoch."""
    return zxid & COUNTER_MAX


def epoch_start_zxid(epoch: int) -> int:
    """Return the zxid that marks the start of an epoch, one below its first transaction."""
    return epoch << _EPOCH_SHIFT


def hexadecimal(number: int) -> str:
    """Format a zxid or session id as ZooKeeper does."""
    return f"{number & 0xFFFFFFFFFFFFFFFF:#x}"


def hexadecimal_hint(zxid: int) -> str:
    """Return the end of an error message for a zxid that was probably copied from a file name, without ``0x``."""
    return f"; if {zxid} was meant as hexadecimal, write 0x{zxid}" if zxid >= 10**8 and not zxid_epoch(zxid) else ""
