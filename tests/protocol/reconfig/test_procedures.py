"""Every procedure of the manual, on an ensemble of every origin, leaves the fault tolerance of the new list."""

import itertools

import pytest
import trio

from tests.kit.samples import sample
from tests.protocol.reconfig.sites import INITIAL, open_site
from tests.protocol.recovery.disks import files_of, restored, without
from trioquorum.server.peer.election.link_monitor import PROBE_INTERVAL_TICKS
from trioquorum.server.storage.memory_disk import MemoryDisk

THREE, FIVE = (1, 2, 3), (1, 2, 3, 4, 5)

ORIGINS = ("off", "unused", "used", "ZooKeeper", "ZooKeeper, off", "0.1.0", "0.1.0 after ZooKeeper 3.5.7")
DISABLED = ("off", "ZooKeeper, off", "0.1.0 after ZooKeeper 3.5.7")


async def found(site, origin):
    """Start the servers of the site's file, on the data and with the settings that ``origin`` has left."""
    ensemble = site.ensemble
    site.settings["reconfig_enabled"] = origin not in DISABLED
    await site.start(*site.file)
    if origin == "used":
        await site.reconfigure()
    await site.write()
    for sid in site.file:
        await ensemble.peers[sid].database.take_snapshot()
    await ensemble.stop()
    if origin.startswith("0.1.0"):
        site.store_initial_list("membership.next" if origin in DISABLED else "membership", *site.file)
    if origin.startswith("ZooKeeper"):
        site.settings["config_version"] = 0 if origin in DISABLED else INITIAL
        for sid in site.file:
            ensemble.peers[sid].disk = MemoryDisk(without(files_of(ensemble.peers[sid]), "origin", "complete"))
    await site.start(*site.file)
    await site.write()


async def grow(site):
    site.edit(FIVE)
    await site.start(4, 5)
    await site.ensemble.wait_serving()
    await site.restart(*THREE)


async def shrink(site):
    site.edit(THREE)
    await site.restart(*THREE)


async def change_address(site):
    await site.lose(3)
    site.edit(THREE, moved=[3])
    await site.start(3)
    await site.ensemble.wait_serving()
    await site.restart(1, 2)


async def move_all(site):
    await site.ensemble.stop()
    site.edit(THREE, moved=THREE)
    await site.start(*THREE)


async def promote_observers(site):
    site.edit(FIVE)
    await site.restart(4, 5)
    await site.restart(*THREE)


async def replace(site):
    await site.lose(3)
    await site.start(3)


async def restore(site):
    await site.ensemble.stop()
    files = await restored(files_of(site.ensemble.peers[1]))
    site.edit((2, 4, 6))
    for sid in site.file:
        site.ensemble.peers[sid].disk = MemoryDisk(files)
    await site.start(*site.file)


PROCEDURES = {
    grow: (THREE, ()),
    shrink: (FIVE, ()),
    change_address: (THREE, ()),
    move_all: (THREE, ()),
    promote_observers: (THREE, (4, 5)),
    replace: (THREE, ()),
    restore: (THREE, ()),
}
"""The voters and the observers before each procedure."""


async def apply_remedy(site):
    """Do what a refused start or ``status`` advises, and return False if neither objects."""
    ensemble = site.ensemble
    if site.refusals:
        assert all("remove version-2/membership" in str(refusal) for refusal in site.refusals)
        await ensemble.stop()
        for sid in site.file:
            del ensemble.peers[sid].disk.files["membership"]
        await site.start(*site.file)
        return True
    await ensemble.wait_serving()
    problems = [problem for sid in site.file for problem in await site.problems(sid)]
    if problems:
        assert all("`trioquorum members`" in problem for problem in problems)
        await site.reconfigure()
    return bool(problems)


async def check_fault_tolerance(site):
    """Stop the servers that the file omits, and then each largest minority of its voters in turn."""
    ensemble, listed = site.ensemble, site.listed
    await ensemble.wait_until(
        lambda: all(ensemble.peers[sid].configs[0].members == listed.members for sid in site.file)
    )
    if removed := set(ensemble.running()) - site.file.keys():
        await ensemble.stop(*removed)
    await site.write()
    assert [await site.problems(sid) for sid in site.file] == [[]] * len(site.file)
    for minority in itertools.combinations(sorted(listed.voters), (len(listed.voters) - 1) // 2):
        await ensemble.crash(*minority)
        await site.write()
        await site.start(*minority)
        await ensemble.wait_serving()


CASES = list(itertools.product(PROCEDURES, ORIGINS))
REPORTED = [(change_address, "unused"), (grow, "0.1.0 after ZooKeeper 3.5.7")]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(("procedure", "origin"), sample(CASES, quick=REPORTED[:1], long=[*REPORTED[1:], *CASES[2::6]]))
async def test_procedure_gives_the_fault_tolerance_of_the_new_list(procedure, origin, autojump_clock):
    async with open_site() as site:
        site.edit(*PROCEDURES[procedure])
        await found(site, origin)
        await procedure(site)
        assert await apply_remedy(site) == (origin == "used" and procedure not in (replace, restore))
        await check_fault_tolerance(site)


ROLLING = [grow, shrink, change_address, promote_observers]


@pytest.mark.daily
@pytest.mark.parametrize("procedure", sample(ROLLING, quick=[grow], long=ROLLING[1:]))
async def test_no_link_is_reported_as_broken_between_the_restarts_of_a_slow_operator(procedure, autojump_clock):
    """``status --strict`` would fail, and the manual's rolling restart would wait for ever."""
    async with open_site() as site:
        ensemble, restart = site.ensemble, site.restart

        async def restart_slowly(*ids):
            for sid in sorted(ids, key=lambda sid: sid == ensemble.leader()):
                await restart(sid)
                await trio.sleep(2 * PROBE_INTERVAL_TICKS * ensemble.peers[sid].config.tick_time_ms / 1000)
                reports = {each: await site.read_conf(each, "unreachedVoters") for each in ensemble.running()}
                assert not any(reports.values()), f"after the restart of {sid}: {reports}"

        site.edit(*PROCEDURES[procedure])
        await site.start(*site.file)
        await site.write()
        site.restart = restart_slowly
        await procedure(site)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("listed", [(1, 2, 4), (1, 2, 3, 4)], ids=str)
@pytest.mark.parametrize("origin", sample(["unused", "ZooKeeper", "0.1.0"], quick=["unused"], long=0))
async def test_first_reconfiguration_replaces_a_dead_server(origin, listed, autojump_clock):
    async with open_site() as site:
        site.edit(THREE)
        await found(site, origin)
        await site.lose(3)
        site.edit(listed)
        await site.start(4)
        await site.write()
        site.edit((1, 2, 4))
        await site.reconfigure()
        await site.restart(4)
        await check_fault_tolerance(site)
