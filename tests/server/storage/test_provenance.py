"""A server's record of the ensemble that wrote its history."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from tests.server.storage.kit import Heard, creates
from trioquorum.errors import CorruptLog, DiskFailed, StorageError
from trioquorum.events import DataUntrusted
from trioquorum.limits import Limits
from trioquorum.server.storage.database import Database
from trioquorum.server.storage.evidence import Trust
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import INITIALIZE_MARKER, ORIGIN_FILE, Origin, move_initialize_marker
from trioquorum.server.storage.snapshot_format import body_chunks
from trioquorum.tree.data_tree import DataTree
from trioquorum.zab.quorum import Member, QuorumConfig


def listed(*ids: int, version: int = 0) -> QuorumConfig:
    return QuorumConfig([Member(i, f"tcp://h{i}:2888", f"tcp://h{i}:3888") for i in ids], version)


def voters(origin: Origin) -> list[frozenset[int]]:
    return [each.voters for each in origin.lists]


async def test_old_and_new_member_lists_are_kept_until_established(autojump_clock: MockClock) -> None:
    disk = MemoryDisk()
    origin = await Origin.load(disk, 1, 0)
    assert not origin.lists
    await origin.join(listed(1, 2, 3), (listed(1, 2, 3),))
    origin.cluster_id = 77
    await origin.serve(1, 0x100000000, listed(1, 2, 3))
    assert (await Origin.load(disk, 1, 5)).committed == 0, "the start of an epoch is no transaction"
    await origin.join(listed(1, 2, 3, 4, 5), origin.lists)
    again = await Origin.load(disk, 1, 0x100000009)
    assert voters(again) == [{1, 2, 3}, {1, 2, 3, 4, 5}]
    assert (again.epoch, again.cluster_id) == (1, 77)
    await again.serve(2, 0x100000009, listed(1, 2, 3, 4, 5))
    again = await Origin.load(disk, 1, 0x200000003)
    assert voters(again) == [{1, 2, 3, 4, 5}]
    assert (again.epoch, again.committed, again.cluster_id) == (2, 0x100000009, 77)
    await again.serve(3, 0x200000003)
    assert not (await Origin.load(disk, 1, 0)).lists, "after a reconfiguration the ensemble decides"


async def test_join_with_unchanged_members_writes_nothing(autojump_clock: MockClock) -> None:
    disk = MemoryDisk()
    origin = Origin(disk, 1, 2, [listed(1, 2, 3)])
    await origin.join(listed(3, 2, 1), origin.lists)
    assert not disk.files


async def test_standalone_history_counts_as_committed(autojump_clock: MockClock) -> None:
    """The data may come from an earlier version or from ZooKeeper, and the server's id may have changed since."""
    disk = MemoryDisk()
    origin = await Origin.load(disk, 7, 0x16)
    assert (voters(origin), origin.committed) == ([{7}], 0x16)
    await origin.serve(0, 0x16, origin.lists[0])
    origin = await Origin.load(disk, 8, 0x20)
    assert (voters(origin), origin.committed) == ([{8}], 0x20)
    await origin.join(listed(1, 2, 8), origin.lists)
    origin = await Origin.load(disk, 8, 0x20)
    assert (voters(origin), origin.committed) == ([{8}, {1, 2, 8}], 0x20)


async def test_ensemble_data_without_origin_file_has_empty_origin(autojump_clock: MockClock) -> None:
    origin = await Origin.load(MemoryDisk(), 1, 0x500000003)
    assert (voters(origin), origin.committed, origin.epoch) == ([], 0, 0)


@pytest.mark.parametrize("text", [b"", b"{}", b"[]", b'{"epoch": 1, "committed": "x"}', b"\xff"])
async def test_corrupt_origin_file_is_rejected(text: bytes, autojump_clock: MockClock) -> None:
    with pytest.raises(StorageError, match="origin cannot be read"):
        await Origin.load(MemoryDisk({ORIGIN_FILE: text}), 1, 0)


# What a start makes of data that is not there (quorum-protocol §21, trap 8).


E1 = 1 << 32
CAREFUL = Trust(empty=False)
UPGRADE = Trust(no_snapshot=True)


def log(*zxids: int) -> dict[str, bytes]:
    return {f"log.{zxids[0]:x}": HEADER + encode_records([payload for _, payload in creates(zxids)])}


async def load(disk: MemoryDisk, trust: Trust, logs: MemoryDisk | None = None, heard: Heard | None = None) -> Database:
    events = (heard or Heard()).events
    return await Database.load(disk, logs or disk, Limits(), events, slow_flush_ms=1000, trust=trust)


async def test_trusted_empty_directory_may_vote() -> None:
    disk, heard = MemoryDisk(), Heard()
    db = await load(disk, Trust(), heard=heard)
    assert (db.last_zxid, db.vote_zxid, db.joinable_zxid) == (0, 0, 0)
    assert heard.of(DataUntrusted) == []


async def test_untrusted_empty_directory_may_not_vote() -> None:
    """This holds across restarts: the server must not write a snapshot that makes the directory look initialized."""
    disk = MemoryDisk()
    for _ in range(2):
        heard = Heard()
        db = await load(disk, CAREFUL, heard=heard)
        assert (db.last_zxid, db.vote_zxid, db.joinable_zxid) == (0, -1, -1)
        assert disk.files == {}
        assert len(heard.of(DataUntrusted)) == 1


async def test_initialize_marker_is_consumed() -> None:
    snapshots, logs = MemoryDisk(), MemoryDisk({INITIALIZE_MARKER: b""})
    db = await load(snapshots, CAREFUL, logs)
    assert db.vote_zxid == 0
    assert list(logs.files) == []
    assert list(snapshots.files) == ["snapshot.0"]
    snapshots.files.clear()
    assert (await load(snapshots, CAREFUL, logs)).vote_zxid == -1


async def test_initialize_marker_survives_failed_first_snapshot() -> None:
    class Failing(MemoryDisk):
        async def flush(self, name: str, size: int) -> None:
            raise DiskFailed(name)

    logs = MemoryDisk({INITIALIZE_MARKER: b""})
    with pytest.raises(DiskFailed):
        await load(Failing(), CAREFUL, logs)
    assert (await load(MemoryDisk(), CAREFUL, logs)).vote_zxid == 0


async def test_initialize_marker_is_removed_when_data_exists() -> None:
    disk = MemoryDisk({INITIALIZE_MARKER: b"", **log(E1 + 1)})
    with pytest.raises(StorageError, match="there is a log but no snapshot"):
        await load(disk, CAREFUL)
    await load(disk, UPGRADE)
    assert INITIALIZE_MARKER not in disk.files


async def test_leader_snapshot_makes_database_trusted() -> None:
    class Body:
        def __init__(self) -> None:
            self.chunks = body_chunks(DataTree(), 1000)

        def __aiter__(self) -> "Body":
            return self

        async def __anext__(self) -> bytes:
            await trio.lowlevel.checkpoint()
            try:
                return next(self.chunks)
            except StopIteration:
                raise StopAsyncIteration from None

    disk = MemoryDisk()
    db = await load(disk, CAREFUL)
    async with trio.open_nursery() as nursery:
        await nursery.start(db.log_writer.run)
        await db.replace(Body(), E1 + 7)
        nursery.cancel_scope.cancel()
    assert (db.vote_zxid, db.joinable_zxid) == (E1 + 7, E1 + 7)
    assert (await load(disk, CAREFUL)).vote_zxid == E1 + 7


async def test_log_without_snapshot_is_rejected() -> None:
    disk = MemoryDisk(log(E1 + 1, E1 + 2))
    before = {name: bytes(data) for name, data in disk.files.items()}
    with pytest.raises(StorageError, match="there is a log but no snapshot"):
        await load(disk, Trust())
    assert disk.files == before


async def test_log_without_snapshot_loads_when_empty_snapshot_is_trusted() -> None:
    """The server then writes a snapshot, so that the option is needed only once."""
    disk = MemoryDisk(log(E1 + 1, E1 + 2))
    db = await load(disk, UPGRADE)
    assert db.vote_zxid == E1 + 2
    assert set(db.tree.nodes) >= {f"/n{E1 + 1:x}", f"/n{E1 + 2:x}"}
    again = await load(disk, Trust())
    assert again.tree.digest == db.tree.digest


async def test_log_gap_is_rejected_even_when_empty_snapshot_is_trusted() -> None:
    with pytest.raises(CorruptLog):
        await load(MemoryDisk(log(E1 + 2, E1 + 3)), UPGRADE)


async def test_corrupt_snapshot_is_not_treated_as_missing() -> None:
    disk = MemoryDisk({"snapshot.0": b"", **log(E1 + 1)})
    with pytest.raises(StorageError, match="none of the 1 snapshots can be used"):
        await load(disk, UPGRADE)


def test_initialize_marker_is_moved_into_log_dir(tmp_path: Path) -> None:
    folder = tmp_path / "version-2"
    folder.mkdir()
    move_initialize_marker(tmp_path, folder)
    assert list(folder.iterdir()) == []
    (tmp_path / INITIALIZE_MARKER).touch()
    move_initialize_marker(tmp_path, folder)
    assert [path.name for path in folder.iterdir()] == [INITIALIZE_MARKER]
    assert not (tmp_path / INITIALIZE_MARKER).exists()
