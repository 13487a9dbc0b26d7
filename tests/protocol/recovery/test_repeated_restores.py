"""Restores and recoveries in any order never reuse a zxid, and never fall back to the data that they replaced."""

import shutil
from itertools import product

import pytest
import trio

from tests.protocol.recovery.disks import WRITES, directory_with, disk_states, files_in, files_of, unchecked_ensemble
from tests.protocol.recovery.kit import NOW_MS
from tests.simulator.kit import events_of
from trioquorum.errors import StorageError
from trioquorum.events import HistoryKept
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import archive, restoring
from trioquorum.tools.backup.directory import load_directory
from trioquorum.zab.restores import clock_epoch

DAY_MS = 86_400_000


@pytest.fixture
def clock(monkeypatch):
    now = [NOW_MS]
    monkeypatch.setattr(restoring, "wall_clock_ms", lambda: now[0])
    return now


@pytest.fixture
def backups(tmp_path):
    """An old backup, a new one, and one of an ensemble that was itself restored an hour ago."""
    with directory_with(disk_states()["current"].files) as source:
        tree = trio.run(load_directory, source).tree
    made = {"old": (1, 400 * DAY_MS), "new": (7, 0), "restored": (clock_epoch(NOW_MS - 3_600_000), DAY_MS)}
    for name, (epoch, age_ms) in made.items():
        archive.write(tmp_path / name, tree, source="test", epoch=epoch, now_ms=NOW_MS - age_ms)
    return [tmp_path / name for name in made]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("wiped", "pause_ms"), [(".", 5000), ("version-2", 0), ("version-2", -DAY_MS)])
def test_every_restore_starts_above_all_earlier_epochs(wiped, pause_ms, backups, clock, tmp_path):
    data, seen = tmp_path / "data", 0
    for backup in (each for pair in product(backups, repeat=2) for each in pair):
        restoring.restore(backup, [data])
        accepted = int(files_in(data)["acceptedEpoch"])
        assert accepted > seen
        seen = accepted + 5  # elections
        shutil.rmtree(data / wiped)
        clock[0] += pause_ms


def test_recovering_the_same_data_twice_uses_new_epochs(clock):
    epochs = []
    for _ in range(2):
        with directory_with(disk_states()["current"].files) as data:
            epochs.append(trio.run(restoring.plan_recovery, [data]).epoch)
        clock[0] += 5000
    assert epochs[1] > epochs[0] + 5


def test_restore_is_not_skipped_where_zookeeper_has_run_since(backups, tmp_path):
    restoring.restore(backups[0], [tmp_path / "data"])
    (tmp_path / "data/version-2/log.900000001").touch()
    with pytest.raises(StorageError, match="is not empty"):
        restoring.restore(backups[0], [tmp_path / "data"])


def test_recover_refuses_to_choose_between_ensembles():
    ours, theirs = (disk_states()[name].files for name in ("current", "restored"))
    with directory_with(ours) as one, directory_with(theirs) as other, pytest.raises(StorageError, match="cluster id"):
        trio.run(restoring.plan_recovery, [one, other])


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("missed", [(1,), (3,), (1, 2)])
def test_restored_servers_do_not_follow_one_that_an_earlier_restore_started(missed, backups, clock, tmp_path):
    """Each server is restored by a command of its own, at its own time, into a new directory."""

    async def restore(ensemble, sid):
        await trio.sleep(10)
        ensemble.peers[sid].wall_offset_ms = NOW_MS - WALL_CLOCK_START_MS
        clock[0] = NOW_MS + int(trio.current_time() * 1000)
        data = tmp_path / f"data{clock[0]}"
        restoring.restore(backups[0], [data])
        ensemble.peers[sid].disk = MemoryDisk(files_in(data))

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            for sid in ensemble.peers:
                await restore(ensemble, sid)
            await ensemble.start(1, 2)
            await ensemble.wait_serving(1, 2)
            await ensemble.start(3)
            await ensemble.wait_serving()
            async with ensemble.client(1) as client:
                await client.create("/bad")
            await trio.sleep(3)
            await ensemble.stop()
            restored = [sid for sid in ensemble.peers if sid not in missed]
            for sid in restored:
                await restore(ensemble, sid)
            await ensemble.start(*missed, restored[0])
            await ensemble.wait_until(lambda: events_of(ensemble, HistoryKept))
            assert "/bad" not in ensemble.peers[restored[0]].database.tree.nodes
            await ensemble.stop()
            for sid in missed:
                await restore(ensemble, sid)
            await ensemble.start()
            await ensemble.wait_serving()
            await trio.sleep(3)
            for peer in ensemble.peers.values():
                assert {*WRITES, "/bad"} & set(peer.database.tree.nodes) == set(WRITES)
                assert b'"fence":0' in files_of(peer)["origin"]

    run(0, scenario)
