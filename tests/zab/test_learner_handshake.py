"""A master accepts exactly one reply in each stage of a learner's handshake that expects one, and nothing else."""

import pytest

from tests.zab.kit import config
from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation
from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.zab.learner_handshake import LearnerHandshake, Stage
from trioquorum.zab.membership import MembershipState

MEMBERS = MembershipState(config(1), config(1))
STEPS = (
    lambda it: it.announce_epoch(2),
    lambda it: it.receive([QuorumPacket(PacketType.ACKEPOCH, 0)]),
    lambda it: it.end_history(MEMBERS, 2),
    lambda it: it.receive([QuorumPacket(PacketType.ACK, 0)]),
    lambda it: it.start_serving(MEMBERS),
)


def after(steps):
    handshake = LearnerHandshake()
    for step in STEPS[:steps]:
        step(handshake)
    return handshake


def test_packets_alternate_until_the_learner_serves():
    handshake = LearnerHandshake()
    seen = [(PacketType(step(handshake).type).name, handshake.history_sent) for step in STEPS]
    assert seen == [("LEADERINFO", False), ("ACKEPOCH", False), ("NEWLEADER", True), ("ACK", True), ("UPTODATE", True)]
    assert handshake.stage is Stage.SERVING


def test_no_step_is_possible_out_of_order():
    for done in range(len(STEPS) + 1):
        for step in STEPS[:done] + STEPS[done + 1 :]:
            with pytest.raises((PeerProtocolError, InvariantViolation)):
                step(after(done))


def test_a_reply_travels_in_a_frame_of_its_own():
    with pytest.raises(PeerProtocolError, match="expected ACKEPOCH"):
        after(1).receive(2 * [QuorumPacket(PacketType.ACKEPOCH, 0)])
