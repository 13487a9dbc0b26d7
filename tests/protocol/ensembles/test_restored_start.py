"""Two of three servers start with restored data, while the third one runs with another ensemble's older data."""

import pytest
import trio

from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import ORIGIN_FILE, RESTORED_CLUSTER_IDS, encode_origin
from trioquorum.server.storage.snapshot_files import SNAPSHOT, file_name
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.simulator.rollbacks import NoSafetyChecks
from trioquorum.testing import open_ensemble
from trioquorum.wire.zxid import epoch_start_zxid
from trioquorum.zab.restores import choose_epochs
from trioquorum_transports.memory import MemoryNetwork


def restored_files(tree, epoch, cluster_id):
    """Return the files that ``trioquorum restore`` writes for a backup of ``tree`` from ``epoch``."""
    zxid, epochs = epoch_start_zxid(epoch) + 1, choose_epochs(0, epoch + 1, epoch)
    return {
        file_name(SNAPSHOT, zxid): b"".join(snapshot_chunks(tree, zxid, 1000)),
        ORIGIN_FILE: encode_origin(epoch, zxid, cluster_id, rolled_back=True, restore_epoch=epochs.restore_epoch),
        ACCEPTED_EPOCH_FILE: b"%d" % epochs.accepted,
        CURRENT: b"%d" % epoch,
    }


@pytest.mark.parametrize(("third", "restored"), [(1, (2, 3)), (3, (1, 2))])
async def test_restored_quorum_serves_beside_a_voter_that_refuses_it(autojump_clock, third, restored):
    async with open_ensemble(MemoryNetwork()) as ensemble:
        ensemble.safety = NoSafetyChecks()  # A restore discards committed transactions.
        async with ensemble.client(await ensemble.wait_serving()) as client:
            await client.create("/a")
        await trio.sleep(3)
        await ensemble.stop()
        files = restored_files(ensemble.peers[third].database.tree, 5, RESTORED_CLUSTER_IDS)
        for sid in restored:
            ensemble.peers[sid].disk = MemoryDisk(files)
        await ensemble.start()
        await ensemble.wait_serving(*restored, within_s=5)
        await trio.sleep(5)
        assert ensemble.peers[third].established is None
