"""The receiving side of a history transfer between two voters without a leader (quorum-protocol §5.3).

The receiver runs an ordinary ``Learner`` against the source, up to the ACK of NEWLEADER.
``peer/learner/history_transfer.py`` executes the effects, and explains why a transfer is safe.
"""

from collections.abc import Sequence

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_effects import Activate, Effect, LoadSnapshot, Phase, Truncate
from trioquorum.zab.standing import knowledge


class HistoryTransfer:
    """Copies the history of voter ``source``, whose currentEpoch is ``source_epoch``.

    The keyword arguments describe the receiver, as for ``Learner``. With ``needs_snapshot`` it reports zxid −1.
    """

    def __init__(
        self,
        my_id: int,
        source: int,
        source_epoch: int,
        *,
        accepted_epoch: int,
        current_epoch: int,
        last_zxid: int,
        config_version: int,
        needs_snapshot: bool = False,
    ) -> None:
        self.learner = Learner(
            my_id,
            observer=False,
            # A newer epoch may have been promised to a leader that failed; that promise stays on disk.
            accepted_epoch=min(accepted_epoch, source_epoch),
            current_epoch=current_epoch,
            last_zxid=-1 if needs_snapshot else last_zxid,
            config_version=config_version,
        )
        self._source = source
        self._source_epoch = source_epoch
        self._current_epoch = current_epoch
        self._last_zxid = last_zxid

    @property
    def done(self) -> bool:
        """Whether the transfer is complete once the effects returned so far have been executed."""
        return self.learner.phase is Phase.ACKING

    def first_packet(self) -> QuorumPacket:
        """Return the HISTORY packet that opens the link."""
        first = self.learner.first_packet()
        return QuorumPacket(PacketType.HISTORY, first.zxid, first.data)

    def receive_batch(self, packets: Sequence[QuorumPacket]) -> list[Effect]:
        """Process the source's packets, and return their effects in order.

        Raises:
            PeerProtocolError: the history is not the one that was offered, or is worse than the local one.
        """
        if self.learner.phase is Phase.JOINING and packets and zxid_epoch(packets[0].zxid) != self._source_epoch:
            raise PeerProtocolError(f"peer {self._source} sent a different history than it offered")
        effects = self.learner.receive_batch(packets)
        for effect in effects:
            self._check(effect)
        return effects

    def _check(self, effect: Effect) -> None:
        """Within one epoch the longer history contains the shorter, and only a leader commits a reconfiguration."""
        truncates = isinstance(effect, Truncate | LoadSnapshot) and effect.zxid < self._last_zxid
        if truncates and self._source_epoch <= self._current_epoch:
            raise PeerProtocolError(f"peer {self._source} has a shorter history than this peer")
        if isinstance(effect, Activate):
            raise PeerProtocolError(f"peer {self._source} commits a reconfiguration, but is not a leader")


def may_fetch(mine: tuple[int, int], theirs: tuple[int, int]) -> bool:
    """Return whether a voter may replace its history with another voter's; both are (currentEpoch, last zxid).

    The other history must be better. A voter without an epoch may have lost its disk, and the copy would make it look
    complete although the source may lack what that disk had acknowledged (§21.1).
    """
    return mine[0] > 0 and knowledge(*theirs) > knowledge(*mine)
