"""What a leader that stops says to the voters that it leaves behind, and one that came back to those that stayed."""

from tests.zab.election_world import World, members
from trioquorum.wire.election import Notification, PeerState
from trioquorum.zab.election import Farewell, SendAll
from trioquorum.zab.quorum import QuorumConfig


def looking(leader: int, zxid: int, round_: int = 5, epoch: int = 1) -> Notification:
    return Notification(PeerState.LOOKING, leader, zxid, round_, epoch)


def test_it_votes_for_whom_all_will_elect_once_all_look() -> None:
    farewell = Farewell({1, 2, 4}, "version=0")
    assert farewell.on_notification(1, looking(1, 9)) == []
    assert farewell.on_notification(2, Notification(PeerState.FOLLOWING, 5, 0, 4, 1)) == []
    assert farewell.on_notification(3, looking(3, 99)) == []  # No voter, or one that had no link.
    assert farewell.on_notification(2, looking(2, 10)) == []
    assert not farewell.said
    (effect,) = farewell.on_notification(4, looking(4, 9, round_=6))
    best = Notification(PeerState.LOOKING, 2, 10, 6, 1, config="version=0")
    assert effect == SendAll((1, 2, 4), best)
    assert farewell.said


def test_a_newer_epoch_beats_a_longer_log() -> None:
    farewell = Farewell({1, 2}, "")
    farewell.on_notification(1, looking(1, 500, epoch=1))
    (effect,) = farewell.on_notification(2, looking(2, 3, epoch=2))
    assert effect.note.leader == 2


def test_a_leader_that_came_back_unnoticed_says_what_it_knows_now() -> None:
    """Its followers still say that they follow it, with the vote of the first term; others would refuse it for that."""
    world = World(QuorumConfig(members([1, 2, 3])))
    for sid in (1, 2, 3):
        world.look(sid)
    world.deliver_all()
    world.crash(3)
    world.zxids[3], world.epochs[3] = (1 << 32) + 9, 1
    world.look(3)
    world.deliver_all()
    assert world.machines[3].current_vote.leader == 3
    assert world.machines[3].current_vote.zxid == (1 << 32) + 9
    world.look(1)
    world.deliver_all()
    assert world.machines[1].current_vote.zxid == (1 << 32) + 9
