"""Which votes count towards the same result, as in ZooKeeper's ``Vote.equals``, and when a parting vote is cast."""

import pytest
from msgspec.structs import replace

from trioquorum.wire.election import Notification, PeerState
from trioquorum.zab.votes import PartingVote, Vote

LOOKING = Vote(leader=3, zxid=7, round=2, peer_epoch=1)
FOLLOWING = replace(LOOKING, state=PeerState.FOLLOWING)
LEADING = replace(LOOKING, state=PeerState.LEADING)


@pytest.mark.parametrize("other", [LOOKING, FOLLOWING, LEADING], ids=lambda vote: vote.state.name)
@pytest.mark.parametrize("field", ["leader", "zxid", "round", "peer_epoch"])
def test_looking_vote_agrees_only_with_the_same_candidate_history_and_round(other, field):
    assert LOOKING.agrees(other)
    assert other.agrees(LOOKING)
    different = replace(other, **{field: 9})
    assert not LOOKING.agrees(different)
    assert not different.agrees(LOOKING)


@pytest.mark.parametrize("versions", [(0, 0), (2, 2), (1, 2), (0, 2), (2, 0)], ids=str)
def test_settled_votes_agree_by_leader_and_by_epoch_unless_only_one_has_version_0(versions):
    follower, leader = replace(FOLLOWING, version=versions[0]), replace(LEADING, version=versions[1])
    assert follower.agrees(replace(leader, zxid=9, round=9))
    assert not follower.agrees(replace(leader, leader=9))
    assert follower.agrees(replace(leader, peer_epoch=9)) is (versions in [(0, 2), (2, 0)])


def test_parting_vote_waits_for_a_voter_that_still_follows_the_stopping_leader():
    parting = PartingVote({1, 2}, "")
    assert parting.on_notification(1, Notification(PeerState.LOOKING, 1, 7, 3, 1)) == []
    assert parting.on_notification(2, Notification(PeerState.FOLLOWING, 3, 7, 2, 1)) == []
    assert not parting.sent
    (effect,) = parting.on_notification(2, Notification(PeerState.LOOKING, 2, 7, 3, 1))
    assert effect.note.leader == 2
