"""A minimal stand-in for the web page: it uses the event feed, the controls and client sessions on admin ports."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import anyio
import trio
from anyio.abc import ByteStream
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from trioquorum.server.admin.controls import CONTROL_PROTOCOL, AnyControlCommand
from trioquorum.server.admin.feed import AnyFrame, EnsembleState, Past, Snapshot, decode_frames, encode
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.tools.monitor.feed_reader import FeedReader, open_feed

# ----------------------------------------------------------------------------------------------------------------------
# What a page does at the admin ports of an ensemble: it reads feeds, and orders by the controls.

WITHIN_S = 45
"""A timeout against hangs, not a performance bound."""


async def seen(feed: FeedReader, holds: Callable[[AnyFrame], bool]) -> AnyFrame:
    """Read the feed until a frame satisfies ``holds``, and return that frame."""
    with trio.fail_after(WITHIN_S):
        while True:
            for frame in await feed.receive():
                if holds(frame):
                    return frame


async def snapshot_of(url: str) -> Snapshot:
    async with open_feed(url) as feed:
        found = await seen(feed, lambda frame: isinstance(frame, Snapshot))
    assert isinstance(found, Snapshot)
    return found


class Controls:
    """A WebSocket connection to ``/ensemble``, which serves the page's controls."""

    def __init__(self, connection: WebSocketConnection) -> None:
        self._connection = connection

    async def read(self) -> AnyFrame:
        """Return the next frame, skipping ``Past`` frames."""
        while True:
            message = await self._connection.get_message()
            assert isinstance(message, bytes)
            (frame,) = decode_frames(message)
            if not isinstance(frame, Past):
                return frame

    async def order(self, order: AnyControlCommand) -> None:
        await self._connection.send_message(encode(order))

    async def state(self) -> EnsembleState:
        """Return the ensemble state, which is the first frame on a new connection."""
        with trio.fail_after(WITHIN_S):
            frame = await self.read()
        assert isinstance(frame, EnsembleState), frame
        return frame

    async def until(self, holds: Callable[[EnsembleState], bool]) -> None:
        with trio.fail_after(WITHIN_S):
            while True:
                frame = await self.read()
                assert isinstance(frame, EnsembleState), frame
                if holds(frame):
                    return


@asynccontextmanager
async def controls(page: str) -> AsyncIterator[Controls]:
    host = page.removeprefix("http://")
    name, _, port = host.partition(":")
    headers = [(b"Origin", page.encode())]
    async with await trio.open_tcp_stream(name, int(port)) as stream, trio.open_nursery() as nursery:
        yield Controls(
            await wrap_client_stream(
                nursery, stream, host, "/ensemble", subprotocols=[CONTROL_PROTOCOL], extra_headers=headers
            )
        )
        nursery.cancel_scope.cancel()


def state_of(peer: int, state: str) -> Callable[[EnsembleState], bool]:
    return lambda update: any(each.id == peer and each.state == state for each in update.peers)


# ----------------------------------------------------------------------------------------------------------------------
# Byte streams of a ZooKeeper client over the admin port's WebSocket.


class SessionStream(ByteStream):
    """Adapts a WebSocket to a client byte stream: each length-prefixed frame is one message without the prefix."""

    def __init__(self, below: trio.SocketStream, connection: WebSocketConnection) -> None:
        self._below = below
        self._connection = connection
        self._requests = FrameSplitter(1 << 20)
        self._rest = b""

    async def receive(self, max_bytes: int = 65536) -> bytes:
        if not self._rest:
            try:
                message = await self._connection.get_message()
            except ConnectionClosed:
                raise anyio.EndOfStream from None
            assert isinstance(message, bytes)
            self._rest = len(message).to_bytes(4, "big") + message
        data, self._rest = self._rest[:max_bytes], self._rest[max_bytes:]
        return data

    async def send(self, item: bytes) -> None:
        for frame in self._requests.feed(item):
            try:
                await self._connection.send_message(frame)
            except ConnectionClosed as error:
                raise anyio.BrokenResourceError from error

    async def send_eof(self) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._below)
