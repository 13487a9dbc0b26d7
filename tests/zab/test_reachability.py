"""Which candidates reach a quorum, and whose history a voter copies (quorum-protocol §5.3).

The local peer is always 2, of the voters 1 to 5. Unless a test says otherwise, every history ends at zxid 1.5.
"""

import pytest

from tests.zab.kit import config, member, zx
from trioquorum.wire.election import Connectivity, Notification, PeerState
from trioquorum.zab.electorate import Electorate
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reachability import Reachability, RoundView
from trioquorum.zab.votes import Vote

ME = 2
ROUND = 7
VOTERS = config(1, 2, 3, 4, 5)
EVERYONE = frozenset(VOTERS.voters)
ZOOKEEPER = None
"""The connectivity report in the vote of a ZooKeeper server."""


def without_weight(sid):
    """Return the five voters as one group in which ``sid`` has weight 0."""
    return QuorumConfig([member(each, group=1, weight=int(each != sid)) for each in EVERYONE])


def report(zxid="1.5", *, epoch=1, receives_me=True, quorum=False, strict=False):
    """Return the connectivity report of another voter."""
    return Connectivity((ME,) if receives_me else (), zx(zxid), epoch, quorum, strict)


def receive(links, sender, connectivity, state=PeerState.LOOKING):
    """Record a vote of ``sender``."""
    links.record(sender, Notification(state, sender, zx("1.5"), ROUND, 1, connectivity=connectivity))


def reachability(reports, *, strict=False, disconnected=(), oracle=False):
    """Return the local peer's knowledge after it has received a LOOKING vote with each of ``reports``."""
    links = Reachability(ME, oracle=oracle)
    links.strict = strict
    links.disconnected.update(disconnected)
    for sender, connectivity in reports.items():
        receive(links, sender, connectivity)
    return links


def view(zxid="1.5", *, epoch=1, votes_for=ME, voters=VOTERS, former=(), received=None):
    """Return the round of the local peer, which began the election one round earlier."""
    initial = Vote(ME, zx(zxid), ROUND - 1, epoch)
    proposal = Vote(votes_for, zx("1.5"), ROUND, 1)
    return RoundView(Electorate(ME, voters, None, former), ROUND, initial, proposal, received or {})


# Recording votes


@pytest.mark.parametrize(
    ("connectivity", "state"),
    [(report(), PeerState.FOLLOWING), (report(), PeerState.LEADING), (ZOOKEEPER, PeerState.LOOKING)],
)
def test_report_is_dropped_when_its_sender_settles_or_stops_reporting(connectivity, state):
    links = reachability({1: report(), 3: report()})
    receive(links, 3, connectivity, state)
    assert set(links.reports) == {1}
    assert links.received_from == {1, 3}


def test_new_round_discards_connectivity_but_stays_in_strict_mode():
    links = reachability({1: report(), 3: report()}, strict=True)
    links.new_round()
    assert not links.reports
    assert not links.received_from
    assert links.strict


def test_zookeeper_voter_disables_strict_mode_until_it_is_replaced_or_removed():
    links = reachability({1: report(), 5: ZOOKEEPER})
    links.new_round()
    assert not links.supports_strict_mode(view())
    assert links.supports_strict_mode(view(voters=config(1, 2, 3)))
    receive(links, 5, report())
    assert links.supports_strict_mode(view())


def test_observers_and_voters_with_an_oracle_have_no_strict_mode():
    assert not reachability({}).supports_strict_mode(view(voters=config(1, 3, observers=[ME])))
    assert not reachability({}, oracle=True).supports_strict_mode(view(voters=config(1, 2)))


# Quorums


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param({1: report(), 3: report()}, True, id="two-way links"),
        pytest.param({1: report(), 3: report(receives_me=False)}, False, id="one-way link"),
        pytest.param({1: report(), 3: ZOOKEEPER}, True, id="a link to ZooKeeper is assumed to be two-way"),
        pytest.param({1: report()}, False, id="no vote"),
        pytest.param({1: report(), 4: report()}, False, id="a link to a voter that is not asked about"),
    ],
)
def test_quorum_consists_of_voters_that_receive_our_votes(reports, expected):
    assert reachability(reports).has_quorum(view(), {1, 3}) is expected


@pytest.mark.parametrize(
    ("state", "leader", "expected"),
    [(PeerState.FOLLOWING, ME, True), (PeerState.FOLLOWING, 5, False), (PeerState.LOOKING, ME, False)],
)
def test_voter_that_has_settled_counts_towards_our_quorum_only_if_it_follows_us(state, leader, expected):
    # In the last case it voted for us, and then settled in another round, whose votes are not among the received ones.
    links = reachability({1: report()})
    receive(links, 3, report(), PeerState.FOLLOWING)
    received = {3: Vote(leader, zx("1.5"), ROUND, 1, state)}
    assert links.has_quorum(view(received=received), {1, 3}) is expected


def test_voter_that_cannot_be_elected_reports_no_quorum():
    links = reachability({sid: report() for sid in EVERYONE - {ME}})
    assert not links.has_quorum(view(voters=without_weight(ME)), EVERYONE)
    assert links.has_quorum(view(voters=without_weight(5)), EVERYONE)


def test_lack_of_a_quorum_counts_only_when_reported_in_strict_mode():
    # Before its first timeout, a voter may merely not have received the replies yet.
    reports = {1: report(), 3: report(strict=True), 4: report(quorum=True), 5: report(quorum=True, strict=True)}
    assert reachability(reports).voters_without_quorum() == {3}


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param({5: report(quorum=True)}, True, id="it has a quorum"),
        pytest.param({5: report()}, False, id="it has no quorum"),
        pytest.param({5: report(quorum=True, receives_me=False)}, False, id="it does not receive our votes"),
        pytest.param({}, False, id="its vote has not arrived"),
        pytest.param({5: ZOOKEEPER}, True, id="it is a ZooKeeper server"),
        pytest.param({5: report(), 1: ZOOKEEPER}, True, id="another voter is a ZooKeeper server"),
    ],
)
def test_another_candidate_can_lead_if_it_reports_a_quorum_and_receives_our_votes(reports, expected):
    assert reachability(reports).can_lead(view(votes_for=5), EVERYONE) is expected


def test_zookeeper_candidate_needs_no_report_even_if_the_server_list_changes_during_the_round():
    links = reachability({1: report(), 5: ZOOKEEPER})
    assert links.can_lead(view(votes_for=5, voters=config(1, 2, 3)), frozenset({ME, 1}))


def test_we_can_lead_only_if_the_agreeing_voters_are_a_quorum_with_two_way_links():
    links = reachability({1: report(), 3: report(), 4: report(receives_me=False)})
    assert links.can_lead(view(), frozenset({ME, 1, 3}))
    assert not links.can_lead(view(), frozenset({ME, 1, 4}))


# Ending a round without waiting for a better vote

AGREEING = {1: report(), 3: report(), 4: report(quorum=True)}
"""The reports of the voters that agree with the local peer on candidate 4."""


def is_final(links, **round_state):
    return links.is_final(view(votes_for=4, **round_state), frozenset({ME, *AGREEING}))


@pytest.mark.parametrize(
    ("last_voter", "strict", "expected"),
    [
        pytest.param({}, False, False, id="silent: it may be starting"),
        pytest.param({}, True, True, id="silent in strict mode: it had time to reply"),
        pytest.param({5: report("1.4")}, True, False, id="linked: it will adopt our vote"),
        pytest.param({5: report("1.4", receives_me=False)}, False, False, id="our vote may be in flight to it"),
        pytest.param({5: report("1.4", receives_me=False)}, True, True, id="one-way link in strict mode"),
        pytest.param({5: report(receives_me=False, strict=True)}, False, True, id="it reports being cut off"),
        pytest.param({5: report(strict=True)}, False, False, id="it lacks a quorum, but receives our votes"),
    ],
)
def test_round_waits_for_a_voter_that_may_still_reply(last_voter, strict, expected):
    assert is_final(reachability(AGREEING | last_voter, strict=strict)) is expected


def test_round_does_not_wait_for_a_voter_whose_link_went_down():
    assert is_final(reachability(AGREEING, disconnected={5}))


def test_round_waits_until_the_candidate_reports_its_quorum():
    assert not is_final(reachability(AGREEING | {4: report()}, disconnected={5}))


def test_strict_round_waits_while_our_own_vote_is_not_among_the_agreeing_ones():
    # A voter with an untrusted history does not count its own vote.
    assert not reachability(AGREEING, strict=True).is_final(view("-1", votes_for=4), frozenset(AGREEING))


@pytest.mark.parametrize(
    "better",
    [
        pytest.param(report(receives_me=False), id="higher id"),
        pytest.param(report("1.6", receives_me=False), id="higher zxid"),
        pytest.param(report("1.4", epoch=2, receives_me=False), id="higher epoch"),
    ],
)
def test_strict_round_waits_for_a_better_voter_that_may_yet_get_a_quorum(better):
    reports = AGREEING | {5: better}
    assert not is_final(reachability(reports, strict=True))
    assert is_final(reachability(reports, strict=True, disconnected={5}))
    assert is_final(reachability(reports, strict=True), voters=without_weight(5))


def test_strict_round_waits_if_the_local_peer_is_the_better_voter():
    assert not is_final(reachability(AGREEING, strict=True), zxid="1.6")


# Voting in strict mode


@pytest.mark.parametrize(
    ("reports", "leader"),
    [
        pytest.param({}, ME, id="no candidate"),
        pytest.param({5: report()}, ME, id="it has no quorum"),
        pytest.param({5: report(quorum=True, receives_me=False)}, ME, id="it does not receive our votes"),
        pytest.param({5: report("1.4", quorum=True)}, ME, id="its history is worse than ours"),
        pytest.param({1: report(quorum=True)}, 1, id="a lower id wins while we have no quorum"),
        pytest.param({1: report(quorum=True), 3: report()}, ME, id="a lower id loses once we have a quorum"),
        pytest.param({3: report(quorum=True), 4: report(quorum=True)}, 4, id="highest id"),
        pytest.param({3: report("1.6", quorum=True), 4: report(quorum=True)}, 3, id="zxid before id"),
        pytest.param({3: report(epoch=2, quorum=True), 4: report("1.6", quorum=True)}, 3, id="epoch before zxid"),
    ],
)
def test_strict_vote_goes_to_the_best_linked_candidate_with_a_quorum(reports, leader):
    history = reports.get(leader, report())
    assert reachability(reports).best_linked(view()) == Vote(leader, history.zxid, ROUND, history.peer_epoch)


def test_strict_vote_never_goes_to_a_voter_without_weight():
    assert reachability({5: report(quorum=True)}).best_linked(view(voters=without_weight(5))).leader == ME


def test_start_of_an_epoch_without_writes_is_no_better_than_the_last_zxid_before_it():
    links = reachability({5: report("1.5", epoch=2, quorum=True)})
    assert links.best_linked(view("2.0", epoch=2)).leader == 5
    links = reachability({5: report("2.0", epoch=2, strict=True)})
    assert links.history_source(view("1.5", epoch=2)) == -1


# History transfer


@pytest.mark.parametrize(
    ("reports", "source"),
    [
        pytest.param({5: report("1.6", strict=True)}, 5, id="better history without a quorum"),
        pytest.param({5: report(strict=True)}, -1, id="equal history"),
        pytest.param({5: report("1.6", strict=True, receives_me=False)}, -1, id="one-way link"),
        pytest.param({5: report("1.6")}, -1, id="it may yet get a quorum"),
        pytest.param({4: report("1.7", strict=True), 5: report("1.6", strict=True)}, 4, id="best of two"),
        pytest.param({4: report("1.7", strict=True), 5: report("1.6", quorum=True)}, -1, id="a better voter can lead"),
        pytest.param({4: report("1.7", strict=True), 5: report(quorum=True)}, 4, id="an equal voter can lead"),
        pytest.param({5: report("1.6", strict=True), 1: ZOOKEEPER}, -1, id="a voter is a ZooKeeper server"),
    ],
)
def test_history_is_copied_from_the_best_voter_if_no_better_voter_can_lead(reports, source):
    assert reachability(reports).history_source(view()) == source


@pytest.mark.parametrize(
    "round_state",
    [
        pytest.param(view(former=[config(1, 2, 3)]), id="the server list has changed"),
        pytest.param(view("-1"), id="our history is untrusted"),
    ],
)
def test_history_is_not_transferred_while_the_server_list_or_our_history_is_in_doubt(round_state):
    links = reachability({5: report("1.6", strict=True)})
    assert not links.may_exchange_history(round_state)
    assert links.history_source(round_state) == -1
