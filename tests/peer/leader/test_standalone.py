"""The epoch in which a standalone server starts, and what it records in ``origin`` before it serves."""

import pytest

from tests.protocol.recovery.disks import files_of, unchecked_ensemble
from trioquorum.events import Established
from trioquorum.storage.epochs import Epochs
from trioquorum.storage.memory_disk import MemoryDisk
from trioquorum.storage.provenance import Origin
from trioquorum.wire.zxid import epoch_start_zxid


async def write_standalone_data(ensemble):
    """Let the server commit a few transactions in epoch 0, stop it, and return its last zxid."""
    await ensemble.start()
    async with ensemble.client() as client:
        await client.create("/a")
    last_zxid = ensemble.peers[1].database.last_zxid
    await ensemble.stop()
    return last_zxid


async def start_and_crash(ensemble, last_zxid):
    """Cut the power as soon as the server is established. Return its epoch and the ``origin`` file on its disk."""
    epochs = []

    def crash(_, event):
        if isinstance(event, Established):
            epochs.append(event.epoch)
            ensemble.power_off()

    unsubscribe = ensemble.subscribe(crash)
    await ensemble.start()
    await ensemble.wait_until(lambda: bool(epochs))
    await ensemble.wait_down(1)
    unsubscribe()
    return epochs[0], await Origin.load(ensemble.peers[1].disk, 1, last_zxid)


async def test_new_directory_is_marked_as_standalone_before_the_server_serves(autojump_clock):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        epoch, origin = await start_and_crash(ensemble, 0)
    assert epoch == 0
    assert origin.is_standalone


async def begin_epoch_3(disk):
    """Leave the files of a server that crashed after it had made a new epoch durable."""
    epochs = await Epochs.load(disk, 0)
    await epochs.set_accepted(3)
    await epochs.set_current(3)


async def mark_rolled_back(disk):
    origin = await Origin.load(disk, 1, 0)
    origin.rolled_back = True
    await origin.save()


@pytest.mark.parametrize(
    ("change", "epoch", "is_rollback"),
    [
        pytest.param(None, 0, False, id="restart"),
        pytest.param(begin_epoch_3, 3, False, id="epoch without writes"),
        pytest.param(mark_rolled_back, 1, True, id="rolled back"),
    ],
)
async def test_epoch_and_skipped_zxids_are_durable_before_the_server_serves(autojump_clock, change, epoch, is_rollback):
    """The gap lets the server recognize a client or a log with a zxid that is not part of its history."""
    async with unchecked_ensemble(1, alone=True) as ensemble:
        last_zxid = await write_standalone_data(ensemble)
        ensemble.peers[1].disk = MemoryDisk(files_of(ensemble.peers[1]))
        if change is not None:
            await change(ensemble.peers[1].disk)
        established, origin = await start_and_crash(ensemble, last_zxid)
    assert established == origin.epoch == epoch
    assert origin.is_standalone
    assert not origin.rolled_back
    gaps = [(gap.after, gap.before, gap.rollback) for gap in origin.gaps]
    assert gaps == ([(last_zxid, epoch_start_zxid(epoch), is_rollback)] if epoch else [])
