"""What every role's service does for request observers and for local sessions."""

from types import SimpleNamespace

import trio

from tests.kit.frame_client import session
from tests.kit.raw_clients import create, exists
from tests.server.pipeline.kit import start_leader
from tests.simulator.kit import events_of
from trioquorum.config import Settings
from trioquorum.events import LocalSessionChanged
from trioquorum.testing import open_ensemble
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork


async def test_request_observer_receives_every_request_and_the_zxid_of_an_answered_write(autojump_clock):
    requests, replies = [], []
    observer = SimpleNamespace(
        on_request=lambda _client, op, _payload: requests.append(op),
        on_reply=lambda _client, op, _payload, zxid, _since, _now: replies.append((op, zxid)),
    )
    async with open_ensemble(MemoryNetwork(), peers=1, flush_latency_s=0.1, start=False) as ensemble:
        await start_leader(ensemble, lambda service: service.options.observers.append(observer))
        async with session(ensemble, 1) as client:
            await client.send(create(1, "/a"), exists(2, "/a"))
            created = await client.reply()
            await client.reply()
    assert requests == [Op.CREATE, Op.EXISTS]
    assert replies == [(Op.CREATE, created.zxid), (Op.EXISTS, 0)]


async def test_connection_is_closed_when_its_local_session_expires(autojump_clock):
    """The connection's own idle timeout is rounded up to ten seconds, so it would close the connection later."""
    async with open_ensemble(MemoryNetwork(), settings=Settings(local_sessions=True)) as ensemble:
        leader = await ensemble.wait_serving()
        async with session(ensemble, leader, timeout_ms=4000) as client:
            assert await client.receive() is None
            closed_at = trio.current_time()
        changes = events_of(ensemble, LocalSessionChanged, leader)
        assert [it.event.what for it in changes] == ["began", "expired"]
        assert 0 <= closed_at - changes[-1].time_s < 1
