"""A raw client of one peer of an ensemble, which lets a test control exactly what is sent and when."""

from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple, Self

import anyio
import trio

from tests.kit.raw_clients import REPLY, buffer, connect_frame, request, text
from trioquorum.system.net.framing import FrameSplitter
from trioquorum.testing import MemoryEnsemble, dial_over
from trioquorum.testing.network import LinkStream
from trioquorum.transport import Address
from trioquorum.wire.records import ConnectResponse, Op

MEGABYTE = 1_000_000
SESSION_MS = 20_000


class Reply(NamedTuple):
    """One reply; ``err`` is the code, ``body`` what follows the header."""

    xid: int
    zxid: int
    err: int
    body: bytes


class Raw:
    """A raw client connection. Reads time out after ``PATIENCE_S`` of virtual time."""

    PATIENCE_S = 15.0

    def __init__(self, stream: LinkStream) -> None:
        self.session = 0
        self.timeout_ms = 0
        self.password = bytes(16)
        self._stream = stream
        self._splitter = FrameSplitter(64 << 20)
        self._frames: deque[bytes] = deque()

    @classmethod
    async def dial(cls, ensemble: MemoryEnsemble, peer: int, node: str = "raw") -> Self:
        """Connect to a peer without sending a handshake."""
        stream = await dial_over(ensemble.network.transport(node), Address("memory", f"peer{peer}", 2181))()
        assert isinstance(stream, LinkStream)
        return cls(stream)

    async def send(self, *frames: bytes) -> None:
        """Send the frames in a single write."""
        await self._stream.send(b"".join(frames))

    async def ask_session(self, again: "Raw | None" = None, timeout_ms: int = SESSION_MS) -> None:
        """Send a ConnectRequest, for a new session or that of ``again``."""
        session, password = (again.session, again.password) if again else (0, bytes(16))
        await self.send(connect_frame(timeout_ms, session, password))

    async def session_granted(self) -> None:
        """Read the reply to ``ask_session``, and assert that it grants a session."""
        answer, _ = ConnectResponse.decode_from(await self.frame(), 0)
        self.session, self.timeout_ms, self.password = answer.session, answer.timeout_ms, answer.password or b""
        assert self.session, "the session was refused"

    async def receive(self) -> bytes | None:
        """Return the next received bytes, or None at the end of the stream.

        Raises:
            trio.TooSlowError: nothing arrived in time.
        """
        with trio.fail_after(self.PATIENCE_S):
            try:
                return await self._stream.receive()
            except anyio.EndOfStream:
                return None

    async def frame(self) -> bytes:
        """Return the next frame.

        Raises:
            trio.TooSlowError: no frame arrived in time.
        """
        while not self._frames:
            data = await self.receive()
            assert data is not None, "the connection was closed"
            self._frames += self._splitter.feed(data)
        return self._frames.popleft()

    async def reply(self) -> Reply:
        frame = await self.frame()
        xid, zxid, err = REPLY.unpack_from(frame)
        return Reply(xid, zxid, err, frame[REPLY.size :])

    async def aclose(self) -> None:
        """Close the connection without closing the session."""
        await self._stream.aclose()


@asynccontextmanager
async def session(
    ensemble: MemoryEnsemble, peer: int, again: Raw | None = None, timeout_ms: int = SESSION_MS
) -> AsyncIterator[Raw]:
    """A connection to ``peer`` with an open session, new or that of ``again``."""
    client = await Raw.dial(ensemble, peer)
    try:
        await client.ask_session(again, timeout_ms)
        await client.session_granted()
        yield client
    finally:
        await client.aclose()


def set_version(xid: int, path: str, data: bytes, version: int) -> bytes:
    """A setData that expects a version."""
    return request(xid, Op.SET_DATA, text(path) + buffer(data) + version.to_bytes(4, "big", signed=True))


def sync(xid: int, path: str) -> bytes:
    return request(xid, Op.SYNC, text(path))


def others(ensemble: MemoryEnsemble, *these: int) -> list[int]:
    return [peer for peer in ensemble.peers if peer not in these]


def slow_disks(ensemble: MemoryEnsemble, latency_s: float, *ids: int) -> None:
    """Set the flush latency of the given peers, or of all peers."""
    for peer in ids or ensemble.peers:
        ensemble.peers[peer].disk.flush_latency_s = latency_s
