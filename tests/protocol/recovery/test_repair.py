"""Self-repair: when it happens, when it is refused, the scrub, and files that contradict each other."""

import os

import pytest
import trio

from tests.protocol.recovery.disks import (
    WRITES,
    directory_with,
    disk_states,
    files_of,
    resynced,
    unchecked_ensemble,
    without,
)
from tests.protocol.recovery.kit import damaged, origin, play
from tests.server.storage.kit import E1, E2, E3, directory, load, set_data
from tests.simulator.kit import events_of
from trioquorum.errors import CorruptLog, StorageError
from trioquorum.events import BestReplicaIncomplete, DamageFound, DamageRepaired, Events, RepairBlocked
from trioquorum.server.peer.leader.standalone import FORK_EPOCHS
from trioquorum.server.storage.disk import RealDisk
from trioquorum.server.storage.epochs import Membership
from trioquorum.server.storage.log_format import encode_records
from trioquorum.server.storage.log_writer import DiskSpaceMonitor
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import encode_origin, were_copied_in
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.seeded import run
from trioquorum.tree.data_tree import DataTree
from trioquorum.zab.reconfig import parse_config


@pytest.mark.parametrize("count", [1, 2])
def test_damaged_members_copy_from_an_intact_one_and_keep_their_files(count):
    files, log = damaged()

    async def scenario(ensemble):
        await ensemble.wait_serving(1, 2, 3)
        for peer in list(ensemble.peers.values())[:count]:
            assert set(WRITES) <= set(peer.database.tree.nodes)
            assert log in peer.disk.quarantine.files.values()
            assert not (await load(MemoryDisk(files_of(peer)))).completeness.loss
        assert len(events_of(ensemble, DamageFound)) == len(events_of(ensemble, DamageRepaired)) == count

    play([files] * count + [disk_states()["current"].files] * (3 - count), scenario)


@pytest.mark.parametrize("third", ["damaged", "behind", "empty"])
def test_no_leader_is_established_if_every_copy_is_damaged(third):
    files, log = damaged()

    async def scenario(ensemble):
        await ensemble.wait_until(lambda: ensemble.leader() or events_of(ensemble, RepairBlocked), 120)
        assert ensemble.leader() is None
        assert log in files_of(ensemble.peers[1]).values()
        await ensemble.stop(1)
        ensemble.peers[1].disk = MemoryDisk(
            files_of(ensemble.peers[1]) | without(intact, "complete", "accepted", "tmp")
        )
        await ensemble.start(1)
        await ensemble.wait_serving(1, 2, 3)
        assert set(WRITES) <= set(ensemble.peers[3].database.tree.nodes)

    intact = disk_states()["current"].files
    play([files, files, files if third == "damaged" else disk_states()[third].files], scenario)


def test_resync_on_all_servers_waits_and_says_why():
    async def scenario(ensemble):
        await ensemble.wait_until(lambda: ensemble.leader() or events_of(ensemble, BestReplicaIncomplete))
        assert "version-2.aside-N" in events_of(ensemble, BestReplicaIncomplete)[0].event.remedy

    play([trio.run(resynced, disk_states()["current"].files)] * 3, scenario)


@pytest.mark.parametrize("how", ["flipped", "removed"])
@pytest.mark.parametrize("prefix", [LOG, SNAPSHOT])
async def test_scrub_repairs_a_running_server(autojump_clock, prefix, how):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        await ensemble.start()
        async with ensemble.client() as client:
            for number in range(10):
                await client.create(f"/n{number}")
        await trio.sleep(40)
        assert not events_of(ensemble, DamageFound)
        disk = ensemble.peers[1].disk
        _, name = sorted_by_zxid(disk.files, prefix)[-1]
        disk.files[name][len(disk.files[name]) // 2] ^= 1
        content = bytes(disk.files[name])
        if how == "removed":
            del disk.files[name]
        await ensemble.wait_until(lambda: events_of(ensemble, DamageRepaired))
        assert (content in disk.quarantine.files.values()) == (how == "flipped")
        assert "/n9" in (await load(MemoryDisk(files_of(ensemble.peers[1])))).tree.nodes
        await trio.sleep(70)
        assert len(events_of(ensemble, DamageFound)) == 1


def test_data_that_may_be_a_members_gets_a_new_identity_when_served_standalone():
    states = disk_states()

    async def scenario():
        async with unchecked_ensemble(1, alone=True) as ensemble:
            ensemble.peers[1].disk = MemoryDisk(states["ZooKeeper's directory"].files)
            for _ in range(2):
                await ensemble.start()
                await ensemble.wait_serving()
                db = ensemble.peers[1].database
                assert set(WRITES) <= set(db.tree.nodes)
                assert db.last_zxid >> 32 == 1 + FORK_EPOCHS
                assert db.origin.cluster_id
                await ensemble.stop()

    run(0, scenario)


# Files that contradict each other


@pytest.mark.parametrize("later", [[], [[E2 + 1]]])
async def test_returning_log_inside_a_recorded_gap_is_damage(later):
    files = directory({0: DataTree()}, [E1 + 1, E1 + 2], [E1 + 3], *later) | origin(gaps=[[E1 + 2, E2, False]])
    with pytest.raises(CorruptLog, match="history continued from 0x100000002"):
        await load(MemoryDisk(files))


async def test_impossible_operation_reveals_a_missing_log_without_digests():
    files = directory({0: DataTree()}, [E1 + 1], [E2 + 1], [E3 + 1])
    files[f"log.{E3 + 1:x}"] += encode_records([set_data(E3 + 2, f"/n{E2 + 1:x}", b"")])
    assert (await load(MemoryDisk(files))).last_zxid == E3 + 2
    with pytest.raises(CorruptLog, match="fails with NONODE"):
        await load(MemoryDisk(without(files, f"log.{E2 + 1:x}")))


def test_origin_of_other_data_is_noticed():
    states = disk_states()
    files = states["another ensemble"].files | {"origin": states["current"].files["origin"]}
    with pytest.raises(CorruptLog, match="remove origin"):
        trio.run(load, MemoryDisk(files))


async def test_log_that_zookeeper_wrote_after_a_restore_is_loaded():
    restored = {"origin": encode_origin(100, 5, 7, rolled_back=True)}
    assert (await load(MemoryDisk(directory({5: DataTree()}, [6, 7]) | restored))).last_zxid == 7
    with pytest.raises(StorageError, match="still has the old logs"):
        await load(MemoryDisk(directory({5: DataTree()}, [4, 5, 6, 7]) | restored))


def config_text(version, *voters):
    return "".join(f"server.{sid}=h:{sid}1:{sid}2:participant\n" for sid in voters) + f"version={version:x}"


async def test_truncated_or_missing_membership_never_leaves_one_voter_a_quorum():
    text = config_text(E1 + 5, 1, 2, 3).encode()
    for size in (None, *range(len(text))):
        disk = MemoryDisk({} if size is None else {"membership": text[:size]})
        try:
            membership = await Membership.load(disk, parse_config(config_text(0, 1)))
        except StorageError as error:
            assert "membership cannot be read" in str(error)  # noqa: PT017
        else:
            await membership.reconcile(text)
            assert membership.last_seen.voters == {1, 2, 3}


async def test_membership_that_contradicts_the_config_znode_is_refused():
    disk = MemoryDisk({"membership": config_text(E1 + 5, 1).encode()})
    membership = await Membership.load(disk, parse_config(config_text(0, 1)))
    with pytest.raises(StorageError, match="membership has other voters"):
        await membership.reconcile(config_text(E1 + 5, 1, 2, 3).encode())


@pytest.mark.realtime
async def test_only_replacing_every_data_file_counts_as_a_restore():
    files = {"log.1": b"", "snapshot.0": b"", "complete": b""}
    with directory_with(files) as data_dir, RealDisk(data_dir / "version-2") as disk:
        await trio.sleep(0.05)
        os.utime(disk.path / "log.1")
        assert not were_copied_in([disk])
        os.utime(disk.path / "snapshot.0")
        assert were_copied_in([disk])


@pytest.mark.parametrize("volumes", [(1, 1), (1, 2)])
async def test_free_space_is_tracked_for_each_volume(volumes):
    data, logs = MemoryDisk(), MemoryDisk({"log.1": bytes(1000)})
    data.volume, logs.volume = volumes
    space = DiskSpaceMonitor((data, logs), 0, Events())
    await space.measure()
    assert space.free_bytes == space.log_free_bytes
    assert space.snapshot_free_bytes - space.log_free_bytes == (0 if volumes == (1, 1) else 1000)
