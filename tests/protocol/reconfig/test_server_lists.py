"""A list that is not the membership never outranks the file, but a leader still needs its quorum."""

import os

import pytest
import trio
from msgspec import structs

from tests.kit.samples import sample
from tests.protocol.reconfig.kit import SETTINGS, operator, stored
from tests.protocol.reconfig.sites import open_site
from trioquorum.errors import RequestFailed
from trioquorum.events import MembershipProposed, PortBlocked
from trioquorum.testing import open_ensemble, server_line
from trioquorum_transports.memory import MemoryNetwork

THREE, FIVE = (1, 2, 3), (1, 2, 3, 4, 5)


async def found(site, voters=THREE, **settings):
    site.edit(voters)
    site.settings |= settings
    await site.start(*voters)
    await site.write()
    return site.ensemble.leader()


async def assert_no_leader(ensemble):
    await trio.sleep(30)
    assert ensemble.leader() is None


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "enabled", "crash_s"),
    sample(
        [
            (name, enabled, step / 200)
            for name in ("membership", "membership.next")
            for enabled in (True, False)
            for step in range(12)
        ],
        quick=2,
        long=4,
    ),
)
async def test_stored_initial_list_becomes_a_former_list(name, enabled, crash_s, autojump_clock):
    """Server 1 lacks a write, and forms a quorum of the edited file with two servers that lack it too."""
    async with open_site(flush_latency_s=0.01) as site:
        ensemble = site.ensemble
        await found(site, reconfig_enabled=enabled)
        site.edit(FIVE)
        await site.start(4, 5)
        await site.write()
        await ensemble.stop(1, 4, 5)
        await site.write()
        await ensemble.stop()
        site.edit(THREE)
        site.store_initial_list(name, *FIVE)
        site.edit(FIVE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.start, 1, 4, 5)
            await trio.sleep(crash_s + 0.001)
            await ensemble.crash()
        await site.start(1, 4, 5)
        await assert_no_leader(ensemble)
        assert [stored(ensemble, sid) for sid in (1, 4, 5)] == [(None, None)] * 3
        await site.start(2)
        await site.write()
        await ensemble.stop(2)
        await site.write()


async def test_initial_list_in_a_snapshot_counts_if_no_other_list_is_known(autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        await found(site)
        await ensemble.peers[1].database.take_snapshot()
        await ensemble.stop()
        del ensemble.peers[1].disk.files["origin"]
        site.edit(FIVE)
        await site.start(1)
        assert [each.voters for each in ensemble.peers[1].former] == [set(THREE)]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("reconfigured", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
async def test_disabled_followers_store_no_change_and_elect_no_second_leader(reconfigured, restarts, autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        leader = await found(site)
        followers = sorted(set(THREE) - {leader})
        if reconfigured:
            await site.reconfigure()
        before = stored(ensemble, leader)
        site.settings["reconfig_enabled"] = False
        await site.restart(*followers)
        site.settings["reconfig_enabled"] = True
        site.edit(FIVE)
        await site.start(4, 5)
        await site.reconfigure()
        await site.write()
        assert [stored(ensemble, sid) for sid in followers] == [before] * 2
        await ensemble.crash(leader, 4, 5)
        if restarts:
            await ensemble.crash(*followers)
            await ensemble.start(*followers)
        await assert_no_leader(ensemble)
        await site.start(leader, 4, 5)
        await site.write()


async def leave_change_pending(site, leader, members):
    """Propose ``members``, which include the servers 5 and 6, and cut those off before they acknowledge it."""
    await site.start(5, 6)
    await site.ensemble.wait_serving()
    async with operator(site.ensemble, leader, request_timeout_ms=1000) as client:
        site.ensemble.partition([1, 2, 3, 4], [5, 6])
        with pytest.raises(RequestFailed):
            await client.reconfig(new_members=[server_line(sid) for sid in members])


async def test_pending_change_becomes_a_former_list_if_reconfiguration_is_disabled(autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        leader = await found(site)
        site.edit((*THREE, 5, 6))
        await leave_change_pending(site, leader, (leader, 5, 6))
        await ensemble.stop(leader)
        site.edit(THREE)
        site.settings["reconfig_enabled"] = False
        await site.start(leader)
        assert stored(ensemble, leader) == (None, None)
        assert [each.voters for each in ensemble.peers[leader].former] == [{leader, 5, 6}]


@pytest.mark.slow
async def test_first_change_survives_a_restart_although_it_replaces_every_address(autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        leader = await found(site)
        site.edit((*THREE, 5, 6))
        await leave_change_pending(site, leader, (5, 6))
        await ensemble.crash(*THREE)
        await ensemble.start(*THREE)
        assert site.refusals == []
        ensemble.heal()
        await ensemble.wait_until(lambda: ensemble.leader() in (5, 6))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_established", [True, False])
async def test_new_server_knows_the_list_that_a_pending_change_replaces(is_established, autojump_clock):
    """NEWLEADER has only the pending list. Without the other one, the new server could complete the change alone."""
    async with open_site(flush_latency_s=0.01) as site:
        ensemble = site.ensemble
        leader = await found(site)
        site.edit((*THREE, 5, 6))
        await leave_change_pending(site, leader, (leader, 5, 6))
        await site.lose(5)
        await ensemble.crash(6)
        ensemble.heal()
        if not is_established:
            await ensemble.crash(*THREE)
            await ensemble.start(*THREE)
        files = ensemble.peers[5].disk.files
        await site.start(5)
        await ensemble.wait_until(lambda: int(files.get("currentEpoch", b"0")) > 0)
        await ensemble.crash()
        await site.start(5)
        assert any(isinstance(it.event, MembershipProposed) for it in ensemble.trace if it.peer == 5)
        assert [each.voters for each in ensemble.peers[5].former] == [set(THREE)]


async def test_list_before_the_first_change_does_not_return_when_the_membership_is_removed(autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        await found(site, FIVE)
        site.edit((4, 5))
        await site.reconfigure()
        await ensemble.stop(*THREE)
        await ensemble.stop()
        for sid in (4, 5):
            del ensemble.peers[sid].disk.files["membership"]
        await site.start(4, 5)
        await site.write()


async def test_standalone_server_shows_no_list(autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=1, alone=True, settings=SETTINGS) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            assert "server." not in (await client.get_config())[0]


# Problems for ``trioquorum status``


async def test_only_a_server_that_was_started_with_an_outranked_file_reports_it(autojump_clock, tmp_path):
    file = tmp_path / "peers.toml"
    file.touch()
    async with open_site(file) as site:
        await found(site)
        site.edit((1, 2))
        await site.reconfigure()
        site.edit(THREE)
        await site.restart(1)
        assert await site.problems(2) == []
        (problem,) = await site.problems(1)
        assert "ignores the servers in its configuration file" in problem
        os.utime(file, (1, 1))
        assert await site.problems(1) == [], "a rolling restart with the corrected file must be able to proceed"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["quorum", "election"])
async def test_blocked_port_is_reported_until_it_is_free(kind, autojump_clock):
    async with open_site() as site:
        ensemble = site.ensemble
        follower = min(set(THREE) - {await found(site)})
        site.edit(THREE, moved=[follower])
        address = getattr(site.file[follower], kind)
        blocker = await ensemble.network.transport(f"peer{follower}").listen(address, frame_bytes_max=100)
        await site.reconfigure()
        await trio.sleep(10)
        (problem,) = await site.problems(follower)
        assert problem.startswith(f"cannot bind its {kind} port {address}")
        assert {it.event.kind for it in ensemble.trace if isinstance(it.event, PortBlocked)} == {kind}
        await blocker.aclose()
        await trio.sleep(10)
        assert await site.problems(follower) == []


async def test_blocked_client_port_is_reported(autojump_clock):
    """The server has no TLS key, so it serves only its plain port."""
    async with open_site() as site:
        await found(site)
        secure = structs.replace(site.file[1].client, scheme="tls", port=2281)
        site.file[1] = structs.replace(site.file[1], secure_client=secure)
        await site.reconfigure()
        await site.write()
        assert await site.problems(1) == [f"cannot bind its client port {secure}"]
