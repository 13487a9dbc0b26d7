"""The client of ``trioquorum.cluster`` reconnects by whichever route works, however the other route fails."""

from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import product

import pytest
import trio

import trioquorum
from tests.kit.launcher import free_ports
from tests.kit.samples import sample
from trioquorum.embedding.host import InstanceHost
from trioquorum.errors import DiskFull
from trioquorum.server.storage.disk import RealDisk

pytestmark = pytest.mark.realtime

SESSION_TIMEOUT_MS = 600
WITHIN_S = 20
FAULTS = ("refuses", "stalls")


class Route:
    """A port that forwards connections, unless it has a fault. A peer that does not serve refuses in the same way."""

    def __init__(self):
        self.fault, self.port, self.target = None, 0, None
        self._connections = set()

    async def start(self, nursery):
        (listener,) = await nursery.start(partial(trio.serve_tcp, self._serve, 0, host="127.0.0.1"))
        self.port = listener.socket.getsockname()[1]

    def fail(self, fault):
        self.fault = fault
        for scope in self._connections:
            scope.cancel()

    async def _serve(self, client):
        if self.fault == "stalls":
            await trio.sleep_forever()
        if self.fault is None:
            async with await trio.open_tcp_stream("127.0.0.1", self.target()) as server, trio.open_nursery() as nursery:
                self._connections.add(nursery.cancel_scope)
                nursery.start_soon(copy, client, server, nursery.cancel_scope)
                nursery.start_soon(copy, server, client, nursery.cancel_scope)


async def copy(source, sink, scope):
    with suppress(trio.BrokenResourceError):
        async for data in source:
            await sink.send_all(data)
    scope.cancel()


CASES = list(product(("local", "remote"), FAULTS, FAULTS, (0, 0.7, 2)))


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("recovering", "its_fault", "lasting_fault", "outage_in_timeouts"),
    sample(CASES, quick=[("remote", "refuses", "refuses", 2)], long=2),
)
async def test_client_uses_the_route_that_recovers(
    recovering, its_fault, lasting_fault, outage_in_timeouts, nursery, tmp_path, monkeypatch
):
    routes, me = {"local": Route(), "remote": Route()}, f"127.0.0.1:{free_ports(1)[0]}"
    cluster = trioquorum.cluster(me, [me], tmp_path, session_timeout_ms=SESSION_TIMEOUT_MS)
    for route in routes.values():
        await route.start(nursery)
        route.target = lambda: int(cluster.hosts.rpartition(":")[2])
    monkeypatch.setattr(InstanceHost, "prepare_dial", lambda _: [routes["local"].port])
    monkeypatch.setattr("trioquorum.embedding.host.select_routes", lambda *_: (f"127.0.0.1:{routes['remote'].port}",))
    async with cluster as client:
        await client.retry(client.set, "/", b"before")
        for name, route in routes.items():
            route.fail(its_fault if name == recovering else lasting_fault)
        await trio.sleep(outage_in_timeouts * SESSION_TIMEOUT_MS / 1000)
        routes[recovering].fault = None
        with trio.fail_after(WITHIN_S):
            assert (await client.retry(client.get, "/"))[0] == b"before"


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("data", ["kept", "lost"])
async def test_instance_that_starts_on_a_full_disk_uses_another_member(data, tmp_path, monkeypatch):
    members = [f"127.0.0.1:{port}" for port in free_ports(3)]
    folder, write_atomic = tmp_path / ("0" if data == "kept" else "new"), RealDisk.write_atomic

    async def write_unless_full(disk, name, content):
        if disk.path.is_relative_to(folder):
            raise DiskFull(f"{name}: no space left on device")
        await write_atomic(disk, name, content)

    async with AsyncExitStack() as stack:
        for number in (1, 2):
            await stack.enter_async_context(trioquorum.cluster(members[number], members, tmp_path / str(number)))
        async with trioquorum.cluster(members[0], members, tmp_path / "0") as client:
            await client.retry(client.set, "/", b"before")
        monkeypatch.setattr(RealDisk, "write_atomic", write_unless_full)
        async with (restarted := trioquorum.cluster(members[0], members, folder)) as client:
            with trio.fail_after(WITHIN_S):
                assert (await client.retry(client.get, "/"))[0] == b"before"
            assert not restarted.status().quorum
