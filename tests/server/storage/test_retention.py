"""A purge reads the files that remain, and never deletes the last good copy of the data."""

import gzip

import pytest

from tests.server.storage.kit import Heard, content, creates, directory_with_snapshots, load
from trioquorum.events import SnapshotSkipped
from trioquorum.server.storage.retention import compact, purge
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.txn import decode_txn

ZXID_BLOCK_BYTES = 21
FORMATS = {
    "plain": ("", bytes),
    "compressed": (".gz", gzip.compress),
    "ZooKeeper 3.8": ("", lambda data: data[:-ZXID_BLOCK_BYTES]),
}
PURGES = {"purge": lambda disk, events: purge(disk, disk, 1, events), "compact": lambda d, e: compact(d, d, e)}

pytestmark = pytest.mark.parametrize("remove_old", PURGES.values(), ids=PURGES)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("suffix", "convert"), FORMATS.values(), ids=FORMATS)
@pytest.mark.slow
async def test_damaged_snapshot_does_not_replace_an_older_one(remove_old, suffix, convert):
    files = directory_with_snapshots(3, 8).files
    good = convert(bytes(files.pop("snapshot.8")))
    damaged = [good[:at] + bytes([good[at] ^ 4]) + good[at + 1 :] for at in range(11, len(good), 61)]
    for data in (*damaged, good[: len(good) // 2], good[:40] + bytes(64) + good[104:], good):
        disk, heard = directory_with_snapshots(3), Heard()
        disk.files[f"snapshot.8{suffix}"] = bytearray(data)
        await remove_old(disk, heard.events)
        assert ("snapshot.3" in disk.files) == bool(heard.of(SnapshotSkipped)) == (data != good)
        assert content((await load(disk)).tree) == content((await load(directory_with_snapshots(0))).tree)


@pytest.mark.parametrize(("suffix", "convert"), FORMATS.values(), ids=FORMATS)
async def test_copy_under_a_later_name_does_not_replace_the_real_files(remove_old, suffix, convert):
    disk = directory_with_snapshots(3, 8)
    disk.files[f"snapshot.20261227{suffix}"] = bytearray(convert(bytes(disk.files["snapshot.3"])))
    await remove_old(disk, Heard().events)
    assert {"snapshot.8", "log.7", "log.d"} <= set(disk.files)


@pytest.mark.parametrize("original", ["log.1", "log.d"])
async def test_misnamed_log_does_not_replace_the_real_one(remove_old, original):
    disk = directory_with_snapshots(3, 8)
    disk.files["log.8"] = disk.files[original]
    await remove_old(disk, Heard().events)
    assert "log.7" in disk.files


@pytest.mark.parametrize("has_log", [True, False])
async def test_fuzzy_snapshot_counts_only_with_its_log(remove_old, has_log):
    tree, txns = DataTree(), [decode_txn(payload) for _, payload in creates(range(1, 15))]
    for txn in txns[:12]:
        apply_txn(tree, txn)
    chunks = snapshot_chunks(tree, 12, 1)
    begun = next(chunks)
    apply_txn(tree, txns[12])
    disk = directory_with_snapshots(3)
    disk.files["snapshot.c"] = bytearray(begun + b"".join(chunks))
    if not has_log:
        del disk.files["log.d"]
    await remove_old(disk, Heard().events)
    assert ("snapshot.3" in disk.files) != has_log
