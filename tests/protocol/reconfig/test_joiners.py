"""A server that the leader's list does not name follows without a vote until it is added (quorum-protocol §19.10)."""

import pytest
import trio

from tests.protocol.reconfig.fleet import open_fleet
from tests.protocol.reconfig.random_operator import server_lines
from trioquorum.events import StateChanged
from trioquorum.server.storage.epochs import MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE


async def start_with_joiner(fleet, voters):
    """Start ``voters`` and then server 9, whose own file lists it as an observer."""
    fleet.members = {sid: fleet.add_machine(sid) for sid in voters}
    fleet.distribute()
    await fleet.start()
    await fleet.write()
    fleet.members[9] = fleet.add_machine(9, "observer")
    fleet.distribute(9)
    await fleet.start(9)
    await fleet.write()
    return fleet.machine(9)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("role", ["participant", "observer"])
@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)], ids=str)
async def test_joiner_that_is_listed_as_an_observer_gets_the_role_that_it_is_added_with(voters, role, autojump_clock):
    async with open_fleet() as fleet:
        joiner = await start_with_joiner(fleet, voters)
        assert joiner.state == "following"
        assert not {MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE} & joiner.disk.files.keys()
        fleet.members[9] = fleet.with_role(9, role)
        await fleet.reconfigure(server_lines([fleet.members[9]]))
        await fleet.check()
        await fleet.check_minorities()


@pytest.mark.parametrize("voters", [(1,), (1, 2, 3)], ids=str)
async def test_no_role_ends_when_a_joiner_becomes_a_voter(voters, autojump_clock):
    async with open_fleet() as fleet:
        await start_with_joiner(fleet, voters)
        fleet.members[9] = fleet.with_role(9, "participant")
        fleet.ensemble.trace.clear()
        await fleet.reconfigure(server_lines([fleet.members[9]]))
        await fleet.check()
        assert not [it for it in fleet.ensemble.trace if isinstance(it.event, StateChanged)]


async def test_joiner_that_became_a_voter_confirms_its_leader_to_a_restarted_voter(autojump_clock):
    async with open_fleet() as fleet:
        await start_with_joiner(fleet, (1, 2))
        fleet.members[9] = fleet.with_role(9, "participant")
        await fleet.reconfigure(server_lines([fleet.members[9]]))
        fleet.ensemble.trace.clear()
        await fleet.restart(3 - fleet.find_leader())
        assert not [it for it in fleet.ensemble.trace if "an observer's vote" in repr(it.event)]


@pytest.mark.parametrize("voters", [(1, 2), (1, 2, 3)], ids=str)
async def test_observer_that_is_added_by_the_file_observes_after_a_handover(voters, autojump_clock):
    async with open_fleet() as fleet:
        joiner, leader = await start_with_joiner(fleet, voters), fleet.find_leader()
        fleet.distribute()
        await fleet.restart(*(sid for sid in voters if sid != leader))
        await fleet.machine(fleet.find_leader()).leadership.hand_over()
        await fleet.restart(leader)
        assert joiner.state == "observing"
        await fleet.check()


async def test_joiner_still_follows_after_a_handover(autojump_clock):
    async with open_fleet() as fleet:
        joiner = await start_with_joiner(fleet, (1, 2, 3))
        await fleet.machine(fleet.find_leader()).leadership.hand_over()
        await fleet.write()
        assert joiner.state == "following"


async def test_joiner_has_no_vote(autojump_clock):
    async with open_fleet() as fleet:
        await start_with_joiner(fleet, (1, 2))
        await fleet.stop(3 - fleet.find_leader(), crash=True)
        await trio.sleep(60)
        assert not any(fleet.machine(sid).established for sid in fleet.running)


async def test_unlisted_observer_observes_if_reconfiguration_is_disabled(autojump_clock):
    async with open_fleet() as fleet:
        fleet.reconfig_enabled = False
        assert (await start_with_joiner(fleet, (1, 2, 3))).state == "observing"
