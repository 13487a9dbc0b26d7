"""A given-up list is adopted only if the restored ensemble still uses it (quorum-protocol §19)."""

from itertools import product

import pytest
import trio
from msgspec import structs

from tests.protocol.reconfig.fleet import WALL_OFFSET_MS, open_fleet
from tests.protocol.reconfig.random_operator import server_lines
from tests.protocol.recovery.disks import files_of, recovered, restored, resynced
from trioquorum.events import LinkRefused, VotersWithoutData
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.tools.backup import restoring

pytestmark = pytest.mark.slow


async def grow_to_five(fleet):
    """Run the servers 1 to 3, and add 4 and 5 by a reconfiguration. Return the entries of all five."""
    fleet.members = {sid: fleet.add_machine(sid) for sid in (1, 2, 3)}
    fleet.distribute()
    await fleet.start()
    await fleet.write()
    fleet.members |= {sid: fleet.add_machine(sid) for sid in (4, 5)}
    fleet.distribute()
    await fleet.start(4, 5)
    await fleet.reconfigure(server_lines([fleet.members[4], fleet.members[5]]))
    return list(fleet.members.values())


async def restore_on(fleet, *ids):
    await fleet.stop()
    files = await restored(files_of(fleet.machine(1)))
    for sid in ids:
        fleet.machine(sid).disk = MemoryDisk(files)
    fleet.distribute()


async def follow_the_advice_about_lists(fleet):
    """Restart the restored servers 1 and 2, which wait because they have seen another list."""
    assert not any(fleet.machine(sid).established for sid in (1, 2))
    waits = [it.event for it in fleet.ensemble.trace if isinstance(it.event, VotersWithoutData)]
    assert "lists differ" in waits[-1].reason
    await fleet.stop(1, 2)
    await fleet.start(1, 2)


async def start_in_turn(fleet, *groups):
    for group in groups:
        await fleet.start(*group)
        await trio.sleep(10)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("order", [[(3, 4, 5), (1, 2)], [(1, 2), (3,), (4, 5)], [(1, 2, 3, 4, 5)]], ids=str)
async def test_restored_servers_with_the_original_file_join_the_grown_ensemble(order, autojump_clock):
    async with open_fleet() as fleet:
        entries = await grow_to_five(fleet)
        await restore_on(fleet, *fleet.members)
        fleet.distribute(1, 2, listed=entries[:3])
        fleet.distribute(3, 4, 5, version=fleet.reconfigured_at)
        await start_in_turn(fleet, *order)
        await fleet.check()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("is_dynamic", "order"), [(False, [(1, 2), (3,)]), (True, [(1, 2), (3,)]), (True, [(1, 3), (2,)])], ids=str
)
async def test_restored_server_whose_file_has_removed_members_joins(is_dynamic, order, autojump_clock):
    async with open_fleet() as fleet:
        entries, version = await grow_to_five(fleet), fleet.reconfigured_at
        await fleet.reconfigure(leaving=[4, 5])
        await fleet.switch_off(fleet.retire(4, 5))
        await restore_on(fleet, 1, 2, 3)
        fleet.distribute(2, version=fleet.reconfigured_at)
        fleet.distribute(3, listed=entries, version=version if is_dynamic else 0)
        await start_in_turn(fleet, *order)
        await fleet.check()


async def recover_first_and_resync_others(fleet):
    await fleet.stop()
    for sid in fleet.members:
        machine = fleet.machine(sid)
        machine.disk = MemoryDisk(await (recovered if sid == 1 else resynced)(files_of(machine)))


async def test_recovered_server_adopts_the_list_of_the_resynced_ones(autojump_clock):
    async with open_fleet() as fleet:
        *others, last = await grow_to_five(fleet)
        await recover_first_and_resync_others(fleet)
        respelled = structs.replace(last, client=structs.replace(last.client, host="0.0.0.0"))
        fleet.distribute(1, listed=[*others, respelled])
        await fleet.start()
        await fleet.check()


async def test_recovered_server_whose_file_lacks_members_names_a_remedy_that_works(autojump_clock):
    """This cannot be told from a restore onto fewer servers, one of which is resynced."""
    async with open_fleet() as fleet:
        entries = await grow_to_five(fleet)
        await recover_first_and_resync_others(fleet)
        fleet.distribute(1, listed=entries[:3])
        await fleet.start()
        await trio.sleep(120)
        refusals = [it.event.reason for it in fleet.ensemble.trace if isinstance(it.event, LinkRefused)]
        assert any("list them in this server's file" in reason for reason in refusals)
        await fleet.stop(1)
        fleet.distribute(1)
        await fleet.start(1)
        await fleet.check()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("has_served", [False, True], ids=["before the first term", "after it"])
@pytest.mark.parametrize("disk", ["old", "empty", "resynced"])
async def test_longer_list_of_a_member_that_was_not_restored_is_ignored(disk, has_served, autojump_clock):
    async with open_fleet() as fleet:
        await grow_to_five(fleet)
        await fleet.stop()
        former = fleet.retire(4, 5)
        await restore_on(fleet, 1, 2)
        if has_served:
            await start_in_turn(fleet, (1, 2))
            await fleet.stop()
        if disk == "empty":
            fleet.machine(3).disk = MemoryDisk()
        elif disk == "resynced":
            fleet.machine(3).disk = MemoryDisk(await resynced(files_of(fleet.machine(3))))
        await fleet.ensemble.start(former[0].id)
        await start_in_turn(fleet, (3,), (1, 2))
        assert [len(fleet.machine(sid).configs[0].voters) for sid in (1, 2, 3)] == [3, 3, 5]
        await fleet.stop(3)
        if not has_served:
            await fleet.ensemble.stop(former[0].id)
            await follow_the_advice_about_lists(fleet)
        await fleet.write()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_served", [False, True], ids=["before the first term", "after it"])
@pytest.mark.parametrize(
    ("backup", "missed"),
    [("same", "stopped"), ("same", "running"), ("other", "stopped"), ("other", "running"), ("other", "never started")],
)
async def test_list_of_a_member_from_an_earlier_restore_is_ignored(
    backup, missed, has_served, autojump_clock, monkeypatch
):
    async with open_fleet() as fleet:
        monkeypatch.setattr(
            restoring, "wall_clock_ms", lambda: WALL_CLOCK_START_MS + WALL_OFFSET_MS + int(trio.current_time() * 1000)
        )
        await grow_to_five(fleet)
        sources = {"other": files_of(fleet.machine(1))}
        await fleet.write()
        await fleet.stop()
        if backup == "other":
            fleet.acknowledged.pop()
        sources["same"] = files_of(fleet.machine(1))
        await restore_on(fleet, *fleet.members)
        fleet.distribute(version=fleet.reconfigured_at)
        if missed != "never started":
            await start_in_turn(fleet, (1, 2, 3))
            await fleet.stop(*((1, 2) if missed == "running" else (1, 2, 3)))
        await trio.sleep(60)
        fleet.retire(4, 5)
        for sid in (1, 2):
            fleet.machine(sid).disk = MemoryDisk(await restored(sources[backup]))
            if has_served:
                fleet.ensemble.network.cut(fleet.machine(sid).node, fleet.machine(3).node)
        fleet.distribute(1, 2)
        await start_in_turn(fleet, (1, 2) if missed == "running" else (3, 1, 2))
        fleet.ensemble.network.heal_all()
        await trio.sleep(90)
        assert [len(fleet.machine(sid).configs[0].voters) for sid in (1, 2, 3)] == [3, 3, 5]
        await fleet.stop(3)
        if not has_served:
            await follow_the_advice_about_lists(fleet)
        await fleet.write()


def find_reporters(fleet):
    return {it.peer for it in fleet.ensemble.trace if it.event.__struct_config__.tag == "second_leader"}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("reconfig_enabled", [False, True])
@pytest.mark.parametrize("order", [[(3, 4, 5), (1, 2)], [(1, 2), (4, 5, 3)]], ids=str)
async def test_two_leaders_are_logged_with_a_remedy_that_works(order, reconfig_enabled, autojump_clock):
    async with open_fleet() as fleet:
        entries = await grow_to_five(fleet)
        fleet.reconfig_enabled = reconfig_enabled
        await restore_on(fleet, *fleet.members)
        fleet.give_up_reconfigurations()
        fleet.distribute(1, 2, listed=entries[:3])
        assert not find_reporters(fleet)
        for one, other in product((1, 2), (3, 4, 5)):  # Restored servers that see another list would wait.
            fleet.ensemble.network.cut(fleet.machine(one).node, fleet.machine(other).node)
        await start_in_turn(fleet, *order)
        fleet.ensemble.network.heal_all()
        await trio.sleep(60)
        assert find_reporters(fleet) >= {1, 2, 3}
        await fleet.stop(1, 2)
        for sid in (1, 2):
            fleet.machine(sid).disk = MemoryDisk(await resynced(files_of(fleet.machine(sid))))
        fleet.distribute()
        await fleet.start(1, 2)
        await fleet.check()
