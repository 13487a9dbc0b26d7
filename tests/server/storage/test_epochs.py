"""The two epoch files, and how they are interpreted at startup (quorum-protocol §21)."""

import pytest
import trio
import trio.testing

from trioquorum.errors import DiskFailed, StorageError
from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.epochs import Epochs
from trioquorum.server.storage.memory_disk import MemoryDisk


async def epochs(last_zxid: int = 0, **files: str) -> tuple[Epochs, dict[str, str]]:
    disk = MemoryDisk({name.replace("_", "."): text.encode() for name, text in files.items()})
    loaded = await Epochs.load(disk, last_zxid)
    return loaded, {name: data.decode() for name, data in disk.files.items()}


@pytest.mark.parametrize(
    ("last_zxid", "files", "accepted", "current"),
    [
        (0, {}, 0, 0),
        (0xB0000004E, {}, 11, 11),
        (0xB0000004E, {"acceptedEpoch": "13"}, 13, 11),
        (0xB0000004E, {"acceptedEpoch": "13\n", "currentEpoch": "12\n"}, 13, 12),
        (0xB0000004E, {"currentEpoch": "11"}, 11, 11),
        # A crash between the new epoch's history and currentEpoch.
        (0xB0000004E, {"acceptedEpoch": "11", "currentEpoch": "10"}, 11, 11),
        (0xB0000004E, {"acceptedEpoch": "12", "currentEpoch": "10"}, 12, 11),
        (0xB0000004E, {"acceptedEpoch": "12", "currentEpoch": "10", "currentEpoch_tmp": "12"}, 12, 12),
        (0xB0000004E, {"acceptedEpoch": "12", "currentEpoch": "10", "currentEpoch_tmp": ""}, 12, 11),
        (0xB0000004E, {"acceptedEpoch": "12", "currentEpoch": "10", "currentEpoch_tmp": "17"}, 12, 11),
        # An unfinished write that nothing depends on.
        (0xB0000004E, {"acceptedEpoch": "12", "currentEpoch": "11", "currentEpoch_tmp": "12"}, 12, 11),
    ],
)
async def test_load_initializes_epoch_files(last_zxid: int, files: dict[str, str], accepted: int, current: int) -> None:
    loaded, written = await epochs(last_zxid, **files)
    assert (loaded.accepted, loaded.current) == (accepted, current)
    assert written["acceptedEpoch"].strip() == str(accepted)
    assert written["currentEpoch"].strip() == str(current)


@pytest.mark.parametrize(
    ("last_zxid", "files", "message"),
    [
        (0xB0000004E, {"acceptedEpoch": "10", "currentEpoch": "10"}, "the database is at epoch 11"),
        (0x100000003, {"acceptedEpoch": "2", "currentEpoch": "3"}, "acceptedEpoch is 2 but currentEpoch is 3"),
        (0x100000003, {"currentEpoch": "3"}, "acceptedEpoch is 1 but currentEpoch is 3"),
        (0, {"acceptedEpoch": ""}, "acceptedEpoch contains b''"),
        (0, {"acceptedEpoch": "1", "currentEpoch": "-1"}, "currentEpoch contains b'-1'"),
        (0, {"acceptedEpoch": "1_0"}, "acceptedEpoch contains b'1_0'"),
    ],
)
async def test_inconsistent_epochs_are_rejected(last_zxid: int, files: dict[str, str], message: str) -> None:
    with pytest.raises(StorageError, match=message):
        await epochs(last_zxid, **files)


async def test_failed_write_leaves_epochs_unchanged() -> None:
    class Failing(MemoryDisk):
        fails = False

        async def flush(self, name: str, size: int) -> None:
            if self.fails:
                raise DiskFailed(name)
            await super().flush(name, size)

    disk = Failing()
    loaded = await Epochs.load(disk, 0)
    await loaded.set_accepted(3)
    await loaded.set_current(2)
    again = await Epochs.load(disk, 0)
    assert (again.accepted, again.current) == (3, 2)
    disk.fails = True
    with pytest.raises(DiskFailed):
        await loaded.set_accepted(4)
    with pytest.raises(DiskFailed):
        await loaded.set_current(3)
    assert (loaded.accepted, loaded.current) == (3, 2)
    await loaded.set_accepted(3)  # nothing to write


async def test_epochs_never_decrease_and_current_never_exceeds_accepted() -> None:
    loaded, _ = await epochs(acceptedEpoch="4", currentEpoch="3")
    for step in (loaded.set_accepted(3), loaded.set_current(2), loaded.set_current(5)):
        with pytest.raises(InvariantViolation):
            await step
    assert (loaded.accepted, loaded.current) == (4, 3)


async def test_next_epoch_is_persisted_in_advance() -> None:
    disk = MemoryDisk({"acceptedEpoch": b"4", "currentEpoch": b"4"})
    loaded = await Epochs.load(disk, 0x400000001)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loaded.accept_next)
        await trio.testing.wait_all_tasks_blocked()
    assert (loaded.accepted, disk.epoch("acceptedEpoch")) == (4, 5)
    assert (await Epochs.load(MemoryDisk({**disk.files}), 0x400000001)).accepted == 5, "after a crash it is a promise"
    for epoch in (5, 7):
        await loaded.set_accepted(epoch)
        assert (loaded.accepted, disk.epoch("acceptedEpoch")) == (epoch, epoch)
    with pytest.raises(InvariantViolation):
        await loaded.set_accepted(6)
