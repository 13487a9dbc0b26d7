"""A service survives ten leader crashes and two expired sessions without losing a job or having two leaders."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import pytest
import trio
from anyio.abc import ByteStream, SocketAttribute, TaskGroup

from tests.client.kit import BACKENDS
from tests.client.service import Records, Service, ServiceInThreads
from tests.kit.samples import sample
from trioquorum.client import Client, blocking, connect, connect_tcp
from trioquorum.client.connector import parse_hosts
from trioquorum.client.recipes import Members
from trioquorum.config import Settings
from trioquorum.errors import Code, RequestFailed
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum.testing.seeded import run
from trioquorum_transports.memory import MemoryNetwork

KILLED = 10
EXPIRED = (3, 7)
NAMES = ("a", "b")


async def trial(
    client: Client,
    clients: Sequence[Client | blocking.Client],
    pause_s: float,
    kill: Callable[[], Awaitable[None]],
    expire: Callable[[str], Awaitable[None]],
) -> None:
    """Inject faults into the services of ``clients``, and verify their work through ``client``."""
    records = Records()
    await client.create("/pause", str(pause_s).encode())
    services = [
        Service(each, name, records) if isinstance(each, Client) else Threads(each, name, records)
        for each, name in zip(clients, NAMES, strict=True)
    ]
    sessions = [each.session for each in clients]
    async with anyio.create_task_group() as tasks:
        for service in services:
            tasks.start_soon(service.run)
        for number in range(KILLED):
            before = len(records.put)
            if number in EXPIRED:
                await expire(NAMES[EXPIRED.index(number)])
            await kill()
            while len(records.put) < before + 3:  # They go on.
                await anyio.sleep(0.05)
        await client.set("/pause", b"1000")
        while records.put - records.done.keys() or any(service.pause_s != 1000 for service in services):
            await anyio.sleep(0.05)
        with anyio.fail_after(5):  # Each recipe moves to the new session on its own, so the cache may be first.
            while sorted(await Members(client, "/members").present()) != [b"a", b"b"]:
                await anyio.sleep(0.05)
        assert all(each.session != session for each, session in zip(clients, sessions, strict=True))
        tasks.cancel_scope.cancel()
    assert records.tokens == sorted(set(records.tokens))
    assert records.leaders == []


class Threads(ServiceInThreads):
    """Runs the threaded service from an async program."""

    async def run(self) -> None:
        """Serve until this is cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(anyio.to_thread.run_sync, self._serve)
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(self._client.close)

    def _serve(self) -> None:
        with pytest.raises(RequestFailed) as closed:
            super().run()
        assert closed.value.code is Code.SESSIONEXPIRED


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.nightly
def test_service_survives_faults_in_simulation():
    async def main() -> None:
        async with open_ensemble(MemoryNetwork(), peers=3, settings=Settings(tick_time_ms=100)) as ensemble:
            await ensemble.wait_serving()

            async def kill() -> None:
                leader = ensemble.leader()
                await ensemble.crash(leader)
                await ensemble.start(leader)
                await ensemble.wait_serving()

            async def expire(name: str) -> None:
                for peer in ensemble.peers.values():
                    ensemble.network.cut(name, peer.node)
                await trio.sleep(10)
                ensemble.heal()

            def client(node: str):
                return ensemble.client(node=node, session_timeout_ms=2000, renew=None)

            async with client("a") as first, client("b") as second, ensemble.client() as third:
                with trio.fail_after(500):
                    await trial(third, [first, second], 0.5, kill, expire)

    run(1, main)


class Cable:
    """A link between a client and a server that can be cut; while it is cut, neither side receives data."""

    def __init__(self, host: str, port: int) -> None:
        self._address = host, port
        self.whole = anyio.Event()
        self.whole.set()

    async def dial(self) -> ByteStream:
        return Plug(await anyio.connect_tcp(*self._address), self)


class Plug(ByteStream):
    """A connection through a ``Cable``."""

    def __init__(self, stream: ByteStream, cable: Cable) -> None:
        self._stream = stream
        self._cable = cable

    async def receive(self, max_bytes: int = 65536) -> bytes:
        data = await self._stream.receive(max_bytes)
        await self._cable.whole.wait()
        return data

    async def send(self, item: bytes) -> None:
        await self._cable.whole.wait()
        await self._stream.send(item)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


@asynccontextmanager
async def for_threads(cables: list[Cable]) -> AsyncIterator[blocking.Client]:
    """Yield a blocking client whose connections go through ``cables``."""
    async with AsyncExitStack() as listeners, anyio.create_task_group() as tasks:
        hosts = []
        for cable in cables:
            listener = await listeners.enter_async_context(await anyio.create_tcp_listener(local_host="127.0.0.1"))
            hosts.append(f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}")
            tasks.start_soon(listener.serve, partial(join, cable))
        client = blocking.Client(",".join(hosts), session_timeout_ms=2000)
        await anyio.to_thread.run_sync(client.start)
        yield client
        await anyio.to_thread.run_sync(client.close)
        tasks.cancel_scope.cancel()


async def join(cable: Cable, stream: ByteStream) -> None:
    """Forward data between a client and a server until either side closes."""
    async with stream:
        try:
            server = await cable.dial()
        except OSError:
            return
        async with server, anyio.create_task_group() as tasks:
            tasks.start_soon(carry, stream, server, tasks)
            tasks.start_soon(carry, server, stream, tasks)


async def carry(source: ByteStream, target: ByteStream, both: TaskGroup) -> None:
    with suppress(anyio.EndOfStream, anyio.BrokenResourceError):
        while True:
            await target.send(await source.receive())
    both.cancel_scope.cancel()


@pytest.mark.daily
@pytest.mark.realtime
@pytest.mark.timeout(180)
@pytest.mark.parametrize("way", sample([*BACKENDS, "threads"], long=["asyncio"]))
def test_service_survives_faults_with_real_servers(way):
    async def main(zookeeper: ZooKeeper) -> None:
        cables = {name: [Cable(*server) for server in parse_hosts(zookeeper.hosts)] for name in NAMES}

        def kill_leader() -> None:
            leader = zookeeper.leader
            zookeeper.crash(leader)
            zookeeper.start(leader)

        def client(name: str):
            if way == "threads":
                return for_threads(cables[name])
            return connect(*(cable.dial for cable in cables[name]), session_timeout_ms=2000, renew=None)

        async def kill() -> None:
            await anyio.to_thread.run_sync(kill_leader)

        async def expire(name: str) -> None:
            for cable in cables[name]:
                cable.whole = anyio.Event()
            await anyio.sleep(4)
            for cable in cables[name]:
                cable.whole.set()

        async with client("a") as first, client("b") as second, connect_tcp(zookeeper.hosts) as third:
            with anyio.fail_after(150):
                await trial(third, [first, second], 0.05, kill, expire)

    with ZooKeeper(3, {"tick_time_ms": 100}) as zookeeper:
        anyio.run(main, zookeeper, backend="asyncio" if way == "asyncio" else "trio")
