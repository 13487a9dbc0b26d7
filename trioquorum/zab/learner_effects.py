"""The inputs and outputs of a learner's state machine, ``zab/learner.py`` (quorum-protocol §11–§13).

``STEPS`` says which packet may arrive in which phase, and the phase after it. The effects below it are what the machine
asks ``peer/following.py`` to do. They are apart from the machine because that is compiled, and frozen structs cannot
be.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

import msgspec

from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.zab.quorum import QuorumConfig


class Phase(Enum):
    """How far a learner is with its leader."""

    JOINING = "joining"  # introduced itself
    CHOOSING = "choosing"  # accepted the epoch; the leader decides how to bring us up to date
    LOADING = "loading"  # a snapshot is on its way outside the packets
    SYNCING = "syncing"  # takes over committed history
    ACKING = "acking"  # has acknowledged the history; the leader gathers a quorum
    SERVING = "serving"


STEPS: Final[Mapping[tuple[Phase, int], Phase]] = {
    (Phase.JOINING, PacketType.LEADERINFO): Phase.CHOOSING,
    (Phase.CHOOSING, PacketType.DIFF): Phase.SYNCING,
    (Phase.CHOOSING, PacketType.TRUNC): Phase.SYNCING,
    (Phase.CHOOSING, PacketType.SNAP): Phase.LOADING,
    (Phase.SYNCING, PacketType.PROPOSAL): Phase.SYNCING,
    (Phase.SYNCING, PacketType.COMMIT): Phase.SYNCING,
    (Phase.SYNCING, PacketType.INFORM): Phase.SYNCING,
    (Phase.SYNCING, PacketType.COMMITANDACTIVATE): Phase.SYNCING,
    (Phase.SYNCING, PacketType.INFORMANDACTIVATE): Phase.SYNCING,
    (Phase.SYNCING, PacketType.NEWLEADER): Phase.ACKING,
    (Phase.ACKING, PacketType.PROPOSAL): Phase.ACKING,
    (Phase.ACKING, PacketType.COMMIT): Phase.ACKING,
    (Phase.ACKING, PacketType.INFORM): Phase.ACKING,
    (Phase.ACKING, PacketType.COMMITANDACTIVATE): Phase.ACKING,
    (Phase.ACKING, PacketType.INFORMANDACTIVATE): Phase.ACKING,
    (Phase.ACKING, PacketType.PING): Phase.ACKING,
    (Phase.ACKING, PacketType.UPTODATE): Phase.SERVING,
    (Phase.SERVING, PacketType.PROPOSAL): Phase.SERVING,
    (Phase.SERVING, PacketType.COMMIT): Phase.SERVING,
    (Phase.SERVING, PacketType.INFORM): Phase.SERVING,
    (Phase.SERVING, PacketType.COMMITANDACTIVATE): Phase.SERVING,
    (Phase.SERVING, PacketType.INFORMANDACTIVATE): Phase.SERVING,
    (Phase.SERVING, PacketType.PING): Phase.SERVING,
    (Phase.SERVING, PacketType.REVALIDATE): Phase.SERVING,
    (Phase.SERVING, PacketType.SYNC): Phase.SERVING,
    (Phase.SERVING, PacketType.UPTODATE): Phase.SERVING,
    (Phase.SERVING, PacketType.HANDOVER): Phase.SERVING,
    (Phase.SERVING, PacketType.LOGGED): Phase.SERVING,
}
"""(phase, packet) → next phase. From LOADING ``snapshot_loaded`` leads on to SYNCING. Only observers are informed."""

KNOWN_TYPES: Final = frozenset(int(kind) for kind in PacketType)


# What a learner's machine asks its driver to do (quorum-protocol §11–§13): each finished before the next begins.


class SetAcceptedEpoch(msgspec.Struct, frozen=True, gc=False):
    """Write acceptedEpoch durably."""

    epoch: int


class SetCurrentEpoch(msgspec.Struct, frozen=True, gc=False):
    """Write currentEpoch durably."""

    epoch: int


class SendPacket(msgspec.Struct, frozen=True, gc=False):
    """Send to the leader."""

    packet: QuorumPacket


class Truncate(msgspec.Struct, frozen=True, gc=False):
    """Cut log and database back so that ``zxid`` is the last transaction; a failure stops the peer."""

    zxid: int


class LoadSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Replace the database by the snapshot that now arrives, durably, as of ``zxid``; then call ``snapshot_loaded``."""

    zxid: int


class Log(msgspec.Struct, frozen=True, gc=False):
    """Append these (zxid, payload) to the log. When they are flushed, ``acknowledge`` has the ACK for the leader."""

    records: list[tuple[int, bytes]]


class FlushLog(msgspec.Struct, frozen=True, gc=False):
    """Wait until all that was logged is on disk."""


class Commit(msgspec.Struct, frozen=True, gc=False):
    """Apply these (zxid, payload) in order; each was in an earlier ``Log``."""

    records: list[tuple[int, bytes]]


class Established(msgspec.Struct, frozen=True, gc=False):
    """The leader leads a quorum in ``epoch``: serve clients."""

    epoch: int


class SetLastSeen(msgspec.Struct, frozen=True):
    """Note a proposed configuration durably; it was proposed before anything that later effects log."""

    config: QuorumConfig


class TakeConfig(msgspec.Struct, frozen=True):
    """Note durably what the leader sees last, in place of whatever was proposed here before."""

    config: QuorumConfig


class Activate(msgspec.Struct, frozen=True):
    """This configuration is committed: note that durably, then apply ``payload`` if there is one.

    After that the role ends if the configuration gives this peer another role or leader. ``designated`` is the peer to
    lead it, ``None`` where an election would have to decide.
    """

    config: QuorumConfig
    designated: int | None = None
    payload: bytes | None = None


class AnswerPing(msgspec.Struct, frozen=True, gc=False):
    """Send PING with this zxid back, with the sessions touched since the last one; the leader may refuse writes now."""

    zxid: int
    refuses_writes: bool = False


class Revalidated(msgspec.Struct, frozen=True, gc=False):
    """The leader's answer whether a session lives; ``zxid`` is the last it had proposed then (−1: it did not say)."""

    session: int
    valid: bool
    zxid: int


class AskedToLead(msgspec.Struct, frozen=True):
    """The leader asks whether this peer could lead: ``Learner.could_lead`` is the answer, once its disks work."""


class Succeeded(msgspec.Struct, frozen=True):
    """The leader has given its leadership to ``leader``: the role ends, and the next one begins without an election."""

    leader: int


class SyncDone(msgspec.Struct, frozen=True, gc=False):
    """The oldest pending sync is complete once all ``Commit`` before this are applied."""


Effect = (
    SetAcceptedEpoch
    | SetCurrentEpoch
    | SendPacket
    | Truncate
    | LoadSnapshot
    | Log
    | FlushLog
    | Commit
    | Established
    | SetLastSeen
    | TakeConfig
    | Activate
    | AnswerPing
    | AskedToLead
    | Revalidated
    | SyncDone
    | Succeeded
)
