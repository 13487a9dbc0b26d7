"""The reasons why a replica is incomplete: it may lack transactions that it acknowledged (quorum-protocol §21.1).

Code acts on a loss's kind, never on its text. ``storage/verdict.py`` finds the losses at startup, and
``zab/standing.py`` decides what an incomplete replica may do.
"""

from enum import StrEnum, auto
from typing import Final

import msgspec

UNKNOWN_SOURCE_TEXT: Final = "does not continue this server's history"
"""Part of the reason of every ``UNKNOWN_SOURCE`` loss, because earlier versions recognize that kind by these words."""

DATA_REMOVED_TEXT: Final = "all snapshots and logs are gone, although the other files show that there were some"


class LossKind(StrEnum):
    """The evidence of a loss. The values are stored in the ``complete`` file."""

    DAMAGED = auto()  # The snapshots and logs cannot be loaded.
    SET_ASIDE = auto()  # An operator has started the server with --resync.
    DATA_REMOVED = auto()  # All snapshots and logs are gone, but not the other files.
    TORN_SNAPSHOT = auto()  # The log ends before the last transaction that the fuzzy snapshot reflects.
    LOG_DIRECTORY_LOST = auto()  # The ``complete`` file is missing.
    CORRUPT_MARKER = auto()  # The ``complete`` file cannot be parsed.
    TRUNCATED = auto()  # An operator has run ``log truncate``.
    SHORT_OF_TRUNCATION = auto()  # The data ends before the transaction that ``log truncate`` kept.
    SHORT_LOG = auto()  # The data ends before a transaction that a side file records.
    OLD_EPOCH = auto()  # currentEpoch is lower than an epoch in which the server has served.
    UNKNOWN_SOURCE = auto()  # The tree may be another ensemble's.
    OTHER_ENSEMBLE = auto()  # The replica has served an empty tree apart from its leader's ensemble.
    UNSPECIFIED = auto()  # Another version has recorded the loss, and its kind does not matter to this one.


class Loss(msgspec.Struct, frozen=True):
    """One sign that a replica is incomplete. ``usable`` means that it does not keep the data from being served."""

    kind: LossKind
    reason: str
    usable: bool = True

    def __str__(self) -> str:
        return self.reason


def worst_loss(*losses: Loss | None) -> Loss | None:
    """Return the first loss that makes the data unusable, otherwise the first loss, or None if there is none."""
    return min(filter(None, losses), key=lambda loss: loss.usable, default=None)


def truncation_loss(zxid: int) -> Loss:
    """Return the loss that ``log truncate`` records. Earlier versions recognize it by its exact text."""
    return Loss(LossKind.TRUNCATED, f"the log was truncated to {zxid:#x} by an operator")
