"""Transaction ids: the leader's epoch in the upper 32 bits, a counter in the lower ones.

Counter 0 is not a transaction: it is where an epoch begins.
"""

from typing import Final

COUNTER_MAX: Final = 0xFFFFFFFF
_EPOCH_SHIFT: Final = 32


def epoch_of(zxid: int) -> int:
    """The epoch whose leader proposed it."""
    return zxid >> _EPOCH_SHIFT


def counter_of(zxid: int) -> int:
    """Its place in the epoch; 0 where the epoch begins."""
    return zxid & COUNTER_MAX


def first_of(epoch: int) -> int:
    """Where an epoch begins: one below its first transaction."""
    return epoch << _EPOCH_SHIFT


def hexadecimal(number: int) -> str:
    """A zxid or session id as ZooKeeper prints it."""
    return f"{number & 0xFFFFFFFFFFFFFFFF:#x}"
