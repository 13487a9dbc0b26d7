"""An admin port over memory streams, with scripted events in place of a real peer."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import trio
from trio.testing import memory_stream_pair
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from tests.kit.launcher import WITHIN_S
from trioquorum.config import PeerSpec, ServerConfig
from trioquorum.events import Events
from trioquorum.server.admin.feed import AnyFrame, RecordedFrame, RecordingHead, decode_frames
from trioquorum.server.admin.server import Admin
from trioquorum.server.admin.settings import AdminLimits, AdminSettings
from trioquorum.server.peer.run import Surroundings
from trioquorum.transport import Address

WALL_MS = 1_700_000_000_000
HOST = "127.0.0.1:8081"
OTHER = "http://127.0.0.1:8082"


def config(tmp_path: Path) -> ServerConfig:
    """Return the configuration of peer 1 in an ensemble of three with admin ports."""
    specs = tuple(
        PeerSpec(
            id=peer,
            quorum=Address("tcp", "127.0.0.1", 2880 + peer),
            election=Address("tcp", "127.0.0.1", 3880 + peer),
            client=Address("tcp", "127.0.0.1", 2180 + peer),
            admin=f"http://127.0.0.1:{8080 + peer}",
        )
        for peer in (1, 2, 3)
    )
    return ServerConfig(my_id=1, peers=specs, client_addresses=(), data_dir=tmp_path, data_log_dir=tmp_path)


class Scene:
    """An admin port under test. ``events`` are the peer's events; ``call`` opens a stream to the port."""

    def __init__(
        self, tmp_path: Path, nursery: trio.Nursery, *, token: str = "", wall_ms: int = WALL_MS, **limits: Any
    ) -> None:
        settings = AdminSettings(
            host="127.0.0.1",
            port=8081,
            token=token,
            origins=frozenset({"http://127.0.0.1:8081", OTHER}),
            limits=msgspec.convert({"coalesce_s": 0.0, **limits}, AdminLimits),
        )
        self.events = Events()
        self.admin = Admin(config(tmp_path), self.events, settings, Surroundings(wall_ms=lambda: wall_ms))
        self.events.subscribe(self.admin.read)
        self._nursery = nursery

    def call(self) -> trio.StapledStream[Any, Any]:
        ours, theirs = memory_stream_pair()
        self._nursery.start_soon(self.admin.port.serve_stream, theirs)
        return ours

    async def get(self, path: str, *headers: str, method: str = "GET", host: str = HOST) -> tuple[int, str, bytes]:
        """Send one HTTP request and return the status, headers and body of the response."""
        stream = self.call()
        lines = [f"{method} {path} HTTP/1.1", f"Host: {host}", "Connection: close", *headers]
        await stream.send_all("\r\n".join(lines).encode() + b"\r\n\r\n")
        return await answer_of(stream)

    async def raw(self, data: bytes) -> tuple[int, str, bytes]:
        """Send raw bytes and return the parsed response."""
        stream = self.call()
        await stream.send_all(data)
        return await answer_of(stream)

    @asynccontextmanager
    async def websocket(
        self, path: str, *subprotocols: str, origin: str | None = None, host: str = HOST
    ) -> AsyncIterator[WebSocketConnection]:
        headers = [] if origin is None else [(b"Origin", origin.encode())]
        stream = self.call()
        async with trio.open_nursery() as nursery:
            connection = await wrap_client_stream(
                nursery,
                stream,  # type: ignore[arg-type]  # any stream does
                host,
                path,
                subprotocols=list(subprotocols),
                extra_headers=headers,
            )
            try:
                yield connection
            finally:
                await trio.aclose_forcefully(stream)
                nursery.cancel_scope.cancel()


async def closed_with(connection: WebSocketConnection) -> int:
    """Read until the connection closes, and return the WebSocket close code."""
    try:
        with trio.fail_after(5):
            while True:
                await connection.get_message()
    except ConnectionClosed as ended:
        return ended.reason.code if ended.reason is not None else 0


async def until(holds: Callable[[], bool]) -> None:
    with trio.fail_after(WITHIN_S):
        while not holds():
            await trio.sleep(0.01)


async def answer_of(stream: trio.abc.ReceiveStream) -> tuple[int, str, bytes]:
    """Read to the end of the stream, and return the status, headers and body of the response."""
    answer = b""
    with trio.fail_after(5):
        while more := await stream.receive_some():
            answer += more
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]) if head else 0, head.decode(), body


async def frames(connection: WebSocketConnection, count: int = 1) -> list[AnyFrame]:
    """Read and return at least ``count`` frames."""
    found: list[AnyFrame] = []
    with trio.fail_after(WITHIN_S):
        while len(found) < count:
            message = await connection.get_message()
            assert isinstance(message, bytes)
            found += decode_frames(message)
    return found


def decode_recording(data: bytes, frames: int) -> tuple[RecordingHead, list[RecordedFrame]]:
    """Decode a recording that contains ``frames`` frames."""
    objects = msgspec.msgpack.decode(b"\xdd" + (frames + 1).to_bytes(4, "big") + data, type=list[msgspec.Raw])
    head = msgspec.msgpack.decode(objects[0], type=RecordingHead)
    return head, [msgspec.msgpack.decode(each, type=RecordedFrame) for each in objects[1:]]


def decode_whole_recording(data: bytes) -> tuple[RecordingHead, list[RecordedFrame]]:
    """Decode a recording with an unknown number of frames."""
    most = len(data)
    least = 0
    while least < most:
        middle = (least + most) // 2
        try:
            return decode_recording(data, middle)
        except msgspec.DecodeError as error:
            if "truncated" in str(error):
                most = middle
            else:
                least = middle + 1
    return decode_recording(data, least)
