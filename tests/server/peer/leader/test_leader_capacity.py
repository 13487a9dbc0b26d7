"""A leader that alone lacks memory or disk space hands over, and a handover waits for a successor that progresses."""

import itertools

import pytest
import trio

from trioquorum.config import Settings
from trioquorum.errors import Code, RequestFailed, TrioquorumError
from trioquorum.events import Elected, LeaderLacksCapacity
from trioquorum.limits import Limits
from trioquorum.server.peer.learner import following
from trioquorum.testing import open_ensemble
from trioquorum_transports.memory import MemoryNetwork

MIB = 1 << 20
LIMITS = Limits(memory_bytes_max=8 * MIB)
SETTINGS = Settings(disk_reserve_bytes=MIB)


async def no_free_bytes():
    await trio.lowlevel.checkpoint()
    return 1000


def set_state(peer, state):
    peer.other_memory_bytes = {"memory": 7 * MIB, "marginal": 5 * MIB + MIB // 2, "unknown": None}.get(state, 0)
    if state == "disk":
        peer.disk.free_bytes = no_free_bytes


def subscribe(ensemble, kind):
    seen = []
    ensemble.subscribe(lambda _, event: seen.append(event) if isinstance(event, kind) else None)
    return seen


@pytest.mark.sampled(6)
@pytest.mark.slow
@pytest.mark.parametrize("own", ["memory", "disk"])
@pytest.mark.parametrize(
    "followers",
    [
        *(("ok", other) for other in ("ok", "memory", "disk", "marginal", "unknown")),
        ("memory", "disk"),
        ("ok", "ok", "ok", "memory"),
        ("ok", "ok", "disk", "unknown"),
    ],
    ids="-".join,
)
async def test_a_full_leader_hands_over_only_if_a_quorum_has_capacity(own, followers, autojump_clock):
    async with open_ensemble(MemoryNetwork(), peers=len(followers) + 1, limits=LIMITS, settings=SETTINGS) as ensemble:
        first = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/data", bytes(200_000))
        states = dict(zip([first, *(it for it in ensemble.peers if it != first)], [own, *followers], strict=True))
        elections, handovers = subscribe(ensemble, Elected), subscribe(ensemble, LeaderLacksCapacity)
        for peer, state in states.items():
            set_state(ensemble.peers[peer], state)
        await trio.sleep(40)
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            if 2 * followers.count("ok") > len(states):
                assert (states[leader], len(handovers), elections) == ("ok", 1, [])
                await client.create("/more")
            else:
                assert (leader, handovers, elections) == (first, [], [])
                with pytest.raises(RequestFailed) as failure:
                    await client.create("/more")
                assert failure.value.code == Code.SYSTEMERROR


@pytest.mark.slow
async def test_followers_that_do_not_report_capacity_are_not_chosen(autojump_clock, monkeypatch):
    async with open_ensemble(MemoryNetwork(), limits=LIMITS, settings=SETTINGS) as ensemble:
        first = await ensemble.wait_serving()
        with monkeypatch.context() as patch:
            patch.setattr(following, "append_capacity", lambda body, _: body)  # The reply of an earlier version.
            set_state(ensemble.peers[first], "disk")
            await trio.sleep(40)
            assert ensemble.leader() == first
        await trio.sleep(40)
        assert await ensemble.wait_serving() != first


@pytest.mark.parametrize("full", [0, 1])
async def test_a_requested_handover_prefers_a_follower_with_capacity(full, autojump_clock):
    async with open_ensemble(MemoryNetwork(), limits=LIMITS) as ensemble:
        leader = await ensemble.wait_serving()
        followers = [it for it in ensemble.peers if it != leader]
        set_state(ensemble.peers[followers[full]], "memory")
        assert await ensemble.peers[leader].leadership.hand_over() == followers[1 - full]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("flush_s", "leaves"), list(itertools.product([0.06, 0.15], [False, True])))
@pytest.mark.slow
async def test_a_handover_waits_for_slow_flushes_under_load(flush_s, leaves, autojump_clock):
    async def write(ensemble, name):
        async with ensemble.client() as client:
            for number in itertools.count():
                try:
                    await client.create(f"/{name}-{number}")
                except TrioquorumError:
                    await trio.sleep(0.01)

    async with open_ensemble(MemoryNetwork(), settings=Settings(tick_time_ms=200)) as ensemble:
        leader = await ensemble.wait_serving()
        for peer in ensemble.peers.values():
            peer.disk.flush_latency_s = flush_s
        async with trio.open_nursery() as nursery:
            for name in "abcdef":
                nursery.start_soon(write, ensemble, name)
            await trio.sleep(1.01)
            elections = subscribe(ensemble, Elected)
            successor = await ensemble.peers[leader].leadership.hand_over(leaves=leaves)
            await trio.sleep(3)
            assert (ensemble.leader(), elections) == (successor, [])
            nursery.cancel_scope.cancel()
