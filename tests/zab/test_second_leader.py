"""A second leader is reported only while votes keep showing it under a different server list."""

from itertools import product

import pytest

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
    detector = SecondLeaderDetector(10, 80)
    for now in (0, 10):
        detector.on_notification(now, 3, OTHER, OWN)
    assert detector.find_confirmed(11, OWN).leader == 5
    if end == "link closed":
        detector.forget(3)
    elif note := {"sender joined": OWN, "their new term": vote(5, 5, epoch=8)}.get(end):
        detector.on_notification(11, 3, note, OWN)
    own = vote(2, 3, epoch=8) if end == "own new term" else OWN
    assert detector.find_confirmed(90 if end == "silence" else 11, own) is None
