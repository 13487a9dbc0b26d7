"""Orders the restores and recoveries of one ensemble by their epochs (quorum-protocol §21.3). Pure.

A restore may follow any earlier one, from an older or a newer backup, on machines that have lost every trace of it. It
must still start above every epoch that clients have seen, or they are refused for ever and zxids are issued twice. Only
the clock survives, so restored data starts at the **clock epoch**, which rises faster than an ensemble holds elections.

Machines that restore the same backup do not talk to each other, so they derive the same cluster id, and so does a
later restore. The **restore epoch** tells the two apart. It is the epoch at the time of the restore, and stays in
``origin`` until the data has served. A server with a restore epoch leads only epochs above the clock epoch, so an
ensemble that is restored first and started afterwards has only epochs above all its restore epochs. A leader whose
history has an epoch at or below the restore epoch descends from an earlier restore, and is not followed.

Two ensembles that were started from one backup differ in their term ids (``zab/gaps.py``), even if their epochs
coincide.

If servers hold data from different restores, the data that was restored last has the highest epoch, and wins the
election.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from trioquorum.errors import ConfigError
from trioquorum.wire.zxid import EPOCH_MAX, zxid_epoch
from trioquorum.zab.gaps import Gap
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config

CLOCK_START_MS: Final = 1_735_689_600_000
"""2025-01-01. At two epochs per second the clock epoch lasts until 2058."""
EPOCH_MS: Final = 500
CLOCK_EPOCH_MAX: Final = EPOCH_MAX - (1 << 24)
"""Leaves epochs for elections, however wrong the clock is."""
EPOCHS_AHEAD: Final = 100
"""The allowance for elections that the available files do not show."""


class RestoreEpochs(NamedTuple):
    """The ``accepted`` epoch and the ``restore_epoch`` of restored or recovered data."""

    accepted: int
    restore_epoch: int


def clock_epoch(now_ms: int) -> int:
    """Return the clock epoch at the Unix time ``now_ms``."""
    return min(max((now_ms - CLOCK_START_MS) // EPOCH_MS, 0), CLOCK_EPOCH_MAX)


def choose_epochs(now_ms: int, lowest: int, used: int) -> RestoreEpochs:
    """Choose epochs of at least ``lowest`` for data that replaces an ensemble known to have ``used`` that epoch."""
    clock = clock_epoch(now_ms)
    accepted = min(max(clock, lowest, used + EPOCHS_AHEAD), EPOCH_MAX - 1)
    # Half the allowance, because ``used`` differs a little between the machines of one restore.
    return RestoreEpochs(accepted, min(max(clock, used + EPOCHS_AHEAD // 2), accepted))


def has_other_quorums(own: QuorumConfig, texts: Iterable[str]) -> bool:
    """Return True if any of the server lists that other peers have sent as ``texts`` has other quorums than ``own``.

    Restored data names no list, so each of two lists could elect a leader for it. A leader that sees another list
    therefore first starts only with all its voters, and lists that overlap have at most one leader.
    """
    try:
        return not all(own.has_same_quorums(parse_config(text)) for text in texts)
    except ConfigError:
        return True


def predates_restore(leader_gaps: Sequence[Gap], restore_epoch: int) -> bool:
    """Return True if a leader's history has an epoch up to ``restore_epoch``, which is 0 if nothing was restored."""
    return any(zxid_epoch(gap.before) <= restore_epoch for gap in leader_gaps) if restore_epoch else False
