"""A reply above the client's limit fails its own call for good, and the other calls on that connection are retried."""

from functools import partial

import anyio
import pytest

from tests.client.kit import BACKENDS, play, reply_frame
from tests.kit.launcher import WITHIN_S
from trioquorum.client import ConnectionLoss, blocking, connect, connect_tcp, core
from trioquorum.client.walk import walk
from trioquorum.wire.records import Op

LIMIT = 80 << 10
NO_CHILDREN = bytes(4)


@pytest.fixture
def crowded(client, path, monkeypatch):
    """A tree in which one znode has too many children for the clients that are created later."""
    for name in ("a", "b", "c"):
        client.ensure(f"{path}/{name}")
    for number in range(LIMIT // 900):
        client.create(f"{path}/b/{number:01000}")
    monkeypatch.setattr(core, "REPLY_BYTES_MAX", LIMIT)
    return path


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("backend", BACKENDS)
def test_retry_raises_and_the_session_survives(server, crowded, backend):
    async def main():
        async with connect_tcp(server.hosts, request_bytes_max=2000) as client:
            session = client.session
            for call in (partial(client.get_children, f"{crowded}/b"), partial(walk, client, crowded)):
                with anyio.fail_after(WITHIN_S), pytest.raises(ConnectionLoss, match=f"/b: .* limit is {LIMIT}"):
                    await client.retry(call)
            assert (len(await client.retry(client.get_children, crowded)), client.session) == (3, session)

    anyio.run(main, backend=backend)


@pytest.mark.realtime
def test_blocking_retry_raises(server, crowded):
    with (
        blocking.Client(server.hosts, request_bytes_max=2000) as client,
        pytest.raises(ConnectionLoss, match="request_bytes_max"),
    ):
        client.retry(client.get_children, f"{crowded}/b")


@pytest.mark.parametrize("backend", BACKENDS)
def test_calls_before_and_after_the_large_reply_succeed(backend):
    results = {}

    async def serve(server):
        await (first := await server.accept()).welcome()
        xids = [(await first.expect(Op.GET_CHILDREN))[0] for _ in range(3)]
        await first.send(reply_frame(xids[0], NO_CHILDREN) + (core.REPLY_BYTES_MAX + 1).to_bytes(4, "big"))
        await (second := await server.accept()).welcome()
        await second.reply((await second.expect(Op.GET_CHILDREN))[0], NO_CHILDREN)
        await second.close_session()

    async def read(client, path):
        try:
            results[path] = await client.retry(client.get_children, path)
        except ConnectionLoss:
            results[path] = "failed"

    async def use(server):
        async with connect(server.dial) as client, anyio.create_task_group() as tasks:
            for path in ("/before", "/large", "/after"):
                tasks.start_soon(read, client, path)
                await anyio.sleep(0.01)

    play(backend, serve, use)
    assert results == {"/before": [], "/large": "failed", "/after": []}
