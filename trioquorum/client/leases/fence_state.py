"""The states of a lock's fence, which is the check of its znode that each of its holder's writes carries. Pure.

The state says for how long the fence lasts. *Refusals* are the errors with which the client itself fails the calls of
a lost lock's holder (``loss.py``).

- The fence of a block ends with the block, because the program cannot skip that end.
- The fence of a blocking ``acquire`` outlasts the refusals, so that a late write cannot overwrite the next holder's
  data. It does so until the program releases the lock or gets any lock. Without the second condition, one skipped
  release would stop a worker for good.
- The fence of a non-blocking ``acquire`` ends with the refusals, because services make such an attempt at start-up, and
  all their requests inherit it.

A ``Claim`` has the state, and ``Scope.has_fences`` (``record.py``) applies it. ENDED and SUPERSEDED may come from
several threads at once. They need no mutex, because both lead to the same state.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final


class FenceState(Enum):
    """How long the writes under one claim check its lock."""

    WITH_BLOCK = auto()  # until the block exits
    WITH_REFUSALS = auto()  # until the release, but at most for one session timeout after a loss was reported
    REQUESTED = auto()  # as WITH_REFUSALS, while a blocking ``acquire`` has not returned
    LASTING = auto()  # without a time limit


class FenceEvent(Enum):
    """An action of the program that may change a ``FenceState``."""

    BLOCKING_ACQUIRE = auto()  # The attempt is an ``acquire`` that waits for the lock.
    HELD = auto()  # The attempt has succeeded.
    ENDED = auto()  # The attempt has failed, or the lock was released.
    SUPERSEDED = auto()  # The holder has retried the lost lock, or has got any lock after learning of the loss.


TRANSITIONS: Final[Mapping[tuple[FenceState, FenceEvent], FenceState]] = {
    (FenceState.WITH_REFUSALS, FenceEvent.BLOCKING_ACQUIRE): FenceState.REQUESTED,
    (FenceState.REQUESTED, FenceEvent.HELD): FenceState.LASTING,
    (FenceState.REQUESTED, FenceEvent.ENDED): FenceState.WITH_REFUSALS,
    (FenceState.LASTING, FenceEvent.ENDED): FenceState.WITH_REFUSALS,
    (FenceState.LASTING, FenceEvent.SUPERSEDED): FenceState.WITH_REFUSALS,
}
"""Any other event leaves the state unchanged. A block starts in WITH_BLOCK, and an ``acquire`` in WITH_REFUSALS."""
