"""The epoch in which a standalone server starts, what it records in ``origin``, and which sessions it resumes."""

from contextlib import aclosing

import pytest

from tests.kit.frame_client import Raw, session, slow_disks
from tests.kit.raw_clients import connect_frame, create
from tests.protocol.recovery.disks import files_of, unchecked_ensemble
from tests.simulator.kit import events_of
from trioquorum.events import Established, SessionExpired
from trioquorum.server.storage.epochs import Epochs
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import Origin
from trioquorum.wire.records import ConnectResponse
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


async def is_resumed(ensemble, old, seen_zxid=0):
    """Reconnect the session of ``old``. Return whether it is alive, or None if the server closes without a response."""
    async with aclosing(await Raw.dial(ensemble, 1)) as new:
        await new.send(connect_frame(old.timeout_ms, old.session, old.password, seen_zxid))
        response = await new.receive()
        return response and ConnectResponse.decode_from(response, 4)[0].session == old.session


@pytest.mark.parametrize("loses_write", [True, False])
async def test_crash_without_force_sync_ends_only_sessions_that_saw_lost_writes(loses_write, autojump_clock):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        await ensemble.start()
        peer = ensemble.peers[await ensemble.wait_serving()]
        async with session(ensemble, 1) as old:
            await peer.database.completeness.record_force_sync(force_sync=False)  # Only a real disk has that setting.
            flushed = files_of(peer)
            await old.send(create(1, "/seen"))
            seen_zxid = (await old.reply()).zxid
        await ensemble.crash(1)
        if loses_write:
            peer.disk = MemoryDisk(flushed)
        for _ in range(2):
            await ensemble.start()
            async with ensemble.client() as client:
                _, stat = await client.create2("/other", sequence=True)
            assert stat.czxid > seen_zxid
            assert await is_resumed(ensemble, old, seen_zxid) is not loses_write
            await ensemble.stop()


async def test_expiry_is_reported_only_after_its_commit(autojump_clock):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        await ensemble.start()
        await ensemble.wait_serving()
        async with session(ensemble, 1, timeout_ms=4000) as old:
            slow_disks(ensemble, 3)
        await ensemble.wait_until(lambda: events_of(ensemble, SessionExpired))
        assert await is_resumed(ensemble, old) is None
        assert old.session not in ensemble.peers[1].database.tree.sessions
        assert await is_resumed(ensemble, old) is False
