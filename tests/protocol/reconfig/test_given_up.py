"""A reconfiguration from before the configuration file took over is ignored (quorum-protocol §19)."""

import json

import pytest
import trio
from msgspec import structs

from tests.protocol.reconfig.fleet import open_fleet
from tests.protocol.reconfig.random_operator import server_lines
from tests.protocol.recovery.disks import files_of, recovered, restored, resynced, without
from trioquorum.config.server import MembershipSource
from trioquorum.config.zookeeper.servers import next_dynamic_file
from trioquorum.events import LinkRefused, MembershipKept, MembershipProposed
from trioquorum.server.storage.epochs import MEMBERSHIP_FILE
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT


async def found_reconfigured(fleet):
    """Run the servers 1 to 4, remove 4 by a reconfiguration, and stop all of them. Return the earlier files of 1."""
    fleet.members = {sid: fleet.add_machine(sid) for sid in (1, 2, 3, 4)}
    fleet.distribute()
    await fleet.start()
    await fleet.write()
    earlier = files_of(fleet.machine(1))
    await fleet.reconfigure(leaving=[4])
    await fleet.switch_off(fleet.retire(4))
    fleet.distribute()
    await fleet.check()
    await fleet.stop()
    return earlier


async def delete_membership(fleet):
    fleet.give_up_reconfigurations()
    for sid in fleet.members:
        del fleet.machine(sid).disk.files[MEMBERSHIP_FILE]
    await fleet.start()
    await fleet.check()


async def fill_disks(fleet, command):
    """Put the result of ``command`` for the data of server 1 on all members."""
    fleet.give_up_reconfigurations()
    files = await command(files_of(fleet.machine(1)))
    for sid in fleet.members:
        fleet.machine(sid).disk = MemoryDisk(files)
    fleet.distribute()


async def start_former_servers(fleet):
    await fleet.ensemble.start(*(machine.id for machine in fleet.former))
    await trio.sleep(10)


def write_as_version_0_2(fleet):
    for sid in fleet.members:
        files = fleet.machine(sid).disk.files
        origin = json.loads(files["origin"])
        origin.pop("file_epoch", None)
        files["origin"] = bytearray(json.dumps(origin).encode())


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("has_served", [False, True], ids=["before the first term", "after it"])
@pytest.mark.parametrize("command", [restored, recovered])
async def test_vote_of_a_lost_server_is_ignored(command, has_served, autojump_clock):
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        fleet.retire(2, 3)
        del fleet.former[-1]  # Two lost servers would be a quorum of their own.
        fleet.members |= {sid: fleet.add_machine(sid) for sid in (5, 6)}
        await fill_disks(fleet, command)
        await fleet.start(1)
        if not has_served:
            await start_former_servers(fleet)
        await fleet.start(5, 6)
        await fleet.check()
        if has_served:
            await start_former_servers(fleet)
        await fleet.check()


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("upgraded", [False, True], ids=["own files", "files of 0.2.0"])
async def test_deleted_membership_returns_neither_from_the_log_nor_from_a_removed_server(upgraded, autojump_clock):
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        await delete_membership(fleet)
        fleet.members |= {sid: fleet.add_machine(sid) for sid in (5, 6)}
        fleet.distribute()
        await fleet.start(5, 6)
        await fleet.wait_serving()
        await fleet.restart(1, 2, 3)
        await fleet.stop(crash=True)
        if upgraded:
            write_as_version_0_2(fleet)
        await fleet.start(1)
        await start_former_servers(fleet)
        await fleet.start(2, 3)
        await fleet.wait_serving()
        await fleet.start(5, 6)
        await fleet.check()


@pytest.mark.slow
async def test_second_deletion_gives_up_the_reconfiguration_that_followed_the_first(autojump_clock):
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        await delete_membership(fleet)
        await fleet.reconfigure(leaving=[3])
        await fleet.switch_off(fleet.retire(3))
        fleet.distribute()
        await fleet.stop()
        await delete_membership(fleet)
        await start_former_servers(fleet)
        await fleet.check()


@pytest.mark.slow
async def test_server_that_missed_a_later_reconfiguration_adopts_it(autojump_clock):
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        await delete_membership(fleet)
        await fleet.stop(1)
        fleet.members[5] = fleet.add_machine(5, "observer")
        fleet.distribute(5)
        await fleet.start(5)
        await fleet.reconfigure(server_lines([fleet.members[5]]))
        await fleet.stop()
        await fleet.start()
        await fleet.check()


async def test_proposal_in_the_history_that_a_leader_sends_is_ignored(autojump_clock):
    async with open_fleet() as fleet:
        earlier = await found_reconfigured(fleet)
        await delete_membership(fleet)
        await fleet.stop(1)
        data = {name: content for name, content in earlier.items() if name.startswith((LOG, SNAPSHOT))}
        fleet.machine(1).disk = MemoryDisk(without(files_of(fleet.machine(1)), LOG, SNAPSHOT) | data)
        fleet.ensemble.trace.clear()
        await fleet.start(1)
        await fleet.check()
        assert not [it for it in fleet.ensemble.trace if isinstance(it.event, MembershipProposed)]


async def test_proposal_that_zookeeper_files_kept_across_a_restore_is_ignored(tmp_path, autojump_clock):
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        proposal = "\n".join([*server_lines([fleet.members[1]]), f"version={fleet.reconfigured_at + 1:x}"])
        await fill_disks(fleet, restored)
        next_dynamic_file(tmp_path / "zoo.cfg").write_text(proposal)
        machine = fleet.machine(1)
        source = MembershipSource(tmp_path / "zoo.cfg", proposal=proposal)
        machine.config = structs.replace(machine.config, membership_source=source)
        fleet.ensemble.trace.clear()
        await fleet.start()
        await fleet.check()
        assert not [it for it in fleet.ensemble.trace if isinstance(it.event, MembershipProposed)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("versioned", [(1,), (3,), (1, 2), (1, 2, 3)], ids=str)
async def test_restored_servers_agree_if_some_have_a_dynamic_file(versioned, autojump_clock):
    """The version of a dynamic file is older than the restore, but the file is the one that has taken over."""
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        version = fleet.reconfigured_at
        await fill_disks(fleet, restored)
        fleet.given_up, fleet.reconfigured_at = set(), version
        for machine in map(fleet.machine, versioned):
            machine.config = structs.replace(machine.config, config_version=version)
        await fleet.start()
        await fleet.check()


@pytest.mark.slow
async def test_recovered_server_with_a_stale_file_names_a_remedy_that_works(autojump_clock):
    """The resynced servers keep the membership, which the recovered one has given up."""
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        for sid, command in {1: recovered, 2: resynced, 3: resynced}.items():
            fleet.machine(sid).disk = MemoryDisk(await command(files_of(fleet.machine(sid))))
        fleet.distribute(1, listed=[*fleet.members.values(), fleet.former[0].config.me])
        await fleet.start()
        await fleet.ensemble.wait_until(lambda: isinstance(fleet.ensemble.trace[-1].event, LinkRefused), 120)
        refusals = [it.event.reason for it in fleet.ensemble.trace if isinstance(it.event, LinkRefused)]
        assert "list them in this server's file" in refusals[-1]
        await fleet.stop(1)
        fleet.distribute(1)
        await fleet.start(1)
        await fleet.check()


@pytest.mark.slow
async def test_empty_server_that_adopts_a_former_servers_list_names_a_remedy_that_works(autojump_clock):
    """Without data, it cannot tell that list from a current one that its file has missed."""
    async with open_fleet() as fleet:
        await found_reconfigured(fleet)
        fleet.former = fleet.retire(2, 3)[:1]
        fleet.members |= {sid: fleet.add_machine(sid) for sid in (5, 6)}
        await fill_disks(fleet, restored)
        fleet.given_up = set()
        fleet.machine(1).disk = MemoryDisk()
        fleet.ensemble.trace.clear()
        await fleet.start(1)
        await start_former_servers(fleet)
        assert MEMBERSHIP_FILE in fleet.machine(1).disk.files
        await fleet.start(5, 6)
        await trio.sleep(120)
        assert fleet.machine(1).established is None
        warnings = [it.event for it in fleet.ensemble.trace if isinstance(it.event, MembershipKept) and it.peer == 1]
        assert "remove version-2/membership" in warnings[-1].reason
        await fleet.switch_off([*fleet.former, fleet.machine(1)])
        del fleet.machine(1).disk.files[MEMBERSHIP_FILE]
        await fleet.start(1)
        await fleet.check()
