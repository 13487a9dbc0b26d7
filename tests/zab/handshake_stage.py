"""The interpreter of the scripts that test how a prospective leader and its learners agree on an epoch."""

from collections.abc import Iterable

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
        written_under: str = "",
        data: str = "complete",
        new: str = "",
    ) -> str:
        """Start a new term of ``my_id``.

        ``proposed`` are the voters of a configuration that is not committed yet, and ``written_under`` those that wrote
        the leader's history. Its ``data`` is ``complete``, ``damaged``, or incomplete but ``chosen`` by an operator.
        ``new=no`` means that it has seen a sign of data on another voter.
        """
        committed = config(*map(int, voters.split(",")), observers=map(int, filter(None, observers.split(","))))
        last_seen = config(*map(int, proposed.split(",")), version=9) if proposed else None
        lists = [config(*map(int, written_under.split(",")))] if written_under else []
        self.agreement = EpochAgreement(int(my_id), committed, int(accepted), last_seen, written_under=lists)
        complete, usable = {"complete": (True, True), "chosen": (False, True), "damaged": (False, False)}[data]
        untouched = {"": None, "no": False}[new]
        self.agreement.set_leader_summary(int(current), zx(last), untouched=untouched, complete=complete, usable=usable)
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

    def looking(self, sid: str) -> str:
        """Receive a vote which shows that ``sid`` is LOOKING."""
        self.agreement.voter_looking(int(sid))
        return ""

    def oracle(self, answer: str) -> str:
        """Record whether the oracle ``allows`` or ``forbids`` leading alone."""
        self.agreement.alone = {"allows": True, "forbids": False}[answer]
        return ""

    def deserters(self) -> str:
        return f"deserters: {_show_ids(self.agreement.deserters())}"

    def laggards(self) -> str:
        return f"dispensable laggards: {_show_ids(self.agreement.dispensable_laggards())}"

    def obstacle(self) -> str:
        if (found := self.agreement.obstacle()) is None:
            return "no obstacle"
        text = f"incomplete: {_show_ids(found.incomplete)}; missing: {_show_ids(found.missing)}; best: {found.best}"
        return f"{text}; some abstain" if found.abstaining else text


def _show_ids(sids: Iterable[int]) -> str:
    return ",".join(map(str, sorted(sids))) or "none"
