"""The quarantine keeps every discarded transaction, and needs free space only for a log that is cut in place."""

import errno
import os
from contextlib import ExitStack, asynccontextmanager

import pytest
import trio

from tests.server.storage.kit import E1, E2, Heard, directory, forget_base, stream, tree_of
from trioquorum.errors import DiskFailed, DiskFull
from trioquorum.events import DamageRepaired, DataQuarantined, DataRetained, Events
from trioquorum.limits import Limits
from trioquorum.server.storage import quarantine
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.disk import QUARANTINE, TEMPORARY_PREFIX, RealDisk
from trioquorum.server.storage.evidence import Trust
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid

ZXIDS = range(E1 + 1, E1 + 10)
SNAPSHOT_ZXID = E1 + 2
FILES = directory({0: tree_of(), SNAPSHOT_ZXID: tree_of(*ZXIDS[:2])}, ZXIDS[:3], ZXIDS[3:6], ZXIDS[6:])


@asynccontextmanager
async def running(disk, log_disk, events):
    db = await Database.load(disk, log_disk, Limits(), events, slow_flush_ms=1000, trust=Trust(repair=True))
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        yield db
        nursery.cancel_scope.cancel()


def zxids_in(files):
    logs = [data for name, data in files.items() if name.startswith(LOG)]
    return {zxid for data in logs for zxid, _ in parse_records(bytes(data), len(HEADER), whole=True).records}


async def replace(db, zxid, fork=None, **options):
    await db.replace(stream(tree_of(E1 + 1, last=zxid)), zxid, fork, **options)


@pytest.mark.parametrize("zxid", [*ZXIDS, E2 + 1], ids=hex)
async def test_every_discarded_transaction_is_kept(zxid):
    """``MemoryDisk`` links like a file system, so truncating a linked log would show in the quarantine."""
    cases = [(lambda db: replace(db, zxid, unproven=True), SNAPSHOT_ZXID)]
    cases += [(lambda db, fork=fork: replace(db, zxid, fork), fork) for fork in ZXIDS if fork <= zxid]
    cases += [(lambda db: forget_base(db).truncate(zxid), zxid)] if zxid in ZXIDS else []
    for discard, after in cases:
        disk, heard = MemoryDisk(FILES), Heard()
        async with running(disk, disk, heard.events) as db:
            await discard(db)
        saved, wanted = disk.quarantine.files if disk.quarantine else {}, {each for each in ZXIDS if each > after}
        assert zxids_in(saved) >= wanted
        assert sum(event.transactions for event in heard.of(DataQuarantined)) == len(wanted)
        assert {name for event in heard.of(DataQuarantined) for name in event.files} == set(saved)


@pytest.mark.parametrize(
    ("snapshots", "logs", "kept"),
    [
        pytest.param([E1 + 2], [], [], id="local snapshot"),
        pytest.param([E2 + 1, E2 + 5], [], [E2 + 5], id="two received snapshots"),
        pytest.param([E2 + 1, E2 + 3], [[E2 + 2, E2 + 3]], [E2 + 1], id="local snapshot after a received one"),
    ],
)
async def test_truncation_keeps_the_newest_snapshot_that_the_saved_log_does_not_lead_to(snapshots, logs, kept):
    trees = {zxid: tree_of(*ZXIDS[:2], last=zxid) for zxid in snapshots}
    disk = MemoryDisk(directory({0: tree_of()} | trees, ZXIDS[:3], *logs))
    async with running(disk, disk, Events()) as db:
        await forget_base(db).truncate(E1 + 1)
    saved = {name.rpartition(".")[0] for name in disk.quarantine.files if name.startswith(SNAPSHOT)}
    assert saved == {f"snapshot.{zxid:x}" for zxid in kept}


def refuse_links(*_):
    raise OSError(errno.EPERM, os.strerror(errno.EPERM))


@pytest.mark.sampled(3)
@pytest.mark.realtime
@pytest.mark.parametrize("has_links", [True, False], ids=["hard links", "no hard links"])
@pytest.mark.parametrize("logs", ["data", "logs"], ids=["one directory", "two directories"])
@pytest.mark.parametrize("cause", ["damage", "unproven", "fork"])
async def test_whole_files_are_linked_in_their_own_directory(tmp_path, monkeypatch, cause, logs, has_links):
    files = FILES | ({"log.100000004": FILES["log.100000004"].replace(b"/n1", b"/x1", 1)} if cause == "damage" else {})
    paths = {name: tmp_path / (logs if name.startswith(LOG) else "data") / name for name in files}
    heard = Heard()
    if not has_links:
        monkeypatch.setattr(os, "link", refuse_links)
    with ExitStack() as stack:
        disks = {name: stack.enter_context(RealDisk(tmp_path / name)) for name in {"data", logs}}
        for name, path in paths.items():
            path.write_bytes(files[name])
        inodes = {name: path.stat().st_ino for name, path in paths.items()}
        async with running(disks["data"], disks[logs], heard.events) as db:
            await replace(db, E2 + 1, E1 + 3, unproven=cause == "unproven")
    [event] = heard.of(DamageRepaired) + heard.of(DataQuarantined)
    saved = {path.stem: path for path in (tmp_path / event.directory / name for name in event.files)}
    wanted = {"damage": files.keys(), "unproven": files.keys() - {"snapshot.0"}}
    assert saved.keys() == wanted.get(cause, {"log.100000004", "log.100000007"})
    for name, path in saved.items():
        assert (path.parent, path.read_bytes()) == (paths[name].parent / QUARANTINE, files[name])
        assert (path.stat().st_ino == inodes[name]) == has_links


@pytest.mark.realtime
@pytest.mark.parametrize(("number", "expected"), [(errno.ENOSPC, DiskFull), (errno.EIO, DiskFailed)])
async def test_failure_to_create_the_quarantine_tells_a_full_disk_from_a_broken_one(
    tmp_path, monkeypatch, number, expected
):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    with RealDisk(tmp_path) as disk:
        monkeypatch.setattr(os, "mkdir", fail)
        with pytest.raises(DiskFailed, match=f"{QUARANTINE} cannot be written") as failure:
            async with disk.open_quarantine():
                pass
    assert failure.type is expected


async def test_routine_incident_is_information_and_its_files_can_be_dumped():
    disk, heard = MemoryDisk(FILES), Heard()
    async with running(disk, disk, heard.events) as db:
        await replace(db, E2 + 1, unproven=True, routine=True)
    [event] = heard.of(DataRetained)
    assert (event.level, heard.of(DataQuarantined)) == ("info", [])
    assert parse_file_zxid(event.files[0], SNAPSHOT, quarantined=True) == SNAPSHOT_ZXID
    assert parse_file_zxid(event.files[1], LOG, quarantined=True) == E1 + 1


@pytest.mark.parametrize(
    ("sizes", "routine", "kept"),
    [
        ({"1": 3000, "2": 3000}, True, {"1", "2", "3.routine"}),
        ({"1": 9000, "2": 9000}, True, {"2", "3.routine"}),
        ({"1": 20_000, "2.routine": 10}, True, {"1", "3.routine"}),
        ({"1.routine": 10, "2.routine": 10}, True, {"1.routine", "2.routine", "3.routine"}),
        ({"1": 5000, "2.routine": 5000}, False, {"1", "3"}),
    ],
)
async def test_routine_incidents_are_pruned_first_and_displace_no_other(monkeypatch, sizes, routine, kept):
    monkeypatch.setattr(quarantine, "BYTES_MAX", 10_000)
    disk = MemoryDisk(FILES)
    disk.quarantine = MemoryDisk({f"log.1.{label}": bytes(size) for label, size in sizes.items()})
    async with running(disk, disk, Events()) as db:
        await replace(db, E2 + 1, unproven=True, routine=routine)
    assert {name.split(".", 2)[2] for name in disk.quarantine.files} == kept


@pytest.mark.parametrize("limit", ["BYTES_MAX", "FILES_MAX"])
@pytest.mark.parametrize(("excess", "kept"), [(0, {"1", "2", "3"}), (1, {"2", "3"})])
async def test_oldest_incident_is_pruned_only_beyond_a_limit(monkeypatch, limit, excess, kept):
    async def quarantine_history():
        disk = MemoryDisk(FILES)
        disk.quarantine = MemoryDisk({"log.1.1": bytes(100), "log.1.2": bytes(100)})
        async with running(disk, disk, Events()) as db:
            await replace(db, E2 + 1, unproven=True)
        return disk.quarantine.files

    files = await quarantine_history()
    needed = len(files) if limit == "FILES_MAX" else sum(map(len, files.values()))
    monkeypatch.setattr(quarantine, limit, needed - excess)
    assert {name.split(".")[2] for name in await quarantine_history()} == kept


async def test_pruning_removes_temporary_files_and_keeps_an_operators_files(monkeypatch):
    monkeypatch.setattr(quarantine, "FILES_MAX", 0)
    disk = MemoryDisk(FILES)
    disk.quarantine = MemoryDisk({f"{TEMPORARY_PREFIX}log.1.1": b"torn", "notes.txt": b"keep"})
    async with running(disk, disk, Events()) as db:
        await replace(db, E2 + 1, unproven=True)
    assert [name for name in disk.quarantine.files if not name.startswith((LOG, SNAPSHOT))] == ["notes.txt"]
