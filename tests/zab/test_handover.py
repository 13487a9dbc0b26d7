"""A leadership handover: which follower succeeds the leader, and when it may be announced (quorum-protocol §22)."""

import pytest

from tests.zab.kit import config, member, zx
from trioquorum.zab.handover import Handover
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import QuorumConfig

THREE, FIVE = config(1, 2, 3), config(1, 2, 3, 4, 5)


def leader_with_proposals(quorum=THREE):
    """Return leader 1 of epoch 2, which has proposed and logged 2.1 and 2.2."""
    leader = Leader(1, quorum, epoch=2)
    for zxid in ("2.1", "2.2"):
        leader.propose(zx(zxid), b"", None)
    leader.ack(1, zx("2.2"))
    return leader


def plan_handover(leader, replies, **options):
    """Return a handover among the followers in ``replies``, which maps each to its last logged zxid."""
    handover = Handover(leader, **options)
    handover.answers({sid: zx(zxid) for sid, zxid in replies.items()})
    return handover


@pytest.mark.parametrize(
    ("quorum", "replies", "options", "successor"),
    [
        pytest.param(THREE, {2: "2.2", 3: "2.1"}, {}, 2, id="the longest log"),
        pytest.param(THREE, {2: "2.1", 3: "2.1"}, {}, 3, id="the highest id among equals"),
        pytest.param(THREE, {2: "2.2", 3: "2.1"}, {"wanted": 3}, 3, id="the wanted follower"),
        pytest.param(THREE, {2: "2.2"}, {"wanted": 3}, None, id="the wanted follower is silent"),
        pytest.param(THREE, {2: "2.2"}, {}, 2, id="a leader that stays counts toward the quorum"),
        pytest.param(THREE, {2: "2.2"}, {"leaves": True}, None, id="a leader that leaves does not count"),
        pytest.param(THREE, {2: "2.2", 3: "2.1"}, {"leaves": True}, 2, id="a quorum without the leader"),
        pytest.param(FIVE, {2: "2.2"}, {}, None, id="too few replies"),
        pytest.param(config(1), {}, {}, None, id="no follower"),
        pytest.param(config(1, 2, 3, observers=[4]), {2: "2.1", 4: "2.2"}, {}, 2, id="never an observer"),
    ],
)
def test_choice_of_successor(quorum, replies, options, successor):
    assert plan_handover(leader_with_proposals(quorum), replies, **options).successor() == successor


def test_voter_of_weight_zero_is_never_the_successor():
    quorum = QuorumConfig([member(1, group=1), member(2, group=1), member(3, group=1, weight=0)])
    assert plan_handover(leader_with_proposals(quorum), {2: "2.1", 3: "2.2"}).successor() == 2


def test_avoided_follower_is_chosen_only_if_there_is_no_other():
    assert plan_handover(leader_with_proposals(), {2: "2.2", 3: "2.1"}).successor(avoid=[2]) == 3
    assert plan_handover(leader_with_proposals(), {2: "2.2"}).successor(avoid=[2]) == 2


@pytest.mark.parametrize(("replies", "kept"), [({2: "2.1"}, False), ({2: "2.1", 3: "2.1"}, True)])
def test_restore_needs_replies_from_a_quorum_that_includes_the_leader(replies, kept):
    assert plan_handover(leader_with_proposals(FIVE), replies).keeps_quorum() is kept


def test_pending_reconfiguration_prevents_a_handover_and_a_restore():
    leader = leader_with_proposals()
    leader.propose(zx("2.3"), b"", None, config(1, 2, 3, 4, version=zx("2.3")))
    handover = plan_handover(leader, {2: "2.2", 3: "2.2", 4: "2.2"})
    assert handover.successor() is None
    assert not handover.keeps_quorum()


def test_successor_is_announced_once_it_has_logged_every_committed_transaction():
    leader = leader_with_proposals()
    handover = plan_handover(leader, {2: "2.1", 3: "2.1"})
    handover.resign()
    assert not leader.accepts_proposals
    leader.ack(3, zx("2.2"))
    assert handover.settled(zx("2.2"))
    assert not handover.complete(2, zx("2.2"))
    leader.ack(2, zx("2.2"))
    assert handover.complete(2, zx("2.2"))


def test_successor_is_not_announced_before_its_transactions_are_committed():
    leader = leader_with_proposals(FIVE)
    handover = plan_handover(leader, {2: "2.2", 3: "2.1"})
    leader.ack(2, zx("2.2"))
    assert not handover.complete(2, zx("2.2"))
    leader.ack(3, zx("2.2"))
    assert handover.complete(2, zx("2.2"))


def test_handover_waits_for_a_write_that_has_a_zxid_but_is_not_proposed_yet():
    leader = leader_with_proposals()
    leader.ack(2, zx("2.2"))
    assert not plan_handover(leader, {2: "2.2"}).settled(zx("2.3"))


def test_synchronized_follower_succeeds_at_once_in_an_epoch_without_proposals():
    """Such a follower reports the last transaction of an earlier epoch, which is below the leader's zxid."""
    assert plan_handover(Leader(1, THREE, epoch=2), {2: "1.7"}).complete(2, zx("2.0"))


def test_failed_successor_ranks_just_above_an_avoided_one():
    handover = plan_handover(leader_with_proposals(), {2: "2.2", 3: "2.1"})
    assert handover.successor(failed=[2]) == 3
    assert handover.successor(avoid=[2], failed=[3]) == 3
