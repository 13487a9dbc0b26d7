"""The ranges of zxids that are not part of an ensemble's history (quorum-protocol §21.3). Pure.

Zxids alone cannot tell whether one history contains another: a higher epoch looks newer even if it began from an old
backup. So every leader records where the history ended when its epoch began, and passes the recent entries on to its
learners. In normal operation a gap holds only proposals that were never committed. A client that has seen a zxid in a
gap, or a server that knows one to be committed, has therefore seen data that was rolled back or lost.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final

import msgspec

from trioquorum.wire.zxid import zxid_counter

GAPS_MAX: Final = 32
"""The number of gaps that are remembered, one per leader. Sessions that predate them have long expired."""

KEPT_ROLLBACKS_MAX: Final = GAPS_MAX // 4
"""This many rollbacks outlast newer gaps. They tell a restored history from the one that it replaced."""

ROLLBACKS_MAX: Final = 1024

_GAP: Final = Struct(">qq?")
_BRANCH: Final = Struct(">q")


class Gap(msgspec.Struct, frozen=True, array_like=True):
    """No zxid strictly between ``after`` and ``before`` is in the history.

    ``before`` is the start of an epoch, or the transaction that installed a snapshot in a running ensemble.
    ``rollback`` means that committed transactions are known to have been undone.
    """

    after: int
    before: int
    rollback: bool = False


def undoes(gaps: Sequence[Gap], seen_zxid: int) -> bool:
    """Return True if a client whose last seen zxid is ``seen_zxid`` has seen a state that no longer exists.

    The start of an epoch without writes is a valid state, unless it followed transactions that were rolled back.
    """
    return any(gap.after < seen_zxid < gap.before and (gap.rollback or zxid_counter(seen_zxid) != 0) for gap in gaps)


def fork_zxid(gaps: Sequence[Gap], zxid: int) -> int | None:
    """Return the zxid at which a log that ends at ``zxid`` diverges from this history, or None if no gap says so."""
    forks = (gap.after for gap in gaps if gap.after < zxid < gap.before and not zxid_counter(gap.before))
    return min(forks, default=None) if zxid_counter(zxid) else None


def with_gap(gaps: Sequence[Gap], gap: Gap) -> tuple[Gap, ...]:
    """Return ``gaps`` with ``gap`` appended, dropping the oldest beyond ``GAPS_MAX`` except for recent rollbacks."""
    extended = [*gaps, gap]
    kept = [each for each in extended if each.rollback][-KEPT_ROLLBACKS_MAX:]
    while len(extended) > GAPS_MAX:
        del extended[next((at for at, each in enumerate(extended) if each not in kept), 0)]
    return tuple(extended)


def covers(gaps: Sequence[Gap], zxid: int) -> bool:
    """Return True if ``gaps`` has an entry for every leader since ``zxid``."""
    consecutive = gaps if len(gaps) < GAPS_MAX else [gap for gap in gaps if not gap.rollback]
    return bool(consecutive) and consecutive[0].after <= zxid


def with_rollbacks(rollbacks: Sequence[Gap], gaps: Sequence[Gap]) -> tuple[Gap, ...]:
    """Return ``rollbacks`` with the new ones among ``gaps`` appended, dropping the oldest beyond ``ROLLBACKS_MAX``."""
    return tuple(dict.fromkeys((*rollbacks, *(gap for gap in gaps if gap.rollback))))[-ROLLBACKS_MAX:]


def encode_gaps(gaps: Sequence[Gap]) -> bytes:
    """Encode gaps for LEADERINFO, where they follow the cluster id: a count, then the entries."""
    return bytes((len(gaps),)) + b"".join(_GAP.pack(gap.after, gap.before, gap.rollback) for gap in gaps)


def encode_branch(branch: int) -> bytes:
    """Encode a branch id (``zab/restores.py``) for LEADERINFO, where it follows the gaps unless it is 0."""
    return _BRANCH.pack(branch) if branch else b""


def decode_branch(data: bytes) -> int:
    """Decode the branch id after the gaps at the start of ``data``, or return 0 if there is none."""
    at = 1 + data[0] * _GAP.size if data else 0
    return int(_BRANCH.unpack_from(data, at)[0]) if len(data) >= at + _BRANCH.size else 0


def decode_gaps(data: bytes) -> tuple[Gap, ...]:
    """Decode the gaps at the start of ``data``. ZooKeeper and earlier versions send none."""
    count = min(data[0], (len(data) - 1) // _GAP.size, GAPS_MAX) if data else 0
    return tuple(Gap(*_GAP.unpack_from(data, 1 + index * _GAP.size)) for index in range(count))
