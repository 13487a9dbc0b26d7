"""Reading ahead in the log saves reads, and changes neither the batches nor the diagnosis of damage."""

from random import Random

import pytest
import trio.testing

from tests.server.storage.kit import create, directory, load
from trioquorum.errors import CorruptLog, StorageError
from trioquorum.server.storage import txn_log
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.txn_log import FileReader
from trioquorum.tree.data_tree import DataTree

CHUNK_BYTES = 1000
READ_AHEAD_BYTES = 5000


class CountingDisk(MemoryDisk):
    """Records the size of each read of ``log.1``, and fails the read number ``failing``."""

    def __init__(self, files, failing=None):
        super().__init__(files)
        self.reads = []
        self._failing = failing

    async def read_at(self, name, at, size):
        if name == "log.1":
            self.reads.append(size)
            if len(self.reads) - 1 == self._failing:
                raise StorageError("log.1 cannot be read: Input/output error")
        return await super().read_at(name, at, size)


@pytest.fixture(autouse=True)
def small_reads(monkeypatch):
    monkeypatch.setattr(txn_log, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(txn_log, "READ_AHEAD_BYTES", READ_AHEAD_BYTES)


def log_with(value_sizes):
    return HEADER + encode_records([create(zxid, f"/n{zxid}", b"x" * size) for zxid, size in enumerate(value_sizes, 1)])


async def read_all(data, *, read_ahead):
    reader, batches = FileReader(MemoryDisk({"log.1": data}), "log.1", read_ahead=read_ahead), []
    try:
        while batch := await reader.next_batch():
            batches.append(batch)
    except CorruptLog as error:
        return batches, reader.at, str(error)
    return batches, reader.at, reader.stop, reader.data_end


@pytest.mark.parametrize("padding", [0, 3 * READ_AHEAD_BYTES])
@pytest.mark.parametrize("damage", ["none", "torn", "flipped bit", "zeroed sector"])
async def test_reading_ahead_gives_the_same_result(damage, padding):
    for seed in range(20):
        rng = Random(seed)
        data = bytearray(log_with(rng.choices((10, 300, CHUNK_BYTES, READ_AHEAD_BYTES), (20, 10, 2, 1), k=60)))
        at = rng.randrange(len(data))
        if damage == "torn":
            del data[at:]
        elif damage == "flipped bit":
            data[at] ^= 1 << rng.randrange(8)
        elif damage == "zeroed sector":
            data[at : at + 512] = bytes(512)
        data += bytes(padding)
        assert await read_all(data, read_ahead=True) == await read_all(data, read_ahead=False), seed


async def test_every_batch_lets_other_tasks_run():
    reader = FileReader(MemoryDisk({"log.1": log_with([10] * 200)}), "log.1", read_ahead=True)
    while reader.stop is None:
        with trio.testing.assert_checkpoints():
            await reader.next_batch()


async def test_startup_makes_few_bounded_reads_and_fails_if_any_of_them_fails():
    files = directory({0: DataTree()}) | {"log.1": log_with([10] * 200)}
    db = await load(disk := CountingDisk(files))
    assert db.last_zxid == 200
    assert max(disk.reads) == READ_AHEAD_BYTES
    assert len(disk.reads) < len(files["log.1"]) // CHUNK_BYTES, "the log is read twice, but not chunk by chunk"
    for failing in range(len(disk.reads)):
        with pytest.raises(StorageError, match="Input/output error"):
            await load(failed := CountingDisk(files, failing))
        assert failed.files["log.1"] == files["log.1"]
