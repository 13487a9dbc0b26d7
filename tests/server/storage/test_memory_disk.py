"""The durable state that a memory disk reports to checkers matches what a restart from that disk would find."""

from tests.server.storage.kit import create
from trioquorum.events import Events
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE, CURRENT, Epochs
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.txn_log import TxnLog


def payloads(*zxids: int) -> list[bytes]:
    return [create(zxid, f"/n{zxid}") for zxid in zxids]


async def test_logged_zxid_tracks_append_and_truncate() -> None:
    disk = MemoryDisk()
    log = TxnLog(disk, Events())
    assert disk.logged_zxid() == 0
    for first, last in ((1, 3), (4, 4)):
        await log.append(payloads(*range(first, last + 1)))
        assert disk.logged_zxid() == last
    await log.roll()
    await log.append(payloads(5))
    assert disk.logged_zxid() == 5
    await log.truncate(2)
    assert disk.logged_zxid() == 2
    await log.append(payloads(3))
    assert disk.logged_zxid() == 3
    await log.aclose()


async def test_partial_record_does_not_count_as_logged() -> None:
    disk = MemoryDisk()
    log = TxnLog(disk, Events())
    await log.append(payloads(1))
    name = next(iter(disk.files))
    disk.files[name] += bytes(disk.files[name])[16:-1]
    assert disk.logged_zxid() == 1
    await log.aclose()


async def test_snapshot_counts_only_when_complete() -> None:
    disk = MemoryDisk()
    async with disk.stream_atomic("snapshot.500") as file:
        await file.write(b"x")
        assert disk.logged_zxid() == 0
    assert disk.logged_zxid() == 0x500
    await disk.remove("snapshot.500")
    assert disk.logged_zxid() == 0


async def test_epoch_reads_epoch_files() -> None:
    disk = MemoryDisk()
    assert disk.epoch(ACCEPTED_EPOCH_FILE) is None
    epochs = await Epochs.load(disk, 0)
    await epochs.set_accepted(7)
    await epochs.set_current(6)
    assert (disk.epoch(ACCEPTED_EPOCH_FILE), disk.epoch(CURRENT)) == (7, 6)
