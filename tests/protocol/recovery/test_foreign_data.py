"""Files and histories that look like a server's own: stray snapshots, restores of one backup, symbolic links."""

import pytest
import trio

from tests.protocol.recovery.disks import (
    WRITES,
    directory_with,
    disk_states,
    files_in,
    files_of,
    own_disk,
    unchecked_ensemble,
    without,
    without_newest,
)
from tests.protocol.recovery.kit import NOW_MS, origin, play
from tests.server.storage.kit import E1, directory, load
from tests.simulator.kit import events_of
from trioquorum.errors import CorruptSnapshot, StorageError
from trioquorum.events import DamageRepaired, HistoryKept
from trioquorum.server.storage.completeness import encode_complete
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import truncate
from trioquorum.server.storage.set_aside import set_aside
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import restoring
from trioquorum.tools.backup.create import back_up_directory
from trioquorum.tree.data_tree import DataTree


async def serve(files, path, *, alone, count=1, pause_s=100):
    """Create znodes on a server or an ensemble that starts from ``files``, and return the files of server 1."""
    async with unchecked_ensemble(1 if alone else 3, alone=alone) as ensemble:
        await trio.sleep(pause_s)
        for peer in ensemble.peers.values():
            peer.disk, peer.wall_offset_ms = MemoryDisk(files), NOW_MS - WALL_CLOCK_START_MS
        await ensemble.start()
        await ensemble.wait_serving()
        async with ensemble.client(1) as client:
            for number in range(count):
                await client.create(f"{path}{number}")
            await ensemble.peers[1].database.take_snapshot()
            await client.create(path)
        await trio.sleep(3)
        return files_of(ensemble.peers[1])


def served(files, path, **options):
    return run(0, lambda: serve(files, path, **options))


def stray_files(other, kind):
    newest = {sorted_by_zxid(other, prefix)[-1][1] for prefix in (SNAPSHOT, LOG)}
    names = {
        "snapshot": [name for name in newest if name.startswith(SNAPSHOT)],
        "snapshot and log": newest,
        "all": [name for name in other if name.startswith((LOG, SNAPSHOT))],
    }
    return {name: other[name] for name in names[kind]}


KINDS = ("snapshot", "snapshot and log", "all")


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "copied_in"), [*((kind, False) for kind in KINDS), ("all", True)])
def test_newer_files_of_another_ensemble_on_one_member_do_not_replace_the_data(kind, copied_in):
    own = disk_states()["current"].files
    stray = stray_files(served({}, "/other", alone=False, count=60), kind)

    async def scenario(ensemble):
        await ensemble.stop()
        for peer in ensemble.peers.values():
            peer.disk = own_disk(peer.id, own)
        ensemble.peers[1].disk = own_disk(1, (without(own, LOG, SNAPSHOT) if copied_in else own) | stray)
        ensemble.peers[1].disk.copied_in = copied_in
        await ensemble.start()
        await ensemble.wait_serving(2, 3)
        await ensemble.wait_until(lambda: events_of(ensemble, DamageRepaired) or events_of(ensemble, HistoryKept))
        assert set(WRITES) <= set(ensemble.peers[ensemble.leader()].database.tree.nodes)

    play([own] * 3, scenario)


def test_copied_files_of_another_ensemble_are_replaced_if_the_leader_is_further():
    stray = stray_files(served({}, "/other", alone=False, count=30), "snapshot and log")

    async def main():
        async with unchecked_ensemble() as ensemble:
            await ensemble.start()
            await ensemble.wait_serving()
            await trio.sleep(3)
            await ensemble.stop(1)
            side_files = without(files_of(ensemble.peers[1]), LOG, SNAPSHOT)
            ensemble.peers[1].disk = own_disk(1, side_files | stray)
            ensemble.peers[1].disk.copied_in = True
            async with ensemble.client(2) as client:
                for number in range(40):
                    await client.create(f"/later{number}")
            await ensemble.start(1)
            await ensemble.wait_serving()
            assert set(ensemble.peers[1].database.tree.nodes) == set(ensemble.peers[2].database.tree.nodes)

    run(0, main)


@pytest.mark.parametrize("kind", KINDS)
def test_standalone_server_refuses_newer_files_of_another_server(kind):
    files = served({}, "/own", alone=True) | stray_files(served({}, "/other", alone=True, count=20, pause_s=9), kind)
    with pytest.raises(CorruptSnapshot, match="remove origin"):
        trio.run(load, MemoryDisk(files))
    assert "/other0" in trio.run(load, MemoryDisk(without(files, "origin"))).tree.nodes


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("snapshot", [E1 + 3, E1 + 4], ids=["logged", "restored"])
async def test_own_snapshot_that_a_crash_left_unrecorded_is_accepted(alone, snapshot):
    files = directory({0: DataTree()}, [E1 + 1, E1 + 2, E1 + 3])
    files |= directory({snapshot: (await load(MemoryDisk(files))).tree})
    files |= origin(epoch=1, committed=f"{E1 + 1:x}", tracked=True, alone=alone) | {"complete": encode_complete(E1 + 1)}
    db = await load(MemoryDisk(files))
    assert (db.last_zxid, db.completeness.loss) == (snapshot, None)


def test_log_that_is_lost_after_a_truncation_is_noticed():
    with directory_with(disk_states()["current"].files) as data_dir:
        trio.run(truncate, data_dir, sorted_by_zxid(files_in(data_dir), LOG)[-1][0])
        files = files_in(data_dir)
    assert trio.run(load, MemoryDisk(files)).completeness.usable
    files = without_newest(files, LOG)
    assert not trio.run(load, MemoryDisk(files)).completeness.usable
    with directory_with(files) as data_dir, pytest.raises(StorageError, match="the truncation kept"):
        trio.run(back_up_directory, data_dir.with_name("backup"), data_dir)


# Histories that were restored from one backup


def restored_files(monkeypatch, now_ms):
    monkeypatch.setattr(restoring, "wall_clock_ms", lambda: now_ms)
    with directory_with(disk_states()["current"].files) as data_dir:
        trio.run(back_up_directory, data_dir.with_name("backup"), data_dir)
        restoring.restore(data_dir.with_name("backup"), [data_dir.with_name("restored")])
        return files_in(data_dir.with_name("restored"))


@pytest.mark.parametrize("alone", [False, True])
def test_histories_from_one_restore_share_no_zxids_and_are_not_recovered_together(alone, monkeypatch):
    files = restored_files(monkeypatch, NOW_MS)
    twins = [served(files, path, alone=alone, pause_s=pause_s) for path, pause_s in (("/p", 100), ("/q", 200))]
    one, other = (trio.run(load, MemoryDisk(each)) for each in twins)
    assert one.last_zxid >> 32 != other.last_zxid >> 32
    assert one.origin.gaps[-1].term != other.origin.gaps[-1].term
    with directory_with(twins[0]) as a, directory_with(twins[1]) as b, pytest.raises(StorageError, match="different"):
        trio.run(restoring.plan_recovery, [a, b])


def test_ensembles_from_one_backup_do_not_mix_even_if_their_epochs_coincide(monkeypatch):
    files = restored_files(monkeypatch, NOW_MS + 1_000_000)  # Their clocks are behind, and so do not decide the epoch.
    one, other = (served(files, path, alone=False, pause_s=pause_s) for path, pause_s in (("/p", 100), ("/q", 200)))
    assert one["currentEpoch"] == other["currentEpoch"]

    async def scenario(ensemble):
        await ensemble.wait_until(lambda: events_of(ensemble, HistoryKept), 20)
        assert "restored separately" in events_of(ensemble, HistoryKept)[0].event.reason
        await ensemble.wait_serving(2, 3)

    play([other, one, one], scenario)
    with directory_with(one) as a, directory_with(other) as b, pytest.raises(StorageError, match="in epoch"):
        trio.run(restoring.plan_recovery, [a, b])


# Symbolic links


@pytest.mark.parametrize("command", ["resync", "recover", "restore"])
def test_linked_directories_stay_on_their_volume(command, tmp_path):
    files = disk_states()["current"].files
    for name in ("data", "logs"):
        (tmp_path / "volume" / name).mkdir(parents=True)
        (tmp_path / name).mkdir()
        (tmp_path / name / "version-2").symlink_to(tmp_path / "volume" / name)
    for name, content in () if command == "restore" else files.items():
        (tmp_path / "volume" / ("logs" if name.startswith((LOG, "complete")) else "data") / name).write_bytes(content)
    data, logs = tmp_path / "data", tmp_path / "logs"
    if command == "resync":
        set_aside(data / "version-2", logs / "version-2")
    elif command == "recover":
        trio.run(restoring.recover, trio.run(restoring.plan_recovery, [data], logs))
    else:
        with directory_with(files) as source:
            trio.run(back_up_directory, tmp_path / "backup", source)
        restoring.restore(tmp_path / "backup", [data], [logs])
    assert (data / "version-2").is_symlink()
    assert (logs / "version-2").is_symlink()
    assert "acceptedEpoch" in files_in(data)
    assert not files_in(logs)
