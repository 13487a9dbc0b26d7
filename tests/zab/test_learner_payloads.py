"""The learner's handling of payloads that the scripts cannot express: digests, handovers and large histories."""

import pytest

from tests.zab.kit import config, payload, zx
from tests.zab.learner_stage import LearnerStage, packet, show_effect
from trioquorum.errors import PeerProtocolError
from trioquorum.wire.quorum import PACKET_BYTES, PacketType, QuorumPacket, encode_successor, encode_tree_digest
from trioquorum.wire.records import Op
from trioquorum.wire.txn import SetDataTxn, TxnHeader
from trioquorum.zab.learner import BACKLOG_BYTES_MAX
from trioquorum.zab.learner_effects import ExpectDigest, HandedOver


def joining(*packets):
    """Return a learner at 1.5 that has received ``packets`` from the leader of epoch 2, and any snapshot."""
    stage = LearnerStage()
    stage.receive("LEADERINFO:2.0", *packets)
    if packets and packets[-1].startswith("SNAP"):
        stage.loaded()
    return stage.machine


def serving():
    return joining("DIFF:1.5", "NEWLEADER:2.0", "UPTODATE")


def receive(learner, *packets):
    return [show_effect(it) for it in learner.receive_batch([packet(it) if type(it) is str else it for it in packets])]


@pytest.mark.parametrize("mode", [PacketType.DIFF, PacketType.TRUNC])
def test_digest_that_comes_with_a_diff_or_truncation_is_expected(mode):
    effects = joining().receive_batch([QuorumPacket(mode, zx("1.4"), encode_tree_digest(zx("1.7"), 99))])
    assert effects[-1] == ExpectDigest(zx("1.7"), 99)


def test_data_of_a_snapshot_packet_is_no_digest():
    assert receive(joining(), QuorumPacket(PacketType.SNAP, zx("1.9"), b"anything")) == ["LoadSnapshot 1.9"]


def sized(zxid, size):
    """Return a PROPOSAL that counts as ``size`` bytes."""
    return QuorumPacket(PacketType.PROPOSAL, zx(zxid), payload(zx(zxid)).ljust(size - PACKET_BYTES, b"\0"))


def test_backlog_after_a_snapshot_is_flushed_whenever_it_exceeds_its_bound():
    learner = joining("SNAP:1.5")
    assert receive(learner, sized("1.6", BACKLOG_BYTES_MAX - PACKET_BYTES), "COMMIT:1.6") == []
    assert receive(learner, "PROPOSAL:1.7") == ["Log 1.6", "Commit 1.6", "FlushLog"]
    assert receive(learner, "COMMIT:1.7") == []


def test_backlog_is_not_logged_before_it_is_committed():
    learner = joining("SNAP:1.5")
    assert receive(learner, sized("1.6", BACKLOG_BYTES_MAX + 1)) == []
    assert receive(learner, "COMMIT:1.6") == ["Log 1.6", "Commit 1.6", "FlushLog"]


def test_large_diff_waits_for_newleader():
    assert receive(joining("DIFF:1.6"), sized("1.6", BACKLOG_BYTES_MAX + 1), "COMMIT:1.6") == []


def test_large_backlog_after_newleader_waits_for_uptodate():
    learner = joining("SNAP:1.5")
    receive(learner, "NEWLEADER:2.0")
    assert receive(learner, sized("2.1", BACKLOG_BYTES_MAX + 1), "COMMIT:2.1") == []


def test_nothing_commits_early_while_a_sync_is_pending():
    learner = serving()
    receive(learner, "PROPOSAL:2.1", "LOGGED:2.1")
    learner.acknowledge(zx("2.1"))
    assert learner.commit_early(sync_pending=True) == []
    assert learner.commit_early() == [(zx("2.1"), payload(zx("2.1")))]


def test_handover_takes_effect_after_the_commits_of_its_batch():
    handover = QuorumPacket(PacketType.HANDOVER, zx("2.1"), encode_successor(3))
    *earlier, last = serving().receive_batch([packet("PROPOSAL:2.1"), packet("COMMIT:2.1"), handover])
    assert (list(map(show_effect, earlier)), last) == (["Log 2.1", "Commit 2.1"], HandedOver(3))


@pytest.mark.parametrize(("flag", "is_routine"), [(b"", False), (b"\x01", True)], ids=["unmarked", "routine"])
def test_handover_is_routine_only_if_its_leader_says_so(flag, is_routine):
    body = (3).to_bytes(8) + flag
    assert encode_successor(3, is_routine=is_routine) == body
    assert serving().receive_batch([QuorumPacket(PacketType.HANDOVER, 0, body)]) == [HandedOver(3, is_routine)]


def test_revalidation_reply_without_a_payload_is_a_protocol_error():
    with pytest.raises(PeerProtocolError):
        receive(serving(), QuorumPacket(PacketType.REVALIDATE, -1))


@pytest.mark.parametrize(
    ("op", "data", "error"),
    [
        (Op.SET_DATA, config(1, 2, version=zx("2.1")).text().encode(), "is not a reconfiguration"),
        (Op.RECONFIG, None, "proposes version 0x0"),
    ],
    ids=["a client's write that looks like a configuration", "a reconfiguration without data"],
)
def test_only_a_real_reconfiguration_is_activated(op, data, error):
    transaction = TxnHeader(1, 0, zx("2.1"), 0, op).encode() + SetDataTxn("/a", data, 1).encode()
    with pytest.raises(PeerProtocolError, match=error):
        receive(serving(), QuorumPacket(PacketType.PROPOSAL, zx("2.1"), transaction), "COMMITANDACTIVATE:2.1/2")
