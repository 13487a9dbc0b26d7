"""The leader in broadcast: scripted scenarios, and invariants for any order of acknowledgements."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from tests.protocol.scripts.runner import Command, run_script, scripts
from tests.zab.kit import config, member, payload, show, show_all, zx
from trioquorum.errors import PeerProtocolError, RoleEnded
from trioquorum.invariants import InvariantViolation
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import QuorumConfig


class Stage:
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


@pytest.mark.parametrize("path", scripts("leader"), ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    run_script(path, Stage().run, rewrite=request.config.getoption("--rewrite"))


def test_committed_proposal_keeps_payload_and_context() -> None:
    leader = Leader(1, config(1), epoch=3)
    context = object()
    leader.propose(zx("3.1"), payload(zx("3.1")), context)
    (proposal,) = leader.ack(1, zx("3.1"))
    assert (proposal.zxid, proposal.payload) == (zx("3.1"), payload(zx("3.1")))
    assert proposal.context is context


def test_early_commit_requires_three_voter_majority_quorum() -> None:
    assert Leader(1, config(1, 2, 3, observers=(4,)), epoch=1).early_commit_allowed()
    for voters in ((1,), (1, 2), (1, 2, 3, 4), (1, 2, 3, 4, 5), (2, 3, 4)):
        assert not Leader(1, config(*voters), epoch=1).early_commit_allowed()
    assert not Leader(
        1, QuorumConfig(member(sid, group=0, weight=sid) for sid in (1, 2, 3)), epoch=1
    ).early_commit_allowed()
    changing = Leader(1, config(1, 2, 3), config(1, 2, 4, version=9), epoch=1)
    assert not changing.early_commit_allowed()
    changing.complete()
    assert changing.early_commit_allowed()


def test_early_commit_is_disabled_during_reconfig() -> None:
    leader = Leader(1, config(1, 2, 3), epoch=1)
    leader.propose(zx("1.1"), b"", None)
    leader.propose(zx("1.2"), b"", None, config(1, 2, 4, version=zx("1.2")))
    assert not leader.early_commit_allowed()
    for sid in (1, 2, 4):
        leader.ack(sid, zx("1.2"))
    assert not leader.early_commit_allowed()
    leader.activate()
    assert leader.early_commit_allowed()


def test_hierarchical_quorum_commits() -> None:
    groups = QuorumConfig(member(sid, group=(sid - 1) // 3) for sid in range(1, 10))
    leader = Leader(1, groups, epoch=1)
    leader.propose(zx("1.1"), b"", None)
    for sid in (1, 4, 7, 2):
        assert not leader.ack(sid, zx("1.1"))
    assert leader.ack(5, zx("1.1"))


@given(
    voters=st.integers(1, 7),
    steps=st.lists(st.tuples(st.integers(1, 7), st.integers(0, 6)), max_size=60),
)
def test_commits_match_quorum_acks(voters: int, steps: list[tuple[int, int]]) -> None:
    """Compares with the definition. A step with sid 0 proposes; any other acknowledges a prefix of the proposals."""
    leader = Leader(1, config(*range(1, voters + 1)), epoch=1)
    reached = dict.fromkeys(range(1, voters + 1), 0)
    proposed, committed = 0, []
    for sid, ahead in steps:
        if sid > voters:
            for _ in range(ahead):
                proposed += 1
                leader.propose((1 << 32) + proposed, b"", None)
            continue
        upto = min(proposed, reached[sid] + ahead - 1)  # −1: old acknowledgements come again
        news = leader.ack(sid, (1 << 32) + max(upto, 0))
        reached[sid] = max(reached[sid], upto)
        committed += [proposal.zxid & 0xFFFFFFFF for proposal in news]
        nth = sorted(reached.values(), reverse=True)[voters // 2]
        assert committed == list(range(1, nth + 1))
        assert leader.last_committed == (1 << 32) + nth
        assert [p.zxid & 0xFFFFFFFF for p in leader.outstanding] == list(range(nth + 1, proposed + 1))
