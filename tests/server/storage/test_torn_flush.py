"""A hole in the newest log is cut only with evidence that its flush never completed; ``log verify`` agrees."""

import errno
import os
from collections import Counter
from contextlib import ExitStack
from itertools import product
from random import Random

import pytest
import trio

from tests.server.storage.kit import OnDisk, append, commit, create, directory, load
from trioquorum.errors import CorruptLog, DiskFailed
from trioquorum.events import Events
from trioquorum.server.storage.completeness import Completeness, encode_complete
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.log_format import HEADER, encode_records, header
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import truncate, verify
from trioquorum.server.storage.provenance import encode_origin
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.testing.sim_disk import DiskFaults, SimDisk
from trioquorum.tree.data_tree import DataTree

FLUSH = encode_records([create(zxid, f"/n{zxid}", b"v" * 150) for zxid in range(2, 10)])
UNFLUSHED = {"complete": b'{"zxid":"1","force_sync":false}'}
SUBSETS = list(product((False, True), repeat=4))


def origin(committed):
    return {"origin": encode_origin(0, committed, 0, rolled_back=False)}


def before_flush(offset):
    """Return a directory whose log has one transaction, and ends at ``offset`` within its second sector."""
    size = 512 + offset - len(HEADER + encode_records([create(1, "/n1")]))
    log = HEADER + encode_records([create(1, "/n1", b"v" * size)])
    return directory({0: DataTree()}) | origin(1) | {"log.1": log, "complete": encode_complete(1)}


def tear(old, flush, kept):
    """Return a log in which the first sectors of ``flush`` have reached the disk only where ``kept`` is true."""
    log = bytearray(old + flush + bytes(2048))
    for sector, is_kept in enumerate(kept, len(old) // 512):
        if not is_kept:
            log[sector * 512 : sector * 512 + 512] = old[sector * 512 :].ljust(512, b"\0")
    return bytes(log)


def torn(offset, kept):
    files = before_flush(offset)
    return files | {"log.1": tear(files["log.1"], FLUSH, kept)}


async def start(files, folder):
    """Return the recovered zxid or the refusal. Check that ``log verify`` agrees, and that no byte is discarded."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, data in files.items():
        (folder / name).write_bytes(data)
    report = (await verify(sorted(folder.glob("log.*")), snapshot_dir=folder))[-1]
    disk = MemoryDisk(files)
    try:
        db = await load(disk)
    except CorruptLog as error:
        refusal = str(error)
    else:
        tail = b"".join(disk.quarantine.files.values()) if disk.quarantine else b""
        assert disk.files.get(report.file, b"") + tail == files[report.file].rstrip(b"\0")
        assert (report.problem, report.torn, db.completeness.loss) == ("", bool(tail), None)
        return db.last_zxid
    assert (report.problem, disk.files) == (refusal, files)
    return refusal


@pytest.mark.slow
@pytest.mark.parametrize("offset", [1, 200, 500])
async def test_flush_without_its_first_sector_is_cut(offset, tmp_path):
    for kept in SUBSETS:
        assert await start(torn(offset, (False, *kept)), tmp_path) == 1


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 200, 501, 506, 510])
async def test_any_other_subset_starts_or_names_a_truncation_that_works(offset, tmp_path):
    for number, kept in enumerate(SUBSETS):
        folder = tmp_path / str(number) / "version-2"
        if isinstance(zxid := await start(torn(offset, kept), folder), str):
            zxid = int(zxid.split("log truncate DATA_DIR --to ")[1].split("`")[0], 16)
            await truncate(folder.parent, zxid)
        with RealDisk(folder) as disk:
            assert (await load(disk)).last_zxid == zxid >= 1


@pytest.mark.slow
async def test_lost_sector_is_detected_at_every_alignment():
    for offset in range(512):
        with pytest.raises(CorruptLog):
            await load(MemoryDisk(torn(offset, (True, False))))


@pytest.mark.parametrize("setting", [{}, UNFLUSHED], ids=["force_sync on", "force_sync off"])
@pytest.mark.parametrize(
    "witness",
    [origin(2), {"complete": b'{"zxid":"2","force_sync":false}'}, directory({2: DataTree()})],
    ids=["origin", "complete", "snapshot"],
)
async def test_hole_before_a_recorded_transaction_is_damage(setting, witness, tmp_path):
    assert "log.1 is damaged" in await start(torn(200, [False]) | setting | witness, tmp_path)


async def test_hole_in_a_log_that_zookeeper_has_added_is_not_cut(tmp_path):
    first = len(encode_records([create(2, "/n2", b"v" * 150)]))
    files = before_flush(0) | {"log.2": tear(HEADER + FLUSH[:first], FLUSH[first:], [False])}
    assert "log truncate" in await start(files, tmp_path)


@pytest.mark.parametrize("missing", ["complete", "origin"])
async def test_hole_in_untracked_data_is_not_cut(missing, tmp_path):
    files = torn(200, [False])
    del files[missing]
    assert "log truncate" in await start(files, tmp_path)


async def test_tail_that_is_longer_than_any_flush_is_damage():
    log = TxnLog(disk := MemoryDisk(torn(200, [False])), Events(), len(FLUSH) - 1)
    log.completeness = await Completeness.load(disk)
    with pytest.raises(CorruptLog, match="restore it"):
        await log.recover()


@pytest.mark.parametrize("ambiguous_rate", [0, 1])
async def test_simulated_disk_keeps_subsets_of_a_flush(ambiguous_rate, autojump_clock):
    refusals, counts = [], Counter()
    for seed in range(60):
        faults = DiskFaults(reorder_rate=1, ambiguous_rate=ambiguous_rate)
        disk = SimDisk(Random(seed), faults, counts, files := before_flush(seed * 9))
        flush = FLUSH + encode_records([create(10, f"/seed{seed}")])
        with disk.appending("log.1", flush, len(files["log.1"])):
            found = disk.crash()
        try:
            assert (await load(found)).last_zxid == found.logged_zxid() >= 1
        except CorruptLog as error:
            refusals.append(str(error))
    assert counts["append reordered"] > 50
    assert bool(refusals) == bool(ambiguous_rate)
    assert all("log truncate" in each for each in refusals)


async def test_simulated_damage_never_passes_for_an_unfinished_flush():
    for seed in range(300):
        disk = SimDisk(Random(0), DiskFaults(), Counter(), files := torn(seed, ()))
        disk.zero_extent(Random(seed))
        if disk.files["log.1"] != files["log.1"]:
            with pytest.raises(CorruptLog):
                await load(disk)


# With force_sync off


@pytest.mark.sampled(2)
@pytest.mark.parametrize("offset", [0, 200, 501, 506, 510])
async def test_any_subset_of_unflushed_sectors_starts(offset, tmp_path):
    for kept in SUBSETS:
        assert await start(torn(offset, kept) | UNFLUSHED, tmp_path) in range(1, 10)


async def test_any_subset_of_a_new_unflushed_log_starts(tmp_path):
    for kept in SUBSETS:
        files = before_flush(0) | UNFLUSHED | {"log.2": tear(b"", header(1) + FLUSH, kept)}
        assert await start(files, tmp_path) in range(1, 10)


async def test_changed_byte_in_an_unflushed_log_is_damage(tmp_path):
    files = torn(200, ()) | UNFLUSHED
    assert "restore it" in await start(files | {"log.1": files["log.1"].replace(b"/n5", b"/x5")}, tmp_path)


async def write(db, *zxids):
    append(db, *zxids)
    commit(db, *zxids)
    await db.log_writer.drained()


@pytest.mark.realtime
@pytest.mark.parametrize("names", [["data"], ["data", "log"]])
async def test_no_flushed_file_refers_to_an_unflushed_transaction(names, tmp_path):
    with ExitStack() as stack:
        disks = [stack.enter_context(RealDisk(tmp_path / it, force_sync=False, preallocate_bytes=0)) for it in names]
        db = await load(*disks)
        await db.completeness.create(0)
        durable = stack.enter_context(OnDisk(tmp_path))
        async with trio.open_nursery() as nursery:
            await nursery.start(db.log_writer.run)
            for number, step in enumerate([db.origin.save, db.take_snapshot, db.log_writer.roll, db.origin.save]):
                await write(db, 2 * number + 1)
                flushes = len(durable.states)
                await write(db, 2 * number + 2)
                assert len(durable.states) == flushes, "an append does not flush"
                db.origin.note_committed(db.durable_zxid)
                await step()
            await write(db, 9)
            nursery.cancel_scope.cancel()
    for state in durable.states:
        found = await load(MemoryDisk({path.partition("/")[2]: data for path, data in state.items()}))
        assert found.completeness.loss is None
    assert found.last_zxid == 9


@pytest.mark.realtime
async def test_setting_is_recorded_before_the_first_append(tmp_path):
    for zxid, force_sync in enumerate([True, False, True], 1):
        with RealDisk(tmp_path, force_sync=force_sync, preallocate_bytes=0) as disk:
            db = await load(disk)
            await db.completeness.create(0)
            async with trio.open_nursery() as nursery:
                await nursery.start(db.log_writer.run)
                await write(db, zxid)
                assert (await Completeness.load(disk)).force_sync == force_sync
                nursery.cancel_scope.cancel()
            assert (await Completeness.load(disk)).force_sync


@pytest.mark.realtime
async def test_failed_deferred_flush_is_not_retried(tmp_path, monkeypatch):
    def fail(fd):
        monkeypatch.undo()
        raise OSError(errno.EIO, "Input/output error")

    with RealDisk(tmp_path, force_sync=False, preallocate_bytes=0) as disk:
        file = await disk.create("log.1")
        await file.append(HEADER)
        monkeypatch.setattr(os, "fdatasync", fail)
        for step in (disk.flush_log, lambda: disk.write_atomic("origin", b""), file.aclose):
            with pytest.raises(DiskFailed, match=r"log\.1 cannot be written"):
                await step()
        assert await disk.list() == ["log.1"]
