"""A log ends only where nothing valid follows, and a file's content decides over its name."""

import pytest

from tests.server.storage.kit import Heard, creates, directory, load
from trioquorum.errors import CorruptLog, StorageError
from trioquorum.events import SnapshotSkipped
from trioquorum.server.storage import txn_log
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid
from trioquorum.tree.data_tree import DataTree


def files_with(count):
    return directory({0: DataTree()}, list(range(1, count + 1)))


@pytest.mark.slow
@pytest.mark.parametrize("size", [12, 512, 4096])
async def test_zeros_before_a_valid_record_are_damage(size, monkeypatch):
    monkeypatch.setattr(txn_log, "CHUNK_BYTES", 1000)  # Records then span the chunks of the search.
    files = files_with(100)
    log = files["log.1"]
    for at in range(len(HEADER), len(log) - size - 200, 13):
        damaged = log[:at] + bytes(size) + log[at + size :] + bytes(3000)
        if not damaged.startswith(log):
            disk = MemoryDisk(files | {"log.1": damaged})
            with pytest.raises(CorruptLog, match=r"log\.1 is damaged"):
                await load(disk)
            assert disk.files["log.1"] == damaged


@pytest.mark.parametrize("zeros", [0, 5000])
async def test_bytes_that_recovery_cuts_are_quarantined(zeros):
    files = files_with(3)
    tail = bytes(zeros) + encode_records([creates([4])[0][1]])[20 if zeros else 0 : -10].rstrip(b"\0")
    disk = MemoryDisk(files | {"log.1": files["log.1"] + tail + bytes(9000)})
    assert (await load(disk)).last_zxid == 3
    assert disk.files["log.1"] == files["log.1"]
    assert disk.quarantine.files == {"log.1.1.tail": tail}


@pytest.mark.parametrize("name", ["log.1", "snapshot.0"])
async def test_unknown_format_version_is_refused(name):
    files, heard = files_with(3), Heard()
    files[name] = files[name][:7] + b"\3" + files[name][8:]
    disk = MemoryDisk(files)
    with pytest.raises(StorageError) as raised:
        await load(disk, heard=heard)
    assert "format version 3" in f"{raised.value} {heard.of(SnapshotSkipped)}"
    assert disk.files == files


@pytest.mark.parametrize(
    "suffix", ["5.part", "5.bak", "5.gz.tmp", "05", "0x5", "+5", "-5", "5_0", " 5", "5\n", "A", "5.3", "", "f" * 17]
)
def test_names_are_parsed_strictly(suffix):
    assert [parse_file_zxid(f"{prefix}.{suffix}", prefix) for prefix in (LOG, SNAPSHOT)] == [None, None]


async def test_copy_of_a_snapshot_under_a_later_name_is_skipped():
    files, heard = files_with(3), Heard()
    db = await load(MemoryDisk(files | {"snapshot.20261227": files["snapshot.0"]}), heard=heard)
    assert db.last_zxid == 3
    assert [event.file for event in heard.of(SnapshotSkipped)] == ["snapshot.20261227"]


async def test_copy_of_a_log_under_a_later_name_is_refused():
    files = files_with(3)
    with pytest.raises(CorruptLog, match=r"log\.20261227 is misnamed"):
        await load(MemoryDisk(files | {"log.20261227": files["log.1"]}))
