"""The database across roles, restarts and crashes."""

import os
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import pytest
import trio
from hypothesis import given, settings, strategies as st
from trio.testing import MockClock

from tests.server.storage.kit import (
    E1,
    E2,
    E3,
    Heard,
    OnDisk,
    Stream,
    append,
    commit,
    content,
    create,
    creates,
    directory,
    forget_base,
    load,
    stream,
    tree_of,
)
from trioquorum.errors import CorruptLog, DiskFailed, PeerProtocolError, RoleEnded, StorageError
from trioquorum.events import DatabaseLoaded, DataQuarantined, DigestMismatch, LogTruncated, LogUnusable, SnapshotTaken
from trioquorum.invariants import InvariantViolation
from trioquorum.limits import SLICE_WRITE_NODES, Limits
from trioquorum.server.metrics.collector import Metrics, flatten
from trioquorum.server.storage.applier import CommittedLog
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.epochs import ACCEPTED_EPOCH_FILE
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.set_aside import RESYNC_MARKER, RESYNC_SUFFIX, finish_set_aside, set_aside
from trioquorum.server.storage.snapshot_format import body_chunks, snapshot_chunks
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.digest import VERSION
from trioquorum.tree.digest_ahead import predict_digest
from trioquorum.wire.records import Op
from trioquorum.wire.txn import CreateTxn, MultiTxn, SubTxn, Txn, TxnDigest, TxnHeader, decode_txn


async def write(disk: MemoryDisk, *zxids: int) -> Database:
    """Log and apply these creates, and return the reloaded database."""
    db = await load(disk)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        append(db, *zxids)
        await db.log_writer.drained()
        commit(db, *zxids)
        nursery.cancel_scope.cancel()
    return await load(disk)


async def test_empty_directory_loads_as_empty_database() -> None:
    disk, heard = MemoryDisk(), Heard()
    db = await load(disk, heard=heard)
    assert (db.last_zxid, db.last_logged) == (0, 0)
    assert list(disk.files) == ["snapshot.0"]
    assert len(heard.of(SnapshotTaken)) == 1
    again = Heard()
    await load(disk, heard=again)
    assert [event.log_txns for event in again.of(DatabaseLoaded)] == [0]


class SlowReads(MemoryDisk):
    """A disk on which each read takes one second for a snapshot, and ten for a log."""

    async def read_at(self, name: str, at: int, size: int) -> bytes:
        await trio.sleep(1 if name.startswith("snapshot") else 10)
        return await super().read_at(name, at, size)


async def test_snapshot_and_log_load_times_are_reported_separately(autojump_clock: MockClock) -> None:
    heard, metrics = Heard(), Metrics(trio.current_time)
    await load(SlowReads(directory({E1 + 1: tree_of(E1 + 1)}, [E1 + 1, E1 + 2])), heard=heard)
    (event,) = heard.of(DatabaseLoaded)
    assert event.log_txns == 1
    assert 1000 <= event.snapshot_ms < 10_000 <= event.duration_ms
    metrics.read(event)
    reported = flatten(metrics.values())
    assert reported["sum_startup_snap_load_time"] == event.snapshot_ms
    assert reported["sum_dbinittime"] == event.duration_ms
    assert reported["sum_startup_txns_load_time"] == event.duration_ms - event.snapshot_ms


async def test_restart_applies_all_logged_transactions(nursery: trio.Nursery) -> None:
    disk = MemoryDisk()
    db = await load(disk)
    await nursery.start(db.log_writer.run)
    append(db, *range(1, 8))
    commit(db, 1, 2, 3)
    assert (db.last_zxid, db.last_logged) == (3, 7)
    await db.log_writer.drained()
    restarted = await load(disk.crash())
    assert content(restarted.tree) == content(tree_of(*range(1, 8)))
    assert [zxid for zxid, _ in restarted.committed_log.records()] == list(range(1, 8))
    nursery.cancel_scope.cancel()


async def test_fast_forward_applies_logged_transactions(nursery: trio.Nursery) -> None:
    db = await load(MemoryDisk())
    await nursery.start(db.log_writer.run)
    append(db, *range(1, 6))
    commit(db, 1, 2)
    await db.log_writer.drained()
    db.fast_forward()
    assert content(db.tree) == content(tree_of(*range(1, 6)))
    assert [zxid for zxid, _ in db.committed_log.records()] == list(range(1, 6))
    db.fast_forward()
    assert db.last_zxid == 5
    nursery.cancel_scope.cancel()


async def test_commits_must_follow_log_order() -> None:
    db = await load(MemoryDisk())
    append(db, 1, 2, 3)
    with pytest.raises(InvariantViolation, match="in the order of the log"):
        commit(db, 2)
    db = await load(MemoryDisk())
    with pytest.raises(InvariantViolation, match="in the order of the log"):
        commit(db, 1)


async def test_begin_epoch_requires_applied_log_and_higher_epoch(nursery: trio.Nursery) -> None:
    disk = MemoryDisk()
    db = await load(disk)
    await nursery.start(db.log_writer.run)
    append(db, E1 + 1)
    with pytest.raises(InvariantViolation, match="has applied all"):
        db.begin_epoch(E2)
    db.fast_forward()
    db.begin_epoch(E2)
    assert db.last_zxid == E2
    with pytest.raises(InvariantViolation, match="epochs grow"):
        db.begin_epoch(E2)
    append(db, E2 + 1)
    commit(db, E2 + 1)
    await db.log_writer.drained()
    assert (await load(disk)).last_zxid == E2 + 1
    nursery.cancel_scope.cancel()


def test_committed_log_is_bounded_and_contiguous() -> None:
    log = CommittedLog(3)
    zxids = [*range(E1 + 1, E1 + 21), E2 + 1, E2 + 2]
    for zxid in zxids:
        log.logged([(zxid, b"%d" % zxid)], 10)
        log.advance(zxid)
    assert [zxid for zxid, _ in log.records()] == [E1 + 20, E2 + 1, E2 + 2]
    for zxid in (E2 + 2, E2 + 4, E1 + 21):
        after = CommittedLog(3)
        after.logged([(E2 + 2, b""), (zxid, b"")], 0)
        after.advance(E2 + 2)
        with pytest.raises(InvariantViolation, match="no hole"):
            after.advance(zxid)


def test_committed_log_is_bounded_by_bytes() -> None:
    log = CommittedLog(500, 1000)
    for zxid in range(1, 101):
        log.logged([(zxid, bytes(400))], 400)
        log.advance(zxid)
        assert [kept for kept, _ in log.records()] == [zxid - 1, zxid][-zxid:]
    log.logged([(zxid, bytes(600)) for zxid in range(101, 104)], 1800)
    assert not log.records()
    assert [zxid for zxid, _ in log.unapplied()] == [101, 102, 103]  # whatever they take
    for zxid in range(101, 104):
        log.advance(zxid)
    log.logged([(104, b"")], 0)
    assert [zxid for zxid, _ in log.records()] == [103]


def test_committed_log_excludes_unapplied_records() -> None:
    log = CommittedLog(2)
    log.logged([(1, b"one"), (2, b"two"), (3, b"three")], 11)
    assert not log.records()
    log.advance(1)
    assert (log.records(), log.unapplied()) == ([(1, b"one")], [(2, b"two"), (3, b"three")])
    with pytest.raises(InvariantViolation, match="in the order of the log"):
        log.advance(3)


async def test_load_fills_committed_log_with_newest_records() -> None:
    disk = MemoryDisk(directory({0: DataTree()}, list(range(1, 21))))
    db = await load(disk, limits=Limits(committed_log_txns_max=5))
    assert [zxid for zxid, _ in db.committed_log.records()] == [16, 17, 18, 19, 20]


async def test_misplaced_log_and_snapshot_files_are_rejected() -> None:
    files = directory({0: DataTree()}, [1, 2])
    logs = {name: data for name, data in files.items() if name.startswith("log")}
    snapshots = {name: data for name, data in files.items() if name.startswith("snapshot")}
    assert (await load(MemoryDisk(snapshots), MemoryDisk(logs))).last_zxid == 2
    with pytest.raises(StorageError, match=r"found log\.1 in data_dir"):
        await load(MemoryDisk(files), MemoryDisk(logs))
    with pytest.raises(StorageError, match=r"found snapshot\.0 in data_log_dir"):
        await load(MemoryDisk(snapshots), MemoryDisk(files))


async def test_temporary_snapshot_is_removed_on_load() -> None:
    disk = MemoryDisk(directory({0: DataTree()}) | {"tmp.snapshot.5": b"half", "tmp.other": b"", "myid": b"1"})
    await load(disk)
    assert sorted(disk.files) == ["myid", "snapshot.0", "tmp.other"]


@pytest.mark.parametrize(
    "files",
    [
        directory({0: DataTree()}, [2, 3]),
        directory({0: DataTree()}, [E1 + 1], [E2 + 2]),
        directory({E1 + 3: tree_of(E1 + 1, E1 + 2, E1 + 3)}, [E1 + 1], [E1 + 5]),
        directory({E1: DataTree()}, [E1 + 2]),
    ],
)
async def test_log_gap_is_rejected(files: dict[str, bytes]) -> None:
    with pytest.raises(CorruptLog, match="nothing between"):
        await load(MemoryDisk(files))


async def test_log_gap_covered_by_snapshot_is_accepted() -> None:
    """A SNAP synchronization leaves such a gap: the log continues after the snapshot."""
    tree = tree_of(*range(1, 10))
    disk = MemoryDisk(directory({0: DataTree(), 9: tree}, [1, 2, 3], [10, 11]))
    db = await load(disk)
    assert content(db.tree) == content(tree_of(*range(1, 12)))
    assert [zxid for zxid, _ in db.committed_log.records()] == [10, 11]


@pytest.mark.parametrize("logs", [([1, 2, 3],), ([1, 2, 3], [10, 11]), ([1, 2, 3], [E1 + 1])])
async def test_corrupt_snapshot_not_covered_by_log_is_rejected(logs: tuple[list[int], ...]) -> None:
    """The older snapshots and the logs end before the corrupt snapshot, so acknowledged transactions would be lost."""
    files = directory({0: DataTree(), 9: tree_of(*range(1, 10))}, *logs)
    files["snapshot.9"] = files["snapshot.9"][:-1]
    with pytest.raises(CorruptLog):
        await load(MemoryDisk(files))


def with_digests(*zxids: int, wrong_from: int = 0) -> bytes:
    """Return a log of creates with digests, which are off by one from zxid ``wrong_from`` on."""
    tree = DataTree()
    payloads = []
    for zxid in zxids:
        txn = decode_txn(create(zxid, f"/n{zxid:x}", b"", zxid))
        apply_txn(tree, txn)
        digest = tree.digest + (wrong_from > 0 and zxid >= wrong_from)
        txn.digest = TxnDigest(VERSION, digest)
        payloads.append(txn.encode())
    return HEADER + encode_records(payloads)


async def test_log_digests_are_verified() -> None:
    heard = Heard()
    files = directory({0: DataTree()}) | {"log.1": with_digests(1, 2, 3, 4, wrong_from=3)}
    with pytest.raises(CorruptLog, match="does not match the digest of transaction 0x3"):
        await load(MemoryDisk(files), heard=heard)
    assert [event.zxid for event in heard.of(DigestMismatch)] == [3]


@pytest.mark.parametrize("keeps_digest", [True, False])
async def test_digests_are_not_verified_within_fuzzy_range(keeps_digest: bool) -> None:
    """The snapshot already contains the fourth transaction, so after the third the tree differs from the leader's."""
    tree = tree_of(1, 2, 3, 4)
    tree.keeps_digest = keeps_digest
    files = {"snapshot.2": b"".join(snapshot_chunks(tree, 2, 9999)), "log.1": with_digests(1, 2, 3, 4)}
    heard = Heard()
    db = await load(MemoryDisk(files), heard=heard)
    assert db.last_zxid == 4
    assert db.digests.mismatches == 0
    assert not heard.of(DigestMismatch)


@pytest.mark.parametrize("logs_digests", [False, True])
@pytest.mark.parametrize("records_digest", [False, True])
@pytest.mark.parametrize("contained", [1, 2, 3])
async def test_snapshot_of_zxid_zero_may_contain_the_first_writes(logs_digests, records_digest, contained):
    """A new ensemble's first writes can arrive while a server takes a snapshot."""
    tree, _ = leaders(*range(1, contained + 1))
    leader, payloads = leaders(1, 2, 3)
    records = [payload if logs_digests else create(zxid, f"/n{zxid}", b"data", zxid) for zxid, payload in payloads]
    snapshot = b"".join(snapshot_chunks(tree, 0, 9999, exact=records_digest))
    heard = Heard()
    db = await load(MemoryDisk({"snapshot.0": snapshot, "log.1": HEADER + encode_records(records)}), heard=heard)
    assert content(db.tree) == content(leader)
    assert not heard.of(DigestMismatch)


def leaders(*zxids: int) -> tuple[DataTree, list[tuple[int, bytes]]]:
    """Return a leader's tree after these creates, and the transactions that it logged, with digests."""
    tree, payloads = DataTree(), []
    for number, zxid in enumerate(zxids, 1):
        txn = decode_txn(create(zxid, f"/n{zxid:x}", b"data", number))
        txn.digest = TxnDigest(VERSION, predict_digest(tree, [txn]))
        apply_txn(tree, txn)
        payloads.append((zxid, txn.encode()))
    return tree, payloads


def follow(db: Database, payloads: Iterable[tuple[int, bytes]]) -> None:
    """Log and apply the transactions, as a follower does."""
    for zxid, payload in payloads:
        db.append([(zxid, payload)])
        db.apply(decode_txn(payload))


async def test_consecutive_digest_mismatches_are_reported_once() -> None:
    """Every mismatch is counted, and a matching digest ends the series."""
    heard = Heard()
    db = await load(MemoryDisk(), heard=heard)
    _, payloads = leaders(*range(1, 10))
    follow(db, payloads[:2])
    db.tree.set_acl("/n1", None, 1)
    follow(db, payloads[2:5])
    db.tree.set_acl("/n1", None, 0)
    follow(db, payloads[5:6])
    db.tree.set_acl("/n1", None, 1)
    follow(db, payloads[6:])
    assert db.digests.mismatches == 6
    assert [event.zxid for event in heard.of(DigestMismatch)] == [3, 7]


@pytest.mark.parametrize(("path", "diverged"), [("/ascii", True), ("/größe", False)])
async def test_mismatch_shows_divergence_unless_a_charset_can_explain_it(path: str, diverged: bool) -> None:
    db = await load(MemoryDisk())
    follow(db, [(1, create(1, path, b"", 1)), *leaders(2)[1]])
    assert (db.digests.mismatches, db.digests.diverged) == (1, diverged)


async def test_in_memory_corruption_causes_digest_mismatch() -> None:
    """The mismatch shows when the digest is recomputed, and after loading a snapshot of the corrupted tree."""
    heard = Heard()
    disk = MemoryDisk()
    db = await load(disk, heard=heard)
    _, payloads = leaders(1, 2, 3)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        follow(db, payloads)
        kept = db.tree.nodes["/"].children
        assert isinstance(kept, dict)
        assert isinstance(kept["/n2"], bytes)
        kept["/n2"] = kept["/n2"].replace(b"data", b"dat`")
        await db.take_snapshot()
        assert not heard.of(DigestMismatch)
        under = decode_txn(create(4, "/n2/below", b"", 1))
        true = DataTree()
        for _, payload in payloads:
            apply_txn(true, decode_txn(payload))
        under.digest = TxnDigest(VERSION, predict_digest(true, [under]))
        follow(db, [(4, under.encode())])
        assert [event.zxid for event in heard.of(DigestMismatch)] == [4]
        await db.log_writer.drained()
        nursery.cancel_scope.cancel()
    again = Heard()
    with pytest.raises(CorruptLog, match="does not match the digest"):
        await load(disk, heard=again)
    assert [event.zxid for event in again.of(DigestMismatch)] == [3]


async def test_digests_are_verified_after_fuzzy_leader_snapshot() -> None:
    """The snapshot contains two later transactions; no digest can match before them, even after a restart."""
    leader, payloads = leaders(*range(1, 8))
    ahead, _ = leaders(*range(1, 6))
    disk, heard = MemoryDisk(), Heard()
    db = await load(disk, heard=heard)
    await db.replace(stream(ahead), 3)
    assert not db.digests.exact
    db = await load(disk, heard=heard)
    follow(db, payloads[3:4])
    assert not db.digests.exact
    follow(db, payloads[4:6])
    assert db.digests.exact
    db.tree.set_data("/n2", b"other", 1, 6, 0)
    follow(db, payloads[6:])
    assert [event.zxid for event in heard.of(DigestMismatch)] == [7]
    assert leader.last_zxid == db.last_zxid


async def test_diverged_snapshot_is_reported_after_sync() -> None:
    _, payloads = leaders(*range(1, 8))
    wrong, _ = leaders(*range(1, 4))
    wrong.set_data("/n1", b"not what was written", 0, 1, 0)
    heard = Heard()
    db = await load(MemoryDisk(), heard=heard)
    await db.replace(stream(wrong), 3)
    follow(db, payloads[3:5])
    assert not heard.of(DigestMismatch)
    db.history_received()
    follow(db, payloads[5:])
    assert [event.zxid for event in heard.of(DigestMismatch)] == [6]


async def test_disabled_digests_are_not_verified() -> None:
    heard = Heard()
    _, payloads = leaders(1, 2, 3)
    disk = MemoryDisk()
    off = partial(DataTree, keeps_digest=False)
    db = await Database.load(disk, disk, Limits(), heard.events, slow_flush_ms=1000, new_tree=off)
    follow(db, payloads)
    assert (db.digests.mismatches, db.tree.digest) == (0, 0)
    assert not heard.of(DigestMismatch)


# TRUNC


@pytest.mark.parametrize("to", [E1 + 2, E1 + 3, E1 + 4, E2 + 1, E2 + 3])
async def test_truncate_applies_to_memory_and_disk(to: int) -> None:
    zxids = [E1 + 1, E1 + 2, E1 + 3, E1 + 4, E2 + 1, E2 + 2, E2 + 3]
    kept = [zxid for zxid in zxids if zxid <= to]
    disk = MemoryDisk(directory({E1 + 1: tree_of(E1 + 1), E2 + 1: tree_of(*zxids[:5])}, zxids[:3], zxids[3:]))
    heard = Heard()
    db = forget_base(await load(disk, heard=heard))
    await db.truncate(to)
    assert content(db.tree) == content(tree_of(*kept))
    assert (db.last_zxid, db.last_logged) == (to, to)
    assert [zxid for zxid, _ in db.committed_log.records()] == kept[
        kept.index(max(E1 + 1, E2 + 1 if to > E2 else 0)) + 1 :
    ]
    assert heard.of(LogTruncated) == [LogTruncated(zxid=to)]
    assert ("snapshot.200000001" in disk.files) == (to > E2)
    db = await write(disk, E3 + 1)
    assert content(db.tree) == content(tree_of(*kept, E3 + 1))


async def test_truncate_to_epoch_start() -> None:
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2, E2 + 1]))
    db = await load(disk)
    await db.truncate(E2)
    assert content(db.tree) == content(tree_of(E1 + 1, E1 + 2, last=E2))


@pytest.mark.parametrize(
    ("files", "to"),
    [
        # The log has a hole that a snapshot of an unestablished leader covers; the next leader does not know all of it.
        (
            directory({0: DataTree(), E1 + 9: tree_of(*range(E1 + 1, E1 + 10))}, [E1 + 1, E1 + 2], [E1 + 10]),
            E1 + 5,
        ),
        # History here begins behind it.
        (directory({E1 + 3: tree_of(E1 + 1, E1 + 2, E1 + 3)}, [E1 + 1, E1 + 2, E1 + 3, E1 + 4]), E1 + 2),
        # The log passes it without containing it.
        (directory({0: DataTree()}, [E1 + 1, E1 + 2, E2 + 1]), E1 + 3),
        # The log ends before it, and the snapshot is newer.
        (directory({0: DataTree(), E2 + 1: tree_of(E1 + 1, E1 + 2, E2 + 1)}, [E1 + 1]), E2),
    ],
)
@pytest.mark.parametrize("knows_base", [True, False])
async def test_truncate_to_unknown_zxid_changes_nothing(files: dict[str, bytes], to: int, knows_base: bool) -> None:
    """Less history under the same currentEpoch could win an election that it must lose."""
    disk = MemoryDisk(files)
    db = await load(disk) if knows_base else forget_base(await load(disk))
    before = content(db.tree)
    last = db.last_zxid
    with pytest.raises(RoleEnded, match="cannot truncate to"):
        await db.truncate(to)
    assert {name: bytes(data) for name, data in disk.files.items()} == files
    assert content(db.tree) == before
    assert (db.last_zxid, db.joinable_zxid) == (last, last)
    await db.replace(stream(tree_of(E1 + 1)), E1 + 1)
    assert db.joinable_zxid == E1 + 1


# SNAP


@pytest.mark.parametrize(
    ("zxid", "tree", "left"),
    [
        (E2 + 5, tree_of(E1 + 1, E2 + 5), "log.100000001 snapshot.0 snapshot.100000002 snapshot.200000005"),
        (E1 + 1, tree_of(E1 + 1), "log.100000001 snapshot.0 snapshot.100000001"),
        (E2, tree_of(E1 + 1, last=E2), "log.100000001 snapshot.0 snapshot.100000002 snapshot.200000000"),
    ],
)
async def test_replace_installs_snapshot(zxid: int, tree: DataTree, left: str) -> None:
    mine = tree_of(E1 + 1, E1 + 2)
    disk = MemoryDisk(directory({0: DataTree(), E1 + 2: mine}, [E1 + 1, E1 + 2, E1 + 3]))
    db = await load(disk)
    watches = db.tree.watches
    await db.replace(stream(tree), zxid)
    assert content(db.tree) == content(tree)
    assert db.tree.watches is watches
    assert (db.last_zxid, db.last_logged) == (zxid, zxid)
    assert not db.committed_log.records()
    assert " ".join(sorted(disk.files)) == left
    assert content((await load(disk)).tree) == content(tree)
    db = await write(disk, zxid + 1)
    apply_txn(tree, decode_txn(creates([zxid + 1])[0][1]))
    assert content(db.tree) == content(tree)


@pytest.mark.parametrize(("zxid", "fork"), [(E1 + 1, None), (E2 + 1, E1 + 1)])
async def test_replace_quarantines_transactions_that_the_leader_lacks(zxid, fork):
    heard = Heard()
    db = await load(MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2, E1 + 3])), heard=heard)
    await db.replace(stream(tree_of(E1 + 1, last=zxid)), zxid, fork)
    assert [(event.zxid, event.transactions) for event in heard.of(DataQuarantined)] == [(E1 + 1, 2)]


async def test_replace_starts_new_log_file() -> None:
    """The old log file may belong to a different history than the snapshot."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    heard = Heard()
    db = await load(disk, heard=heard)
    await db.replace(stream(tree_of(E1 + 1, E2 + 1)), E2 + 1)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        append(db, E2 + 2)
        await db.log_writer.drained()
        commit(db, E2 + 2)
        assert "log.200000002" in disk.files
        # And the hole between both is not served to others.
        assert await db.read_log(E1 + 1) == []
        assert not heard.of(LogUnusable)  # No file is missing.
        assert [zxid for zxid, _ in await db.read_log(E2 + 2)] == [E2 + 2]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("fault", [None, "missing", "damaged"])
@pytest.mark.parametrize("received", [E1 + 9, E2, E2 + 5])
async def test_only_real_damage_makes_the_log_unusable(received: int, fault: str | None) -> None:
    """A gap before a leader's snapshot is normal. No warning advises --resync, since a leader has the whole tree."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    await (await load(disk)).replace(stream(tree_of(E1 + 1)), received)
    heard = Heard()
    db = await load(disk, heard=heard)
    db.digests.exact = True  # These transactions carry no digest, which would show that.
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        for zxid in range(E3 + 1, E3 + 7):
            append(db, zxid)
            await db.log_writer.drained()
            commit(db, zxid)
            if zxid % 2 == 0:
                await db.take_snapshot()
        if fault == "missing":
            await disk.remove("log.300000003")
        elif fault == "damaged":
            await disk.write_atomic("log.300000003", b"junk" + (await disk.read("log.300000003"))[4:])
        assert await db.read_log(E1 + 1) == []
        assert not heard.of(LogUnusable)
        assert len(await db.read_log(E3 + 1)) == (0 if fault else 6)
        assert [event.zxid for event in heard.of(LogUnusable)] == ([E3 + 1] if fault else [])
        assert not any("--resync" in event.reason for event in heard.of(LogUnusable))
        nursery.cancel_scope.cancel()


async def test_read_log_does_not_span_gap_at_epoch_start() -> None:
    """The zxids alone do not reveal the gap, least of all to a reader at the last record of the old file."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    db = await load(disk)
    await db.replace(stream(tree_of(*range(E1 + 1, E1 + 6))), E1 + 5)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        append(db, E2 + 1)
        await db.log_writer.drained()
        commit(db, E2 + 1)
        assert await db.read_log(E1 + 2) == []
        assert await db.read_log(E1 + 1) == []
        assert [zxid for zxid, _ in await db.read_log(E2 + 1)] == [E2 + 1]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("zxid", [E1 + 5, E2])
async def test_read_log_does_not_span_gap_after_restart(zxid: int) -> None:
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    await (await load(disk)).replace(stream(tree_of(*range(E1 + 1, E1 + 6))), zxid)
    db = await load(disk)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        append(db, E3 + 1)
        await db.log_writer.drained()
        assert await db.read_log(E1 + 2) == []
        nursery.cancel_scope.cancel()
    assert (await load(disk)).last_zxid == E3 + 1


async def test_log_truncated_before_leader_snapshot_reloads() -> None:
    """The next record follows the truncated log, not the deleted snapshot."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    db = await load(disk)
    await db.replace(stream(tree_of(*range(E1 + 1, E1 + 6))), E1 + 5)
    await db.replace(stream(tree_of(E1 + 1, E1 + 2)), E1 + 2)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        await db.take_snapshot()
        append(db, E2 + 1)
        await db.log_writer.drained()
        nursery.cancel_scope.cancel()
    assert content((await load(disk)).tree) == content(tree_of(E1 + 1, E1 + 2, E2 + 1))


async def test_replace_with_corrupt_snapshot_changes_nothing() -> None:
    files = directory({0: DataTree()}, [E1 + 1, E1 + 2])
    disk = MemoryDisk(files)
    db = await load(disk)
    before = content(db.tree)

    whole = list(body_chunks(tree_of(E1 + 1, E2 + 1), 100))
    for chunks in (whole[:-1], [bytes(100)], [], [*whole, b"x"]):
        with pytest.raises(PeerProtocolError, match="snapshot is damaged"):
            await db.replace(Stream(chunks), E2 + 1)
    assert content(db.tree) == before
    assert {name: bytes(data) for name, data in disk.files.items()} == files


@pytest.mark.slow
@pytest.mark.parametrize("large", [False, True], ids=["small tree", "large tree"])
@pytest.mark.parametrize("refused", ["SNAP", "TRUNC"])
async def test_refused_sync_keeps_the_epoch_start_as_last_zxid(refused, large, monkeypatch) -> None:
    """The start of an epoch is in no file, so it must be carried over when a large tree is freed and loaded again."""
    if large:
        monkeypatch.setattr("trioquorum.server.storage.database.LARGE_TREE_BYTES", 0)
    db = await load(MemoryDisk(directory({E1 + 2: tree_of(E1 + 1, E1 + 2)}, [E1 + 3])))
    db.begin_epoch(E2)
    with pytest.raises((PeerProtocolError, RoleEnded)):
        await (db.replace(Stream([bytes(100)]), E3) if refused == "SNAP" else db.truncate(E1 + 1))
    assert content(db.tree) == content(tree_of(E1 + 1, E1 + 2, E1 + 3, last=E2))


# Crashes


class Crashing(MemoryDisk):
    """A disk that fails after ``left`` more flushes."""

    left = -1

    async def flush(self, name: str, size: int) -> None:
        if self.left == 0:
            raise DiskFailed(f"{name}: the machine crashed")
        self.left -= 1
        await super().flush(name, size)


async def crash_at_every_change(
    files: dict[str, bytes], work: Callable[[Database], Awaitable[None]], allowed: list[DataTree], done: DataTree
) -> None:
    """Crash ``work`` at each flush and check that one of the ``allowed`` trees loads, or ``done`` once it completes.

    The crash must not look like a loss of data, which would take away the replica's vote.
    """
    for left in range(100):
        disk = Crashing(files)
        db = await load(disk)
        await db.completeness.create(db.durable_zxid)
        disk.left = left
        try:
            await work(db)
        except DiskFailed:
            restarted = await load(disk.crash())
            assert restarted.completeness.loss is None, f"crash before change {left}"
            found = content(restarted.tree)
            assert any(found == content(tree) for tree in allowed), f"crash before change {left}"
        else:
            assert left > 0
            assert content(db.tree) == content((await load(disk.crash())).tree) == content(done)
            return


async def test_crash_during_truncate() -> None:
    zxids = [E1 + 1, E1 + 2, E1 + 3, E1 + 4, E1 + 5, E1 + 6]
    files = directory({0: DataTree(), E1 + 4: tree_of(*zxids[:4])}, zxids[:3], zxids[3:5], zxids[5:])
    allowed = [tree_of(*zxids[:count]) for count in range(2, 7)]
    await crash_at_every_change(files, lambda db: forget_base(db).truncate(E1 + 2), allowed, tree_of(*zxids[:2]))


async def test_crash_during_restore() -> None:
    zxids = [E1 + 1, E1 + 2, E1 + 3]
    files = directory({0: DataTree()}, zxids)
    backup = Stream(snapshot_chunks(tree_of(E3 + 1, E3 + 2), E3 + 2, 100))
    other = await (await load(MemoryDisk(files))).receive(backup)

    async def restore(db: Database) -> None:
        await db.restore(other, E1 + 4)
        db.fast_forward()

    await crash_at_every_change(files, restore, [tree_of(*zxids), other], other)


async def test_uncommitted_restore_can_be_replaced() -> None:
    zxids = [E1 + 1, E1 + 2, E1 + 3]
    disk = MemoryDisk(directory({0: DataTree()}, zxids))
    db = await load(disk)
    other = tree_of(E3 + 1, last=E3 + 1)
    await db.restore(other, E1 + 4)
    assert (db.last_zxid, content(db.tree)) == (E1 + 3, content(tree_of(*zxids))), "clients see it in the next role"
    db.fast_forward()
    assert (db.vote_zxid, db.tree) == (E1 + 4, other)
    await db.replace(stream(tree_of(*zxids)), E1 + 3)
    assert content(db.tree) == content(tree_of(*zxids)) == content((await load(disk)).tree)


async def test_crash_during_replace() -> None:
    zxids = [E1 + 1, E1 + 2, E1 + 3, E1 + 4]
    files = directory({0: DataTree(), E1 + 4: tree_of(*zxids)}, zxids[:3], zxids[3:])
    ahead = tree_of(E1 + 1, E2 + 7)
    await crash_at_every_change(files, lambda db: db.replace(stream(ahead), E2 + 7), [tree_of(*zxids), ahead], ahead)
    behind = tree_of(E1 + 1, E1 + 2)
    allowed = [tree_of(*zxids[:count]) for count in (2, 3, 4)]
    await crash_at_every_change(files, lambda db: db.replace(stream(behind), E1 + 2), allowed, behind)


@pytest.mark.parametrize("logs", [[], [[E1 + 5]], [[E1 + 1, E1 + 2, E1 + 3, E1 + 4, E1 + 5]]])
async def test_crash_during_replace_with_older_snapshot(logs: list[list[int]]) -> None:
    """A peer that was left without any snapshot would lose everything that it has acknowledged."""
    zxids = [E1 + 1, E1 + 2, E1 + 3, E1 + 4]
    files = directory({E1 + 4: tree_of(*zxids)}, *logs)
    behind = tree_of(E1 + 1, E1 + 2)
    allowed = [tree_of(*zxids), tree_of(*zxids, E1 + 5)]
    await crash_at_every_change(files, lambda db: db.replace(stream(behind), E1 + 2), allowed, behind)


async def test_crash_during_snapshot_or_purge() -> None:
    zxids = list(range(1, 9))
    files = directory({0: DataTree(), 3: tree_of(1, 2, 3)}, zxids[:2], zxids[2:5], zxids[5:])
    tree = tree_of(*zxids)

    async def work(db: Database) -> None:
        await db.take_snapshot()
        await db.purge(1)

    await crash_at_every_change(files, work, [tree], tree)


async def test_sealing_snapshot_covers_the_flush_that_was_in_flight(autojump_clock, nursery):
    disk = MemoryDisk()
    db = await load(disk)
    await nursery.start(db.log_writer.run)
    append(db, 1)
    await db.log_writer.drained()
    commit(db, 1)

    async def commit_after_flush():
        await db.log_writer.drained()
        await trio.sleep(0.5)
        commit(db, 2)

    disk.flush_latency_s = 0.1
    append(db, 2)
    nursery.start_soon(commit_after_flush)
    await trio.sleep(0.05)
    assert db.log.last_flushed == 1
    await db.take_snapshot(seal_log=True)
    await db.compact()
    assert {name for name in disk.files if name.startswith(("log.", "snapshot."))} == {"snapshot.2", "log.3"}


STEPS = ["append", "append and crash", "commit", "fast forward", "snapshot", "purge", "restart"]


@given(st.lists(st.sampled_from(STEPS), max_size=25))
@settings(deadline=None)
@pytest.mark.slow
def test_durable_transactions_survive_any_operation_sequence(steps: list[str]) -> None:
    async def live(disk: MemoryDisk, rest: list[str], logged: int) -> tuple[MemoryDisk, int]:
        """Run one incarnation of a peer, until its next restart or crash."""
        db = await load(disk)
        assert content(db.tree) == content(tree_of(*range(1, logged + 1)))
        async with trio.open_nursery() as nursery:
            await nursery.start(db.log_writer.run)
            while rest:
                step = rest.pop(0)
                if step.startswith("append"):
                    append(db, logged + 1, logged + 2)
                    if step == "append and crash":
                        disk = disk.crash()
                        break
                    await db.log_writer.drained()
                    logged += 2
                elif step == "commit" and db.last_zxid < logged:
                    commit(db, db.last_zxid + 1)
                elif step == "fast forward":
                    db.fast_forward()
                    assert db.last_zxid == logged
                elif step == "snapshot":
                    await db.take_snapshot()
                elif step == "purge":
                    await db.purge(1)
                elif step == "restart":
                    break
            nursery.cancel_scope.cancel()
        return disk, logged

    async def run() -> None:
        disk, logged = MemoryDisk(), 0
        rest = list(steps)
        while rest:
            disk, logged = await live(disk, rest, logged)
        await live(disk, [], logged)

    trio.run(run)


async def test_log_before_the_base_is_read_only_if_its_headers_show_no_gap(nursery: trio.Nursery) -> None:
    disk = MemoryDisk(directory({E1 + 1: tree_of(E1 + 1)}))
    db = await load(disk)
    await nursery.start(db.log_writer.run)

    async def write(zxid: int) -> None:
        append(db, zxid)
        await db.log_writer.drained()
        commit(db, zxid)

    await write(E1 + 2)
    await db.replace(stream(tree_of(E1 + 1, E1 + 2, E1 + 3)), E1 + 3)
    await write(E2 + 1)
    await write(E2 + 2)
    await db.take_snapshot()
    db = await load(disk)
    assert await db.read_log(E1 + 2) == []
    assert [zxid for zxid, _ in await db.read_log(E2 + 1)] == [E2 + 1, E2 + 2]
    disk.files["log.200000001"][8:16] = bytes(8)  # as ZooKeeper writes it
    assert await db.read_log(E1 + 2) == await db.read_log(E2 + 1) == []


async def test_log_before_the_base_is_read_while_a_new_file_is_created(nursery: trio.Nursery) -> None:
    """A file without a durable header has no records either, so it hides no gap."""
    disk = MemoryDisk(directory({E1 + 1: tree_of(E1 + 1)}))
    db = await load(disk)
    await nursery.start(db.log_writer.run)
    append(db, E1 + 2, E1 + 3)
    await db.log_writer.drained()
    db.fast_forward()
    await db.take_snapshot()
    db = await load(disk)
    await db._txn_log._begin_file(E1 + 4)
    assert [zxid for zxid, _ in await db.read_log(E1 + 2)] == [E1 + 2, E1 + 3]


async def test_restart_from_own_snapshot_at_an_epoch_start_causes_no_warning(nursery: trio.Nursery) -> None:
    """The header of the next log file names that snapshot, which looks like a gap."""
    disk, heard = MemoryDisk(directory({E1 + 1: tree_of(E1 + 1)})), Heard()
    for zxid, next_epoch in ((E1 + 2, E2), (E2 + 1, E3)):
        db = await load(disk, heard=heard)
        db.digests.exact = True  # These transactions carry no digest, which would show that.
        await nursery.start(db.log_writer.run)
        append(db, zxid)
        await db.log_writer.drained()
        commit(db, zxid)
        db.begin_epoch(next_epoch)
        await db.take_snapshot()
    assert await db.read_log(E1 + 2) == []
    assert not heard.of(LogUnusable)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("longer", "shorter"), [(E1 + 5, E1 + 2), (E1 + 5, E1 + 4), (E2, E1 + 3)], ids=hex)
async def test_shorter_snapshot_removes_a_log_file_without_records(longer, shorter, restarts, nursery) -> None:
    """The next append would reuse that file, whose name would then be after its first transaction."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1]))
    db = await load(disk)
    await db.replace(stream(tree_of(E1 + 1)), longer)
    await db.take_snapshot(seal_log=True)
    assert f"log.{longer + 1:x}" in disk.files
    db = await load(disk) if restarts else db
    await db.replace(stream(tree_of(E1 + 1)), shorter)
    await nursery.start(db.log_writer.run)
    append(db, shorter + 1)
    await db.log_writer.drained()
    assert content((await load(disk)).tree) == content(tree_of(E1 + 1, shorter + 1))


@pytest.mark.parametrize("cancelled_at", range(4))
async def test_cancelled_snapshot_is_either_absent_or_covered_by_the_complete_file(cancelled_at, autojump_clock):
    """Otherwise the replica would start as incomplete once a purge has removed the older snapshots."""
    disk = MemoryDisk(directory({0: DataTree()}, [E1 + 1, E1 + 2]))
    db = await load(disk)
    await db.completeness.create(0)
    change = disk.change

    async def change_like_a_thread(*arguments):
        await trio.lowlevel.checkpoint()
        with trio.CancelScope(shield=True):
            await change(*arguments)
            await trio.sleep(2)

    disk.change = change_like_a_thread
    with trio.move_on_after(cancelled_at):
        await db.take_snapshot()
    assert (db.completeness.zxid == E1 + 2) == ("snapshot.100000002" in disk.files) == (cancelled_at > 0)


async def test_read_log_and_log_sizes() -> None:
    disk = MemoryDisk(directory({0: DataTree(), 3: tree_of(1, 2, 3)}, [1, 2, 3], [4, 5], [6]))
    db = await load(disk)
    assert await db.read_log(2) == []
    assert [zxid for zxid, _ in await db.read_log(3)] == [3, 4, 5, 6]
    assert [zxid for zxid, _ in await db.read_log(5)] == [5, 6]
    assert await db.log_sizes(4) == (
        len(disk.files["log.4"]) + len(disk.files["log.6"]),
        len(disk.files["snapshot.3"]),
    )


async def test_load_yields_to_event_loop(nursery: trio.Nursery) -> None:
    """Loading must give other tasks frequent turns."""
    disk = MemoryDisk(directory({0: DataTree()}, list(range(1, 5001))))
    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    nursery.start_soon(others)
    db = await load(disk)
    assert db.last_zxid == 5000
    assert turns > 30
    nursery.cancel_scope.cancel()


# Data that gives way to a leader's: it is kept aside, and this peer's promises stay.


LINUX = pytest.mark.skipif(sys.platform != "linux", reason="/proc tells which file is flushed")


@pytest.mark.parametrize(("log_folder", "moves"), [("data", ["data"]), ("logs", ["data", "logs"])])
def test_set_aside_keeps_only_accepted_epoch(tmp_path, log_folder, moves):
    data, logs = tmp_path / "data", tmp_path / log_folder
    data.mkdir()
    (data / ACCEPTED_EPOCH_FILE).write_text("7")
    for number in (1, 2):
        logs.mkdir(exist_ok=True)
        (data / "snapshot.0").write_text(f"snapshot {number}")
        (logs / "log.1").write_text(f"log {number}")
        moved = set_aside(data, logs)
        assert moved == [tmp_path / f"{name}.aside-{number}" for name in moves]
        assert (moved[0] / "snapshot.0").read_text() == f"snapshot {number}"
        assert (moved[-1] / "log.1").read_text() == f"log {number}"
        assert sorted(file.name for file in data.iterdir()) == [ACCEPTED_EPOCH_FILE, RESYNC_MARKER]
        assert (data / ACCEPTED_EPOCH_FILE).read_text() == "7"


def filled(folder):
    """Create separate snapshot and log directories with some files, and return both."""
    for file, text in (("data/snapshot.0", "all"), (f"data/{ACCEPTED_EPOCH_FILE}", "7"), ("other/logs/log.1", "more")):
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(text)
    return folder / "data", folder / "other" / "logs"


@LINUX
def test_set_aside_is_durable(tmp_path):
    data, logs = filled(tmp_path)
    with OnDisk(tmp_path) as disk:
        set_aside(data, logs)
    assert disk.left() == disk.there()
    assert "data/snapshot.0" not in disk.left()


@LINUX
def test_set_aside_moves_snapshots_before_logs(tmp_path):
    """Otherwise a power failure could leave only the snapshot, which would look like the complete data."""
    data, logs = filled(tmp_path)
    with OnDisk(tmp_path) as disk:
        set_aside(data, logs)
    assert all("other/logs/log.1" in left for left in disk.states if "data/snapshot.0" in left)


@LINUX
def test_set_aside_flushes_accepted_epoch_before_rename(tmp_path, monkeypatch):
    """Otherwise a power failure could leave neither copy, and the peer would vote as a new one."""
    data, logs = filled(tmp_path)
    before, rename = [], os.rename

    def move(source, target, **more):
        before.append(disk.left())
        rename(source, target, **more)

    monkeypatch.setattr(os, "rename", move)
    with OnDisk(tmp_path) as disk:
        set_aside(data, logs)
    assert before[0][f"data{RESYNC_SUFFIX}/{ACCEPTED_EPOCH_FILE}"] == b"7"
    assert f"data{RESYNC_SUFFIX}/{RESYNC_MARKER}" in before[0]


class Killed(BaseException):
    """Simulates the death of the process."""


@pytest.mark.parametrize("again", [True, False])
def test_interrupted_set_aside_keeps_accepted_epoch(tmp_path, monkeypatch, again):
    data, logs = filled(tmp_path)
    rename = os.rename

    def move(source, target, **more):
        if str(source).endswith(RESYNC_SUFFIX):
            raise Killed
        rename(source, target, **more)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", move)
        with pytest.raises(Killed):
            set_aside(data, logs)
    assert not data.exists()
    if again:
        set_aside(data, logs)
    else:
        finish_set_aside(data)
    assert sorted(file.name for file in data.iterdir()) == [ACCEPTED_EPOCH_FILE, RESYNC_MARKER]
    assert (data / ACCEPTED_EPOCH_FILE).read_text() == "7"
    assert (tmp_path / "data.aside-1" / "snapshot.0").read_text() == "all"


@LINUX
def test_finish_set_aside_is_durable(tmp_path):
    data, logs = filled(tmp_path)
    set_aside(data, logs)
    data.rename(data.with_name(data.name + RESYNC_SUFFIX))
    with OnDisk(tmp_path) as disk:
        finish_set_aside(data)
    assert (data / ACCEPTED_EPOCH_FILE).read_text() == "7"
    assert disk.left() == disk.there()


def test_set_aside_discards_incomplete_staging_directory(tmp_path):
    data, logs = filled(tmp_path)
    fresh = shutil.copytree(data, data.with_name(data.name + RESYNC_SUFFIX))
    (fresh / ACCEPTED_EPOCH_FILE).write_text("6")
    set_aside(data, logs)
    assert sorted(file.name for file in data.iterdir()) == [ACCEPTED_EPOCH_FILE, RESYNC_MARKER]
    assert (data / ACCEPTED_EPOCH_FILE).read_text() == "7"


def test_set_aside_rejects_directory_in_use(tmp_path):
    data, logs = filled(tmp_path)
    for used in (data, logs):
        with RealDisk(used), pytest.raises(StorageError, match="is in use by process"):
            set_aside(data, logs)
    assert (data / "snapshot.0").exists()
    assert not list(tmp_path.rglob("*.aside*"))


def test_set_aside_without_data_writes_only_marker(tmp_path):
    assert set_aside(tmp_path / "data", tmp_path / "logs") == []
    assert [file.name for file in (tmp_path / "data").iterdir()] == [RESYNC_MARKER]


async def test_fast_forward_finishes_sliced_transaction():
    parts = [SubTxn(Op.CREATE, CreateTxn(f"/{n}", b"", None, False, -1).encode()) for n in range(3 * SLICE_WRITE_NODES)]
    long = Txn(TxnHeader(1, 0, 1, 0, Op.MULTI), MultiTxn(parts))
    db = await load(MemoryDisk())
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        db.append([(1, long.encode()), (2, create(2, "/last"))])
        assert db.applier.start_sliced(long)
        assert db.applier.apply_slice() is None
        await db.log_writer.drained()
        nursery.cancel_scope.cancel()
    db.fast_forward()
    assert db.last_zxid == 2
    assert set(db.tree.nodes) >= {"/0", f"/{len(parts) - 1}", "/last"}
