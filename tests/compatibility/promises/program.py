"""A program as users wrote it for format version 1. It is never changed: it must go on working as it is."""

import tempfile
from pathlib import Path

import trio
from trio.testing import MockClock

from trioquorum.client import connect_tcp
from trioquorum.config import Settings, standalone
from trioquorum.errors import Code, RequestFailed
from trioquorum.events import Events, SessionCreated
from trioquorum.limits import Limits
from trioquorum.peer.run import serve
from trioquorum.testing import open_ensemble
from trioquorum.testing.seeded import run as run_seeded
from trioquorum.transport import Address
from trioquorum_transports.memory import MemoryNetwork


async def one_server():
    facts = []
    with tempfile.TemporaryDirectory() as folder:
        config = standalone(Path(folder), client=Address.parse("tcp://127.0.0.1:0"))
        async with trio.open_nursery() as nursery:
            (address,) = await nursery.start(serve, config, Events(facts.append))
            async with connect_tcp(f"{address.host}:{address.port}") as client:
                assert await client.create("/task-", b"1", ephemeral=True, sequence=True) == "/task-0000000000"
                code = None
                try:
                    await client.delete("/missing")
                except RequestFailed as error:
                    code = error.code
                assert code is Code.NONODE
                transaction = client.transaction()
                transaction.create("/both", b"")
                transaction.check("/both", 0)
                await transaction.commit()
            nursery.cancel_scope.cancel()
    assert any(isinstance(fact, SessionCreated) for fact in facts)


async def a_leader_crashes():
    heard = []
    settings, limits = Settings(tick_time_ms=500), Limits(snap_count=500)
    async with open_ensemble(MemoryNetwork(), peers=3, settings=settings, limits=limits) as ensemble:
        leader = await ensemble.wait_serving()
        async with ensemble.client() as client:
            await client.create("/a", b"1")
            await client.get("/a", watch=heard.append)
            await client.set("/a", b"2", version=0)
            await ensemble.crash(leader)
            assert (await client.get("/a"))[0] == b"2"
        assert await ensemble.wait_serving() != leader
    assert [event.path for event in heard] == ["/a"]


trio.run(one_server)
trio.run(a_leader_crashes, clock=MockClock(autojump_threshold=0))
run_seeded(7, a_leader_crashes)
print("served, simulated, repeated")
