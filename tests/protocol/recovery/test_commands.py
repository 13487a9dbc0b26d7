"""The guarantees of ``restore``, ``import``, ``recover``, ``log truncate`` and ``purge`` for damaged or mixed data."""

import shutil
from types import SimpleNamespace

import pytest
import trio

from tests.protocol.recovery.disks import (
    PAIR,
    WRITES,
    directory_with,
    disk_states,
    files_in,
    imported,
    on_directory,
    recovered,
    restored,
    unchecked_ensemble,
    without,
)
from tests.simulator.kit import events_of
from trioquorum.errors import StorageError
from trioquorum.events import HistoryKept
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import purge, truncate
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.system.clocks import wall_clock_ms
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import archive, restoring
from trioquorum.tools.backup.create import back_up_directory
from trioquorum.tools.backup.directory import load_directory
from trioquorum.zab.losses import LossKind


def loaded(files):
    with directory_with(files) as data_dir:
        return trio.run(load_directory, data_dir)


def of_zookeeper():
    return disk_states()["ZooKeeper's directory"].files


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "restore"])
def test_data_is_kept_from_empty_servers_that_started_before_its_last_write(command):
    """Timestamps cannot tell these two histories apart; only the cluster id that the command assigns can."""
    files = imported(of_zookeeper()) if command == "import" else trio.run(restored, of_zookeeper())

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            for peer in ensemble.peers.values():
                peer.wall_offset_ms = -60_000
            for _ in range(3):  # The new ensemble reaches a higher epoch and zxid.
                await ensemble.stop()
                await ensemble.start(1, 2)
                await ensemble.wait_serving()
                async with ensemble.client(1, 2) as client:
                    await client.create("/new", sequence=True)
            ensemble.peers[3].disk = MemoryDisk(files)
            await ensemble.start(3)
            await ensemble.wait_until(lambda: ensemble.peers[3].established or events_of(ensemble, HistoryKept))
            assert set(WRITES) <= set(ensemble.peers[3].database.tree.nodes), "the data was discarded"
            assert "cluster id mismatch" in events_of(ensemble, HistoryKept)[0].event.reason

    run(0, scenario)


def test_import_of_an_incomplete_replica_is_incomplete():
    loss = loaded(imported(disk_states()["newest log lost"].files)).loss
    assert loss is not None, "the loss was dropped"
    assert loss.kind is LossKind.SHORT_LOG


def test_truncated_directory_of_zookeeper_is_incomplete():
    files = on_directory(of_zookeeper(), truncate, loaded(of_zookeeper()).zxid - 1)
    loss = loaded(files).loss
    assert loss is not None, "the truncation was not recorded"
    assert loss.kind is LossKind.TRUNCATED


def test_restore_accepts_the_root_of_a_volume(tmp_path):
    (tmp_path / "volume/lost+found").mkdir(parents=True)
    (tmp_path / "volume/version-2.old").mkdir()
    with directory_with(of_zookeeper()) as source:
        trio.run(back_up_directory, tmp_path / "backup", source)
    restoring.restore(tmp_path / "backup", [tmp_path / "volume"])
    assert set(WRITES) <= set(loaded(files_in(tmp_path / "volume")).tree.nodes)


def test_restore_allows_for_the_elections_since_the_backup(tmp_path):
    day_s = 24 * 3600
    tree = loaded(of_zookeeper()).tree
    archive.write(tmp_path / "backup", tree, source="test", epoch=1, now_ms=wall_clock_ms() - 1000 * day_s)
    restoring.restore(tmp_path / "backup", [tmp_path / "data"])
    assert loaded(files_in(tmp_path / "data")).accepted > day_s


def test_backup_of_recovered_data_restores_a_peer_of_the_same_ensemble():
    files = trio.run(recovered, disk_states()["current"].files)
    assert loaded(trio.run(restored, files)).origin.cluster_id == loaded(files).origin.cluster_id


def test_backup_refuses_a_torn_snapshot():
    with pytest.raises(StorageError, match="run `trioquorum recover /"):
        trio.run(restored, disk_states()["torn snapshot"].files)


def test_recover_replaces_a_torn_snapshot_with_an_older_one():
    nodes = loaded(trio.run(recovered, disk_states()["torn snapshot"].files)).tree.nodes
    assert set(WRITES) <= set(nodes)
    assert nodes[PAIR[0]].data == nodes[PAIR[1]].data, "half of a multi"


def test_recover_ignores_the_epoch_of_an_incomplete_replica():
    disks = disk_states()
    newer_epoch = disks["newest log lost"].files | {"acceptedEpoch": b"9", "currentEpoch": b"9"}
    with directory_with(newer_epoch) as incomplete, directory_with(disks["current"].files) as complete:
        assert trio.run(restoring.plan_recovery, [incomplete, complete]).chosen.data_dir == complete


def test_log_of_zookeeper_3_4_is_refused_with_the_setting_that_loads_it():
    with pytest.raises(StorageError, match=r"snapshot\.trust\.empty=true"):
        loaded(without(of_zookeeper(), SNAPSHOT))


@pytest.mark.parametrize(("free_bytes", "kept"), [(1 << 30, 3), (1000, 1)])
def test_purge_keeps_one_snapshot_on_a_nearly_full_disk(free_bytes, kept, monkeypatch):
    files = disk_states()["current"].files
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 30, free=free_bytes))
    files = on_directory(files, purge, None, 3)
    assert len(sorted_by_zxid(files, SNAPSHOT)) == kept
    assert set(WRITES) <= set(loaded(files).tree.nodes)
