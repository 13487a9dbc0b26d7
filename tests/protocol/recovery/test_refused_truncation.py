"""A leader fails just after it has sent a snapshot, and the next one orders a truncation to an earlier zxid."""

import pytest
import trio

from tests.protocol.recovery.disks import unchecked_ensemble
from tests.server.storage.kit import E1, E2, directory, stream, tree_of
from trioquorum.events import LearnerSyncing, LogUnusable
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.seeded import run
from trioquorum.tree.data_tree import DataTree

LEADER, RECEIVER = 1, 3
FIRST_EPOCH = [E1 + 1, E1 + 2]


def disk_with(snapshots, *logs, epoch):
    return MemoryDisk(directory(snapshots, *logs) | {"currentEpoch": b"%d" % epoch, "acceptedEpoch": b"3"})


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("end", [E2, E2 + 1], ids=hex)
@pytest.mark.parametrize("own_log", [FIRST_EPOCH[:1], [*FIRST_EPOCH, E1 + 3]], ids=["behind", "discarded write"])
def test_two_voters_of_three_serve_the_leaders_history(own_log, end, restarts):
    history = [*FIRST_EPOCH, *range(E2 + 1, end + 1)]
    expected = tree_of(*history, last=end)

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            peers, reasons = ensemble.peers, []
            ensemble.subscribe(lambda _, event: isinstance(event, LogUnusable) and reasons.append(event.reason))
            peers[LEADER].disk = disk_with({end: expected}, epoch=3)  # It wins although its zxid is lower.
            peers[RECEIVER].disk = disk_with({0: DataTree()}, own_log, epoch=1)
            await ensemble.start(RECEIVER)
            await trio.sleep(1)
            await peers[RECEIVER].database.replace(stream(tree_of(*history, end + 1)), end + 1)
            if restarts:
                await ensemble.crash(RECEIVER)
                await ensemble.start(RECEIVER)
            await ensemble.start(LEADER)

            async def check_trees():
                await ensemble.wait_serving(LEADER, RECEIVER, within_s=10)  # Another term would take initLimit.
                for peer in (LEADER, RECEIVER):
                    assert peers[peer].database.tree.nodes.keys() == expected.nodes.keys()

            await check_trees()
            assert sum(reason.startswith("cannot truncate to") for reason in reasons) == 1
            await ensemble.crash()
            await ensemble.start(LEADER, RECEIVER)
            await check_trees()

    run(0, scenario)


@pytest.mark.slow
def test_refused_history_transfer_is_followed_by_a_snapshot():
    """Only the receiver reaches a quorum, so it must copy another voter's history before it can lead."""
    expected = tree_of(*FIRST_EPOCH)

    async def scenario():
        async with unchecked_ensemble(5) as ensemble:
            peers, modes = ensemble.peers, []
            others = [peer for peer in peers if peer != RECEIVER]
            ensemble.subscribe(
                lambda peer, it: peer in others and isinstance(it, LearnerSyncing) and modes.append(it.mode)
            )
            for peer in others:
                peers[peer].disk = disk_with({0: DataTree()}, FIRST_EPOCH, epoch=3)
            peers[RECEIVER].disk = disk_with({0: DataTree()}, FIRST_EPOCH[:1], epoch=1)
            await ensemble.start(RECEIVER)
            await trio.sleep(1)
            await peers[RECEIVER].database.replace(stream(tree_of(*FIRST_EPOCH, E1 + 3)), E1 + 3)
            await ensemble.crash(RECEIVER)
            ensemble.partition(*([peer] for peer in others))
            await ensemble.start()
            assert await ensemble.wait_serving() == RECEIVER
            assert modes == ["TRUNC", "SNAP"]
            assert peers[RECEIVER].database.tree.nodes.keys() == expected.nodes.keys()

    run(0, scenario)
