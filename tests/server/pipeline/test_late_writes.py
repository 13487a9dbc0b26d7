"""A write of a closed connection takes effect before its session's later requests, or never (client-protocol §20.1)."""

import msgspec
import pytest
import trio

from tests.kit.frame_client import others, session, slow_disks, sync
from tests.kit.raw_clients import create, exists, request, text
from trioquorum.config import Settings
from trioquorum.errors import Code
from trioquorum.limits import Limits, Throttles
from trioquorum.testing import open_ensemble
from trioquorum.testing.peer import PerfectOracle
from trioquorum.wire.client import MULTI_END
from trioquorum.wire.records import MultiHeader, Op
from trioquorum_transports.memory import MemoryNetwork

STANDALONE = {"peers": 1, "alone": True}
CHAINED_OBSERVER = {"observers": 1, "observer_masters": (1, 2, 3)}
SETUPS = {
    "standalone": STANDALONE,
    "one voter": {"peers": 1, "observers": 1},
    "kept connections": {"observers": 1, "settings": Settings(keep_connections=True)},
    "closed connections": {"observers": 1, "settings": Settings(keep_connections=False)},
    "observer behind a follower": CHAINED_OBSERVER | {"settings": Settings(keep_connections=False)},
    "tie-breaker": {"peers": 2, "settings": Settings(keep_connections=True, oracle_path="oracle")},
    "local sessions": CHAINED_OBSERVER | {"settings": Settings(local_sessions=True)},
    "throttle": {"throttles": Throttles(request_max=1, request_drop_stale=False)},
}


def create_in_slices(xid, path):
    """Return a multi that takes many slices to apply, and creates ``path`` in the last one."""
    header = MultiHeader(Op.CREATE, False, -1).encode()
    paths = [*(f"{path}-{number}" for number in range(60)), path]
    return request(xid, Op.MULTI, b"".join(header + create(0, each)[12:] for each in paths) + MULTI_END)


@pytest.mark.slow
@pytest.mark.sampled(8)
@pytest.mark.parametrize("write", [create, create_in_slices])
@pytest.mark.parametrize("setup", SETUPS)
async def test_read_after_reconnect_shows_the_interrupted_write(setup, write, autojump_clock):
    limits = Limits(slice_write_nodes=1)
    async with open_ensemble(MemoryNetwork(), limits=limits, start=False, **SETUPS[setup]) as ensemble:
        if setup == "tie-breaker":
            PerfectOracle(ensemble.peers[1], ensemble.peers[2], set())
        await ensemble.start()
        await ensemble.wait_serving()
        slow_disks(ensemble, 0.2)
        for first in ensemble.peers:
            for second in {first} if setup == "local sessions" else {first, first % len(ensemble.peers) + 1}:
                path = f"/from{first}to{second}"
                async with session(ensemble, first) as old:
                    await old.send(write(1, path))
                    await trio.sleep(0.05)
                async with session(ensemble, second, old) as new:
                    await new.send(exists(1, path))
                    assert (await new.reply()).err == Code.OK, path


async def test_local_session_reconnects_in_an_epoch_without_transactions(autojump_clock):
    async with open_ensemble(MemoryNetwork(), **SETUPS["local sessions"]) as ensemble:
        await ensemble.wait_serving()
        for peer in ensemble.peers:
            async with session(ensemble, peer) as old, session(ensemble, peer, old) as new:
                await new.send(exists(1))
                assert (await new.reply()).err == Code.OK


@pytest.mark.parametrize("setup", ["standalone", "closed connections"])
async def test_unflushed_write_delays_no_handshake_and_no_other_session(setup, autojump_clock):
    async with open_ensemble(MemoryNetwork(), **SETUPS[setup]) as ensemble:
        peer = await ensemble.wait_serving() % len(ensemble.peers) + 1
        async with session(ensemble, peer) as writer, session(ensemble, peer) as reader:
            slow_disks(ensemble, 3)
            await writer.send(create(1, "/n"))
            await trio.sleep(0.05)
        with trio.fail_after(0.1):
            async with session(ensemble, peer, writer), session(ensemble, peer, reader) as again:
                await again.send(exists(1, "/n"))
                assert (await again.reply()).err == Code.NONODE


@pytest.mark.parametrize("learner", [1, 4], ids=["follower", "observer behind a follower"])
async def test_master_still_delays_the_handshake_at_a_learner_that_may_ignore_barriers(learner, autojump_clock):
    """With three voters, a barrier has no round even if the leader reports moves."""
    setup = SETUPS["kept connections"]
    async with open_ensemble(MemoryNetwork(), observer_masters=(1, 2, 3), start=False, **setup) as ensemble:
        peer = ensemble.peers[learner]
        peer.config = msgspec.structs.replace(peer.config, keep_connections=False)
        for ids in ((2, 3), (1, 4)):
            await ensemble.start(*ids)
            await ensemble.wait_serving()
        slow_disks(ensemble, 0.2)
        async with session(ensemble, learner) as old:
            await old.send(create(1, "/n"))
            await trio.sleep(0.05)
        async with session(ensemble, learner, old):
            assert "/n" in peer.database.tree.nodes


@pytest.mark.parametrize("setting", ["request_drop_stale", "request_stale_connection_check"])
async def test_throttled_write_of_an_old_connection_answers_no_new_request(setting, autojump_clock):
    throttles = Throttles(request_max=1, **{setting: False})
    async with open_ensemble(MemoryNetwork(), throttles=throttles, flush_latency_s=0.2, **STANDALONE) as ensemble:
        await ensemble.wait_serving()
        async with session(ensemble, 1) as busy, session(ensemble, 1) as old:
            await busy.send(create(1, "/busy"))
            await trio.sleep(0.01)
            await old.send(create(1, "/old"))
            await trio.sleep(0.01)
            async with session(ensemble, 1, old) as new:
                await new.send(create(1, "/new"))
                assert (await new.reply()).body == text("/new")


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(("keeps_connections", "syncs"), [(True, False), (False, True)])
async def test_replaced_leader_hides_no_write_of_its_successor(keeps_connections, syncs, autojump_clock):
    """Without ``keep_connections``, a reconnect consults no quorum, so the client syncs (guarantees.md, Ordering)."""
    async with open_ensemble(MemoryNetwork(), settings=Settings(keep_connections=keeps_connections)) as ensemble:
        leader = await ensemble.wait_serving()
        async with session(ensemble, leader) as first:
            await trio.sleep(2)
        ensemble.partition([leader])
        successor = await ensemble.wait_serving(*others(ensemble, leader))
        async with session(ensemble, successor, first) as old:
            await old.send(create(1, "/n"))
            await trio.sleep(0.05)
        async with session(ensemble, leader, old) as new:
            await new.send(sync(1, "/") if syncs else b"", exists(2, "/n"))
            assert await new.receive() is None
