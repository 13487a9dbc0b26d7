"""The order in which an elected leader becomes established (quorum-protocol §7.1–§7.3; ZooKeeper: Leader). Pure.

``STEPS`` interleaves the three quorums of ``zab/handshake.py`` with the leader's disk writes and with what it may send
to learners. ``peer/leading.py`` performs the steps one at a time, and the model checker performs the same sequence.
The functions here decide what the leader's side of a learner's handshake accepts and sends.
"""

from enum import Enum, auto
from typing import Final

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.wire.zxid import epoch_start_zxid
from trioquorum.zab.membership import MembershipState
from trioquorum.zab.quorum import QuorumConfig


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
    VERSION_FIRST_CONFIG = auto()
    """Persist the result of ``first_versioned_config`` as proposed."""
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
    Step.VERSION_FIRST_CONFIG,
    Step.START_SYNCHRONIZATION,
    Step.AWAIT_SYNCHRONIZATION,
    Step.COMMIT_PENDING_CONFIG,  # The quorums of both configurations now have its transaction.
    Step.START_SERVING,
)


def first_versioned_config(membership: MembershipState, epoch: int) -> QuorumConfig | None:
    """Return the operator's configuration with a version, or None if the configuration has one already.

    Without a version it would never count as newer than any other (ZOOKEEPER-1783).
    """
    if membership.last_seen.version:
        return None
    return QuorumConfig(membership.committed.members.values(), epoch_start_zxid(epoch))


def check_learner_config(membership: MembershipState, sid: int, config_version: int) -> None:
    """Check the version of the committed configuration in the first packet of learner ``sid``.

    Raises:
        PeerProtocolError: the learner's configuration is newer, so this peer may be counting the wrong quorums.
    """
    if config_version > membership.committed.version:
        raise PeerProtocolError(f"learner {sid} has a newer configuration")


def new_leader_packet(membership: MembershipState, epoch: int) -> QuorumPacket:
    """Return the NEWLEADER that ends a learner's history. It carries the pending configuration, if there is one."""
    return QuorumPacket(PacketType.NEWLEADER, epoch_start_zxid(epoch), membership.last_seen.text().encode())


def up_to_date_packet(membership: MembershipState) -> QuorumPacket:
    """Return UPTODATE. It carries the committed version, as the configuration in NEWLEADER may be only proposed."""
    return QuorumPacket(PacketType.UPTODATE, -1, membership.committed.version.to_bytes(8))
