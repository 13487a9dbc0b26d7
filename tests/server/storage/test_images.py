"""Data directories written by ZooKeeper 3.8 and by earlier trioquorum versions load with the same content."""

import json
from functools import partial

import pytest

from tests.server.storage.kit import IMAGES, PLAIN, Heard, expected_tree, image, load, seen_tree
from trioquorum.errors import CorruptLog, StorageError
from trioquorum.events import DatabaseLoaded, DigestMismatch, SnapshotSkipped, TornTailCut
from trioquorum.limits import Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.epochs import Epochs
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_format import SnapshotParser, body_chunks, snapshot_chunks
from trioquorum.server.storage.txn_log import FileReader
from trioquorum.tree.data_tree import DataTree

# ----------------------------------------------------------------------------------------------------------------------
# Directories that ZooKeeper 3.8 wrote, whole and damaged: what it makes of them, we make of them.

GOOD = {
    "standalone-plain": 0x2B,
    "standalone-gz": 0x2B,
    "standalone-snappy": 0x2B,
    "standalone-nodigest": 0x2B,
    "standalone-old-closesession": 0x2B,
    "rolling-fuzzy": 0x20C,
    "ens-fresh-start-workload-s3": 0x100000017,
    "ens-fresh-start-workload-s4": 0x100000017,
    "ens-leader-loss-s1": 0x300000005,
    "ens-leader-loss-s3": 0x300000005,
    "ens-no-digest-s1": 0x100000007,
    "ens-restart-snap-s1": 0x1000002C7,
    "ens-restart-snap-s3": 0x1000002C7,
    "ens-restart-trunc-s2": 0x200000005,
    "ens-restart-trunc-s3": 0x200000005,
    "ens-restart-trunc-s3-before": 0x100000003,
    "ens-reconfig-s1": 0x200000004,
    "ens-reconfig-s3": 0x200000004,
    "ens-reconfig-s4": 0x10000000E,
}
PACKED = ("standalone-gz", "standalone-snappy")
SESSIONS: dict[str, dict[str, int]] = json.loads((IMAGES / "sessions.json").read_text())
"""The final session ids and timeouts of each intact directory, according to ZooKeeper's own records."""
CONFIG = "/zookeeper/config"
DIGEST_BYTES = 20 + 13
ZXID_BYTES = 8 + 13
"""The size of a snapshot's last blocks, including their checksums."""


@pytest.mark.parametrize("name", GOOD)
async def test_zookeeper_data_directory_loads(name: str) -> None:
    heard = Heard()
    files = image(name)
    disk = MemoryDisk(files)
    db = await load(disk, heard=heard)
    expected, seen = expected_tree(name), seen_tree(db.tree)
    if name.startswith("ens-"):
        # Peers write the configuration into their own tree, not into the log.
        del expected[CONFIG], seen[CONFIG]
    assert seen == expected
    assert {str(session): timeout_ms for session, timeout_ms in db.tree.sessions.items()} == SESSIONS[name]
    assert db.last_zxid == db.last_logged == GOOD[name]
    assert db.digests.mismatches == 0
    assert {type(event) for event in heard.all} == {DatabaseLoaded}
    assert {name: bytes(data) for name, data in disk.files.items()} == files


@pytest.mark.parametrize("name", GOOD)
async def test_zookeeper_logs_reencode_identically(name: str) -> None:
    files = image(name)
    logs = [log for log in files if log.startswith("log.")]
    assert logs
    for log in logs:
        reader = FileReader(MemoryDisk(files), log)
        payloads = []
        while batch := await reader.next_batch():
            payloads += [payload for _, payload in batch]
        assert HEADER + encode_records(payloads) == files[log]


@pytest.mark.parametrize("name", [name for name in GOOD if name not in PACKED])
async def test_zookeeper_snapshots_reencode_identically(name: str) -> None:
    files = image(name)
    snapshots = [snapshot for snapshot in files if snapshot.startswith("snapshot.")]
    assert snapshots
    for snapshot in snapshots:
        data = files[snapshot]
        tree = DataTree()
        parser = SnapshotParser(tree)
        parser.feed(data)
        parser.finish()
        tree.last_zxid = zxid = int(snapshot.split(".")[1], 16)
        written = b"".join(snapshot_chunks(tree, zxid, 200))
        # Header, sessions, ACLs, nodes and their seal; 3.8 has perhaps a digest behind them and no zxid yet.
        sealed = len(written) - DIGEST_BYTES - ZXID_BYTES
        assert written[:sealed] == data[:sealed]
        assert len(data) - sealed in (0, DIGEST_BYTES)
        if parser.digest is not None and (parser.digest.zxid, parser.digest.digest) == (zxid, tree.digest):
            assert written[:-ZXID_BYTES] == data


@pytest.mark.parametrize(
    ("name", "cut_at", "bytes_cut"),
    [
        ("torn-cut-mid-record", 385, 24),
        ("torn-after-crc", 385, 8),
        ("torn-zero-tail", 385, 61),
        ("torn-eor-missing", 385, 61),
    ],
)
async def test_torn_tail_is_truncated(name: str, cut_at: int, bytes_cut: int) -> None:
    heard = Heard()
    disk = MemoryDisk(image(name))
    db = await load(disk, heard=heard)
    assert heard.of(TornTailCut) == [TornTailCut(file="log.26", offset=cut_at, bytes_cut=bytes_cut)]
    assert db.last_zxid == 0x2A
    # The last transaction closes a session without ephemerals, so the nodes are the same.
    assert seen_tree(db.tree) == expected_tree(PLAIN)
    assert len(disk.files["log.26"]) == cut_at
    again = Heard()
    await load(disk, heard=again)
    assert not again.of(TornTailCut)


@pytest.mark.slow
async def test_record_torn_by_kill_9_is_truncated() -> None:
    heard = Heard()
    db = await load(MemoryDisk(image("torn-kill9")), heard=heard)
    assert len(heard.of(TornTailCut)) == 1
    assert db.last_zxid == 0x1B
    seen, expected = seen_tree(db.tree), expected_tree("torn-kill9")
    assert len(seen["/t"].pop("data")) == 1_000_000
    del expected["/t"]["data"]  # a megabyte is left out of the image
    assert seen == expected


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("flip-last-txn", "log.26 is damaged: checksum mismatch in the record at offset 385, zxid 0x2b"),
        ("flip-middle-txn", "log.26 is damaged: checksum mismatch in the record at offset "),
        ("flip-old-log", "log.1 is damaged: checksum mismatch in the record at offset 238, zxid 0x4"),
        ("log-bad-magic", "log.26 is damaged: invalid log header"),
    ],
)
async def test_corrupt_log_is_rejected(name: str, message: str) -> None:
    files = image(name)
    disk = MemoryDisk(files)
    with pytest.raises(CorruptLog, match=message):
        await load(disk)
    assert {name: bytes(data) for name, data in disk.files.items()} == files


@pytest.mark.parametrize("size", [0, 7, 16])
async def test_empty_last_log_is_harmless(size: int) -> None:
    files = image(PLAIN)
    files["log.26"] = files["log.26"][:size]
    disk = MemoryDisk(files)
    db = await load(disk)
    assert db.last_zxid == db.last_logged == 0x25
    assert ("log.26" in disk.files) == (size == len(HEADER))


@pytest.mark.parametrize("name", ["snap-flip", "snap-cut"])
async def test_corrupt_snapshot_falls_back_to_older_one(name: str) -> None:
    heard = Heard()
    db = await load(MemoryDisk(image(name)), heard=heard)
    assert [event.file for event in heard.of(SnapshotSkipped)] == ["snapshot.25"]
    assert db.last_zxid == 0x2B
    assert seen_tree(db.tree) == expected_tree(PLAIN)
    assert db.digests.mismatches == 0


async def test_zookeeper_3_5_snapshot_without_digest_loads() -> None:
    heard = Heard()
    db = await load(MemoryDisk(image("snap-no-digest-block")), heard=heard)
    assert {type(event) for event in heard.all} == {DatabaseLoaded}
    assert seen_tree(db.tree) == expected_tree(PLAIN)


async def test_digest_mismatch_is_reported_once() -> None:
    heard = Heard()
    with pytest.raises(CorruptLog, match=r"digest of transaction 0x25.*digest\.enabled=false"):
        await load(MemoryDisk(image("snap-digest-mismatch")), heard=heard)
    assert heard.of(DigestMismatch) == [DigestMismatch(zxid=0x25, expected=31262406989, found=31262406988)]
    disk, without_digests = MemoryDisk(image("snap-digest-mismatch")), partial(DataTree, keeps_digest=False)
    db = await Database.load(disk, disk, Limits(), heard.events, slow_flush_ms=0, new_tree=without_digests)
    assert seen_tree(db.tree) == expected_tree(PLAIN)


@pytest.mark.parametrize("name", ["log-empty", "log-header-only"])
async def test_newly_created_log_without_records_loads(name: str) -> None:
    """ZooKeeper accepts a log with only a header, but rejects one without, although a crash can leave either."""
    heard = Heard()
    db = await load(MemoryDisk(image(name)), heard=heard)
    assert {type(event) for event in heard.all} == {DatabaseLoaded}
    assert db.last_zxid == db.last_logged == 0x25
    expected = expected_tree("damaged/log-header-only")
    assert seen_tree(db.tree) == expected


async def test_log_without_snapshot_is_rejected() -> None:
    files = {name: data for name, data in image(PLAIN).items() if name.startswith("log.")}
    with pytest.raises(StorageError, match="no snapshot"):
        await load(MemoryDisk(files))


@pytest.mark.parametrize("name", PACKED)
async def test_truncated_compressed_snapshot_is_skipped(name: str) -> None:
    files = image(name)
    (file,) = (file for file in files if file.startswith("snapshot.25."))
    files[file] = files[file][:-20]
    heard = Heard()
    db = await load(MemoryDisk(files), heard=heard)
    assert [event.file for event in heard.of(SnapshotSkipped)] == [file]
    assert db.last_zxid == 0x2B


def test_java_snap_stream_round_trip() -> None:
    stream = (IMAGES / "restart-snap.stream").read_bytes()
    signature = b"\0\0\0\x0aBenWasHere"
    body = stream.removesuffix(signature)
    assert body != stream
    tree = DataTree()
    parser = SnapshotParser(tree, body=True)
    parser.feed(body)
    parser.finish()
    assert len(tree.nodes) > 4
    assert tree.sessions
    assert b"".join(body_chunks(tree, 100)) == body


def test_every_fixture_directory_is_covered() -> None:
    """Checks that the list of intact fixtures is complete."""
    folders = {file.name for file in IMAGES.iterdir() if file.is_dir()} - {"damaged"}
    assert folders == GOOD.keys() | {"torn-kill9", "ours-2026-12"}


# ----------------------------------------------------------------------------------------------------------------------
# A data directory that an earlier version of this server wrote opens whole, for ever.

EARLIER = "ours-2026-12"
"""The directory of a standalone server with every kind of znode and an open session, with the tree that it served."""

SESSION = 45763816824963072


@pytest.mark.parametrize("lost", [(), ("snapshot.1f",)], ids=["newest snapshot", "whole log"])
async def test_data_directory_of_earlier_version_loads(lost: tuple[str, ...]) -> None:
    heard = Heard()
    files = {name: data for name, data in image(EARLIER).items() if name not in lost}
    disk = MemoryDisk(files)
    db = await load(disk, heard=heard)
    assert seen_tree(db.tree) == expected_tree(EARLIER)
    assert db.tree.sessions == {SESSION: 8000}
    assert db.tree.ephemerals == {SESSION: {"/eph"}}
    assert (db.tree.containers, db.tree.ttls, db.tree.quotas) == ({"/container"}, {"/ttl"}, {"/a2"})
    assert (db.last_zxid, db.tree.digest, db.digests.mismatches) == (0x26, 47775207007, 0)
    assert {type(event) for event in heard.all} == {DatabaseLoaded}
    epochs = await Epochs.load(disk, db.last_zxid)
    assert (epochs.accepted, epochs.current) == (0, 0)
    assert {name: bytes(data) for name, data in disk.files.items()} == files
