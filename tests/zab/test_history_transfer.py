"""Which histories a voter copies from another voter before an election, and which it rejects."""

import pytest

from tests.zab.kit import zx
from tests.zab.learner_stage import packet, show_effect
from trioquorum.errors import PeerProtocolError
from trioquorum.wire.quorum import PacketType
from trioquorum.zab.history_transfer import HistoryTransfer, may_fetch


def start_transfer(source_epoch, *, accepted_epoch=2, needs_snapshot=False):
    """Return a transfer from peer 3 to a voter whose currentEpoch is 2, and whose log ends at 2.5."""
    return HistoryTransfer(
        1,
        3,
        source_epoch,
        accepted_epoch=accepted_epoch,
        current_epoch=2,
        last_zxid=zx("2.5"),
        config_version=0,
        needs_snapshot=needs_snapshot,
    )


def receive(transfer, packets):
    """Deliver the packets as one batch, and return the effects as text."""
    return [show_effect(effect) for effect in transfer.receive_batch([packet(text) for text in packets.split()])]


@pytest.mark.parametrize("accepted_epoch", [2, 7], ids=["no newer promise", "promise to a failed leader"])
def test_longer_history_is_flushed_before_the_transfer_is_acknowledged(accepted_epoch):
    transfer = start_transfer(2, accepted_epoch=accepted_epoch)
    assert transfer.first_packet().type == PacketType.HISTORY
    assert receive(transfer, "") == []
    assert receive(transfer, "LEADERINFO:2.0") == ["Send ACKEPOCH 2.5 currentEpoch=-1"]
    assert receive(transfer, "DIFF:2.6 PROPOSAL:2.6 COMMIT:2.6") == []
    assert not transfer.done
    effects = receive(transfer, "NEWLEADER:2.0")
    assert effects == ["Log 2.6", "Commit 2.6", "FlushLog", "SetCurrentEpoch 2", "Send ACK 2.0"]
    assert transfer.done


def test_source_may_send_transactions_from_before_its_current_epoch():
    transfer = start_transfer(3)
    receive(transfer, "LEADERINFO:3.0")
    assert receive(transfer, "DIFF:2.6 PROPOSAL:2.6 COMMIT:2.6") == []
    effects = receive(transfer, "NEWLEADER:3.0")
    assert effects == ["Log 2.6", "Commit 2.6", "FlushLog", "SetCurrentEpoch 3", "Send ACK 3.0"]


def test_receiver_that_needs_a_snapshot_reports_no_log():
    """A source whose own zxid is 0 would consider a receiver with zxid 0 up to date."""
    assert receive(start_transfer(2, needs_snapshot=True), "LEADERINFO:2.0") == ["Send ACKEPOCH -1 currentEpoch=-1"]


def test_receiver_that_needs_a_snapshot_refuses_a_shorter_history_of_its_epoch():
    transfer = start_transfer(2, needs_snapshot=True)
    receive(transfer, "LEADERINFO:2.0")
    with pytest.raises(PeerProtocolError, match="has a shorter history"):
        receive(transfer, "SNAP:2.1")


@pytest.mark.parametrize(
    ("source_epoch", "packets", "effect"),
    [
        (2, "LEADERINFO:2.0 SNAP:2.5", "LoadSnapshot 2.5"),
        (2, "LEADERINFO:2.0 SNAP:2.9", "LoadSnapshot 2.9"),
        (3, "LEADERINFO:3.0 SNAP:2.4", "LoadSnapshot 2.4"),
        (3, "LEADERINFO:3.0 TRUNC:2.4", "Truncate 2.4"),
    ],
)
def test_history_is_replaced_by_one_that_is_as_long_or_of_a_newer_epoch(source_epoch, packets, effect):
    assert receive(start_transfer(source_epoch), packets)[-1] == effect


@pytest.mark.parametrize(
    ("source_epoch", "packets", "problem"),
    [
        (2, "LEADERINFO:3.0", "sent a different history than it offered"),
        (3, "LEADERINFO:2.0", "sent a different history than it offered"),
        (2, "LEADERINFO:2.0 TRUNC:2.4", "has a shorter history"),
        (2, "LEADERINFO:2.0 SNAP:2.4", "has a shorter history"),
        (2, "LEADERINFO:2.0 DIFF:2.6 PROPOSAL:2.6/members+1+3 COMMITANDACTIVATE:2.6/3", "commits a reconfiguration"),
    ],
)
def test_history_is_rejected(source_epoch, packets, problem):
    with pytest.raises(PeerProtocolError, match=f"peer 3 {problem}"):
        receive(start_transfer(source_epoch), packets)


@pytest.mark.parametrize(
    ("mine", "theirs", "allowed"),
    [
        ((1, zx("1.5")), (1, zx("1.6")), True),
        ((1, zx("1.5")), (2, zx("1.4")), True),
        ((1, zx("1.5")), (1, zx("1.5")), False),
        ((2, zx("1.4")), (1, zx("1.5")), False),
        ((2, zx("1.5")), (2, zx("2.0")), False),
        ((0, 0), (1, zx("1.5")), False),
    ],
)
def test_only_a_voter_with_an_epoch_fetches_and_only_a_better_history(mine, theirs, allowed):
    assert may_fetch(mine, theirs) is allowed
