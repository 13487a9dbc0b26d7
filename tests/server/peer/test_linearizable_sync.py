"""A leader answers ``sync``, and calls a session expired, only after a quorum has confirmed that it still leads."""

from functools import partial

import pytest
import trio

from tests.kit.frame_client import Raw
from tests.kit.raw_clients import connect_frame
from tests.kit.samples import sample
from tests.server.peer.leadership import deposable
from trioquorum.config import Settings
from trioquorum.errors import RequestFailed
from trioquorum.server.peer.learner_master.handler import LearnerHandler
from trioquorum.testing import open_ensemble
from trioquorum.testing.peer import PerfectOracle
from trioquorum.wire.client import session_password
from trioquorum.wire.records import ConnectResponse
from trioquorum_transports.memory import MemoryNetwork

node = "peer{}".format


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("java", [False, True], ids=["native", "zookeeper-followers"])
@pytest.mark.parametrize(
    ("voters", "at"),
    sample(
        [(3, "leader"), (3, "observer"), (5, "leader"), (5, "follower")],
        quick=[(3, "leader"), (3, "observer")],
        long=0,
    ),
)
async def test_sync_under_a_deposed_leader_never_returns_stale_data(autojump_clock, voters, at, java):
    async with (
        deposable(voters, java=java) as (ensemble, minority, depose),
        ensemble.client(minority[at], session_timeout_ms=40_000) as reader,
    ):
        await reader.create("/n", b"old")
        await reader.sync("/n")
        await depose()
        async with ensemble.client(1) as writer:
            await writer.set("/n", b"new")
        assert (await reader.get("/n"))[0] == b"old"
        with pytest.raises(RequestFailed):
            await reader.sync("/n")
        ensemble.network.heal_all()


@pytest.fixture
def pings(monkeypatch):
    sent, real = [], LearnerHandler.ping

    def ping(self, *arguments, **options):
        sent.append(self.sid)
        real(self, *arguments, **options)

    monkeypatch.setattr(LearnerHandler, "ping", ping)
    return sent


@pytest.mark.parametrize(("voters", "at_leader", "rounds"), [(3, True, 2), (3, False, 0), (5, False, 2), (1, True, 0)])
async def test_concurrent_syncs_share_confirmations(autojump_clock, pings, voters, at_leader, rounds):
    network = MemoryNetwork()
    async with open_ensemble(network, peers=voters, settings=Settings(tick_time_ms=20_000)) as ensemble:
        leader = await ensemble.wait_serving()
        for peer in ensemble.peers:
            network.delay(node(leader), node(peer), 0.01)
        async with ensemble.client(leader if at_leader else leader % voters + 1) as client:
            await client.create("/n")
            await client.get("/n")
            assert not pings, "reads and writes need no confirmation"
            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(client.sync, "/n")
            assert bool(pings) == bool(rounds)
            assert len(pings) <= rounds * (voters - 1)


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 3, 5])
async def test_syncs_and_writes_of_one_session_are_answered_in_order(autojump_clock, voters):
    async with open_ensemble(MemoryNetwork(), peers=voters, flush_latency_s=0.002) as ensemble:
        await ensemble.wait_serving()
        for peer in ensemble.peers:
            async with ensemble.client(peer) as client, trio.open_nursery() as nursery:
                await client.create(f"/{peer}")
                for _ in range(20):
                    nursery.start_soon(client.sync, "/")
                    nursery.start_soon(partial(client.set, f"/{peer}", b""))
                    await trio.sleep(0.001)
            async with ensemble.client(peer) as client:
                assert (await client.get(f"/{peer}"))[1].version == 20


async def test_an_oracle_confirms_syncs_of_a_lone_leader(autojump_clock):
    async with open_ensemble(
        MemoryNetwork(), peers=2, settings=Settings(oracle_path="oracle"), start=False
    ) as ensemble:
        PerfectOracle(ensemble.peers[1], ensemble.peers[2], ())
        await ensemble.start(1, 2)
        leader = await ensemble.wait_serving()
        async with ensemble.client(leader) as client:
            await ensemble.crash(3 - leader)
            await trio.sleep(2.1)
            with trio.fail_after(0.1):
                await client.sync("/")


async def resume(ensemble, peer, session):
    raw = await Raw.dial(ensemble, peer)
    await raw.send(connect_frame(10_000, session, session_password(session)))
    try:
        answer, _ = ConnectResponse.decode_from(await raw.frame(), 0)
    except trio.TooSlowError:
        return "no reply"
    finally:
        await raw.aclose()
    return "valid" if answer.session else "expired"


@pytest.mark.slow
@pytest.mark.parametrize(("voters", "at"), [(3, "leader"), (3, "observer"), (5, "follower")])
async def test_a_deposed_leader_does_not_call_its_successors_session_expired(autojump_clock, voters, at):
    async with deposable(voters) as (ensemble, minority, depose):
        await depose()
        async with ensemble.client(1) as owner:
            assert await resume(ensemble, minority[at], owner.session) == "no reply"
            for peer in (1, 2):
                assert await resume(ensemble, peer, owner.session + 1000) == "expired"
                assert await resume(ensemble, peer, owner.session) == "valid"
