"""When a peer withdraws from elections, and for how long (quorum-protocol §5.4)."""

from itertools import product

import pytest

from tests.zab.election_world import members
from trioquorum.wire.election import Notification, PeerState
from trioquorum.zab.candidacy import Candidacy
from trioquorum.zab.election import Election
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.votes import NO_VOTE

TERM_S = 10


def fail(candidacy, times=1, other_voters=2, is_brief=False, waited_for_disks=False):
    for _ in range(times):
        candidacy.record_failed_term(TERM_S, other_voters, is_brief=is_brief, waited_for_disks=waited_for_disks)
    return candidacy


def count_withdrawals(candidacy):
    return sum(candidacy.take_withdrawal(0) is not None for _ in range(20))


@pytest.mark.parametrize(("other_voters", "times"), list(product([0, 1, 2, 4], [1, 3])))
def test_failed_winner_withdraws_from_one_election_per_other_voter(other_voters, times):
    assert count_withdrawals(fail(Candidacy(), times, other_voters)) == other_voters


def test_unreached_source_withdraws_from_one_election():
    candidacy = Candidacy()
    candidacy.record_failed_transfer(2)
    assert count_withdrawals(candidacy) == 1


def test_brief_failure_neither_begins_nor_ends_a_withdrawal():
    assert count_withdrawals(fail(Candidacy(), is_brief=True)) == 0
    assert count_withdrawals(fail(fail(Candidacy()), is_brief=True)) == 2


@pytest.mark.parametrize(("earlier_failures", "is_brief"), list(product([0, 1], [False, True])))
def test_winner_that_waited_for_lost_data_does_not_withdraw(earlier_failures, is_brief):
    candidacy = fail(Candidacy(), earlier_failures)
    assert count_withdrawals(fail(candidacy, is_brief=is_brief, waited_for_disks=True)) == 0


def test_reset_forgets_all_failures():
    candidacy = fail(Candidacy(), times=2)
    candidacy.reset()
    assert count_withdrawals(candidacy) == 0
    withdrawal = fail(candidacy).take_withdrawal(0)
    withdrawal.update(0.5, has_voted=False, others_may_elect=True)
    assert withdrawal.ends_at == 1


@pytest.mark.parametrize(
    ("failures", "has_voted", "others_may_elect", "length_s"),
    [
        (1, False, False, 1),
        (1, False, True, 1),
        (1, True, False, 1 + TERM_S),
        (2, False, False, 1),
        (2, False, True, 1 + TERM_S),
        (2, True, True, 1 + TERM_S),
    ],
)
def test_length_of_a_withdrawal(failures, has_voted, others_may_elect, length_s):
    withdrawal = fail(Candidacy(), failures).take_withdrawal(100)
    for now in range(101, 130):
        withdrawal.update(now, has_voted=has_voted, others_may_elect=others_may_elect)
    assert withdrawal.ends_at == 100 + length_s


def test_withdrawal_ends_a_second_after_its_reason():
    withdrawal = fail(Candidacy()).take_withdrawal(0)
    for now, has_voted, ends_at in [(0.5, True, 1.5), (1, False, 2), (1.5, False, 2)]:
        withdrawal.update(now, has_voted=has_voted, others_may_elect=False)
        assert withdrawal.ends_at == ends_at


def vote(leader, zxid=5, state=PeerState.LOOKING, number=1):
    return Notification(state=state, leader=leader, zxid=zxid, round=number, peer_epoch=1)


def withdrawn_election():
    """Return the election of peer 3, at zxid 5. Peer 4 has weight 0, so any two of the other three are a quorum."""
    election = Election(3, QuorumConfig(members([1, 2, 3, 4], [], dict.fromkeys([1, 2, 3, 4], 1), {4: 0})))
    election.start_round(5, 1, withdrawn=True)
    return election


OTHERS = {
    "no votes": ({}, False),
    "a voter is still dialling": ({1: vote(3, state=PeerState.FOLLOWING)}, True),
    "an equal candidate gets this peer's vote": ({1: vote(1)}, True),
    "an outdated candidate does not": ({1: vote(1, zxid=4)}, False),
    "an outdated candidate has a quorum anyway": ({1: vote(1, zxid=4), 2: vote(2, zxid=4)}, True),
    "all have withdrawn": ({1: vote(NO_VOTE), 2: vote(NO_VOTE)}, False),
    "a vote for this peer": ({1: vote(3)}, False),
    "a candidate without weight": ({1: vote(NO_VOTE), 4: vote(4)}, False),
}


@pytest.mark.parametrize(("votes", "expected"), OTHERS.values(), ids=OTHERS)
def test_others_may_elect(votes, expected):
    assert withdrawn_election().others_may_elect(votes) is expected


def test_only_a_looking_vote_of_a_higher_round_is_a_later_election():
    election = withdrawn_election()
    cases = product(PeerState, range(3))
    later = [(state, number) for state, number in cases if election.is_later_election(vote(1, 5, state, number))]
    assert later == [(PeerState.LOOKING, 2)]
