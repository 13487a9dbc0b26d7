"""The interpreter of the scripts that test how a prospective leader and its learners agree on an epoch."""

from tests.protocol.scripts.runner import Command
from tests.zab.kit import config, zx
from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation
from trioquorum.zab.handshake import EpochAgreement


class HandshakeStage:
    """The commands of the handshake scripts: the packets that a prospective leader receives, and its replies."""

    def __init__(self) -> None:
        self.agreement = EpochAgreement(1, config(1, 2, 3), 0)

    def run(self, command: Command) -> str:
        try:
            answer: str = getattr(self, command.name)(*command.words, **command.options)
        except (PeerProtocolError, InvariantViolation) as error:
            return f"{type(error).__name__}: {error}"
        return answer

    def leader(
        self,
        my_id: str,
        *,
        voters: str,
        observers: str = "",
        proposed: str = "",
        accepted: str = "0",
        current: str = "0",
        last: str = "0",
    ) -> str:
        """A new term of ``my_id``; ``proposed`` are the voters of a configuration that is not committed yet."""
        committed = config(*map(int, voters.split(",")), observers=map(int, filter(None, observers.split(","))))
        last_seen = config(*map(int, proposed.split(",")), version=9) if proposed else None
        self.agreement = EpochAgreement(int(my_id), committed, int(accepted), last_seen)
        self.agreement.set_leader_summary(int(current), zx(last))
        return ""

    def comes(self, sid: str, *, accepted: str) -> str:
        """Receive FOLLOWERINFO or OBSERVERINFO (rule E)."""
        epoch = self.agreement.propose_epoch(int(sid), int(accepted))
        return f"{sid}: waits" if epoch is None else f"{sid}: LEADERINFO {epoch}"

    def accepts(self, sid: str, *, current: str, last: str) -> str:
        """Receive ACKEPOCH (rule A)."""
        acked = self.agreement.ack_epoch(int(sid), int(current), zx(last))
        return f"{sid}: {'synchronise' if acked else 'waits'}"

    def holds(self, sid: str, zxid: str) -> str:
        """Receive the ACK of NEWLEADER (rule N)."""
        formed = self.agreement.ack_new_leader(int(sid), zx(zxid))
        return f"{sid}: {'UPTODATE' if formed else 'waits'}"
