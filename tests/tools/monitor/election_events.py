"""Builders of election events, and the events of one complete election."""

from trioquorum.events import (
    Committed,
    Elected,
    Established,
    Event,
    LearnerSynced,
    RoundStarted,
    StateChanged,
    VoteChanged,
    VoteHeard,
)
from trioquorum.tools.monitor.explaining import PeerEvent


def looks(reason: str = "the leader is gone") -> Event:
    return StateChanged(old="following", new="looking", reason=reason)


def begins(leader: int, zxid: int = 5, epoch: int = 1) -> Event:
    return RoundStarted(round=2, leader=leader, zxid=zxid, peer_epoch=epoch)


def hears(sender: int, leader: int, zxid: int = 5, outcome: str = "counted", epoch: int = 1) -> Event:
    return VoteHeard(
        sender=sender, state="looking", round=2, leader=leader, zxid=zxid, peer_epoch=epoch, outcome=outcome
    )


def changes(leader: int, because: str = "better vote", zxid: int = 5) -> Event:
    return VoteChanged(round=2, leader=leader, zxid=zxid, peer_epoch=1, because=because)


def elected(leader: int = 2) -> Event:
    return Elected(leader=leader, round=2, voters=(1, 2), duration_ms=40)


def serves(role: str, leader: int = 2) -> Event:
    return Established(role=role, leader=leader, epoch=2, zxid=2 << 32)


def at(*timed_events: tuple[int, int, Event]) -> list[PeerEvent]:
    return [PeerEvent(wall_ms=wall_ms, peer=peer, event=event) for wall_ms, peer, event in timed_events]


STORY = at(
    (1000, 1, looks()),
    (1001, 1, begins(1)),
    (1005, 2, looks()),
    (1006, 2, begins(2)),
    (1010, 1, hears(2, 2)),
    (1010, 1, changes(2)),
    (1011, 2, hears(1, 1)),
    (1012, 2, hears(9, 9, outcome="ignored: not a voter")),
    (1040, 1, elected()),
    (1041, 2, elected()),
    (1050, 2, serves("leader")),
    (1052, 1, serves("follower")),
    (1053, 2, LearnerSynced(learner=1, observer=False)),
    (1054, 1, Committed(zxid=2 << 32 | 1)),
)
