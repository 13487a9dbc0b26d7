"""The state that the election machine keeps for the roles, and the ways in which a round ends without an election."""

import msgspec
import pytest

from tests.zab.kit import config, zx
from trioquorum.wire.election import Connectivity, Notification, PeerState
from trioquorum.zab.election import Election
from trioquorum.zab.votes import FetchHistory, Observe, Send, SendAll, SendHistory, ServerListSeen, Vote

FIVE = config(1, 2, 3, 4, 5, observers=[6])


def looking_peer(zxid=0, epoch=0, *, strict=False):
    """Return voter 1 of five in its first round."""
    election = Election(1, FIVE)
    election.start_round(zxid, epoch, strict=strict)
    return election


def vote_for(leader, zxid, epoch, report=None):
    return Notification(PeerState.LOOKING, leader, zxid, 1, epoch, config=FIVE.text(), connectivity=report)


def test_newest_epoch_is_the_highest_that_a_voter_has_reported():
    election = looking_peer()
    for sender, epoch in [(2, 4), (3, 2), (6, 7), (9, 8)]:
        election.on_notification(sender, vote_for(sender, 0, epoch))
    assert election.newest_epoch == 4


@pytest.mark.parametrize(
    ("sender", "note", "data_seen"),
    [
        pytest.param(2, vote_for(2, 5, 0), True, id="data without an epoch"),
        pytest.param(2, vote_for(2, 0, 0), False, id="no data"),
        pytest.param(2, vote_for(2, zx("1.5"), 1), False, id="data with an epoch"),
        pytest.param(6, vote_for(6, 5, 0), False, id="not a voter"),
        pytest.param(
            2, vote_for(3, zx("1.0"), 1, Connectivity((), 5, 0, False, False)), True, id="a vote for another peer"
        ),
    ],
)
def test_data_without_an_epoch_at_a_voter_is_remembered(sender, note, data_seen):
    """A leader must not take the ensemble for a new one if any voter has shown such data."""
    election = looking_peer()
    election.on_notification(sender, note)
    election.on_notification(4, vote_for(4, 0, 0))
    assert election.data_seen is data_seen


@pytest.mark.parametrize(("zxid", "epoch", "is_reported"), [(0, 0, True), (1, 1, False)])
def test_server_list_of_a_serving_voter_is_reported_only_to_a_peer_without_history(zxid, epoch, is_reported):
    other = config(1, 2, 3).text()
    effects = looking_peer(zxid, epoch).on_notification(2, Notification(PeerState.LEADING, 2, 0, 1, 1, config=other))
    assert (ServerListSeen(other) in effects) is is_reported


@pytest.mark.parametrize(
    ("their_zxid", "they_have_quorum", "transfer"),
    [(zx("1.9"), False, FetchHistory(2, 1, zx("1.9"))), (zx("1.1"), True, SendHistory(2))],
    ids=["fetch", "send"],
)
def test_history_transfer_ends_the_round(their_zxid, they_have_quorum, transfer):
    """A peer must not be elected, or help to elect another, while a history is being replaced."""
    election = looking_peer(zx("1.5"), 1, strict=True)
    report = Connectivity((1,), zx("1.5"), 1, has_quorum=False, strict=True)
    if not they_have_quorum:
        election.on_notification(3, vote_for(3, zx("1.5"), 1, report))
    offer = msgspec.structs.replace(report, zxid=their_zxid, has_quorum=they_have_quorum, partner=1)
    *_, previous, last = election.on_notification(2, vote_for(2, their_zxid, 1, offer))
    assert last == transfer
    if they_have_quorum:
        assert isinstance(previous, Send)
        assert (previous.sid, previous.note.connectivity.partner) == (2, 2)
    assert [type(effect) for effect in election.on_notification(4, vote_for(4, zx("2.1"), 2))] == [Observe]
    assert election.on_timeout(queue_idle=True) == []


@pytest.mark.parametrize(
    ("my_id", "role"), [(3, PeerState.LEADING), (1, PeerState.FOLLOWING), (6, PeerState.OBSERVING)]
)
def test_designated_leader_is_accepted_and_announced_to_the_other_voters(my_id, role):
    election = Election(my_id, FIVE)
    assert election.designated(3, zx("2.7"), 2) == (role, Vote(3, zx("2.7"), 0, 2, role))
    (announcement,) = election.broadcast_vote()
    assert isinstance(announcement, SendAll)
    assert set(announcement.sids) == FIVE.voters - {my_id}
    assert (announcement.note.state, announcement.note.leader) == (role, 3)


def test_only_voter_has_no_peer_to_notify():
    election = Election(1, config(1))
    election.start_round(0, 0)
    assert election.broadcast_vote() == []
