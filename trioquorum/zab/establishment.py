"""The order in which an elected leader becomes established (quorum-protocol §7.1–§7.3; ZooKeeper: Leader). Pure.

``STEPS`` interleaves the three quorums of ``zab/handshake.py`` with the leader's disk writes and with what it may send
to learners. ``peer/leader/leading.py`` performs the steps one at a time, and the model checker performs the same
sequence. ``zab/learner_handshake.py`` tracks each learner's progress through them.
"""

from enum import Enum, auto
from typing import Final


class Step(Enum):
    """One step of a prospective leader. It starts only after the previous one has finished."""

    AWAIT_EPOCH = auto()
    """Rule E: wait until a quorum has connected, which decides the new epoch."""
    WRITE_ACCEPTED_EPOCH = auto()
    ANNOUNCE_EPOCH = auto()
    """From now on, send LEADERINFO to each learner that has connected."""
    AWAIT_PROMISES = auto()
    """Rule A: wait until a quorum has sent ACKEPOCH."""
    WRITE_CURRENT_EPOCH = auto()
    START_SYNCHRONIZATION = auto()
    """From now on, send the history and NEWLEADER to each learner that has sent ACKEPOCH."""
    AWAIT_SYNCHRONIZATION = auto()
    """Rule N: wait until a quorum has acknowledged NEWLEADER."""
    COMMIT_PENDING_CONFIG = auto()
    """Commit a reconfiguration that an earlier term left pending (§19.7)."""
    START_SERVING = auto()
    """From now on, send UPTODATE to each learner that has acknowledged NEWLEADER."""


STEPS: Final = (
    Step.AWAIT_EPOCH,
    Step.WRITE_ACCEPTED_EPOCH,  # A leader that forgot an announced epoch could propose it again.
    Step.ANNOUNCE_EPOCH,
    Step.AWAIT_PROMISES,
    Step.WRITE_CURRENT_EPOCH,  # Any earlier, a history that no quorum has accepted could win the next election.
    Step.START_SYNCHRONIZATION,
    Step.AWAIT_SYNCHRONIZATION,
    Step.COMMIT_PENDING_CONFIG,  # The quorums of both configurations now have its transaction.
    Step.START_SERVING,
)
