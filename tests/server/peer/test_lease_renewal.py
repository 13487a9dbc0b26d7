"""Lease renewals write nothing, and are confirmed only by a leader that has a quorum and has refreshed the session."""

from contextlib import AsyncExitStack
from itertools import combinations

import pytest
import trio

from tests.kit.frame_client import session, sync
from tests.kit.raw_clients import create, ephemeral, get_data, request
from tests.protocol.ensembles.free_space import RESERVE, ensemble_of_disks
from tests.server.peer.leadership import deposable
from trioquorum.client import Code, RequestFailed, recipes
from trioquorum.config import Settings
from trioquorum.events import SessionExpired
from trioquorum.simulator.checkers.sessions import _role_and_service
from trioquorum.simulator.java_peers import emulate_java
from trioquorum.testing import open_ensemble
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Op
from trioquorum.wire.renewal import RENEWAL, RENEWED
from trioquorum_transports.memory import MemoryNetwork

SHAPES = {
    "standalone": {"peers": 1, "alone": True},
    "one-voter": {"peers": 1, "observers": 1},
    "observer-master": {"observers": 1, "observer_masters": (1, 2, 3)},
    "five": {"peers": 5},
    "weighted": {"groups": (1, 1, 1), "weights": (0, 1, 1)},
}


async def hold(stack, ensemble, *peers):
    """Return a client of ``peers`` and the handle of a lock that it holds until ``stack`` closes."""
    client = await stack.enter_async_context(ensemble.client(*peers))
    return client, await stack.enter_async_context(recipes.Lock(client, f"/lock{client.session}").held())


async def writes_during(ensemble, seconds):
    database = ensemble.peers[await ensemble.wait_serving()].database
    before = database.last_zxid
    await trio.sleep(seconds)
    return database.last_zxid - before


async def is_confirmed(raw, xid=100):
    await raw.send(request(xid, Op.SYNC, RENEWAL))
    return {RENEWED: True, RENEWAL: False}[(await raw.reply()).body]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
async def test_idle_holders_send_neither_writes_nor_pings(autojump_clock, shape):
    async with open_ensemble(MemoryNetwork(), **SHAPES[shape]) as ensemble, AsyncExitStack() as stack:
        await ensemble.wait_serving()
        holders = [await hold(stack, ensemble, peer) for peer in ensemble.peers]
        assert await writes_during(ensemble, 25) == 0
        assert not any(handle.lost or client.shared_session.core.pongs for client, handle in holders)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("java", [ids for size in (1, 2) for ids in combinations((1, 2, 3), size)], ids=str)
async def test_a_holder_writes_if_a_link_to_the_leader_is_zookeepers(autojump_clock, java):
    """Observer 3 replicates from follower 1, which replicates from leader 2."""
    async with open_ensemble(MemoryNetwork(), peers=2, observers=1, observer_masters=(1,), start=False) as ensemble:
        emulate_java(ensemble, java, 0)
        await ensemble.start(2, 1)
        assert await ensemble.wait_serving() == 2
        await ensemble.start(3)
        await ensemble.wait_serving()
        assert ensemble.peers[3].established.master == 1
        for peer in (1, 3):
            async with AsyncExitStack() as stack:
                _, handle = await hold(stack, ensemble, peer)
                assert bool(await writes_during(ensemble, 12)) == bool({peer, 1, 2} & set(java))
                assert not handle.lost


@pytest.mark.slow
async def test_a_holder_chooses_its_heartbeat_on_each_connection(autojump_clock):
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble, AsyncExitStack() as stack:
        emulate_java(ensemble, [1], 0)
        await ensemble.start(3, 2, 1)
        assert await ensemble.wait_serving() == 3
        _, handle = await hold(stack, ensemble, 1, 2)
        for peer in (1, 2, 1, 2):
            await ensemble.stop(3 - peer)
            await trio.sleep(2)
            assert bool(await writes_during(ensemble, 12)) == (peer == 1)
            await ensemble.start(3 - peer)
            await ensemble.wait_serving()
        assert not handle.lost


@pytest.mark.slow
async def test_leases_survive_full_disks(autojump_clock):
    async with ensemble_of_disks(observers=1) as (ensemble, disks), AsyncExitStack() as stack:
        await ensemble.wait_serving()
        holders = [await hold(stack, ensemble, peer) for peer in ensemble.peers]
        for peer in ensemble.peers:
            disks.leave(peer, RESERVE // 2)
        await trio.sleep(60)
        for client, handle in holders:
            with pytest.raises(RequestFailed) as refusal:
                await client.create("/more")
            assert refusal.value.code is Code.SYSTEMERROR
            assert not handle.lost


@pytest.mark.sampled(2)
@pytest.mark.parametrize("change", ["handover", "crash", "remove-leader", "remove-follower"])
@pytest.mark.slow
async def test_leases_survive_a_change_of_leader_or_membership(autojump_clock, change):
    settings = Settings(reconfig_enabled=True, super_digest=digest_id(b"super:secret"))
    async with open_ensemble(MemoryNetwork(), settings=settings) as ensemble, AsyncExitStack() as stack:
        leader = await ensemble.wait_serving()
        holders = [await hold(stack, ensemble, peer, peer % 3 + 1) for peer in ensemble.peers]
        await trio.sleep(3.79)  # just before a renewal
        leaving = leader % 3 + 1 if change == "remove-follower" else leader
        if change.startswith("remove"):
            await holders[0][0].add_auth("digest", b"super:secret")
            await holders[0][0].reconfig(leaving=[leaving])
        await (ensemble.crash if change == "crash" else ensemble.stop)(leaving)
        assert await writes_during(ensemble, 15) == 0
        assert not any(handle.lost for _, handle in holders)


@pytest.mark.daily
@pytest.mark.parametrize(("voters", "at"), [(3, "leader"), (3, "observer"), (5, "leader"), (5, "follower")])
async def test_a_deposed_leader_confirms_no_renewal(autojump_clock, voters, at):
    async with (
        deposable(voters) as (ensemble, minority, depose),
        session(ensemble, minority[at], timeout_ms=40_000) as raw,
    ):
        assert await is_confirmed(raw)
        await depose()
        with pytest.raises(trio.TooSlowError):
            await is_confirmed(raw, 101)
        ensemble.heal()


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(1, 2), (1, 3), (4, 1), (4, 2), (4, 3), (4, 5)])
async def test_a_moved_session_is_renewed_only_on_its_new_connection(autojump_clock, first, second):
    async with open_ensemble(MemoryNetwork(), observers=2, observer_masters=(1,), start=False) as ensemble:
        await ensemble.start(3, 2, 1, 4, 5)
        assert await ensemble.wait_serving() == 3
        async with session(ensemble, first) as old, session(ensemble, second, old) as new:
            assert not await is_confirmed(old)
            assert await is_confirmed(new)


async def test_a_session_whose_expiry_is_in_flight_is_not_renewed(autojump_clock):
    async with open_ensemble(MemoryNetwork(), flush_latency_s=0.1) as ensemble:
        await ensemble.wait_serving()
        expired = set()
        ensemble.subscribe(lambda _, event: isinstance(event, SessionExpired) and expired.add(event.session))
        for peer in ensemble.peers:
            async with session(ensemble, peer, timeout_ms=4000) as raw:
                await ensemble.wait_until(lambda: raw.session in expired)
                await raw.send(request(1, Op.SYNC, RENEWAL))
                assert await raw.receive() is None


@pytest.mark.parametrize("shape", ["standalone", "observer-master"])
async def test_pipelined_renewals_keep_their_order_and_need_a_global_session(autojump_clock, shape):
    settings = Settings(local_sessions=True, local_sessions_upgrading=True)
    async with open_ensemble(MemoryNetwork(), settings=settings, flush_latency_s=0.01, **SHAPES[shape]) as ensemble:
        await ensemble.wait_serving()
        for peer in ensemble.peers:
            async with session(ensemble, peer) as raw:
                assert await is_confirmed(raw) == (shape == "standalone")  # which has no local sessions
                await raw.send(
                    *(ephemeral(1, f"/e{peer}"), request(2, Op.SYNC, RENEWAL), sync(3, "/"), get_data(4, "/")),
                    *(request(5, Op.SYNC, RENEWAL), create(6, f"/n{peer}"), sync(7, "/")),
                )
                replies = [await raw.reply() for _ in range(7)]
                assert [(reply.xid, reply.err) for reply in replies] == [(xid, 0) for xid in range(1, 8)]
                assert [reply.xid for reply in replies if reply.body == RENEWED] == [2, 5]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("stale", ["clock", "timeout"])
@pytest.mark.parametrize("peer", [1, 3, 4], ids=["follower", "leader", "observer"])
async def test_a_confirmation_covers_the_full_timeout_despite_stale_leader_state(autojump_clock, peer, stale):
    """The leader was paused in the middle of a wake-up, or the client's previous server reports a lower timeout."""
    async with open_ensemble(MemoryNetwork(), start=False, **SHAPES["observer-master"]) as ensemble:
        await ensemble.start(3, 2, 1, 4)
        assert await ensemble.wait_serving() == 3
        async with session(ensemble, peer) as raw:
            await trio.sleep(10.3)
            _, leader = _role_and_service(ensemble.peers[3].database)
            if stale == "clock":
                leader.now = leader.read_clock() - 5
            else:
                leader.touch({raw.session: 4000})
            promised_ms = trio.current_time() * 1000 + raw.timeout_ms
            confirmed = await is_confirmed(raw)
            assert confirmed == (leader.tracker.next_deadline() >= promised_ms)
            assert confirmed or stale == "timeout"


@pytest.mark.slow
@pytest.mark.sampled(5)
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("session_age_s", [1, 3, 5, 5.7, 9])
async def test_a_new_holder_has_time_to_be_parked_and_try_an_isolated_server(autojump_clock, session_age_s, writes):
    """The write that acquires a lock confirms only an earlier time, so it must not postpone the first renewal."""
    settings = Settings(keep_connections=True)
    async with open_ensemble(MemoryNetwork(), peers=5, settings=settings) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client(*ensemble.peers) as client:
            await trio.sleep(session_age_s)
            async with recipes.Lock(client, "/lock") as handle:
                await trio.sleep(1)
                if writes:
                    await client.set("/lock", b"")
                ensemble.network.break_links("peer1", f"peer{leader}")
                ensemble.partition([1])
                ensemble.partition([2])
                await trio.sleep(10)
                assert not handle.lost
