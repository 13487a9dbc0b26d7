"""A second leader is reported only while votes keep showing it under a different server list."""

import math
from itertools import product

import pytest
from msgspec.structs import replace

from trioquorum.wire.election import Connectivity, Notification, PeerState
from trioquorum.zab.second_leader import SecondLeaderDetector


def vote(leader, voters, *, established=True, epoch=7):
    config = "\n".join(f"server.{sid}=host{sid}:2888:3888" for sid in range(1, voters + 1))
    links = Connectivity((), 0, 0, True, False, established=established)
    return Notification(PeerState.FOLLOWING, leader, 0, 1, epoch, config=config, connectivity=links)


OWN, OTHER = vote(2, 3), vote(5, 5)


@pytest.mark.parametrize("lasts_s", [9, 10])
def test_report_needs_two_established_leaders_and_two_lists_for_long_enough(lasts_s):
    for case in product((2, 3), (3, 5), (False, True), (False, True)):
        leader, voters, theirs, ours = case
        detector, votes = (
            SecondLeaderDetector(10, 80),
            (vote(leader, voters, established=theirs), vote(2, 3, established=ours)),
        )
        assert detector.on_notification(0, 3, *votes) is None
        assert bool(detector.on_notification(lasts_s, 3, *votes)) == (case == (3, 5, True, True) and lasts_s == 10)


@pytest.mark.parametrize("end", ["link closed", "silence", "sender joined", "their new term", "own new term"])
def test_report_ends_with_its_evidence(end):
    detector = confirmed_detector()
    assert detector.find_confirmed(11, OWN).leader == 5
    if end == "link closed":
        detector.forget(3)
    elif note := {"sender joined": OWN, "their new term": vote(5, 5, epoch=8)}.get(end):
        detector.on_notification(11, 3, note, OWN)
    own = vote(2, 3, epoch=8) if end == "own new term" else OWN
    assert detector.find_confirmed(90 if end == "silence" else 11, own) is None


def confirmed_detector():
    detector = SecondLeaderDetector(10, 80)
    detector.on_notification(0, 3, OTHER, OWN)
    assert detector.on_notification(10, 3, OTHER, OWN)
    return detector


def test_report_ends_with_the_own_role():
    assert confirmed_detector().find_confirmed(11, vote(2, 3, established=False)) is None


@pytest.mark.parametrize(("now", "own"), [(90, OWN), (11, vote(2, 3, epoch=8))], ids=["silence", "own new term"])
def test_outdated_conflict_must_be_confirmed_again(now, own):
    detector = confirmed_detector()
    assert detector.on_notification(now, 3, OTHER, own) is None
    assert detector.probe_at == now + 10


@pytest.mark.parametrize("side", [0, 1], ids=["theirs", "ours"])
def test_vote_without_connectivity_starts_no_probe(side):
    detector, votes = SecondLeaderDetector(10, 80), [OTHER, OWN]
    votes[side] = replace(votes[side], connectivity=None)
    assert detector.on_notification(0, 3, *votes) is None
    assert detector.probe_at == math.inf


def test_two_votes_without_a_list_start_no_probe():
    detector = SecondLeaderDetector(10, 80)
    assert detector.on_notification(0, 3, replace(OTHER, config=None), replace(OWN, config=None)) is None
    assert detector.probe_at == math.inf
