"""An in-process server with real sockets, and raw clients that can violate the protocol."""

import gc
import resource
import socket
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, Self, TypeVar

import trio
import trio.testing

from tests.kit.launcher import WITHIN_S
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.events import ClientRefused, Established, Event, Events, StateChanged
from trioquorum.limits import Limits
from trioquorum.server.client_port.connection import Connection
from trioquorum.server.peer.run import Surroundings, serve
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.transport import Address, Link, Transports
from trioquorum.wire.client import frame
from trioquorum.wire.records import ConnectRequest, Op
from trioquorum_transports.memory import MemoryNetwork

E = TypeVar("E", bound=Event)

CLOSED_WITHIN_S = 10.0
"""The time in which a server must close a connection. A later close may come from a session timeout instead."""

_LATE_CLOSE = f"too slow: the connection was not closed within {CLOSED_WITHIN_S} s"

PORTS = {"quorum": 1, "election": 2}

REPLY = struct.Struct(">iqi")
OPEN_ACL = bytes.fromhex("000000010000001f00000005776f726c6400000006616e796f6e65")


def connect_frame(timeout_ms: int = 5000, session: int = 0, password: bytes = bytes(16), seen: int = 0) -> bytes:
    return frame(ConnectRequest(0, seen, timeout_ms, session, password).encode() + b"\0")


def request(xid: int, op: int, body: bytes = b"") -> bytes:
    return frame(struct.pack(">ii", xid, op) + body)


def text(value: str) -> bytes:
    data = value.encode()
    return struct.pack(">i", len(data)) + data


def buffer(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def create(xid: int, path: str, data: bytes = b"") -> bytes:
    return request(xid, 1, text(path) + buffer(data) + OPEN_ACL + struct.pack(">i", 0))


def set_data(xid: int, path: str, data: bytes) -> bytes:
    return request(xid, 5, text(path) + buffer(data) + struct.pack(">i", -1))


def exists(xid: int, path: str = "/", *, watch: bool = False) -> bytes:
    return request(xid, 3, text(path) + bytes((watch,)))


def get_data(xid: int, path: str) -> bytes:
    return request(xid, 4, text(path) + b"\0")


PING = request(-2, 11)
CLOSE = request(1, -11)


class Raw:
    """A blocking raw client with a timeout on every operation."""

    def __init__(self, port: int, *, receive_buffer: int = 0) -> None:
        self.sock = socket.socket()
        if receive_buffer:
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.sock.settimeout(WITHIN_S)
        self.sock.connect(("127.0.0.1", port))
        self.session = 0
        self.password = b""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def send(self, data: bytes) -> Self:
        self.sock.sendall(data)
        return self

    def handshake(self, data: bytes | None = None) -> Self:
        self.send(data or connect_frame())
        answer = self.frame()
        assert answer is not None, "the handshake was not answered"
        _, _, self.session = struct.unpack_from(">iiq", answer)
        self.password = answer[20:36]
        return self

    def exactly(self, size: int) -> bytes:
        """Read ``size`` bytes, or fewer at the end of the stream."""
        data, began = bytearray(), time.monotonic()
        while len(data) < size:
            try:
                chunk = self.sock.recv(size - len(data))
            except ConnectionError:
                break
            if not chunk:
                break
            data += chunk
        assert len(data) == size or time.monotonic() - began < CLOSED_WITHIN_S, _LATE_CLOSE
        return bytes(data)

    def frame(self) -> bytes | None:
        """The next frame's payload, None at the end of the stream."""
        head = self.exactly(4)
        return self.exactly(struct.unpack(">i", head)[0]) if len(head) == 4 else None

    def reply(self) -> tuple[int, int] | None:
        """xid and error of the next reply, None at the end of the stream."""
        payload = self.frame()
        if payload is None:
            return None
        xid, _, err = REPLY.unpack_from(payload)
        return xid, err

    def replies(self) -> list[tuple[int, int]]:
        """All replies up to the end of the stream."""
        return list(iter(self.reply, None))

    def rest(self) -> bytes:
        """All bytes up to the end of the stream."""
        data = b""
        while chunk := self.exactly(65536):
            data += chunk
        return data

    def reset(self) -> None:
        """Close with RST."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.sock.close()


class Server:
    """A standalone server in this process."""

    def __init__(self, ports: list[int], seen: list[Event]) -> None:
        self.ports = ports
        self.port = ports[0]
        self.seen = seen
        self.streams: list[trio.SocketStream] = []

    def close(self) -> None:
        for stream in self.streams:
            stream.socket.close()

    def reasons(self) -> list[str]:
        """Return the reasons why clients were refused or disconnected, oldest first."""
        return [event.reason for event in self.seen if isinstance(event, ClientRefused)]

    async def client(self, port: int = 0) -> "AsyncRaw":
        """A client with a session."""
        client = await self.stranger(port)
        await client.handshake()
        return client

    async def stranger(self, port: int = 0, *, receive_buffer: int = 0) -> "AsyncRaw":
        """Open a connection without sending a handshake."""
        sock = trio.socket.socket()
        if receive_buffer:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        await sock.connect(("127.0.0.1", port or self.port))
        self.streams.append(trio.SocketStream(sock))
        return AsyncRaw(self.streams[-1])

    async def connections(self) -> list[Connection]:
        """The server's side of every connection."""
        await trio.testing.wait_all_tasks_blocked(0.01)
        return [each for each in gc.get_objects() if isinstance(each, Connection) and not each.closing]

    async def word(self, word: str) -> str:
        """Send a four-letter command and return the response."""
        client = await self.stranger()
        await client.send(word.encode())
        answer = (await client.rest()).decode()
        await client.stream.aclose()
        return answer

    async def figure(self, name: str) -> int:
        """Return the value of one ``mntr`` metric."""
        for line in (await self.word("mntr")).splitlines():
            if line.startswith(f"zk_{name}\t"):
                return int(line.split("\t")[1])
        raise AssertionError(f"mntr has no {name}")


class AsyncRaw:
    """A client of a server in the same process. ``stream`` is the socket."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.session = 0
        self.password = b""
        self._received = bytearray()

    async def send(self, data: bytes) -> None:
        """Send ``data``, ignoring the error if the server closes the connection."""
        try:
            await self.stream.send_all(data)
        except trio.BrokenResourceError:
            await trio.lowlevel.checkpoint()

    async def handshake(self, data: bytes | None = None) -> None:
        await self.send(data or connect_frame())
        answer = await self.frame()
        assert answer is not None, "the handshake was not answered"
        _, _, self.session = struct.unpack_from(">iiq", answer)
        self.password = answer[20:36]

    async def exactly(self, size: int) -> bytes:
        """Read ``size`` bytes, or fewer at the end of the stream."""
        began = trio.current_time()
        with trio.fail_after(WITHIN_S):
            while len(self._received) < size:
                try:
                    chunk = await self.stream.receive_some(65536)
                except trio.BrokenResourceError:
                    break
                if not chunk:
                    break
                self._received += chunk
        data = bytes(self._received[:size])
        del self._received[:size]
        assert len(data) == size or trio.current_time() - began < CLOSED_WITHIN_S, _LATE_CLOSE
        return data

    async def frame(self) -> bytes | None:
        """The next frame's payload, None at the end of the stream."""
        head = await self.exactly(4)
        return await self.exactly(struct.unpack(">i", head)[0]) if len(head) == 4 else None

    async def reply(self) -> tuple[int, int] | None:
        """xid and error of the next reply, None at the end of the stream."""
        payload = await self.frame()
        if payload is None:
            return None
        xid, _, err = REPLY.unpack_from(payload)
        return xid, err

    async def replies(self) -> list[tuple[int, int]]:
        """All replies up to the end of the stream."""
        found = []
        while (one := await self.reply()) is not None:
            found.append(one)
        return found

    async def rest(self) -> bytes:
        """All bytes up to the end of the stream."""
        return await self.exactly(1 << 40)

    async def assert_alive(self) -> None:
        """Assert that a ping gets a reply."""
        await self.send(PING)
        assert await self.reply() == (-2, 0)


@asynccontextmanager
async def running(transports: Transports | None = None, *clients: Address, **limits: int) -> AsyncIterator[Server]:
    """Run a standalone server on a free port with in-memory data, and check on exit that it has not failed."""
    config = standalone(client_addresses=clients or (Address("tcp", "127.0.0.1"),), limits=Limits(**limits))
    async with running_as(config, transports) as server:
        yield server


def standalone(**settings: Any) -> ServerConfig:
    """Return the configuration of a standalone server on a free port."""
    defaults: dict[str, Any] = {"client_addresses": (Address("tcp", "127.0.0.1"),)}
    return ServerConfig(my_id=0, peers=(), data_dir=Path("unused"), data_log_dir=Path("unused"), **defaults | settings)


@asynccontextmanager
async def running_as(
    config: ServerConfig, transports: Transports | None = None, disk: MemoryDisk | None = None
) -> AsyncIterator[Server]:
    """Like ``running``, but with an explicit configuration."""
    async with trio.open_nursery() as nursery:
        server = await start(nursery, config, transports or Transports(), disk)
        try:
            yield server
        finally:
            server.close()
        nursery.cancel_scope.cancel()


async def start(
    nursery: trio.Nursery, config: ServerConfig, transports: Transports, disk: MemoryDisk | None = None
) -> Server:
    """Start one peer with in-memory data."""
    seen: list[Event] = []
    disk = disk or MemoryDisk()
    env = Surroundings(transports=transports, disks=(disk, disk), rng=Random(config.my_id))
    addresses = await nursery.start(serve, config, Events(seen.append), env)
    return Server([address.port for address in addresses], seen)


class Quorum:
    """Peers 1, 2 and 3 on a memory network. ``dial`` reaches their quorum and election addresses."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.network = network
        self.peers: dict[int, Server] = {}
        self.scopes: dict[int, trio.CancelScope] = {}
        self._callers = 0

    def role(self, sid: int) -> str:
        """Return the most recent role of peer ``sid``."""
        return [event.new for event in self.peers[sid].seen if isinstance(event, StateChanged)][-1]

    def all_serve(self) -> bool:
        """Return whether every peer has established its current role."""
        kinds = [
            [type(e) for e in peer.seen if isinstance(e, Established | StateChanged)] for peer in self.peers.values()
        ]
        return all(kind and kind[-1] is Established for kind in kinds)

    @property
    def leader(self) -> int:
        [sid] = [sid for sid in self.peers if self.role(sid) == "leading"]
        return sid

    @property
    def followers(self) -> list[int]:
        return [sid for sid in self.peers if self.role(sid) == "following"]

    def times(self, sid: int, kind: type[Event]) -> int:
        """Count a peer's events of one kind."""
        return sum(isinstance(event, kind) for event in self.peers[sid].seen)

    def events(self, sid: int, kind: type[E]) -> list[E]:
        """Events of one kind, oldest first."""
        return [event for event in self.peers[sid].seen if isinstance(event, kind)]

    async def start(self, nursery: trio.Nursery, config: ServerConfig) -> None:
        """Start a peer, and store its cancel scope in ``scopes``."""
        transports = Transports(memory=self.network.transport(f"p{config.my_id}"))
        sub = await nursery.start(_nursery)
        self.scopes[config.my_id] = sub.cancel_scope
        self.peers[config.my_id] = await start(sub, config, transports)

    async def end(self, sid: int) -> None:
        """Stop a peer immediately."""
        peer = self.peers.pop(sid)
        peer.close()
        self.scopes.pop(sid).cancel()
        await trio.testing.wait_all_tasks_blocked()

    async def dial(self, kind: str, sid: int, frame_bytes_max: int = 16 << 20) -> Link:
        """Open a link from a non-member to a peer's ``quorum`` or ``election`` address."""
        self._callers += 1
        transport = self.network.transport(f"stranger{self._callers}")
        return await transport.connect(Address("memory", f"p{sid}", PORTS[kind]), frame_bytes_max=frame_bytes_max)


async def _nursery(*, task_status: trio.TaskStatus[trio.Nursery]) -> None:
    async with trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()


@asynccontextmanager
async def quorum(client_processes: int = 0, *, keep_connections: bool = True, **limits: int) -> AsyncIterator[Quorum]:
    """Run three serving peers, and check on exit that none has failed."""
    network = MemoryNetwork()
    specs = tuple(
        PeerSpec(
            id=sid,
            quorum=Address("memory", f"p{sid}", PORTS["quorum"]),
            election=Address("memory", f"p{sid}", PORTS["election"]),
            client=Address("tcp", "127.0.0.1"),
        )
        for sid in (1, 2, 3)
    )
    async with trio.open_nursery() as nursery:
        env = Quorum(network)
        for spec in specs:
            config = ServerConfig(
                my_id=spec.id,
                peers=specs,
                client_addresses=(Address("tcp", "127.0.0.1"),),
                data_dir=Path("unused"),
                data_log_dir=Path("unused"),
                tick_time_ms=200,
                init_limit_ticks=50,  # a busy machine must not look like a lost peer
                sync_limit_ticks=50,
                election_settle_ms=50,
                client_processes=client_processes,
                keep_connections=keep_connections,
                limits=Limits(**limits),
            )
            await env.start(nursery, config)
        with trio.fail_after(WITHIN_S):
            while not env.all_serve():
                await trio.sleep(0.01)
        try:
            yield env
        finally:
            for peer in env.peers.values():
                peer.close()
        nursery.cancel_scope.cancel()


def rss_bytes(pid: int) -> int:
    """Resident memory of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) << 10
    raise AssertionError(f"no VmRSS of {pid}")


def open_files(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def allow_files(count: int) -> None:
    """Raise this process's limit on open files to at least ``count``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < count:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(count, hard), hard))


def ephemeral(xid: int, path: str) -> bytes:
    return request(xid, Op.CREATE, text(path) + buffer(b"") + OPEN_ACL + (1).to_bytes(4, "big"))
