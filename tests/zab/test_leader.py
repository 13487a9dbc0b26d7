"""The leader in broadcast: scripted scenarios, and invariants for any order of acknowledgements."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from tests.protocol.scripts.runner import run_script, scripts
from tests.zab.kit import config, member, payload, zx
from tests.zab.leader_stage import LeaderStage
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import QuorumConfig


@pytest.mark.parametrize("path", scripts("leader"), ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    run_script(path, LeaderStage().run, rewrite=request.config.getoption("--rewrite"))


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
