"""Plain-language explanations of elections."""

from pathlib import Path

from tests.tools.monitor.election_events import STORY, at, begins, elected, hears, looks, serves
from trioquorum.events import Committed, PeerStarted
from trioquorum.tools.monitor.explaining import PeerEvent, explain, group_elections, summary


def test_explanation_matches_golden_file() -> None:
    (election,) = group_elections(STORY)
    assert election.over
    assert election.peers == [1, 2]
    explanation = "".join(f"{line}\n" for line in explain(election))
    assert explanation == Path(__file__).with_name("story.txt").read_text()


def test_vote_comparison_is_explained() -> None:
    def why(leader: int, zxid: int, epoch: int) -> str:
        timed_events = at((0, 1, looks()), (1, 1, begins(5, 7)), (2, 1, hears(2, leader, zxid, epoch=epoch)))
        (election,) = group_elections(timed_events)
        return list(explain(election))[-1].partition("counted, ")[2]

    assert why(1, 3, 2) == "and better: epoch 2 is after 1"
    assert why(1, 8, 1) == "and better: 0x8 is after 0x7"
    assert why(6, 7, 1) == "and better: the histories are equal and 6 is the higher id"
    assert why(9, 9, 0) == "but no better: epoch 1 is after 0"
    assert why(9, 6, 1) == "but no better: 0x7 is after 0x6"
    assert why(5, 7, 1) == "it is for the same peer"


def test_separate_elections_are_distinguished() -> None:
    later = [PeerEvent(wall_ms=it.wall_ms + 60_000, peer=it.peer, event=it.event) for it in STORY]
    alone = at((200_000, 1, looks("no quorum")), (200_001, 1, begins(1)), (200_300, 1, hears(3, 3)))
    found = group_elections([*STORY, *later, *alone])
    assert [(it.began_ms, it.over, it.peers) for it in found] == [
        (1000, True, [1, 2]),
        (61000, True, [1, 2]),
        (200_000, False, [1]),
    ]
    assert summary(found[2]) == "peer 1 looked for a leader; no quorum has agreed yet"


def test_handover_is_not_reported_as_failed_election() -> None:
    timed_events = at((0, 1, looks("leader 2 has transferred leadership to peer 3")), (60, 1, serves("follower")))
    (election,) = group_elections(timed_events)
    assert summary(election) == "peer 2 took the leadership over; epoch 2 began after 60 ms"


def test_repeated_lines_are_collapsed() -> None:
    timed_events = at(
        (0, 1, looks()),
        (1, 1, begins(1)),
        *((10 * n, 1, hears(2, 2, outcome="ignored: older round")) for n in range(1, 9)),
    )
    (election,) = group_elections(timed_events)
    assert sum("older round" in line for line in explain(election)) == 2
    assert list(explain(election))[-1].strip() == "(and again)"


def test_peer_restart_starts_new_election() -> None:
    started = PeerStarted(peer=2, last_zxid=5, accepted_epoch=1, current_epoch=1)
    timed_events = at((0, 2, looks()), (1, 2, begins(2)), (5000, 2, started), (5001, 2, looks()), (5002, 2, begins(2)))
    found = group_elections(timed_events)
    assert [it.began_ms for it in found] == [0, 5001]


def test_immediate_leader_failure_starts_new_election() -> None:
    again = at(
        (1500, 1, looks("the leader is silent")),
        (1501, 1, begins(1)),
        (1505, 3, looks("the leader is silent")),
        (1506, 3, begins(3)),
        (1540, 1, elected(3)),
        (1550, 3, serves("leader", 3)),
        (1552, 1, serves("follower", 3)),
    )
    found = group_elections([*STORY, *again])
    assert [(it.began_ms, it.over, it.peers) for it in found] == [(1000, True, [1, 2]), (1500, True, [1, 3])]
    assert "peer 2 was elected" in summary(found[0])
    assert "peer 3 was elected" in summary(found[1])


def test_late_peer_joins_same_election() -> None:
    late = at((2000, 3, looks()), (2001, 3, begins(3)), (2050, 3, serves("follower")))
    (election,) = group_elections([*STORY, *late])
    assert election.peers == [1, 2, 3]


def test_unrelated_events_yield_no_election() -> None:
    assert group_elections(at((0, 1, serves("follower")), (9, 1, Committed(zxid=1)))) == []
