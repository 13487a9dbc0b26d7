"""The leader in broadcast: scripted scenarios, and invariants for any order of acknowledgements."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from tests.protocol.scripts.runner import run_script, scripts
from tests.zab.kit import config, member, members, payload, zx
from tests.zab.leader_stage import LeaderStage
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import Member, QuorumConfig


def leader_with_decided_reconfig(old: QuorumConfig, new: list[Member]) -> Leader:
    """Return leader 1 after all voters have logged a reconfiguration to ``new``, which is not activated yet."""
    leader, proposed = Leader(1, old, epoch=1), QuorumConfig(new, zx("1.1"))
    leader.propose(zx("1.1"), b"", None, proposed)
    for sid in sorted(old.voters | proposed.voters):
        leader.ack(sid, zx("1.1"))
    return leader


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


def test_completed_reconfig_no_longer_needs_the_old_quorum() -> None:
    leader = Leader(1, config(1, 2, 3), config(1, 4, 5, version=9), epoch=1)
    leader.complete()
    leader.propose(zx("1.1"), b"", None)
    assert not leader.ack(1, zx("1.1"))
    assert leader.ack(4, zx("1.1"))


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


def test_leader_that_has_handed_over_in_a_reconfig_allows_no_early_commit() -> None:
    """A leader whose address changes is still a voter, but commits nothing after the change (quorum-protocol §19.4)."""
    moved = Member(1, "memory://elsewhere", "memory://election1")
    leader = leader_with_decided_reconfig(config(1, 2, 3), [moved, *members(2, 3)])
    leader.activate()
    assert not leader.early_commit_allowed()


@pytest.mark.parametrize(
    ("voters", "logged", "expected"),
    [
        pytest.param((1, 2, 3), "1.3", [2, 3], id="only voters"),
        pytest.param((1, 2, 3), "1.2", [], id="the last commit"),
        pytest.param((1, 2, 3), "1.1", [], id="an earlier commit"),
        pytest.param((1, 2, 3, 4, 5), "1.3", [], id="five voters"),
    ],
)
def test_logged_is_sent_to_followers_that_can_commit_with_it(voters, logged, expected) -> None:
    leader = Leader(1, config(*voters, observers=(6,)), epoch=1)
    for zxid in ("1.1", "1.2", "1.3"):
        leader.propose(zx(zxid), b"", None)
    for follower in voters[1:]:
        leader.ack(follower, zx("1.2"))
    leader.ack(1, zx(logged))
    assert leader.early_committers(zx(logged), [2, 3, 6]) == expected


@pytest.mark.parametrize(("version", "pending"), [(4, False), (5, False), (6, True)])
def test_last_seen_config_is_pending_only_if_newer_than_the_committed_one(version, pending) -> None:
    leader = Leader(1, config(1, 2, 3, version=5), config(1, 4, 5, version=version), epoch=1)
    assert leader.keeps_quorum([2]) is not pending
    assert leader.early_commit_allowed() is not pending


def test_synchronization_waits_until_a_decided_reconfig_is_activated() -> None:
    leader = leader_with_decided_reconfig(config(1, 2, 3), members(1, 2, 3, 4))
    barrier = leader.sync_barrier(5, 0)
    assert not leader.may_synchronize(barrier)
    leader.activate()
    assert leader.may_synchronize(barrier)


@pytest.mark.parametrize(("voters", "expected"), [((1,), False), ((1, 2), True), ((1, 2, 3), False)])
def test_oracle_requires_two_voters(voters, expected) -> None:
    assert Leader(1, config(*voters), epoch=1).oracle_may_decide is expected


def test_oracle_cannot_replace_a_voter_while_a_reconfig_is_pending() -> None:
    """The oracle knows nothing about the new voters, which could elect another leader."""
    inherited = Leader(1, config(1, 2), config(1, 2, 3, version=9), epoch=1)
    assert not inherited.oracle_may_decide
    proposing = Leader(1, config(1, 2), epoch=1)
    proposing.propose(zx("1.1"), b"", None, config(1, 2, 3, version=zx("1.1")))
    assert not proposing.oracle_may_decide


def test_oracle_does_not_let_a_removed_leader_commit() -> None:
    leader = leader_with_decided_reconfig(config(1, 2, 3), members(2, 3))
    leader.activate()
    assert not leader.oracle_may_decide


def test_released_syncs_are_not_followed_by_an_empty_step() -> None:
    leader = Leader(1, config(1), epoch=1)
    leader.propose(zx("1.1"), b"", None)
    leader.sync(1)
    assert leader.release_syncs([]) == []
    committed = leader.ack(1, zx("1.1"))
    assert leader.release_syncs(committed) == [(committed, 1)]


@pytest.mark.parametrize(("acks", "commits"), [((1, 2), False), ((3,), True)])
def test_commit_counts_weights_instead_of_voters(acks, commits) -> None:
    weights = {1: 1, 2: 1, 3: 3}
    leader = Leader(1, QuorumConfig(member(sid, group=0, weight=weights[sid]) for sid in weights), epoch=1)
    leader.propose(zx("1.1"), b"", None)
    for sid in acks:
        leader.ack(sid, zx("1.1"))
    assert leader.last_committed == zx("1.1" if commits else "1.0")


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
