"""The voters and quorums of an election while a reconfiguration is pending, or after the server list was edited."""

import pytest

from tests.zab.kit import config, member
from trioquorum.wire.election import PeerState
from trioquorum.zab.electorate import Electorate
from trioquorum.zab.quorum import QuorumConfig

COMMITTED = config(1, 2, 3, observers=[9], version=5)
PENDING = config(3, 4, 5, version=6)
FORMER = config(3, 6, 7)


def weighted(weights, version=0):
    """Return a configuration of one group, from the weight of each voter."""
    return QuorumConfig([member(sid, group=1, weight=weight) for sid, weight in weights.items()], version)


@pytest.mark.parametrize(("version", "voters"), [(4, {1, 2, 3}), (5, {1, 2, 3}), (6, {1, 2, 3, 4, 5})])
def test_last_seen_configuration_counts_only_while_newer_than_the_committed_one(version, voters):
    electorate = Electorate(4, COMMITTED, config(3, 4, 5, version=version), ())
    assert electorate.voters == voters
    assert electorate.includes_me is (4 in voters)


@pytest.mark.parametrize(
    ("sids", "may_elect", "may_join"),
    [
        pytest.param({1, 2}, False, True, id="committed"),
        pytest.param({4, 5}, False, False, id="pending"),
        pytest.param({6, 7}, False, True, id="former"),
        pytest.param({1, 3, 4}, False, True, id="all but former"),
        pytest.param({1, 3, 6}, False, True, id="all but pending"),
        pytest.param({3, 4, 6}, False, True, id="all but committed"),
        pytest.param({1, 3, 4, 6}, True, True, id="all"),
    ],
)
def test_electing_needs_every_quorum_and_joining_a_committed_or_former_one(sids, may_elect, may_join):
    electorate = Electorate(1, COMMITTED, PENDING, [FORMER])
    assert electorate.has_all_quorums(sids) is may_elect
    assert electorate.has_quorum_to_join(sids) is may_join


def test_weight_comes_from_the_first_configuration_that_lists_the_voter():
    committed, pending = weighted({1: 1, 2: 0}), weighted({1: 0, 2: 1, 3: 1, 4: 0}, version=1)
    electorate = Electorate(1, committed, pending, ())
    assert [sid for sid in (1, 2, 3, 4, 5) if electorate.has_weight(sid)] == [1, 3]


def test_only_a_committed_voter_with_weight_is_a_candidate():
    committed, pending = weighted({1: 1, 2: 0}), weighted({1: 1, 2: 1, 3: 1}, version=1)
    assert [sid for sid in (1, 2, 3) if Electorate(sid, committed, pending, ()).is_candidate()] == [1]


@pytest.mark.parametrize(
    ("my_id", "role"), [(1, PeerState.LEADING), (2, PeerState.FOLLOWING), (9, PeerState.OBSERVING)]
)
def test_role_follows_from_the_leader_and_the_committed_configuration(my_id, role):
    promotes_the_observer = config(1, 2, 3, 9, version=6)
    assert Electorate(my_id, COMMITTED, promotes_the_observer, ()).role_under(1) is role


@pytest.mark.parametrize("missing", [0, 1, 2])
def test_electing_needs_a_quorum_of_each_former_list(missing):
    electorate = Electorate(1, config(1), None, [config(2), config(3), config(4)])
    assert electorate.has_all_quorums({1, 2, 3, 4})
    assert not electorate.has_all_quorums({1, 2, 3, 4} - {2 + missing})
