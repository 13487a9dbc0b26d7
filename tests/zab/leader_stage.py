"""The interpreter of the scripts that test the leader's state machine."""

from tests.protocol.scripts.runner import Command
from tests.zab.kit import config, show, show_all, zx
from trioquorum.errors import PeerProtocolError, RoleEnded
from trioquorum.invariants import InvariantViolation
from trioquorum.zab.leader import Leader


class LeaderStage:
    """Commands of the leader's scripts; zxids are counters of the epoch unless written ``epoch.counter``."""

    def __init__(self) -> None:
        self.leader = Leader(1, config(1, 2, 3), epoch=1)

    def run(self, command: Command) -> str:
        try:
            answer: str = getattr(self, command.name)(*command.words, **command.options)
        except (PeerProtocolError, RoleEnded, InvariantViolation) as error:
            return f"{type(error).__name__}: {error}"
        return answer

    def ensemble(self, *sids: str, observers: str = "", epoch: str = "1", proposed: str = "") -> str:
        """Start over as leader 1; ``proposed`` is a configuration that is not committed yet."""
        last_seen = config(*map(int, proposed.split(",")), version=9) if proposed else None
        voters = config(*map(int, sids), observers=map(int, filter(None, observers.split(","))))
        self.leader = Leader(1, voters, last_seen, epoch=int(epoch))
        return ""

    def _zxid(self, text: str) -> int:
        return zx(text) if "." in text else (self.leader.last_proposed >> 32 << 32) + int(text, 0)

    def propose(self, *zxids: str) -> str:
        for text in zxids:
            self.leader.propose(self._zxid(text), b"", text)
        return ""

    def ack(self, sid: str, zxid: str) -> str:
        return self._commits(sid, self.leader.ack(int(sid), self._zxid(zxid)))

    def _commits(self, sid, committed):
        assert [proposal.context for proposal in committed] == [str(p.zxid & 0xFFFFFFFF) for p in committed]
        return f"{sid}: {self._steps(committed) or 'commits nothing'}"

    def _steps(self, committed):
        steps = []
        for proposals, answered in self.leader.release_syncs(committed):
            steps += [f"commits {show_all(proposal.zxid for proposal in proposals)}"] if proposals else []
            steps += [f"answers {answered}"] if answered is not None else []
        return ", ".join(steps)

    def forward(self, sid: str, behind: str, role: str = "participant") -> str:
        queued = self.leader.start_forwarding(int(sid), self._zxid(behind), participant=role == "participant")
        return f"{sid}: queue {show_all(proposal.zxid for proposal in queued)}"

    def report(self) -> str:
        return "followers may count" if self.leader.early_commit_allowed() else "followers wait for COMMIT"

    def returns(self, sid: str, zxid: str) -> str:
        """Reconnect a follower whose log ends at ``zxid``."""
        committed = self._commits(sid, self.leader.count_log(int(sid), self._zxid(zxid)))
        barrier = self.leader.sync_barrier(int(sid), self._zxid(zxid))
        return f"{committed}; {'synchronize' if self.leader.may_synchronize(barrier) else f'wait for {show(barrier)}'}"

    def forget(self, sid: str) -> str:
        self.leader.forget_learner(int(sid))
        return ""

    def sync(self, sid: str) -> str:
        self.leader.sync(int(sid))
        return f"{sid}: {self._steps([]) or 'wait'}"

    def round(self) -> str:
        return "a round starts" if self.leader.start_round() else "no round starts"

    def flight(self) -> str:
        number = self.leader.unconfirmed_round
        return f"round {number} is in flight" if number else "no round is in flight"

    def pinged(self, *sids: str) -> str:
        for sid in sids:
            self.leader.pinged(int(sid))
        return ""

    def pong(self, sid: str) -> str:
        self.leader.ping_answered(int(sid))
        return f"pong from {sid}: {self._steps([]) or 'nothing'}"

    def synced(self, sid: str) -> str:
        self.leader.follower_synchronized(int(sid))
        return ""

    def ping(self, sid: str, now: str) -> str:
        return f"{sid} at {now}: {'overdue' if self.leader.overdue(int(sid), int(now), 5) else 'fine'}"

    def alive(self, *sids: str) -> str:
        return "goes on" if self.leader.keeps_quorum(map(int, sids)) else "lost its quorum"

    def state(self) -> str:
        leader = self.leader
        waiting = show_all(proposal.zxid for proposal in leader.outstanding)
        return f"committed {show(leader.last_committed)}, proposed {show(leader.last_proposed)}, outstanding {waiting}"
